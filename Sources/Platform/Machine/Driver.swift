import CMachine
import Glibc
import Safety

/// The socket I/O of one thread: accept, receive, send, close, wait.
///
/// A concrete enum over two drivers with the same rules (a generic parameter would not specialise
/// across modules, an existential would allocate). Requests are queued and submitted by
/// `waitForCompletions`, which returns what completed since, as a batch:
///
/// - `startReceiving` continues until `pauseReceiving`, EOF or `close`. The owner returns every buffer with
///   `recycleBuffer`. Running out of buffers parks a socket and is never an error.
/// - One send is in flight per socket. It completes when all of its bytes are sent. A long send
///   may start a few turns later; see `LongSends`.
/// - After `close`, the only new completion for the socket is `closed`. The memory of a send must
///   stay valid until then. The owner must skip the socket's remaining completions in the current
///   batch, and recycle their buffers.
///
/// A driver belongs to the thread that made it; only a `Waker` may be used from elsewhere.
///
/// It is safe because only `destroy` frees it and only `send` lends it memory, and both need an
/// `unsafe` mark.
@safe public enum Driver {
    case uring(UnsafeMutablePointer<UringDriver>)
    case epoll(UnsafeMutablePointer<EpollDriver>)

    public static func makeUring(
        limits: DriverLimits, features: IOFeatures, waker: Waker
    ) throws(SystemError) -> Driver {
        let driver = try UringDriver.make(limits: limits, features: features, waker: waker)
        let pointer = UnsafeMutablePointer<UringDriver>.allocate(capacity: 1)
        unsafe pointer.initialize(to: driver)
        return unsafe .uring(pointer)
    }

    public static func makeEpoll(
        limits: DriverLimits, waker: Waker
    ) throws(SystemError) -> Driver {
        let driver = try EpollDriver.make(limits: limits, waker: waker)
        let pointer = UnsafeMutablePointer<EpollDriver>.allocate(capacity: 1)
        unsafe pointer.initialize(to: driver)
        return unsafe .epoll(pointer)
    }

    /// Ends the driver and frees what it holds. Sockets still open are closed by the kernel's
    /// cancellation of the ring, or here.
    /// No copy of the driver may be used afterwards.
    @unsafe public func destroy() {
        switch self {
        case .uring(let driver):
            unsafe driver.deinitialize(count: 1)
            unsafe driver.deallocate()
        case .epoll(let driver):
            unsafe driver.deinitialize(count: 1)
            unsafe driver.deallocate()
        }
    }

    /// Accepts connections on a listening socket until the driver reports `acceptStopped`.
    public func startAccepting(listener: UInt32, fd: Int32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.startAccepting(listener: listener, fd: fd)
        case .epoll(let driver): unsafe driver.pointee.startAccepting(listener: listener, fd: fd)
        }
    }

    public func stopAccepting(listener: UInt32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.stopAccepting(listener: listener)
        case .epoll(let driver): unsafe driver.pointee.stopAccepting(listener: listener)
        }
    }

    /// Takes over a connected socket. The index must be free: never used, or `closed` since.
    public func adoptSocket(_ index: UInt32, fd: Int32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.adoptSocket(index, fd: fd)
        case .epoll(let driver): unsafe driver.pointee.adoptSocket(index, fd: fd)
        }
    }

    public func startReceiving(_ index: UInt32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.startReceiving(index)
        case .epoll(let driver): unsafe driver.pointee.startReceiving(index)
        }
    }

    /// For a listening socket that was given to `adoptSocket`: reports `ended` with -ENOTCONN,
    /// once, when a client waits. The owner accepts all that wait before it asks again.
    public func watchForPendingClient(_ index: UInt32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.watchForPendingClient(index)
        case .epoll(let driver): unsafe driver.pointee.startReceiving(index)
        }
    }

    /// Stops receiving. A few buffers that are in flight may still arrive.
    public func pauseReceiving(_ index: UInt32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.pauseReceiving(index)
        case .epoll(let driver): unsafe driver.pointee.pauseReceiving(index)
        }
    }

    /// Sends all of the bytes. Returns true if they were sent at once; no completion follows then.
    public func send(_ index: UInt32, _ bytes: UnsafePointer<UInt8>, count: Int) -> Bool {
        switch self {
        case .uring(let driver): unsafe driver.pointee.send(index, bytes, count: count)
        case .epoll(let driver): unsafe driver.pointee.send(index, bytes, count: count)
        }
    }

    /// Whether to submit a few sends at a time, instead of a whole turn's sends in one call. A
    /// non-preemptive kernel keeps the processor for the whole call. That would delay a worker that
    /// must issue its next disk operation.
    public func setSendsInSlices(_ isEnabled: Bool) {
        // The epoll driver needs no slices, because each send is its own system call.
        if case .uring(let driver) = self { unsafe driver.pointee.sendsInSlices = isEnabled }
    }

    /// Submits the queued sends now, instead of with the next `waitForCompletions`.
    public func submitQueuedSends() {
        if case .uring(let driver) = self { unsafe driver.pointee.submit() }
    }

    /// Shuts down the sending direction. The peer reads EOF and may still send.
    public func finishSending(_ index: UInt32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.finishSending(index)
        case .epoll(let driver): unsafe driver.pointee.finishSending(index)
        }
    }

    public func close(_ index: UInt32) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.close(index)
        case .epoll(let driver): unsafe driver.pointee.close(index)
        }
    }

    public func fd(of index: UInt32) -> Int32 {
        switch self {
        case .uring(let driver): unsafe driver.pointee.endpoints[Int(index)].fd
        case .epoll(let driver): unsafe driver.pointee.endpoints[Int(index)].fd
        }
    }

    public func address(ofBuffer buffer: UInt16) -> UnsafeMutablePointer<UInt8> {
        switch self {
        case .uring(let driver): unsafe driver.pointee.address(ofBuffer: buffer)
        case .epoll(let driver): unsafe driver.pointee.address(ofBuffer: buffer)
        }
    }

    public func recycleBuffer(_ buffer: UInt16) {
        switch self {
        case .uring(let driver): unsafe driver.pointee.recycleBuffer(buffer)
        case .epoll(let driver): unsafe driver.pointee.recycleBuffer(buffer)
        }
    }

    /// Submits the queued requests and waits for a completion or the timeout. 0 polls, and nil
    /// waits for ever. The batch is valid until the next call.
    public func waitForCompletions(timeoutMs: UInt64?) -> UnsafeBufferPointer<Completion> {
        unsafe waitForCompletions(
            timeoutNs: timeoutMs.map { $0.multipliedReportingOverflow(by: 1_000_000) }
                .map { $0.overflow ? .max : $0.partialValue })
    }

    /// Waits with a timeout in nanoseconds, which a load generator needs to time its requests. The
    /// kernel still rounds by the thread's timer slack.
    public func waitForCompletions(timeoutNs: UInt64?) -> UnsafeBufferPointer<Completion> {
        switch self {
        case .uring(let driver): unsafe driver.pointee.waitForCompletions(timeoutNs: timeoutNs)
        case .epoll(let driver): unsafe driver.pointee.waitForCompletions(timeoutNs: timeoutNs)
        }
    }

    var features: IOFeatures {
        switch self {
        case .uring(let driver): unsafe driver.pointee.features
        case .epoll: []
        }
    }

    /// Whether a burst has left receive buffers that are not needed now.
    public var hasUnusedMemory: Bool {
        switch self {
        case .uring(let driver): unsafe driver.pointee.hasUnusedMemory
        case .epoll(let driver): unsafe driver.pointee.hasUnusedMemory
        }
    }

    /// Returns to the kernel the memory of up to `limit` buffers that were unused since the last
    /// call. True: more remain.
    public func releaseUnusedMemory(limit: Int) -> Bool {
        switch self {
        case .uring(let driver): unsafe driver.pointee.releaseUnusedMemory(limit: limit)
        case .epoll(let driver): unsafe driver.pointee.releaseUnusedMemory(limit: limit)
        }
    }

    /// Whether the last batch was full, so that client requests may be waiting. While this is true,
    /// background work should cause few completions.
    public var isBehind: Bool {
        switch self {
        case .uring(let driver): unsafe driver.pointee.isBehind
        case .epoll(let driver): unsafe driver.pointee.isBehind
        }
    }
}

/// An eventfd that ends a driver's `waitForCompletions` from another thread. The code that starts
/// the threads creates it before the driver, so every shard knows all wakers before any shard runs.
public struct Waker: Sendable {
    let fd: Int32

    /// The raw eventfd, for a `CompletionInbox`, whose callback takes only a number.
    public var descriptor: Int32 { fd }

    /// Recreates a waker from its descriptor.
    public init(descriptor: Int32) { fd = descriptor }

    public static func make() throws(SystemError) -> Waker {
        // Blocking: a read through io_uring then waits for a wake-up instead of failing.
        let fd = eventfd(0, Int32(EFD_CLOEXEC))
        guard fd >= 0 else { throw SystemError("eventfd", errno, hint: "raise ulimit -n") }
        return Waker(descriptor: fd)
    }

    public func wake() {
        var one: UInt64 = 1
        _ = unsafe write(fd, &one, 8)
    }

    /// Sleeps until a call of `wake`, or until the socket is readable. For a thread without a driver.
    public func wait(timeoutMs ms: UInt64, orUntilReadable socket: Int32 = -1) {
        var pollFDs = [fd, socket].map { pollfd(fd: $0, events: Int16(POLLIN), revents: 0) }
        guard unsafe poll(&pollFDs, 2, Int32(ms)) > 0, pollFDs[0].revents != 0 else { return }
        var count: UInt64 = 0
        _ = unsafe read(fd, &count, 8)
    }

    /// Call it only when no thread can wake or wait any more.
    public func close() { Glibc.close(fd) }
}
