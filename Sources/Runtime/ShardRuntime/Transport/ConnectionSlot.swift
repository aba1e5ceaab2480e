public import HTTP2
public import Safety

/// One client of a shard: a slot of plain data in a slab, named by its index.
///
/// An idle connection is this slot and nothing else: input, output and body memory are borrowed
/// while something is in flight and given back after.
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

    @usableFromInline package struct Flags: OptionSet {
        @usableFromInline package let rawValue: UInt32

        @inlinable package init(rawValue: UInt32) { self.rawValue = rawValue }

        /// Serve no more requests, and close once everything is sent.
        @inlinable package static var closeAfterReply: Self { Self(rawValue: 1 << 0) }
        /// The peer has closed its sending direction.
        @inlinable package static var peerEnded: Self { Self(rawValue: 1 << 1) }
        @inlinable package static var sendInFlight: Self { Self(rawValue: 1 << 2) }
        /// The connection is in the shard's list of those that continue in the next turn.
        @inlinable package static var runnable: Self { Self(rawValue: 1 << 3) }
        /// It is `runnable`, but waits in the scheduler instead of that list.
        static var scheduled: Self { Self(rawValue: 1 << 20) }
        /// Its input is still encrypted: bytes of a TLS handshake that wait for their turn.
        static var holdsHandshake: Self { Self(rawValue: 1 << 25) }
        /// The peer has closed its sending direction behind those bytes.
        static var holdsEnd: Self { Self(rawValue: 1 << 31) }
        /// The connection is in the shard's list of those with output to send.
        @inlinable static var dirty: Self { Self(rawValue: 1 << 4) }
        static var receivePaused: Self { Self(rawValue: 1 << 5) }
        /// Over its `ConnectionLimit`: its first request gets a 503.
        @inlinable package static var refused: Self { Self(rawValue: 1 << 6) }
        /// A request for a stream waits until the node has loaded.
        @inlinable package static var awaitsLoading: Self { Self(rawValue: 1 << 7) }
        /// The streamed reply has no chunks: for HTTP/1.0 it ends when the connection closes.
        @inlinable package static var unframed: Self { Self(rawValue: 1 << 8) }
        /// Accepted by the listener that speaks only RESP.
        static var respListener: Self { Self(rawValue: 1 << 10) }
        /// Earlier requests wait for replies from other threads, so later replies are buffered
        /// until those arrive.
        @inlinable package static var defersReplies: Self { Self(rawValue: 1 << 9) }
        /// The connection is in the shard's list of those that delay short replies, to send them
        /// together with the next ones.
        static var corked: Self { Self(rawValue: 1 << 11) }
        /// The reply of `awaitsReply` is that of a blocked Redis command, such as BLPOP.
        @inlinable package static var waiting: Self { Self(rawValue: 1 << 12) }
        /// The connection is in the shard's list of HTTP/2 connections with frames to send.
        static var awaitsFrames: Self { Self(rawValue: 1 << 13) }
        /// A plain connection under `--tls-only`. Replies direct the client to TLS.
        @inlinable package static var needsTLS: Self { Self(rawValue: 1 << 14) }
        /// `awaitsSignature`: a worker is checking the signature of the request's token.
        /// `signatureChecked`: the check is done, and the request is served next.
        static var awaitsSignature: Self { Self(rawValue: 1 << 18) }
        static var signatureChecked: Self { Self(rawValue: 1 << 19) }
        /// Whether the client's process runs as the node's OS user or as another. Neither is set
        /// until this has been checked.
        static var ownUser: Self { Self(rawValue: 1 << 16) }
        static var otherUser: Self { Self(rawValue: 1 << 17) }
        /// Later requests wait for a pending reply: see `pauseRequests(of:until:)`.
        @inlinable package static var awaitsReply: Self { Self(rawValue: 1 << 15) }
        /// The connection's input waits for other nodes: see `ClusterWait`.
        @inlinable package static var awaitsCluster: Self { Self(rawValue: 1 << 24) }
        /// The write that the next request's `X-Needletail-Token` names has arrived.
        @inlinable package static var hasWrite: Self { Self(rawValue: 1 << 26) }
        /// A pending reply may be that of a write to an ordered table. More such writes can follow
        /// at once, but any other request would overtake it.
        @inlinable package static var hasOrderedWrite: Self { Self(rawValue: 1 << 21) }
        /// Input waits, and the connection stays open, until a feature goes on.
        static var inputHeld: Self { Self(rawValue: 1 << 27) }
        /// The next request may say who pays for the connection.
        @inlinable package static var needsTenant: Self { Self(rawValue: 1 << 28) }
        /// Accepted by the listener of `--operations`.
        @inlinable package static var operations: Self { Self(rawValue: 1 << 29) }
        /// `--log-level` is `debug`: each request is recorded, so that its refusal can be logged.
        @inlinable package static var logsRefusals: Self { Self(rawValue: 1 << 30) }
        /// `paced`: its sends count for `--bandwidth`. `awaitsBandwidth`: the next one waits for its turn.
        @inlinable package static var paced: Self { Self(rawValue: 1 << 22) }
        @inlinable package static var awaitsBandwidth: Self { Self(rawValue: 1 << 23) }
    }

    @inlinable package static var noBlock: UInt32 { .max }

    // The order of the fields leaves no gaps: a slot takes 128 bytes.

    @usableFromInline var session = Session.unknown
    @usableFromInline var state = State.free
    @usableFromInline var phase = Phase.head
    @usableFromInline var deadlineMeaning = Deadline.idle
    @usableFromInline var flags: Flags = []

    /// The kind of reply that is being produced, and how much of it is left.
    @usableFromInline var stream = ReplyStream.none

    /// The lower half of the last turn's number in which it was served. Where two turns have the
    /// same, the connection gets its new share one turn later.
    var turn: UInt16 = 0
    /// The requests and bytes that the connection may still use in this turn. Bytes that are
    /// discarded, while it lingers or on an event stream, count too.
    @usableFromInline var turnRequests: Int32 = 1
    @usableFromInline var turnBytes: Int32 = 1
    /// The last turn in which a reply revealed a write.
    @usableFromInline var revealedTurn: UInt32 = 0

    @usableFromInline var deadlineMs: UInt64 = 0
    /// When the timer wheel will check the connection; never later than the deadline.
    @usableFromInline var timerMs: UInt64 = 0

    /// The TLS session or HTTP/2 stream under the connection; nil for a plain socket.
    var layer: LayerID? = nil

    /// Bytes that were received and not yet parsed.
    @usableFromInline var input = Input()
    /// A request whose body is still arriving.
    @usableFromInline var arriving: UInt32? = nil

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
