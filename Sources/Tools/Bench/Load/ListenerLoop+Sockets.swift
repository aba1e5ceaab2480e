import CMachine
import Glibc
import Machine
import Safety
import Synchronization

/// How listeners get their sockets and streams, lose them, and come back.
extension ListenerLoop {
    /// With an id to resume from, a request still fits one frame of HTTP/2.
    static let requestBytesMax = HTTP2Frames.payloadBytesMax - 1024
    private static let timersEveryNs: UInt64 = 20_000_000
    /// Replies are read after this many listeners have reconnected.
    private static let reconnectsPerTurn = 256

    /// The listeners of a socket.
    func members(_ link: Int) -> Range<Int> {
        link * plan.perLink..<min((link + 1) * plan.perLink, plan.listeners)
    }

    // MARK: Opening

    /// Makes the socket again. That does not wait: a connect that the server's full queue delays
    /// must not hold up the others. With TLS it must, because the handshake blocks.
    private mutating func redial(_ link: Int) {
        let (peer, secure) = (peer, secure)
        let number = link * plan.threads + plan.thread
        let outcome = Result { () throws(SystemError) in
            guard secure != nil else { return try peer.connect(number: number, waits: false) }
            return try peer.open(number: number, index: link, secure: secure)
        }
        try? adopt(outcome, at: link, isConnecting: secure == nil)
    }

    /// Gives a link its new socket, or counts the failure.
    mutating func adopt(
        _ socket: Result<Int32, SystemError>, at link: Int, isConnecting: Bool
    ) throws(SystemError) {
        do throws(SystemError) {
            let fd = try socket.get()
            SocketOption.enable(TimedReceive.option, level: SOL_SOCKET, on: fd)
            links[link].fd = fd
            links[link].isConnecting = isConnecting
            guard watch(link, EPOLL_CTL_ADD) else {
                throw SystemError("epoll_ctl", errno, hint: "raise fs.epoll.max_user_watches")
            }
        } catch {
            failed(link)
            throw error
        }
        if !isConnecting { ask(link) }
    }

    /// Takes the outcome of a connect that did not wait.
    mutating func connected(_ link: Int) {
        let fd = links[link].fd
        let code = SocketOption.takeError(of: fd)
        guard code == 0 else { return failed(link) }
        links[link].isConnecting = false
        // The requests of many streams may not fit the socket's buffer, so their send must block.
        if plan.http2Streams != nil { _ = fcntl(fd, F_SETFL, 0) }
        watch(link, EPOLL_CTL_MOD)
        ask(link)
    }

    @discardableResult
    func watch(_ link: Int, _ call: Int32) -> Bool {
        var event = unsafe epoll_event()
        unsafe event.events = links[link].isConnecting ? EPOLLOUT.rawValue : EPOLLIN.rawValue
        unsafe event.data.u64 = UInt64(link)
        return unsafe epoll_ctl(epollFD, call, links[link].fd, &event) == 0
    }

    /// Sends the requests of the socket's listeners that are due.
    private mutating func ask(_ link: Int) {
        let isHTTP2 = plan.http2Streams != nil
        let isFirst = links[link].streams == 0
        if isHTTP2, isFirst { send(HTTP2Frames.opening, link) }
        var requests: [UInt8] = []
        for index in members(link) where slots[index].phase == .due {
            if requests.count > Self.readBytes / 2 {
                guard send(requests, link) else { return failed(link) }
                requests.removeAll(keepingCapacity: true)
            }
            var text = nextRequest(index)
            if isHTTP2 {
                // The server's settings are acknowledged by now, and may have shrunk the table.
                if !isFirst { text.insert(HTTP2Frames.emptyTable, at: 0) }
                text = HTTP2Frames.request(stream: nextStream(index, link), text)
            }
            requests += text
            slots[index].phase = .asked
            slots[index].stream = EventStreamReader()
            slots[index].account.connected(isResuming: slots[index].idCount > 0)
        }
        if !send(requests, link) { failed(link) }
    }

    /// A stream's number tells its listener, so no table is needed: the k-th listener of a socket
    /// takes the next number that leaves k when divided by `perLink`.
    private mutating func nextStream(_ index: Int, _ link: Int) -> UInt32 {
        let first = links[link].streams
        let number = first + (index + plan.perLink - first % plan.perLink) % plan.perLink
        links[link].streams = number + 1
        if number > HTTP2Frames.streamMax / 4 { links[link].isGoing = true }
        slots[index].streamID = UInt32(2 * number + 1)
        slots[index].flowCount = 0
        return slots[index].streamID
    }

    /// The prepared request, with the id to resume from if there is one.
    private mutating func nextRequest(_ index: Int) -> [UInt8] {
        let text = request.bytes(key: slots[index].key)
        if slots[index].isSettled { stats.reconnects += 1 }
        guard slots[index].idCount > 0 else { return text }
        stats.resumed += 1
        let start = index * SubscriptionText.idBytesMax
        let id = [UInt8](ids.bytes.extracting(start..<start + Int(slots[index].idCount)))
        return subscription.resuming(text, from: id)
    }

    /// A failure also shows at the next read.
    @discardableResult
    func send(_ bytes: [UInt8], _ link: Int) -> Bool {
        let output = secure?.encrypted(UInt32(link), bytes) ?? bytes
        return unsafe Glibc.send(links[link].fd, output, output.count, Int32(MSG_NOSIGNAL))
            == output.count
    }

    // MARK: Replies

    /// Takes a socket's next bytes, after TLS.
    mutating func read(_ link: Int, _ buffer: RawSpan, _ moment: Moment) {
        if plan.http2Streams == nil {
            readReply(link, buffer, moment)
        } else {
            readFrames(link, buffer, moment)
        }
    }

    private mutating func readReply(_ link: Int, _ buffer: RawSpan, _ moment: Moment) {
        var used = 0
        while used < buffer.count {
            let bytes = buffer.extracting(droppingFirst: used)
            let step = links[link].http.next(bytes, known: &known)
            let status = links[link].http.status
            if status > 0, links[link].http.isInBody || step.kind == .reply {
                answered(link, isOK: status == subscription.status)
            }
            if step.kind == .violation { return violated(link) }
            if slots[link].phase == .open {
                hear(link, bytes.extracting(step.body), moment)
                if step.kind == .reply { return lost(link) }
            } else if slots[link].phase == .refused, step.kind != .needMore, stats.refusal == nil {
                let body = Array(bytes.extracting(step.body))
                stats.refusal = Refusal(status: Int(status), body: body)
            }
            used += step.consumed
        }
    }

    private mutating func readFrames(_ link: Int, _ buffer: RawSpan, _ moment: Moment) {
        var used = 0
        while used < buffer.count {
            let bytes = buffer.extracting(droppingFirst: used)
            let step = links[link].frames.next(bytes)
            used += step.consumed
            switch step.kind {
            case .other, .head: break
            case .violation: return violated(link)
            case .settings: send(HTTP2Frames.settingsAcknowledgement, link)
            case .ping:
                send(HTTP2Frames.pong(links[link].frames.pingPayload), link)
            case .goAway(let last):
                links[link].isGoing = true
                for index in members(link) where slots[index].streamID > last {
                    if slots[index].phase == .asked { ended(index) }
                }
            }
            links[link].flowCount = renewWindow(
                used: links[link].flowCount + UInt32(step.flowCount), stream: 0, link)
            let index = link * plan.perLink + Int(step.stream / 2) % plan.perLink
            guard step.stream > 0, index < plan.listeners,
                slots[index].streamID == step.stream
            else { continue }
            if case .head(let isOK) = step.kind { answered(index, isOK: isOK) }
            if slots[index].phase == .open {
                hear(
                    index, bytes.extracting(step.dataStart..<step.dataStart + step.dataCount),
                    moment)
                slots[index].flowCount = renewWindow(
                    used: slots[index].flowCount + UInt32(step.flowCount), stream: step.stream, link
                )
            }
            if step.endsStream, slots[index].phase != .refused { ended(index) }
        }
    }

    /// Opens a flow-control window again when half of it is used. Returns how much is used now.
    private mutating func renewWindow(used: UInt32, stream: UInt32, _ link: Int) -> UInt32 {
        guard used >= HTTP2Frames.windowBytes / 2 else { return used }
        send(HTTP2Frames.windowUpdate(stream: stream, used), link)
        return 0
    }

    private mutating func answered(_ index: Int, isOK: Bool) {
        guard slots[index].phase == .asked else { return }
        slots[index].phase = isOK ? .open : .refused
        if !isOK || !plan.followsLog { settle(index, isOpen: isOK) }
    }

    /// Counts the outcome of a listener's first request; nil: it got no answer.
    mutating func settle(_ index: Int, isOpen: Bool?) {
        guard !slots[index].isSettled else { return }
        slots[index].isSettled = true
        stats.connected += isOpen == true ? 1 : 0
        stats.refused += isOpen == false ? 1 : 0
        settled += 1
    }

    // MARK: Ending

    private mutating func violated(_ link: Int) {
        stats.violations += 1
        lost(link)
    }

    private mutating func failed(_ link: Int) {
        hangUp(link)
        for index in members(link) where slots[index].phase != .waiting {
            stats.connectFailures += 1
            retryLater(index)
        }
    }

    /// Closes a socket that the server has ended.
    mutating func lost(_ link: Int) {
        hangUp(link)
        for index in members(link) { ended(index) }
    }

    private mutating func ended(_ index: Int) {
        guard slots[index].phase != .waiting else { return }
        stats.disconnects += 1
        if fromNs == .max, slots[index].phase == .open && !slots[index].wasClosedAtOnce {
            slots[index].wasClosedAtOnce = true
            stats.closedAtOnce += 1
        }
        retryLater(index)
    }

    /// The listener reconnects after a delay, as a browser does.
    private mutating func retryLater(_ index: Int) {
        slots[index].phase = .waiting
        slots[index].streamID = 0
        slots[index].retryNs = Clock.monotonicNs() + UInt64(slots[index].retryMs) * 1_000_000
        waiting.append(index)
        settle(index, isOpen: nil)
    }

    private mutating func hangUp(_ link: Int) {
        if links[link].fd >= 0 { _ = close(links[link].fd) }
        links[link] = Link(isCut: links[link].isCut, changeNs: links[link].changeNs)
    }

    // MARK: Coming back

    mutating func reconnect(_ nowNs: UInt64) {
        if plan.isStorm, fromNs != .max, stormNs == 0 {
            stormNs = control.stormNs.load(ordering: .acquiring)
            guard stormNs > 0 else { return }
            for index in 0..<plan.listeners { slots[index].isAway = true }
            for link in 0..<plan.links { returnAtOnce(link) }
        }
        if nowNs >= timersAtNs {
            timersAtNs = nowNs + Self.timersEveryNs
            if plan.outageNs > 0 { runOutages(nowNs) }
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
        for _ in 0..<min(due.count, Self.reconnectsPerTurn) { reopen(due.removeLast()) }
    }

    private mutating func reopen(_ index: Int) {
        let link = index / plan.perLink
        guard slots[index].phase == .waiting, !links[link].isCut else { return }
        if links[link].isGoing { lost(link) }
        slots[index].phase = .due
        if links[link].fd < 0 {
            redial(link)
        } else if !links[link].isConnecting {
            ask(link)
        }
    }

    /// Discards the socket with all that it has received. Its listeners reconnect without a delay.
    private mutating func returnAtOnce(_ link: Int) {
        hangUp(link)
        for index in members(link) {
            slots[index].phase = .waiting
            slots[index].streamID = 0
            due.append(index)
        }
    }

    /// Spreads the sockets' first outages evenly over one cycle.
    mutating func planOutages(from startNs: UInt64) {
        guard plan.outageNs > 0 else { return }
        let stepNs = 2 * plan.outageNs / UInt64(plan.links)
        for link in 0..<plan.links { links[link].changeNs = startNs + UInt64(link) * stepNs }
    }

    /// A socket without a network stays open and unread, so the server notices nothing and sends
    /// on. All that it sends meanwhile is lost.
    private mutating func runOutages(_ nowNs: UInt64) {
        for link in 0..<plan.links where links[link].changeNs <= nowNs {
            if links[link].isCut {
                returnAtOnce(link)
            } else {
                guard links[link].changeNs < untilNs else { continue }
                watch(link, EPOLL_CTL_DEL)
                stats.outages += UInt64(members(link).count)
            }
            links[link].isCut.toggle()
            links[link].changeNs = nowNs + plan.outageNs
        }
    }
}
