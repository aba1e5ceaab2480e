import CMachine
import Glibc
import Machine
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

    /// Makes the socket. A reconnect never `waits`: one that the server's full queue delays must
    /// not hold up the others. With TLS it must, because the handshake blocks.
    mutating func dial(_ link: Int, waits: Bool) throws(SystemError) {
        let waits = waits || secure != nil
        do throws(SystemError) {
            let fd = try peer.connect(number: link * plan.threads + plan.thread, waits: waits)
            try secure?.shakeHands(UInt32(link), fd: fd)
            SocketOption.enable(Self.timestampNs, level: SOL_SOCKET, on: fd)
            unsafe links[link].fd = fd
            unsafe links[link].isConnecting = !waits
            guard watch(link, EPOLL_CTL_ADD) else {
                throw SystemError("epoll_ctl", errno, hint: "raise fs.epoll.max_user_watches")
            }
        } catch {
            failed(link)
            throw error
        }
        if waits { ask(link) }
    }

    /// Takes the outcome of a connect that did not wait.
    mutating func connected(_ link: Int) {
        let fd = unsafe links[link].fd
        let code = SocketOption.takeError(of: fd)
        guard code == 0 else { return failed(link) }
        unsafe links[link].isConnecting = false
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
        let isFirst = unsafe links[link].streams == 0
        if isHTTP2, isFirst { send(HTTP2Frames.opening, link) }
        var used = 0
        for index in members(link) where unsafe slots[index].phase == .due {
            if used > Self.readBytes / 2 {
                guard unsafe send(buffer, used, link) else { return failed(link) }
                used = 0
            }
            let start = used + (isHTTP2 ? HTTP2Frames.headerBytes : 0)
            var count = 0
            if isHTTP2, !isFirst {
                // The server's settings are acknowledged by now, and may have shrunk the table.
                unsafe buffer[start] = HTTP2Frames.emptyTable
                count = 1
            }
            count += unsafe writeRequest(index, to: buffer + start + count)
            if isHTTP2 {
                unsafe HTTP2Frames.writeRequestHeader(
                    stream: nextStream(index, link), blockCount: count, to: buffer + used)
            }
            used = start + count
            let slot = unsafe slots + index
            unsafe slot.pointee.phase = .asked
            unsafe slot.pointee.stream.reset()
            unsafe slot.pointee.account.connected(isResuming: slot.pointee.idCount > 0)
        }
        if unsafe !send(buffer, used, link) { failed(link) }
    }

    /// A stream's number tells its listener, so no table is needed: the k-th listener of a socket
    /// takes the next number that leaves k when divided by `perLink`.
    private func nextStream(_ index: Int, _ link: Int) -> UInt32 {
        let first = unsafe links[link].streams
        let number = first + (index + plan.perLink - first % plan.perLink) % plan.perLink
        unsafe links[link].streams = number + 1
        if number > HTTP2Frames.streamMax / 4 { unsafe links[link].isGoing = true }
        unsafe slots[index].streamID = UInt32(2 * number + 1)
        unsafe slots[index].flowCount = 0
        return unsafe slots[index].streamID
    }

    /// Writes the prepared request, and adds the id to resume from if there is one.
    private func writeRequest(_ index: Int, to place: UnsafeMutablePointer<UInt8>) -> Int {
        let slot = unsafe slots + index
        unsafe request.write(to: place, key: slot.pointee.key)
        if unsafe slot.pointee.isSettled { unsafe figures.pointee.reconnects += 1 }
        guard unsafe slot.pointee.idCount > 0 else { return request.count }
        unsafe figures.pointee.resumed += 1
        let id = unsafe UnsafeBufferPointer(
            start: ids + index * SubscriptionText.idBytesMax, count: Int(slot.pointee.idCount))
        let first = unsafe Array(UnsafeBufferPointer(start: place, count: request.count))
        let text = unsafe subscription.resuming(first, from: Array(id))
        unsafe memcpy(place, text, text.count)
        return text.count
    }

    private func send(_ bytes: UnsafePointer<UInt8>, _ count: Int, _ link: Int) -> Bool {
        let fd = unsafe links[link].fd
        guard let secure else {
            return unsafe Glibc.send(fd, bytes, count, Int32(MSG_NOSIGNAL)) == count
        }
        var records = [UInt8](repeating: 0, count: SecureConnections.room(for: count))
        let size = unsafe secure.encrypt(UInt32(link), bytes, count: count, into: &records)
        return unsafe Glibc.send(fd, records, size, Int32(MSG_NOSIGNAL)) == size
    }

    /// A failure shows at the next read.
    func send(_ bytes: [UInt8], _ link: Int) { _ = unsafe send(bytes, bytes.count, link) }

    // MARK: Replies

    /// Takes a socket's next bytes, after TLS.
    mutating func read(
        _ link: Int, _ buffer: UnsafeMutablePointer<UInt8>, _ count: Int, _ moment: Moment
    ) {
        if plan.http2Streams == nil {
            unsafe readReply(link, buffer, count, moment)
        } else {
            unsafe readFrames(link, buffer, count, moment)
        }
    }

    private mutating func readReply(
        _ link: Int, _ buffer: UnsafeMutablePointer<UInt8>, _ count: Int, _ moment: Moment
    ) {
        let carry = unsafe carries + link * HTTPReplyReader.headBytesMax
        let place = unsafe links + link
        var used = 0
        while used < count {
            let step = unsafe place.pointee.http.next(
                UnsafePointer(buffer + used), count - used, carry: carry, known: &known)
            let http = unsafe place.pointee.http
            if http.status > 0, http.isInBody || step.kind == .reply {
                answered(link, isOK: http.status == subscription.status)
            }
            if step.kind == .violation { return violated(link) }
            if unsafe slots[link].phase == .open {
                unsafe hear(link, buffer + used + step.bodyStart, step.bodyCount, moment)
                if step.kind == .reply { return lost(link) }
            } else if unsafe slots[link].phase == .refused, step.kind != .needMore,
                unsafe figures.pointee.refusal == nil
            {
                let body = unsafe Array(
                    UnsafeBufferPointer(
                        start: buffer + used + step.bodyStart, count: step.bodyCount))
                unsafe figures.pointee.refusal = Refusal(status: Int(http.status), body: body)
            }
            used += step.consumed
        }
    }

    private mutating func readFrames(
        _ link: Int, _ buffer: UnsafeMutablePointer<UInt8>, _ count: Int, _ moment: Moment
    ) {
        let carry = unsafe carries + link * HTTP2Reader.carryBytes
        let place = unsafe links + link
        var used = 0
        while used < count {
            let bytes = unsafe buffer + used
            let step = unsafe place.pointee.frames.next(bytes, count - used, carry: carry)
            used += step.consumed
            switch step.kind {
            case .other, .head: break
            case .violation: return violated(link)
            case .settings: send(HTTP2Frames.settingsAcknowledgement, link)
            case .ping:
                let payload = unsafe UnsafeBufferPointer(
                    start: carry + HTTP2Frames.headerBytes, count: 8)
                send(HTTP2Frames.pong(unsafe Array(payload)), link)
            case .goAway(let last):
                unsafe place.pointee.isGoing = true
                for index in members(link) where unsafe slots[index].streamID > last {
                    if unsafe slots[index].phase == .asked { ended(index) }
                }
            }
            unsafe took(step.flowCount, &place.pointee.flowCount, stream: 0, link)
            let index = link * plan.perLink + Int(step.stream / 2) % plan.perLink
            guard step.stream > 0, index < plan.listeners,
                unsafe slots[index].streamID == step.stream
            else { continue }
            if case .head(let isOK) = step.kind { answered(index, isOK: isOK) }
            if unsafe slots[index].phase == .open {
                unsafe hear(index, bytes + step.dataStart, step.dataCount, moment)
                let slot = unsafe slots + index
                unsafe took(step.flowCount, &slot.pointee.flowCount, stream: step.stream, link)
            }
            if step.endsStream, unsafe slots[index].phase != .refused { ended(index) }
        }
    }

    /// Opens a flow-control window again when half of it is used.
    private func took(_ count: Int, _ sum: inout UInt32, stream: UInt32, _ link: Int) {
        sum += UInt32(count)
        guard sum >= HTTP2Frames.windowBytes / 2 else { return }
        send(HTTP2Frames.windowUpdate(stream: stream, sum), link)
        sum = 0
    }

    private mutating func answered(_ index: Int, isOK: Bool) {
        guard unsafe slots[index].phase == .asked else { return }
        unsafe slots[index].phase = isOK ? .open : .refused
        if !isOK || !plan.followsLog { settle(index, isOpen: isOK) }
    }

    /// Counts the outcome of a listener's first request; nil: it got no answer.
    mutating func settle(_ index: Int, isOpen: Bool?) {
        guard unsafe !slots[index].isSettled else { return }
        unsafe slots[index].isSettled = true
        unsafe figures.pointee.connected += isOpen == true ? 1 : 0
        unsafe figures.pointee.refused += isOpen == false ? 1 : 0
        settled += 1
    }

    // MARK: Ending

    private mutating func violated(_ link: Int) {
        unsafe figures.pointee.violations += 1
        lost(link)
    }

    private mutating func failed(_ link: Int) {
        hangUp(link)
        for index in members(link) where unsafe slots[index].phase != .waiting {
            unsafe figures.pointee.connectFailures += 1
            retryLater(index)
        }
    }

    /// Closes a socket that the server has ended.
    mutating func lost(_ link: Int) {
        hangUp(link)
        for index in members(link) { ended(index) }
    }

    private mutating func ended(_ index: Int) {
        guard unsafe slots[index].phase != .waiting else { return }
        unsafe figures.pointee.disconnects += 1
        if fromNs == .max, unsafe slots[index].phase == .open && !slots[index].wasClosedAtOnce {
            unsafe slots[index].wasClosedAtOnce = true
            unsafe figures.pointee.closedAtOnce += 1
        }
        retryLater(index)
    }

    /// The listener reconnects after a delay, as a browser does.
    private mutating func retryLater(_ index: Int) {
        let slot = unsafe slots + index
        unsafe slot.pointee.phase = .waiting
        unsafe slot.pointee.streamID = 0
        unsafe slot.pointee.retryNs = Clock.monotonicNs() + UInt64(slot.pointee.retryMs) * 1_000_000
        waiting.append(index)
        settle(index, isOpen: nil)
    }

    private func hangUp(_ link: Int) {
        let place = unsafe links + link
        if unsafe place.pointee.fd >= 0 { _ = unsafe close(place.pointee.fd) }
        unsafe place.pointee.webSocket.reset()
        unsafe place.pointee = Link(isCut: place.pointee.isCut, changeNs: place.pointee.changeNs)
    }

    // MARK: Coming back

    mutating func reconnect(_ nowNs: UInt64) {
        if plan.isStorm, fromNs != .max, stormNs == 0 {
            stormNs = unsafe control.pointee.stormNs.load(ordering: .acquiring)
            guard stormNs > 0 else { return }
            for index in 0..<plan.listeners { unsafe slots[index].isAway = true }
            for link in 0..<plan.links { returnAtOnce(link) }
        }
        if nowNs >= timersAtNs {
            timersAtNs = nowNs + Self.timersEveryNs
            if plan.outageNs > 0 { runOutages(nowNs) }
            let all = waiting
            waiting = []
            for index in all where unsafe slots[index].phase == .waiting {
                if unsafe slots[index].retryNs <= nowNs {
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
        let place = unsafe links + link
        guard unsafe slots[index].phase == .waiting, unsafe !place.pointee.isCut else { return }
        if unsafe place.pointee.isGoing { lost(link) }
        unsafe slots[index].phase = .due
        if unsafe place.pointee.fd < 0 {
            try? dial(link, waits: false)
        } else if unsafe !place.pointee.isConnecting {
            ask(link)
        }
    }

    /// Discards the socket with all that it has received. Its listeners reconnect without a delay.
    private mutating func returnAtOnce(_ link: Int) {
        hangUp(link)
        for index in members(link) {
            unsafe slots[index].phase = .waiting
            unsafe slots[index].streamID = 0
            due.append(index)
        }
    }

    /// Spreads the sockets' first outages evenly over one cycle.
    mutating func planOutages(from startNs: UInt64) {
        guard plan.outageNs > 0 else { return }
        let stepNs = 2 * plan.outageNs / UInt64(plan.links)
        for link in 0..<plan.links { unsafe links[link].changeNs = startNs + UInt64(link) * stepNs }
    }

    /// A socket without a network stays open and unread, so the server notices nothing and sends
    /// on. All that it sends meanwhile is lost.
    private mutating func runOutages(_ nowNs: UInt64) {
        for link in 0..<plan.links where unsafe links[link].changeNs <= nowNs {
            let place = unsafe links + link
            if unsafe place.pointee.isCut {
                returnAtOnce(link)
            } else {
                guard unsafe place.pointee.changeNs < untilNs else { continue }
                watch(link, EPOLL_CTL_DEL)
                unsafe figures.pointee.outages += UInt64(members(link).count)
            }
            unsafe place.pointee.isCut.toggle()
            unsafe place.pointee.changeNs = nowNs + plan.outageNs
        }
    }
}
