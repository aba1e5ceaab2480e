public import HTTP2
public import Safety

/// One client of a shard: a slot of plain data in a slab, named by its index.
///
/// An idle connection is this slot and nothing else: input, output and body memory are borrowed
/// while something is in flight and given back after.
///
/// Its flags change in `ConnectionFlags.swift`, its states in `ConnectionStates.swift`, and its marks
/// in `OutputQueues.swift`.
public struct ConnectionSlot {
    @usableFromInline package enum State: UInt8 {
        case free
        case open
        /// All replies are sent and the sending direction is closed. What the peer still sends is
        /// discarded. Otherwise the kernel would answer it with a reset, which could destroy our
        /// last reply.
        case lingering
        /// The driver was asked to close.
        case closing
    }

    /// How far the connection is with its current request.
    public enum Phase: UInt8, Sendable, BitwiseCopyable {
        case head
        case body
        /// The reply is produced while the peer reads it; the next request waits.
        case streaming
    }

    /// The connection's protocol, and the state of a protocol other than HTTP.
    ///
    /// It is safe because only code marked `unsafe` can use a session of HTTP/2.
    @usableFromInline @safe package enum Session {
        /// Nothing has arrived yet.
        case unknown
        case http
        case resp(UInt32)
        /// An HTTP/2 connection. Each of its streams has a `Connection` of its own.
        case http2(HTTP2Session)
        /// The protocol of a feature.
        case handler(HandlerID)
    }

    /// What the deadline is for.
    public enum Deadline: UInt8, Sendable, BitwiseCopyable {
        case idle, head, body, send, linger
        /// For a stream or a WebSocket: its next heartbeat, or the end of its token.
        case heartbeat
    }

    @inlinable package static var noBlock: UInt32 { .max }

    // A slot takes 128 bytes, because the fields of one byte fill the gaps between the others.

    @usableFromInline var session = Session.unknown
    @usableFromInline var state = State.free
    @usableFromInline var phase = Phase.head
    @usableFromInline var deadlineMeaning = Deadline.idle
    @usableFromInline var flagWord = FlagWord()

    /// The kind of reply that is being produced, and how much of it is left.
    @usableFromInline var stream = ReplyStream.none

    @usableFromInline var queueMarks: QueueMarks = []

    /// The lower half of the last turn's number in which it was served. Where two turns have the
    /// same, the connection gets its new share one turn later.
    var turn: UInt16 = 0
    /// The requests and bytes that the connection may still use in this turn. Bytes that are
    /// discarded, while it lingers or on an event stream, count too.
    @usableFromInline var turnRequests: Int32 = 1
    @usableFromInline var turnBytes: Int32 = 1
    /// The `Turn.commitNumber` of the last reply that revealed a write.
    @usableFromInline var revealedCommit: UInt32 = 0

    @usableFromInline var deadlineMs: UInt64 = 0
    /// When the timer wheel will check the connection; never later than the deadline.
    @usableFromInline var timerMs: UInt64 = 0

    /// The TLS session or HTTP/2 stream under the connection; nil for a plain socket.
    var layer: LayerID? = nil

    @usableFromInline var pacing = Pacing.unpaced
    @usableFromInline var listener = ListenerKind.main
    var heldHandshake = HeldHandshake.none

    /// Bytes that were received and not yet parsed.
    @usableFromInline var input = Input()
    /// A request whose body is still arriving.
    @usableFromInline var arriving: UInt32? = nil

    var signatureWait = SignatureWait.none
    var osUser = OSUser.unchecked

    /// A chain of blocks. Sending continues at the first one, and replies are added to the last
    /// one.
    @usableFromInline var firstBlock = ConnectionSlot.noBlock
    @usableFromInline var lastBlock = ConnectionSlot.noBlock
    @usableFromInline var blockCount: UInt32 = 0
    /// How many bytes the send in flight covers.
    @usableFromInline var sendCount: UInt32 = 0

    /// Slots of replies that can't be sent yet, because they or earlier ones have not arrived.
    var firstPending = PendingReplies.none
    @usableFromInline var lastPending = PendingReplies.none
    @usableFromInline var pendingCount: UInt32 = 0
    @usableFromInline var deferredBytes: UInt32 = 0

    /// The connection has used up its share of a turn, and will probably do so again.
    @inline(__always) var isGreedy: Bool { turnRequests <= 0 || turnBytes <= 0 }
}

/// A reply that is produced piece by piece while the peer reads it.
@usableFromInline package enum ReplyStream {
    case none
    /// Test only: this many bytes of filler, in chunks.
    case filler(UInt64)
    case listing(UInt32)
    /// A feature produces it.
    case produced(SlotID<any ResponseProducer>)
    /// A long poll that waits among the `EndedPolls`.
    case endedPoll
    /// Live updates: the number of the stream.
    case events(SubscriberID)
}

/// The unread bytes of a connection: none, one block of the pool, or memory of its own if the peer
/// sent more than a block before it could be parsed.
///
/// It is safe because only code marked `unsafe` can reach the bytes.
@usableFromInline @safe package struct Input {
    var base: UnsafeMutablePointer<UInt8>? = nil
    var start: UInt32 = 0
    var end: UInt32 = 0
    package internal(set) var capacity: UInt32 = 0
    /// The pool block of `base`, or `ConnectionSlot.noBlock` if the memory is the connection's own.
    var block = ConnectionSlot.noBlock

    package var count: Int { Int(end &- start) }

    package func copyUnread() -> [UInt8] { unsafe Array(unread) }

    /// Valid until the connection's input changes.
    @inline(__always) var unread: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: base?.advanced(by: Int(start)), count: count)
    }
}
