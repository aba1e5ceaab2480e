import CMachine
import Glibc
import Safety

/// The driver over epoll, for kernels and containers that refuse io_uring. See `Driver` for the
/// rules.
///
/// Sockets are registered once, edge-triggered, in both directions. A send is tried at once and
/// nearly always completes. `waitForCompletions` does one receive per turn for each readable
/// socket, so that a fast sender can't starve the others.
///
/// It is safe because it owns its tables and buffers, and each call that takes or returns no
/// pointer checks its index.
@safe public struct EpollDriver: ~Copyable {
    private static let readable = UInt32(nt_epoll_in)
    private static let writable = UInt32(nt_epoll_out)
    /// RDHUP alone means only that the peer stopped sending. Retrying a blocked send is harmless
    /// then. Urgent data (PRI), as in FTP's ABOR, is handled alike, because a read stops short at it.
    private static let hangUp = UInt32(
        nt_epoll_hup | nt_epoll_err | nt_epoll_rdhup | nt_epoll_pri)
    private static let listenerTag: UInt64 = 1 << 62
    private static let wakeTag: UInt64 = 1 << 63

    let epollFD: Int32
    let limits: DriverLimits
    let waker: Waker
    /// The functions that run for each request index `base` without a check.
    private(set) var endpoints: PagedArray<Endpoint>
    /// The endpoints beyond these were never opened, and reading them would map their memory.
    private var usedEndpointCount = 0

    private let bufferPages: Pages
    private var freeBuffers: FreeList
    /// The number of free receive buffers that stay resident.
    private static let warmBuffers = 16
    /// The last batch was full, so more events may be waiting.
    private(set) var isBehind = false
    /// Sockets that may have bytes to read and whose owner wants them.
    private var readQueue: IndexQueue
    private var longSends: LongSends
    private var localCompletions: CompletionList
    private var batch: CompletionList
    private let events: UnsafeMutablePointer<epoll_event>
    private var listenerFDs = InlineArray<8, Int32>(repeating: -1)

    static func make(limits: DriverLimits, waker: Waker) throws(SystemError) -> EpollDriver {
        let epollFD = epoll_create1(Int32(EPOLL_CLOEXEC))
        guard epollFD >= 0 else {
            throw SystemError("epoll_create1", errno, hint: "raise ulimit -n")
        }
        return try EpollDriver(epollFD: epollFD, waker: waker, limits: limits)
    }

    private init(epollFD: Int32, waker: Waker, limits: DriverLimits) throws(SystemError) {
        let endpoints = try PagedArray<Endpoint>(count: limits.socketsMax)
        let bufferPages = try Pages(
            byteCount: limits.receiveBufferCount * limits.receiveBufferBytes)
        let toRead = try IndexQueue(capacity: limits.socketsMax)
        let longSends = try LongSends(socketsMax: limits.socketsMax)
        let count = limits.receiveBufferCount
        let freeBuffers = try FreeList(count, capacity: count, residentCountMin: Self.warmBuffers)
        self.epollFD = epollFD
        self.limits = limits
        self.waker = waker
        self.endpoints = endpoints
        self.bufferPages = bufferPages
        self.readQueue = toRead
        self.longSends = longSends
        self.freeBuffers = freeBuffers
        localCompletions = CompletionList(capacity: limits.batchMax)
        batch = CompletionList(capacity: limits.batchMax * 2)
        unsafe events = .allocate(capacity: limits.batchMax)
        register(waker.fd, interest: Self.readable, tag: Self.wakeTag)
    }

    deinit {
        for index in 0..<usedEndpointCount where endpoints[index].flags.contains(.open) {
            Glibc.close(endpoints[index].fd)
        }
        Glibc.close(epollFD)
        unsafe events.deallocate()
    }

    // MARK: Requests

    mutating func startAccepting(listener: UInt32, fd: Int32) {
        invariant(listener < UInt32(listenerFDs.count), "listener \(listener) is out of range")
        listenerFDs[Int(listener)] = fd
        // The driver accepts until the backlog is empty, so accept must not block.
        _ = fcntl(fd, F_SETFL, O_NONBLOCK)
        register(fd, interest: Self.readable, tag: Self.listenerTag | UInt64(listener))
    }

    mutating func stopAccepting(listener: UInt32) {
        stopWatching(listener: listener, result: -ECANCELED)
    }

    mutating func adoptSocket(_ index: UInt32, fd: Int32) {
        invariant(!endpoints[Int(index)].flags.contains(.open), "slot \(index) is opened twice")
        usedEndpointCount = max(usedEndpointCount, Int(index) + 1)
        endpoints[Int(index)].fd = fd
        endpoints[Int(index)].generation &+= 1
        endpoints[Int(index)].flags = endpoints[Int(index)].flags.intersection(.keptAfterClose)
            .union(.open)
        let interest = Self.readable | Self.writable | Self.hangUp | nt_epoll_edge
        register(fd, interest: interest, tag: eventTag(of: index))
    }

    mutating func startReceiving(_ index: UInt32) {
        guard
            endpoints[Int(index)].flags.intersection([.open, .closing, .wantsReceive])
                == .open
        else { return }
        endpoints[Int(index)].flags.insert(.wantsReceive)
        if endpoints[Int(index)].flags.contains(.receiving) { enqueueForRead(index) }
    }

    mutating func pauseReceiving(_ index: UInt32) {
        endpoints[Int(index)].flags.remove(.wantsReceive)
    }

    mutating func send(_ index: UInt32, _ bytes: UnsafePointer<UInt8>, count: Int) -> Bool {
        let endpoint = unsafe endpoints.base + Int(index)
        unsafe invariant(
            endpoint.pointee.flags.intersection([.open, .closing, .sending, .postponed]) == .open,
            "a second send, or one on a closed socket, for slot \(index)")
        unsafe endpoint.pointee.sendBase = bytes
        unsafe endpoint.pointee.sendCount = count
        guard unsafe longSends.admitOrPostpone(index, endpoint) else { return false }
        switch sendRemaining(index) {
        case .done: return true
        case .blocked: break
        case .failed(let code):
            localCompletions.append(Completion(.sent, index: index, result: -code))
        }
        return false
    }

    mutating func finishSending(_ index: UInt32) {
        shutdown(endpoints[Int(index)].fd, Int32(SHUT_WR))
    }

    mutating func close(_ index: UInt32) {
        guard endpoints[Int(index)].flags.intersection([.open, .closing]) == .open else {
            return
        }
        // Closing removes the socket from the epoll set. Its remaining events in this batch are
        // skipped, because their generation is stale.
        Glibc.close(endpoints[Int(index)].fd)
        endpoints[Int(index)].flags = endpoints[Int(index)].flags.intersection(.keptAfterClose)
        localCompletions.append(Completion(.closed, index: index))
    }

    func address(ofBuffer buffer: UInt16) -> UnsafeMutablePointer<UInt8> {
        unsafe (bufferPages.base + Int(buffer) * limits.receiveBufferBytes)
            .assumingMemoryBound(to: UInt8.self)
    }

    mutating func recycleBuffer(_ buffer: UInt16) {
        checkIndex(Int(buffer), count: limits.receiveBufferCount)
        freeBuffers.push(UInt32(buffer))
    }

    var hasUnusedMemory: Bool { freeBuffers.hasUnusedMemory }

    mutating func releaseUnusedMemory(limit: Int) -> Bool {
        freeBuffers.releaseUnusedMemory(
            of: bufferPages, partBytes: limits.receiveBufferBytes, limit: limit)
    }

    // MARK: Waiting

    mutating func waitForCompletions(timeoutNs: UInt64?) -> UnsafeBufferPointer<Completion> {
        batch.removeAll()
        flushLocalCompletions()
        while let index = unsafe longSends.nextPostponed(in: endpoints.base) { continueSend(index) }
        longSends.beginTurn()
        let mustNotBlock =
            batch.count > 0 || !longSends.isEmpty || (readQueue.count > 0 && freeBuffers.count > 0)
        let count = waitForEvents(timeoutNs: mustNotBlock ? 0 : timeoutNs)
        isBehind = Int(count) == limits.batchMax
        // EINTR, the only failure possible here, is an empty batch.
        for index in 0..<Int(max(count, 0)) {
            let event = unsafe events[index]
            unsafe handleEvent(tag: event.data.u64, events: event.events)
        }
        readQueuedSockets()
        flushLocalCompletions()
        return unsafe batch.all
    }

    /// Whole milliseconds use `epoll_wait`. Finer timeouts need Linux 5.11.
    private func waitForEvents(timeoutNs: UInt64?) -> Int32 {
        let eventsMax = Int32(limits.batchMax)
        guard let timeoutNs else { return unsafe epoll_wait(epollFD, events, eventsMax, -1) }
        guard timeoutNs % 1_000_000 != 0 else {
            let timeoutMs = Int32(truncatingIfNeeded: min(timeoutNs / 1_000_000, UInt64(Int32.max)))
            return unsafe epoll_wait(epollFD, events, eventsMax, timeoutMs)
        }
        var span = timespec(
            tv_sec: Int(timeoutNs / 1_000_000_000), tv_nsec: Int(timeoutNs % 1_000_000_000))
        return unsafe epoll_pwait2(epollFD, events, eventsMax, &span, nil)
    }

    private mutating func handleEvent(tag: UInt64, events eventMask: UInt32) {
        if tag & Self.wakeTag != 0 {
            var value: UInt64 = 0
            _ = unsafe read(waker.fd, &value, 8)
            batch.append(Completion(.woken, index: 0))
            return
        }
        if tag & Self.listenerTag != 0 {
            acceptBatch(listener: UInt32(truncatingIfNeeded: tag))
            return
        }
        let index = UInt32(truncatingIfNeeded: tag)
        let endpoint = unsafe endpoints.base + Int(index)
        guard unsafe endpoint.pointee.flags.contains(.open),
            unsafe endpoint.pointee.generation & Operation.generationMask
                == UInt32(truncatingIfNeeded: tag >> 32)
        else { return }
        if eventMask & Self.hangUp != 0 { unsafe endpoint.pointee.flags.insert(.hungUp) }
        if eventMask & (Self.readable | Self.hangUp) != 0 {
            unsafe endpoint.pointee.flags.insert(.receiving)
            if unsafe endpoint.pointee.flags.contains(.wantsReceive) { enqueueForRead(index) }
        }
        if eventMask & (Self.writable | Self.hangUp) != 0,
            unsafe endpoint.pointee.flags.contains(.sending)
        {
            continueSend(index)
        }
    }

    private mutating func continueSend(_ index: UInt32) {
        switch sendRemaining(index) {
        case .done: batch.append(Completion(.sent, index: index))
        case .blocked: break
        case .failed(let code): batch.append(Completion(.sent, index: index, result: -code))
        }
    }

    /// One receive for each queued socket, as long as there are buffers.
    private mutating func readQueuedSockets() {
        var turns = min(readQueue.count, limits.batchMax)
        while turns > 0, freeBuffers.count > 0, let index = readQueue.popFirst() {
            turns -= 1
            let endpoint = unsafe endpoints.base + Int(index)
            unsafe endpoint.pointee.flags.remove(.queuedToReceive)
            guard
                unsafe endpoint.pointee.flags.isSuperset(of: [.open, .wantsReceive, .receiving])
            else { continue }
            readSocket(index)
        }
    }

    private mutating func readSocket(_ index: UInt32) {
        let endpoint = unsafe endpoints.base + Int(index)
        guard let freeIndex = freeBuffers.pop() else { return enqueueForRead(index) }
        let buffer = UInt16(freeIndex)
        let count = unsafe recv(
            endpoint.pointee.fd, address(ofBuffer: buffer), limits.receiveBufferBytes,
            Int32(MSG_DONTWAIT))
        if count > 0 {
            // A short read empties the socket, so new bytes trigger a new edge. The exception is a
            // hang-up, which epoll reports only once.
            if count < limits.receiveBufferBytes, unsafe !endpoint.pointee.flags.contains(.hungUp) {
                unsafe endpoint.pointee.flags.remove(.receiving)
            } else {
                enqueueForRead(index)
            }
            batch.append(
                Completion(.received, index: index, result: Int32(count), buffer: buffer))
            return
        }
        let code = errno
        recycleBuffer(buffer)
        if count < 0, code == EINTR {
            enqueueForRead(index)
        } else if count < 0, code == EAGAIN {
            unsafe endpoint.pointee.flags.remove(.receiving)
        } else {
            unsafe endpoint.pointee.flags.subtract([.receiving, .wantsReceive])
            batch.append(Completion(.ended, index: index, result: count == 0 ? 0 : -code))
        }
    }

    private enum SendResult { case done, blocked, failed(Int32) }

    private mutating func sendRemaining(_ index: UInt32) -> SendResult {
        let endpoint = unsafe endpoints.base + Int(index)
        while unsafe endpoint.pointee.sendCount > 0 {
            let count = unsafe Glibc.send(
                endpoint.pointee.fd, endpoint.pointee.sendBase, endpoint.pointee.sendCount,
                Int32(MSG_DONTWAIT) | Int32(MSG_NOSIGNAL))
            if count >= 0 {
                unsafe endpoint.pointee.sendBase =
                    endpoint.pointee.sendBase.unsafelyUnwrapped + count
                unsafe endpoint.pointee.sendCount -= count
                continue
            }
            switch errno {
            case EINTR: continue
            case EAGAIN:
                unsafe endpoint.pointee.flags.insert(.sending)
                return .blocked
            case let code:
                unsafe endpoint.pointee.flags.remove(.sending)
                return .failed(code)
            }
        }
        unsafe endpoint.pointee.flags.remove(.sending)
        return .done
    }

    private mutating func acceptBatch(listener: UInt32) {
        let fd = listenerFDs[Int(listener)]
        guard fd >= 0 else { return }
        for _ in 0..<DriverLimits.acceptsPerTurn {
            let socket = nt_accept(fd)
            if socket >= 0 {
                batch.append(Completion(.accepted, index: listener, result: socket))
                continue
            }
            switch errno {
            case EAGAIN: return
            case EINTR, ECONNABORTED, EPROTO, EPERM, ENETDOWN, ENETUNREACH, EHOSTUNREACH: continue
            case let code:
                stopWatching(listener: listener, result: -code)
                return
            }
        }
    }

    // MARK: Parts

    private func eventTag(of index: UInt32) -> UInt64 {
        UInt64(endpoints[Int(index)].generation & Operation.generationMask) << 32
            | UInt64(index)
    }

    private func register(_ fd: Int32, interest: UInt32, tag: UInt64) {
        var event = unsafe epoll_event()
        unsafe event.events = interest
        unsafe event.data.u64 = tag
        let result = unsafe epoll_ctl(epollFD, EPOLL_CTL_ADD, fd, &event)
        invariant(result == 0 || errno == ENOMEM || errno == ENOSPC, "epoll_ctl add: \(errno)")
    }

    private mutating func stopWatching(listener: UInt32, result: Int32) {
        let fd = listenerFDs[Int(listener)]
        guard fd >= 0 else { return }
        listenerFDs[Int(listener)] = -1
        _ = epoll_ctl(epollFD, EPOLL_CTL_DEL, fd, nil)
        localCompletions.append(Completion(.acceptStopped, index: listener, result: result))
    }

    private mutating func enqueueForRead(_ index: UInt32) {
        let endpoint = unsafe endpoints.base + Int(index)
        guard unsafe !endpoint.pointee.flags.contains(.queuedToReceive) else { return }
        unsafe endpoint.pointee.flags.insert(.queuedToReceive)
        readQueue.append(index)
    }

    private mutating func flushLocalCompletions() {
        for index in 0..<localCompletions.count {
            unsafe batch.append(localCompletions.base[index])
        }
        localCompletions.removeAll()
    }
}
