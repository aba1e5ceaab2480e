import Safety

/// A driver's state for one open socket. It is plain data in a slab, at the connection's index. The
/// generation distinguishes stale completions from those of the current socket.
///
/// It is safe because it never reads through `sendBase`.
@safe struct Endpoint: Zeroable {
    struct Flags: OptionSet {
        let rawValue: UInt16
        init(rawValue: UInt16) { self.rawValue = rawValue }
        /// The slot holds a socket.
        static let open = Flags(rawValue: 1 << 0)
        /// The owner wants to receive bytes.
        static let wantsReceive = Flags(rawValue: 1 << 1)
        /// io_uring: a receive is in flight. epoll: the socket may have bytes to read.
        static let receiving = Flags(rawValue: 1 << 2)
        static let sending = Flags(rawValue: 1 << 3)
        static let closing = Flags(rawValue: 1 << 5)
        /// Waits in a queue: for a receive buffer (io_uring), for its turn to be read (epoll).
        static let queuedToReceive = Flags(rawValue: 1 << 6)
        /// epoll: the peer has ended, so a short read does not mean that the socket is empty.
        static let hungUp = Flags(rawValue: 1 << 7)
        /// io_uring: a poll for writability is armed.
        static let watching = Flags(rawValue: 1 << 8)
        /// io_uring: the rest of a send waits until the socket is writable.
        static let blocked = Flags(rawValue: 1 << 9)
        /// io_uring: the poll reported writability while a send was in flight.
        static let writable = Flags(rawValue: 1 << 10)
        /// A send waits in `LongSends` and has not started.
        static let postponed = Flags(rawValue: 1 << 11)
        /// The index is in the queue of `LongSends`.
        static let queuedToSend = Flags(rawValue: 1 << 12)
        /// These flags outlive the socket, because its index stays in the queues.
        static var keptAfterClose: Flags { [.queuedToReceive, .queuedToSend] }
    }

    var fd: Int32
    var generation: UInt32
    var flags: Flags
    var sendBase: UnsafePointer<UInt8>?
    var sendCount: Int
}

/// The user data of a kernel operation: its kind, the socket's slot and the slot's generation. The
/// generation identifies a completion that outlives its socket.
struct Operation {
    enum Kind: UInt8 { case none, accept, receive, send, watch, wake }

    static let generationMask: UInt32 = 0xff_ffff

    let rawValue: UInt64

    init(_ kind: Kind, index: UInt32, generation: UInt32) {
        rawValue =
            UInt64(kind.rawValue) << 56 | UInt64(generation & Self.generationMask) << 32
            | UInt64(index)
    }

    init(rawValue: UInt64) { self.rawValue = rawValue }

    var kind: Kind { Kind(rawValue: UInt8(truncatingIfNeeded: rawValue >> 56)) ?? .none }
    var index: UInt32 { UInt32(truncatingIfNeeded: rawValue) }
    var generation: UInt32 { UInt32(truncatingIfNeeded: rawValue >> 32) & Self.generationMask }
}
