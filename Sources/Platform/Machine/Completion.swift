/// One event from a driver, in the same form for io_uring and epoll.
///
/// Plain data, copied out of the kernel's ring in a batch, so that the shard's loop is one switch
/// over an array and never calls back into a driver that is in the middle of its own work.
public struct Completion {
    public enum Kind: UInt8, Sendable {
        /// `result` is a connected socket's descriptor, `index` the listener's number.
        case accepted
        /// The listener takes no more connections until `startAccepting` is called again; `result`
        /// is -errno. After `stopAccepting` it is -ECANCELED.
        case acceptStopped
        /// Receive buffer `buffer` holds `result` bytes. Return the buffer with `recycleBuffer`.
        case received
        /// Nothing more will be received: `result` is 0 at EOF, otherwise -errno.
        case ended
        /// The send in flight has completed. `result` is 0, or -errno if the peer is gone.
        case sent
        /// All operations of the socket have completed and its descriptor is closed. The index is
        /// free.
        case closed
        /// Another thread called `Waker.wake`.
        case woken
    }

    public var kind: Kind
    public var buffer: UInt16
    public var index: UInt32
    public var result: Int32

    @usableFromInline
    init(_ kind: Kind, index: UInt32, result: Int32 = 0, buffer: UInt16 = 0) {
        self.kind = kind
        self.buffer = buffer
        self.index = index
        self.result = result
    }
}

/// The resource limits of a driver.
public struct DriverLimits: Sendable {
    /// The most open sockets. An index passed to `adoptSocket` must be below this number.
    public var socketsMax: Int
    /// Receive buffers of one driver: a power of two, at most 32768 (the kernel's bound).
    public var receiveBufferCount: Int
    /// A buffer holds sixteen pipelined requests with small bodies, and the kernel copies two pages
    /// most efficiently. Larger bodies take several buffers.
    public var receiveBufferBytes: Int
    /// The most completions in one batch. This bounds the length of a turn, and the number of
    /// replies buffered before the first is sent.
    public var batchMax: Int
    /// How many accepted sockets a batch has, so that a crowd delays no other client.
    static var acceptsPerTurn: Int { 64 }
    /// The most sockets that wait for a batch before accepting pauses. No limit counts them yet.
    var acceptedMax: Int { 32 * batchMax }

    public static let receiveBuffersDefault = 512

    public init(
        socketsMax: Int, receiveBufferCount: Int = receiveBuffersDefault,
        receiveBufferBytes: Int = 8192,
        batchMax: Int = 256
    ) {
        self.socketsMax = socketsMax
        self.receiveBufferCount = receiveBufferCount
        self.receiveBufferBytes = receiveBufferBytes
        self.batchMax = batchMax
    }
}
