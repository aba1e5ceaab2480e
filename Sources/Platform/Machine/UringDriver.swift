import CLiburing
import CMachine
import Glibc
import Safety

/// The io_uring driver: multishot accept and receive into provided buffers, one system call per
/// turn. See `Driver` for the rules, and docs/internals/decisions/0001 for why an epoll driver exists too.
///
/// It is safe because it owns its tables and buffers, and each call that takes or returns no
/// pointer checks its index.
@safe public struct UringDriver: ~Copyable {
    /// Requests queued before a submission is forced in the middle of a turn.
    private static let submissionsMax: UInt32 = 1024
    /// The size of the completion queue. On overflow the kernel uses a slower list.
    private static let completionsMax: UInt32 = 8192
    private static let bufferGroup: UInt16 = 1
    /// The most sends per submission while other threads need the processor.
    private static let sliceMax: UInt32 = 8
    /// The receive buffers offered at the start. The kernel cycles through all offered buffers, so
    /// all become resident. The driver offers more when they run out, and withdraws the extra ones
    /// when they have not been needed for a while.
    private static let initialBufferCount = 32

    let ring: UnsafeMutablePointer<io_uring>
    /// The requested features, without those that the kernel has declined.
    let features: IOFeatures
    let limits: DriverLimits
    let waker: Waker
    /// The functions that run for each request index `base` without a check.
    private(set) var endpoints: PagedArray<Endpoint>
    /// The endpoints beyond these were never opened, and reading them would map their memory.
    private var usedEndpointCount = 0

    private let bufferPages: Pages
    private let ringPages: Pages
    private let bufferRing: UnsafeMutablePointer<io_uring_buf_ring>
    private let bufferMask: Int32
    /// Buffers that were put back into the ring but not yet published to the kernel.
    private var buffersReturned: Int32 = 0
    private var buffersOffered = 0
    /// The target number of offered buffers. Excess buffers are withdrawn when they are recycled.
    private var buffersTarget = 0
    private var buffersInUse = 0
    /// The peak of `buffersInUse` since memory was last released.
    private var buffersInUsePeak = 0
    /// The memory of the offered buffers has been released, as far as possible.
    private var isBufferMemoryReleased = true
    /// The buffers that are not offered to the kernel.
    private var spareBuffers: FreeList
    /// The last batch was full, so more completions may be waiting.
    private(set) var isBehind = false
    /// See `Driver.setSendsInSlices`.
    var sendsInSlices = false
    private var parked: IndexQueue
    /// All buffers are offered, and they are not enough. Then each receive takes only one: a few
    /// multishot receives would take them all, and the sockets behind those would be parked again.
    private var isShortOfBuffers = false
    private var longSends: LongSends
    private var localCompletions: CompletionList
    private var batch: CompletionList
    /// What the listeners have reported, in order. The kernel accepts a whole crowd at once, and the
    /// completions of other clients must not wait until the owner has taken all of it.
    private var accepted: [Completion] = []
    private let cqes: UnsafeMutablePointer<io_uring_cqe>
    private var listenerFDs = InlineArray<8, Int32>(repeating: -1)
    private let wakeCount: UnsafeMutablePointer<UInt64>

    static func make(
        limits: DriverLimits, features requested: IOFeatures, waker: Waker
    ) throws(SystemError) -> UringDriver {
        let ring = UnsafeMutablePointer<io_uring>.allocate(capacity: 1)
        unsafe ring.initialize(to: io_uring())
        let features: IOFeatures
        do throws(SystemError) {
            features = unsafe try setUp(ring, features: requested)
        } catch {
            unsafe ring.deallocate()
            throw error
        }
        do throws(SystemError) {
            let endpoints = try PagedArray<Endpoint>(count: limits.socketsMax)
            let bufferPages = try Pages(
                byteCount: limits.receiveBufferCount * limits.receiveBufferBytes)
            let ringPages = try Pages(
                byteCount: limits.receiveBufferCount * MemoryLayout<io_uring_buf>.stride)
            let parked = try IndexQueue(capacity: limits.socketsMax)
            let longSends = try LongSends(socketsMax: limits.socketsMax)
            let count = limits.receiveBufferCount
            let spareBuffers = try FreeList(count, capacity: count, residentCountMin: 0)
            unsafe try registerBuffers(ring, at: ringPages.base, count: limits.receiveBufferCount)
            return unsafe UringDriver(
                ring: ring, limits: limits, features: features, waker: waker,
                endpoints: endpoints, bufferPages: bufferPages, ringPages: ringPages,
                parked: parked, longSends: longSends, spareBuffers: spareBuffers)
        } catch {
            unsafe io_uring_queue_exit(ring)
            unsafe ring.deallocate()
            throw error
        }
    }

    private static func registerBuffers(
        _ ring: UnsafeMutablePointer<io_uring>, at memory: UnsafeMutableRawPointer, count: Int
    ) throws(SystemError) {
        var registration = io_uring_buf_reg()
        registration.ring_addr = UInt64(UInt(bitPattern: memory))
        registration.ring_entries = UInt32(count)
        registration.bgid = bufferGroup
        let result = unsafe io_uring_register_buf_ring(ring, &registration, 0)
        guard result == 0 else {
            throw SystemError(
                "io_uring_register_buf_ring", -result,
                hint: "the kernel is older than 5.19: start with --io epoll")
        }
    }

    /// Returns the features that are in use.
    private static func setUp(
        _ ring: UnsafeMutablePointer<io_uring>, features: IOFeatures
    ) throws(SystemError) -> IOFeatures {
        var parameters = io_uring_params()
        parameters.cq_entries = completionsMax
        parameters.flags = UInt32(IORING_SETUP_CQSIZE) | UInt32(IORING_SETUP_SUBMIT_ALL)
        if features.contains(.coopTaskrun) { parameters.flags |= UInt32(IORING_SETUP_COOP_TASKRUN) }
        if features.contains(.singleIssuer) {
            parameters.flags |= UInt32(IORING_SETUP_SINGLE_ISSUER)
            // The kernel defers task work only for a ring with a single issuer.
            if features.contains(.deferTaskrun) {
                parameters.flags |= UInt32(IORING_SETUP_DEFER_TASKRUN)
            }
        }
        let result = unsafe io_uring_queue_init_params(submissionsMax, ring, &parameters)
        guard result == 0 else {
            throw SystemError("io_uring_setup", -result, hint: hint(forSetupError: -result))
        }
        var used = features
        if parameters.features & UInt32(nt_feature_no_iowait) == 0 { used.remove(.noIOWait) }
        if used.contains(.deferTaskrun), !used.contains(.noIOWait) {
            // Deferred work does not wake a thread that sleeps outside the ring.
            unsafe io_uring_queue_exit(ring)
            return unsafe try setUp(ring, features: used.subtracting(.deferTaskrun))
        }
        if features.contains(.registeredRing), unsafe io_uring_register_ring_fd(ring) != 1 {
            used.remove(.registeredRing)
        }
        return used
    }

    private static func hint(forSetupError code: Int32) -> String {
        switch code {
        case EPERM:
            "kernel.io_uring_disabled or a container's seccomp profile refuses it: allow "
                + "io_uring_setup, io_uring_enter and io_uring_register, or start with --io epoll"
        case ENOSYS: "this kernel or sandbox has no io_uring: start with --io epoll"
        case EINVAL: "the kernel is older than 6.1: start with --io epoll"
        case ENOMEM: "raise the locked-memory limit (ulimit -l), or start with --io epoll"
        default: "start with --io epoll"
        }
    }

    private init(
        ring: UnsafeMutablePointer<io_uring>, limits: DriverLimits, features: IOFeatures,
        waker: Waker, endpoints: consuming PagedArray<Endpoint>, bufferPages: consuming Pages,
        ringPages: consuming Pages, parked: consuming IndexQueue, longSends: consuming LongSends,
        spareBuffers: consuming FreeList
    ) {
        unsafe bufferRing = ringPages.bound(to: io_uring_buf_ring.self)
        unsafe self.ring = ring
        self.limits = limits
        self.features = features
        bufferMask = Int32(limits.receiveBufferCount - 1)
        self.endpoints = endpoints
        self.bufferPages = bufferPages
        self.ringPages = ringPages
        self.parked = parked
        self.longSends = longSends
        self.spareBuffers = spareBuffers
        localCompletions = CompletionList(capacity: limits.batchMax)
        batch = CompletionList(capacity: limits.batchMax * 2)
        unsafe cqes = .allocate(capacity: limits.batchMax)
        unsafe wakeCount = .allocate(capacity: 1)
        unsafe wakeCount.initialize(to: 0)
        self.waker = waker

        unsafe io_uring_buf_ring_init(bufferRing)
        offerSpareBuffers(Self.initialBufferCount)
        publishReturnedBuffers()
        armWakerRead()
    }

    deinit {
        unsafe io_uring_queue_exit(ring)
        unsafe ring.deallocate()
        for index in 0..<usedEndpointCount where endpoints[index].flags.contains(.open) {
            Glibc.close(endpoints[index].fd)
        }
        unsafe cqes.deallocate()
        unsafe wakeCount.deallocate()
    }

    // MARK: Requests

    mutating func startAccepting(listener: UInt32, fd: Int32) {
        invariant(listener < UInt32(listenerFDs.count), "listener \(listener) is out of range")
        listenerFDs[Int(listener)] = fd
        let sqe = unsafe nextSubmission()
        if features.contains(.multishotAccept) {
            unsafe io_uring_prep_multishot_accept(sqe, fd, nil, nil, Int32(SOCK_CLOEXEC.rawValue))
        } else {
            unsafe io_uring_prep_accept(sqe, fd, nil, nil, Int32(SOCK_CLOEXEC.rawValue))
        }
        unsafe sqe.pointee.user_data = Operation(.accept, index: listener, generation: 0).rawValue
    }

    mutating func stopAccepting(listener: UInt32) {
        listenerFDs[Int(listener)] = -1
        cancelAccept(listener: listener)
    }

    private mutating func cancelAccept(listener: UInt32) {
        let sqe = unsafe nextSubmission()
        let target = Operation(.accept, index: listener, generation: 0).rawValue
        unsafe io_uring_prep_cancel64(sqe, target, 0)
        unsafe sqe.pointee.user_data = Operation(.none, index: listener, generation: 0).rawValue
    }

    mutating func adoptSocket(_ index: UInt32, fd: Int32) {
        invariant(!endpoints[Int(index)].flags.contains(.open), "slot \(index) is opened twice")
        usedEndpointCount = max(usedEndpointCount, Int(index) + 1)
        endpoints[Int(index)].fd = fd
        endpoints[Int(index)].generation &+= 1
        endpoints[Int(index)].flags = endpoints[Int(index)].flags.intersection(.keptAfterClose)
            .union(.open)
    }

    mutating func startReceiving(_ index: UInt32) {
        guard
            endpoints[Int(index)].flags.intersection([.open, .closing, .wantsReceive])
                == .open
        else { return }
        endpoints[Int(index)].flags.insert(.wantsReceive)
        // A receive that is still being cancelled is armed again after its last completion.
        if !endpoints[Int(index)].flags.contains(.receiving),
            !endpoints[Int(index)].flags.contains(.queuedToReceive)
        {
            // A multishot receive can miss a reset that arrives with data just as it is armed. That
            // is when a new client sends, so the first receive is a single one.
            armReceive(index, isSingle: true)
        }
    }

    /// A receive on a listening socket fails, but this one only once the socket is readable.
    mutating func watchForPendingClient(_ index: UInt32) {
        guard
            endpoints[Int(index)].flags.intersection([.open, .closing, .receiving]) == .open
        else { return }
        let sqe = unsafe nextSubmission()
        unsafe io_uring_prep_recv(sqe, endpoints[Int(index)].fd, nil, 0, 0)
        unsafe sqe.pointee.ioprio |= UInt16(IORING_RECVSEND_POLL_FIRST)
        unsafe sqe.pointee.user_data =
            Operation(.receive, index: index, generation: endpoints[Int(index)].generation)
            .rawValue
        endpoints[Int(index)].flags.insert(.receiving)
    }

    mutating func pauseReceiving(_ index: UInt32) {
        guard endpoints[Int(index)].flags.contains(.wantsReceive) else { return }
        endpoints[Int(index)].flags.remove(.wantsReceive)
        if endpoints[Int(index)].flags.contains(.receiving) { cancel(.receive, of: index) }
    }

    mutating func send(_ index: UInt32, _ bytes: UnsafePointer<UInt8>, count: Int) -> Bool {
        let endpoint = unsafe endpoints.base + Int(index)
        unsafe invariant(
            endpoint.pointee.flags.intersection([.open, .closing, .sending, .postponed]) == .open,
            "a second send, or one on a closed socket, for slot \(index)")
        unsafe endpoint.pointee.sendBase = bytes
        unsafe endpoint.pointee.sendCount = count
        if unsafe longSends.admitOrPostpone(index, endpoint) { startSend(index) }
        return false
    }

    mutating func finishSending(_ index: UInt32) {
        shutdown(endpoints[Int(index)].fd, Int32(SHUT_WR))
    }

    mutating func close(_ index: UInt32) {
        guard endpoints[Int(index)].flags.intersection([.open, .closing]) == .open else {
            return
        }
        endpoints[Int(index)].flags.insert(.closing)
        endpoints[Int(index)].flags.remove(.wantsReceive)
        // A blocked send is not in flight in the kernel.
        if endpoints[Int(index)].flags.contains(.blocked) {
            endpoints[Int(index)].flags.subtract([.sending, .blocked])
        }
        // A send never waits in the kernel, so it needs no cancellation.
        if endpoints[Int(index)].flags.contains(.receiving) { cancel(.receive, of: index) }
        if endpoints[Int(index)].flags.contains(.watching) { cancel(.watch, of: index) }
        closeIfNothingInFlight(index)
    }

    func address(ofBuffer buffer: UInt16) -> UnsafeMutablePointer<UInt8> {
        unsafe (bufferPages.base + Int(buffer) * limits.receiveBufferBytes)
            .assumingMemoryBound(to: UInt8.self)
    }

    mutating func recycleBuffer(_ buffer: UInt16) {
        checkIndex(Int(buffer), count: limits.receiveBufferCount)
        buffersInUse -= 1
        if buffersOffered > buffersTarget {
            buffersOffered -= 1
            spareBuffers.push(UInt32(buffer))
        } else {
            offerBuffer(buffer)
        }
    }

    var hasUnusedMemory: Bool {
        spareBuffers.hasUnusedMemory
            || (buffersOffered > Self.initialBufferCount
                && (buffersInUsePeak > 0 || !isBufferMemoryReleased))
    }

    mutating func releaseUnusedMemory(limit: Int) -> Bool {
        let needed = buffersInUsePeak
        buffersInUsePeak = 0
        // Twice the peak: while the owner handles one batch, the kernel fills the next.
        buffersTarget = min(buffersOffered, max(Self.initialBufferCount, needed * 2))
        isBufferMemoryReleased = needed == 0
        // With deferred task work, the kernel fills offered buffers only during our system calls.
        // If we have read all completions, these buffers are empty and their memory can be
        // released.
        let isQueueDrained = unsafe nt_ring_ready(ring) == 0 && !io_uring_cq_has_overflow(ring)
        if buffersOffered > buffersTarget, buffersInUse == 0, isQueueDrained,
            features.contains([.singleIssuer, .deferTaskrun])
        {
            bufferPages.releaseMemory(offset: 0, byteCount: bufferPages.byteCount)
            isBufferMemoryReleased = true
        }
        return spareBuffers.releaseUnusedMemory(
            of: bufferPages, partBytes: limits.receiveBufferBytes, limit: limit)
    }

    // MARK: Waiting

    mutating func waitForCompletions(timeoutNs: UInt64?) -> UnsafeBufferPointer<Completion> {
        batch.removeAll()
        if parked.count > 0 {
            isShortOfBuffers = buffersOffered == limits.receiveBufferCount
            offerSpareBuffers(buffersOffered)
        } else if !isBehind {
            isShortOfBuffers = false
        }
        publishReturnedBuffers()
        rearmParkedReceives()
        while let index = unsafe longSends.nextPostponed(in: endpoints.base) { startSend(index) }
        longSends.beginTurn()
        // Parked sockets may have bytes while the armed ones have none. So the driver must not
        // block while it can arm more sockets.
        let hasMoreToArm = parked.count > 0 && buffersInUse < buffersOffered
        let timeout =
            localCompletions.count > 0 || hasMoreToArm || !longSends.isEmpty || !accepted.isEmpty
            ? 0 : timeoutNs
        if timeout == 0 {
            _ = unsafe io_uring_submit_and_get_events(ring)
        } else {
            submitAndWait(timeoutNs: timeout)
        }
        for index in 0..<localCompletions.count {
            unsafe batch.append(localCompletions.base[index])
        }
        localCompletions.removeAll()

        readCompletionQueue()
        if !accepted.isEmpty { addAcceptedToBatch() }
        // Add the completions that the driver created itself, such as closes during this batch.
        for index in 0..<localCompletions.count {
            unsafe batch.append(localCompletions.base[index])
        }
        localCompletions.removeAll()
        return unsafe batch.all
    }

    /// Those of listeners take no space in the batch yet.
    @inline(always)
    private mutating func readCompletionQueue() {
        var wanted = limits.batchMax
        repeat {
            let count = unsafe Int(nt_ring_pop_completions(ring, cqes, UInt32(wanted)))
            let acceptedBefore = accepted.count
            for index in 0..<count {
                let cqe = unsafe cqes + index
                unsafe handleCompletion(
                    Operation(rawValue: cqe.pointee.user_data), result: cqe.pointee.res,
                    flags: cqe.pointee.flags)
            }
            isBehind = count == wanted
            wanted = min(accepted.count - acceptedBefore, wanted)
        } while isBehind && wanted > 0
    }

    @inline(never)
    private mutating func addAcceptedToBatch() {
        let count = min(accepted.count, DriverLimits.acceptsPerTurn)
        for completion in accepted.prefix(count) {
            let fd = listenerFDs[Int(completion.index)]
            if completion.result == -ECANCELED, fd >= 0 {
                startAccepting(listener: completion.index, fd: fd)
            } else {
                batch.append(completion)
            }
        }
        accepted.removeFirst(count)
    }

    mutating func submit() { _ = unsafe io_uring_submit(ring) }

    /// The kernel counts a plain wait in the ring as iowait, so an idle node would look like a dying
    /// disk. Where no flag turns that off, the driver sleeps outside the ring.
    ///
    /// Errors (a signal, a timeout, a full completion queue) need no handling: the driver reads the
    /// available completions and is called again.
    private mutating func submitAndWait(timeoutNs: UInt64?) {
        let timeoutNs = timeoutNs.map { Int64(clamping: $0) } ?? -1
        if features.contains(.noIOWait) {
            return unsafe nt_ring_wait_no_iowait(
                ring, features.contains(.registeredRing), timeoutNs)
        }
        if unsafe io_uring_sq_ready(ring) > 0 { _ = unsafe io_uring_submit_and_get_events(ring) }
        guard unsafe nt_ring_ready(ring) == 0 else { return }
        unsafe nt_ring_poll(ring, timeoutNs)
        if unsafe io_uring_cq_has_overflow(ring) { _ = unsafe io_uring_get_events(ring) }
    }

    private mutating func handleCompletion(_ operation: Operation, result: Int32, flags: UInt32) {
        let more = flags & UInt32(nt_cqe_more) != 0
        switch operation.kind {
        case .receive: handleReceive(operation, result: result, flags: flags, more: more)
        case .send: handleSend(operation, result: result)
        case .watch: handleWritable(operation, more: more)
        case .accept: handleAccept(listener: operation.index, result: result, more: more)
        case .wake:
            batch.append(Completion(.woken, index: 0))
            armWakerRead()
        case .none: break
        }
    }

    private mutating func handleReceive(
        _ operation: Operation, result: Int32, flags: UInt32, more: Bool
    ) {
        let hasBuffer = flags & UInt32(nt_cqe_buffer) != 0
        let buffer = UInt16(truncatingIfNeeded: flags >> UInt32(nt_cqe_buffer_shift))
        if hasBuffer {
            buffersInUse += 1
            if buffersInUse > buffersInUsePeak { buffersInUsePeak = buffersInUse }
        }
        guard isCurrentGeneration(operation) else {
            if hasBuffer { recycleBuffer(buffer) }
            return
        }
        let index = operation.index
        let endpoint = unsafe endpoints.base + Int(index)
        if !more { unsafe endpoint.pointee.flags.remove(.receiving) }

        if unsafe endpoint.pointee.flags.contains(.closing) {
            if hasBuffer { recycleBuffer(buffer) }
            closeIfNothingInFlight(index)
            return
        }
        if result > 0 {
            batch.append(Completion(.received, index: index, result: result, buffer: buffer))
            if !more, unsafe endpoint.pointee.flags.contains(.wantsReceive) { armReceive(index) }
            return
        }
        if hasBuffer { recycleBuffer(buffer) }
        switch result {
        case -ENOBUFS:
            if unsafe endpoint.pointee.flags.contains(.wantsReceive) {
                parkUntilBufferIsFree(index)
            }
        case -ECANCELED, -EINTR, -EAGAIN:
            if !more, unsafe endpoint.pointee.flags.contains(.wantsReceive) { armReceive(index) }
        default:
            unsafe endpoint.pointee.flags.remove(.wantsReceive)
            batch.append(Completion(.ended, index: index, result: result))
        }
    }

    private mutating func handleSend(_ operation: Operation, result: Int32) {
        guard isCurrentGeneration(operation) else { return }
        let index = operation.index
        let endpoint = unsafe endpoints.base + Int(index)
        if unsafe endpoint.pointee.flags.contains(.closing) {
            unsafe endpoint.pointee.flags.remove(.sending)
            closeIfNothingInFlight(index)
            return
        }
        if result == -EAGAIN {
            sendWhenWritable(index)
        } else if result == -EINTR {
            submitSend(index)
        } else if result < 0 {
            unsafe endpoint.pointee.flags.remove(.sending)
            batch.append(Completion(.sent, index: index, result: result))
        } else if unsafe Int(result) < endpoint.pointee.sendCount {
            unsafe endpoint.pointee.sendBase =
                endpoint.pointee.sendBase.unsafelyUnwrapped + Int(result)
            unsafe endpoint.pointee.sendCount -= Int(result)
            // Send again: only a send that writes nothing guarantees a later writability event.
            submitSend(index)
        } else {
            unsafe endpoint.pointee.flags.remove(.sending)
            batch.append(Completion(.sent, index: index))
        }
    }

    /// Handles a full socket buffer. A send that waits in the kernel would work for most peers. But
    /// after a peer's half-close, poll reports RDHUP for ever. The send would then move to a kernel
    /// worker thread, block it, and escape cancellation. So sends never wait, and a multishot poll
    /// reports when there is space. Once armed, the poll lasts as long as the socket: most sockets
    /// never need it, and a socket that fills its buffer once will do so again.
    private mutating func sendWhenWritable(_ index: UInt32) {
        if endpoints[Int(index)].flags.contains(.writable) { return submitSend(index) }
        endpoints[Int(index)].flags.insert(.blocked)
        if !endpoints[Int(index)].flags.contains(.watching) { armWritablePoll(index) }
    }

    private mutating func armWritablePoll(_ index: UInt32) {
        endpoints[Int(index)].flags.insert(.watching)
        let sqe = unsafe nextSubmission()
        unsafe io_uring_prep_poll_multishot(sqe, endpoints[Int(index)].fd, UInt32(POLLOUT))
        unsafe sqe.pointee.user_data =
            Operation(.watch, index: index, generation: endpoints[Int(index)].generation)
            .rawValue
    }

    private mutating func handleWritable(_ operation: Operation, more: Bool) {
        guard isCurrentGeneration(operation) else { return }
        let index = operation.index
        if !more { endpoints[Int(index)].flags.remove(.watching) }
        if endpoints[Int(index)].flags.contains(.closing) {
            closeIfNothingInFlight(index)
        } else if endpoints[Int(index)].flags.contains(.blocked) {
            endpoints[Int(index)].flags.remove(.blocked)
            submitSend(index)
        } else {
            endpoints[Int(index)].flags.insert(.writable)
        }
    }

    /// An accept that ends without a lasting error counts as cancelled. Unless the owner has stopped
    /// it, it begins again when the sockets before it have had their turn.
    private mutating func handleAccept(listener: UInt32, result: Int32, more: Bool) {
        if result >= 0 {
            accepted.append(Completion(.accepted, index: listener, result: result))
            if more, accepted.count >= limits.acceptedMax { cancelAccept(listener: listener) }
        }
        if more { return }
        let lasts = [-EMFILE, -ENFILE, -ENOMEM, -ENOBUFS, -EBADF, -EINVAL].contains(result)
        accepted.append(
            Completion(.acceptStopped, index: listener, result: lasts ? result : -ECANCELED))
    }

    // MARK: Parts

    private func isCurrentGeneration(_ operation: Operation) -> Bool {
        let endpoint = unsafe endpoints.base + Int(operation.index)
        return unsafe endpoint.pointee.flags.contains(.open)
            && endpoint.pointee.generation & Operation.generationMask == operation.generation
    }

    private mutating func nextSubmission() -> UnsafeMutablePointer<io_uring_sqe> {
        while true {
            if let sqe = unsafe io_uring_get_sqe(ring) { return unsafe sqe }
            submit()
        }
    }

    private mutating func armReceive(_ index: UInt32, isSingle: Bool = false) {
        let sqe = unsafe nextSubmission()
        if features.contains(.multishotReceive), !isSingle, !isShortOfBuffers {
            unsafe io_uring_prep_recv_multishot(sqe, endpoints[Int(index)].fd, nil, 0, 0)
        } else {
            unsafe io_uring_prep_recv(
                sqe, endpoints[Int(index)].fd, nil, limits.receiveBufferBytes, 0)
        }
        unsafe sqe.pointee.flags |= UInt8(nt_sqe_buffer_select)
        unsafe sqe.pointee.buf_group = Self.bufferGroup
        unsafe sqe.pointee.user_data =
            Operation(.receive, index: index, generation: endpoints[Int(index)].generation)
            .rawValue
        endpoints[Int(index)].flags.insert(.receiving)
    }

    @inline(__always)
    private mutating func startSend(_ index: UInt32) {
        endpoints[Int(index)].flags.insert(.sending)
        submitSend(index)
    }

    private mutating func submitSend(_ index: UInt32) {
        let endpoint = unsafe endpoints.base + Int(index)
        if sendsInSlices, unsafe io_uring_sq_ready(ring) >= Self.sliceMax {
            submit()
        }
        let sqe = unsafe nextSubmission()
        unsafe io_uring_prep_send(
            sqe, endpoint.pointee.fd, endpoint.pointee.sendBase, endpoint.pointee.sendCount,
            Int32(MSG_NOSIGNAL) | Int32(MSG_DONTWAIT))
        unsafe endpoint.pointee.flags.remove(.writable)
        unsafe sqe.pointee.user_data =
            Operation(.send, index: index, generation: endpoint.pointee.generation).rawValue
    }

    /// The kernel finds an operation by its user data in a hash table. To cancel by descriptor, it
    /// would search the operations of all sockets.
    private mutating func cancel(_ kind: Operation.Kind, of index: UInt32) {
        let generation = endpoints[Int(index)].generation
        let target = Operation(kind, index: index, generation: generation)
        let sqe = unsafe nextSubmission()
        unsafe io_uring_prep_cancel64(sqe, target.rawValue, 0)
        unsafe sqe.pointee.user_data = Operation(.none, index: index, generation: 0).rawValue
    }

    private mutating func armWakerRead() {
        let sqe = unsafe nextSubmission()
        unsafe io_uring_prep_read(sqe, waker.fd, wakeCount, 8, 0)
        unsafe sqe.pointee.user_data = Operation(.wake, index: 0, generation: 0).rawValue
    }

    private mutating func parkUntilBufferIsFree(_ index: UInt32) {
        endpoints[Int(index)].flags.insert(.queuedToReceive)
        parked.append(index)
    }

    /// Arms sockets that ran out of buffers, one for each buffer that is free now.
    private mutating func rearmParkedReceives() {
        var free = buffersOffered - buffersInUse
        while free > 0, let index = parked.popFirst() {
            endpoints[Int(index)].flags.remove(.queuedToReceive)
            guard endpoints[Int(index)].flags.contains(.wantsReceive),
                !endpoints[Int(index)].flags.contains(.receiving)
            else { continue }
            armReceive(index)
            free -= 1
        }
    }

    private mutating func closeIfNothingInFlight(_ index: UInt32) {
        let pending: Endpoint.Flags = [.receiving, .sending, .watching]
        guard endpoints[Int(index)].flags.isDisjoint(with: pending) else { return }
        Glibc.close(endpoints[Int(index)].fd)
        // A parked socket's index stays in the queue and is skipped when its turn comes.
        endpoints[Int(index)].flags = endpoints[Int(index)].flags.intersection(.keptAfterClose)
        localCompletions.append(Completion(.closed, index: index))
    }

    /// Offers the kernel up to `count` more buffers.
    private mutating func offerSpareBuffers(_ count: Int) {
        for _ in 0..<count {
            guard let buffer = spareBuffers.pop() else { break }
            offerBuffer(UInt16(buffer))
            buffersOffered += 1
        }
        buffersTarget = buffersOffered
    }

    private mutating func offerBuffer(_ buffer: UInt16) {
        unsafe io_uring_buf_ring_add(
            bufferRing, address(ofBuffer: buffer), UInt32(limits.receiveBufferBytes), buffer,
            bufferMask, buffersReturned)
        buffersReturned += 1
    }

    private mutating func publishReturnedBuffers() {
        guard buffersReturned > 0 else { return }
        unsafe io_uring_buf_ring_advance(bufferRing, buffersReturned)
        buffersReturned = 0
    }
}
