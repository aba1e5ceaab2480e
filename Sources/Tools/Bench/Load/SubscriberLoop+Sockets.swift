import CMachine
import Glibc
import Machine
import Safety
import Synchronization

/// How subscribers get their sockets and streams, lose them, and come back.
extension SubscriberLoop {
    /// With an id to resume from, a request still fits one frame of HTTP/2.
    static let requestBytesMax = HTTP2Frames.payloadBytesMax - 1024
    private static let timersEveryNs: UInt64 = 20_000_000
    /// Replies are read after this many subscribers have reconnected.
    private static let reconnectsPerTurn = 256

    /// The subscribers of a socket.
    func subscribers(on link: Int) -> Range<Int> {
        link * plan.perLink..<min((link + 1) * plan.perLink, plan.subscribers)
    }

    // MARK: Opening

    /// Makes the socket again. That does not wait: a connect that the server's full queue delays
    /// must not hold up the others. With TLS it must, because the handshake blocks.
    private mutating func redial(_ link: Int) {
        let (peer, secure) = (peer, secure)
        let number = link * plan.threads + plan.thread
        let outcome = Result { () throws(SystemError) in
            guard secure != nil else { return try peer.connect(sourceIndex: number, waits: false) }
            return try peer.openConnection(sourceIndex: number, index: link, secure: secure)
        }
        try? attachSocket(outcome, at: link, isConnecting: secure == nil)
    }

    /// Gives a link its new socket, or counts the failure.
    mutating func attachSocket(
        _ socket: Result<Int32, SystemError>, at link: Int, isConnecting: Bool
    ) throws(SystemError) {
        do throws(SystemError) {
            let fd = try socket.get()
            SocketOption.enable(TimedReceive.option, level: SOL_SOCKET, on: fd)
            links[link].fd = fd
            links[link].isConnecting = isConnecting
            guard updateEpoll(link, operation: EPOLL_CTL_ADD) else {
                throw SystemError("epoll_ctl", errno, hint: "raise fs.epoll.max_user_watches")
            }
        } catch {
            handleConnectFailure(on: link)
            throw error
        }
        if !isConnecting { sendSubscribeRequests(on: link) }
    }

    /// Handles the outcome of a connect that did not wait.
    mutating func finishConnect(_ link: Int) {
        let fd = links[link].fd
        let code = SocketOption.takeError(of: fd)
        guard code == 0 else { return handleConnectFailure(on: link) }
        links[link].isConnecting = false
        // The requests of many streams may not fit the socket's buffer, so their send must block.
        if plan.http2Streams != nil { _ = fcntl(fd, F_SETFL, 0) }
        updateEpoll(link, operation: EPOLL_CTL_MOD)
        sendSubscribeRequests(on: link)
    }

    @discardableResult
    func updateEpoll(_ link: Int, operation call: Int32) -> Bool {
        var event = unsafe epoll_event()
        unsafe event.events = links[link].isConnecting ? EPOLLOUT.rawValue : EPOLLIN.rawValue
        unsafe event.data.u64 = UInt64(link)
        return unsafe epoll_ctl(epollFD, call, links[link].fd, &event) == 0
    }

    /// Sends the requests of the socket's subscribers that are due.
    private mutating func sendSubscribeRequests(on link: Int) {
        let isHTTP2 = plan.http2Streams != nil
        let isFirst = links[link].streams == 0
        if isHTTP2, isFirst { send(HTTP2Frames.opening, on: link) }
        var requests: [UInt8] = []
        for index in subscribers(on: link) where slots[index].phase == .due {
            if requests.count > Self.readBytes / 2 {
                guard send(requests, on: link) else { return handleConnectFailure(on: link) }
                requests.removeAll(keepingCapacity: true)
            }
            var text = makeRequest(for: index)
            if isHTTP2 {
                // The server's settings are acknowledged by now, and may have shrunk the table.
                if !isFirst { text.insert(HTTP2Frames.emptyTable, at: 0) }
                text = HTTP2Frames.headersFrame(
                    stream: allocateStreamID(for: index, on: link), block: text)
            }
            requests += text
            slots[index].phase = .requested
            slots[index].stream = EventStreamReader()
            slots[index].tracker.didConnect(isResuming: slots[index].idCount > 0)
        }
        if !send(requests, on: link) { handleConnectFailure(on: link) }
    }

    /// A stream's number tells its subscriber, so no table is needed: the k-th subscriber of a
    /// socket takes the next number that leaves k when divided by `perLink`.
    private mutating func allocateStreamID(for index: Int, on link: Int) -> UInt32 {
        let first = links[link].streams
        let number = first + (index + plan.perLink - first % plan.perLink) % plan.perLink
        links[link].streams = number + 1
        if number > HTTP2Frames.streamMax / 4 { links[link].isGoingAway = true }
        slots[index].streamID = UInt32(2 * number + 1)
        slots[index].flowCount = 0
        return slots[index].streamID
    }

    /// The prepared request, with the id to resume from if there is one.
    private mutating func makeRequest(for index: Int) -> [UInt8] {
        let text = request.bytes(key: slots[index].key)
        if slots[index].hasFirstOutcome { stats.reconnects += 1 }
        guard slots[index].idCount > 0 else { return text }
        stats.resumed += 1
        let start = index * SubscribeRequest.idBytesMax
        let id = [UInt8](ids.bytes.extracting(start..<start + Int(slots[index].idCount)))
        return subscription.resuming(text, from: id)
    }

    /// A failure also shows at the next read.
    @discardableResult
    func send(_ bytes: [UInt8], on link: Int) -> Bool {
        let output = secure?.encrypted(on: UInt32(link), bytes) ?? bytes
        return unsafe Glibc.send(links[link].fd, output, output.count, Int32(MSG_NOSIGNAL))
            == output.count
    }

    // MARK: Replies

    /// Handles a socket's next bytes, after TLS.
    mutating func handleInput(on link: Int, _ buffer: RawSpan, at moment: ReceiveTime) {
        if plan.http2Streams == nil {
            readHTTP1Reply(on: link, buffer, at: moment)
        } else {
            readHTTP2Frames(on: link, buffer, at: moment)
        }
    }

    private mutating func readHTTP1Reply(on link: Int, _ buffer: RawSpan, at moment: ReceiveTime) {
        var used = 0
        while used < buffer.count {
            let bytes = buffer.extracting(droppingFirst: used)
            let step = links[link].http.parse(bytes, cache: &headCache)
            let status = links[link].http.status
            if status > 0, links[link].http.isInBody || step.kind == .reply {
                handleReplyHead(for: link, isOK: status == subscription.status)
            }
            if step.kind == .violation { return handleViolation(on: link) }
            if slots[link].phase == .open {
                handleStreamBytes(for: link, bytes.extracting(step.body), at: moment)
                if step.kind == .reply { return handleDisconnect(on: link) }
            } else if slots[link].phase == .refused, step.kind != .needMore, stats.refusal == nil {
                let body = Array(bytes.extracting(step.body))
                stats.refusal = Refusal(status: Int(status), body: body)
            }
            used += step.consumed
        }
    }

    private mutating func readHTTP2Frames(on link: Int, _ buffer: RawSpan, at moment: ReceiveTime) {
        var used = 0
        while used < buffer.count {
            let bytes = buffer.extracting(droppingFirst: used)
            let step = links[link].frames.parse(bytes)
            used += step.consumed
            switch step.kind {
            case .other, .head: break
            case .violation: return handleViolation(on: link)
            case .settings: send(HTTP2Frames.settingsAcknowledgement, on: link)
            case .ping:
                send(HTTP2Frames.pong(links[link].frames.pingPayload), on: link)
            case .goAway(let last):
                links[link].isGoingAway = true
                for index in subscribers(on: link) where slots[index].streamID > last {
                    if slots[index].phase == .requested { handleStreamEnd(for: index) }
                }
            }
            links[link].flowCount = renewWindow(
                used: links[link].flowCount + UInt32(step.flowCount), stream: 0, on: link)
            let index = link * plan.perLink + Int(step.stream / 2) % plan.perLink
            guard step.stream > 0, index < plan.subscribers,
                slots[index].streamID == step.stream
            else { continue }
            if case .head(let isOK) = step.kind { handleReplyHead(for: index, isOK: isOK) }
            if slots[index].phase == .open {
                handleStreamBytes(
                    for: index, bytes.extracting(step.dataStart..<step.dataStart + step.dataCount),
                    at: moment)
                slots[index].flowCount = renewWindow(
                    used: slots[index].flowCount + UInt32(step.flowCount), stream: step.stream,
                    on: link
                )
            }
            if step.endsStream, slots[index].phase != .refused { handleStreamEnd(for: index) }
        }
    }

    /// Opens a flow-control window again when half of it is used. Returns how much is used now.
    private mutating func renewWindow(used: UInt32, stream: UInt32, on link: Int) -> UInt32 {
        guard used >= HTTP2Frames.windowBytes / 2 else { return used }
        send(HTTP2Frames.windowUpdate(stream: stream, increment: used), on: link)
        return 0
    }

    private mutating func handleReplyHead(for index: Int, isOK: Bool) {
        guard slots[index].phase == .requested else { return }
        slots[index].phase = isOK ? .open : .refused
        if !isOK || !plan.followsLog { recordFirstOutcome(for: index, isOpen: isOK) }
    }

    /// Counts the outcome of a subscriber's first request; nil: it got no answer.
    mutating func recordFirstOutcome(for index: Int, isOpen: Bool?) {
        guard !slots[index].hasFirstOutcome else { return }
        slots[index].hasFirstOutcome = true
        stats.connected += isOpen == true ? 1 : 0
        stats.refused += isOpen == false ? 1 : 0
        outcomeCount += 1
    }

    // MARK: Ending

    private mutating func handleViolation(on link: Int) {
        stats.violations += 1
        handleDisconnect(on: link)
    }

    private mutating func handleConnectFailure(on link: Int) {
        closeSocket(link)
        for index in subscribers(on: link) where slots[index].phase != .waiting {
            stats.connectFailures += 1
            scheduleRetry(for: index)
        }
    }

    /// Closes a socket that the server has ended.
    mutating func handleDisconnect(on link: Int) {
        closeSocket(link)
        for index in subscribers(on: link) { handleStreamEnd(for: index) }
    }

    private mutating func handleStreamEnd(for index: Int) {
        guard slots[index].phase != .waiting else { return }
        stats.disconnects += 1
        if fromNs == .max, slots[index].phase == .open && !slots[index].wasClosedAtOnce {
            slots[index].wasClosedAtOnce = true
            stats.closedAtOnce += 1
        }
        scheduleRetry(for: index)
    }

    /// The subscriber reconnects after a delay, as a browser does.
    private mutating func scheduleRetry(for index: Int) {
        slots[index].phase = .waiting
        slots[index].streamID = 0
        slots[index].retryNs = Clock.monotonicNs() + UInt64(slots[index].retryMs) * 1_000_000
        waiting.append(index)
        recordFirstOutcome(for: index, isOpen: nil)
    }

    private mutating func closeSocket(_ link: Int) {
        if links[link].fd >= 0 { _ = close(links[link].fd) }
        links[link] = Link(isCut: links[link].isCut, changeNs: links[link].changeNs)
    }

    // MARK: Coming back

    mutating func reconnectDueSubscribers(at nowNs: UInt64) {
        if plan.isStorm, fromNs != .max, stormNs == 0 {
            stormNs = control.stormNs.load(ordering: .acquiring)
            guard stormNs > 0 else { return }
            for index in 0..<plan.subscribers { slots[index].isAway = true }
            for link in 0..<plan.links { reconnectImmediately(link) }
        }
        if nowNs >= timersAtNs {
            timersAtNs = nowNs + Self.timersEveryNs
            if plan.outageNs > 0 { toggleDueOutages(at: nowNs) }
            let all = waiting
            waiting = []
            for index in all where slots[index].phase == .waiting {
                if slots[index].retryNs <= nowNs {
                    due.append(index)
                } else {
                    waiting.append(index)
                }
            }
        }
        for _ in 0..<min(due.count, Self.reconnectsPerTurn) { resubscribe(due.removeLast()) }
    }

    private mutating func resubscribe(_ index: Int) {
        let link = index / plan.perLink
        guard slots[index].phase == .waiting, !links[link].isCut else { return }
        if links[link].isGoingAway { handleDisconnect(on: link) }
        slots[index].phase = .due
        if links[link].fd < 0 {
            redial(link)
        } else if !links[link].isConnecting {
            sendSubscribeRequests(on: link)
        }
    }

    /// Discards the socket with all that it has received. Its subscribers reconnect without a
    /// delay.
    private mutating func reconnectImmediately(_ link: Int) {
        closeSocket(link)
        for index in subscribers(on: link) {
            slots[index].phase = .waiting
            slots[index].streamID = 0
            due.append(index)
        }
    }

    /// Spreads the sockets' first outages evenly over one cycle.
    mutating func scheduleOutages(from startNs: UInt64) {
        guard plan.outageNs > 0 else { return }
        let stepNs = 2 * plan.outageNs / UInt64(plan.links)
        for link in 0..<plan.links { links[link].changeNs = startNs + UInt64(link) * stepNs }
    }

    /// A socket without a network stays open and unread, so the server notices nothing and sends
    /// on. All that it sends meanwhile is lost.
    private mutating func toggleDueOutages(at nowNs: UInt64) {
        for link in 0..<plan.links where links[link].changeNs <= nowNs {
            if links[link].isCut {
                reconnectImmediately(link)
            } else {
                guard links[link].changeNs < untilNs else { continue }
                updateEpoll(link, operation: EPOLL_CTL_DEL)
                stats.outages += UInt64(subscribers(on: link).count)
            }
            links[link].isCut.toggle()
            links[link].changeNs = nowNs + plan.outageNs
        }
    }
}
