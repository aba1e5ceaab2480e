package import HTTP2
package import HTTPAPI
public import Wire

/// Settings that are fixed at start. Each shard has a copy, so that the hot path reads only its own
/// memory.
///
/// It is safe because the bytes of `nodeAddress` are never freed.
@safe public struct ShardSettings {
    package var http2 = HTTP2Limits()
    /// The most that a request may have.
    public package(set) var limits = HTTPLimits()
    /// How long a connection may be silent between two requests. Proxies reuse theirs for 60 s.
    public package(set) var idleTimeoutMs: UInt64 = 75_000
    /// How long a stream or WebSocket may be silent before it gets a heartbeat.
    public package(set) var heartbeatMs: UInt64 = 15_000
    /// How long the head of a request may take to arrive. A slow phone needs a few seconds.
    public package(set) var headerTimeoutMs: UInt64 = 10_000
    /// The period in which `bodyBytesDue` must arrive.
    public package(set) var bodyTimeoutMs: UInt64 = 30_000
    /// One connection's share of a turn: enough to pay for its system calls, and short for the others.
    package var turnRequestsMax: Int32 = 64
    package var turnBytesMax: Int32 = 64 * 1024
    /// The memory for all requests that are still arriving: eight of the largest by default.
    package var bodyBudgetBytes = 64 << 20
    package var capacities = Capacities()
    package var connectionsMax = 1024
    /// How many refused connections of one shard may wait for an error reply at a time. Further
    /// ones are closed without a reply.
    package var refusalsMax = ShardSettings.refusalsOfNodeMax
    package var testRoutes = false
    package var testTurnNs: UInt64?
    /// Requests of one connection that may be pending on other shards.
    package var pipelineDepthMax: UInt32 = 1024
    /// Unsent bytes that one stream may hold.
    package var streamBufferBytes = 256 * 1024
    package var origins = CrossOrigins("*")
    /// The URL of this node as a JSON string.
    package var nodeAddress = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// Whether only this machine can reach the listeners.
    package var listenerIsLoopback = false
    package var respListenerIsLoopback = false
    package var operationsListenerIsLoopback = false
    package var hasOperationsListener = false
    /// The ports of all listeners, also those of features.
    public package(set) var listenerPorts: [UInt16] = []
    /// Only this machine reaches the node, and it has no `ADMIN_PASSWORD`.
    public package(set) var isLocalMode = false
    /// Whether there is an `ADMIN_PASSWORD`.
    public package(set) var hasAdmin = false

    package init() {}

    /// After a connection has used its whole share of a turn, its share of the next turn is divided
    /// by this.
    static let greedyDivisor: Int32 = 4
    /// Extra body bytes allowed for the JSON around the largest value.
    package static let bodyBytesBeyondValue = 64 * 1024
    /// A peer that accepts no bytes of a pending send for this long is gone or hostile.
    public static let sendStallMs: UInt64 = 30_000
    /// How long a request for a stream waits for the node to finish loading.
    package static let loadingWaitMs: UInt64 = 600_000
    /// How long a peer may take to read our last reply and close (RFC 9112 9.6).
    public static let lingerMs: UInt64 = 2_000
    /// The same for a subscriber while the node stops. pusher-js tries again after 1 s, and then
    /// only after 15 s. So a sleeping phone must not keep the next process from listening by then.
    public static let hurriedLingerMs: UInt64 = 200
    /// The most bytes that are read and discarded from a stream, or a connection that is turned away.
    static let lingerBytesMax: Int32 = 1 << 20
    /// A client still gets its refusal if its body is this much longer than `--max-value`.
    static let refusedBodyBytesMax = 64 << 20
    /// So many bytes of a refused body prolong the linger.
    static let lingerStepBytes = 64 << 10
    private static let bodyBytesPerSecondMin = 1024
    /// If fewer bytes of a body than this arrive within `bodyTimeoutMs`, the client is a
    /// slow-loris.
    public var bodyBytesDue: Int { max(1, Self.bodyBytesPerSecondMin * Int(bodyTimeoutMs) / 1000) }
    /// A refused connection's request is answered if it comes within this time.
    static let refusedMs: UInt64 = 1_000
    /// `refusalsMax` for all shards together. This many descriptors are reserved for them.
    package static let refusalsOfNodeMax = 128
    /// A receive of this size has filled the driver's buffer, so more input may wait in the kernel.
    static let backlogReceiveBytes = 8 * 1024
    /// When a connection has more unprocessed input than this, further bytes stay in the kernel.
    static let inputPauseBytes = 32 * 1024
    /// The same for a client that is blocked, as in BLPOP. Its end arrives only after all that it
    /// has sent. Beyond this limit the node can't see whether the client is still there, so its
    /// command fails after `blockedUnreadMs`.
    static let blockedInputBytesMax = 1 << 20
    static let blockedUnreadMs: UInt64 = 1_000
    /// Unprocessed input may use at most 1/`inputShare` of the block pool.
    static let inputShare = 4
    /// Blocks of replies queued for one connection before its next request waits: 256 KiB.
    package static let outputBlocksMax: UInt32 = 16
    /// The most blocks of HTTP/2 frames queued for a client. Output that is not framed yet can
    /// still be reordered.
    package static let frameBlocksMax: UInt32 = 4
    /// Bytes of replies that one connection may keep until the replies before them are ready. One
    /// more reply may exceed this.
    static let deferredBytesMax: UInt32 = 256 * 1024
    /// How many blocks a streamed reply may be ahead of its reader: 64 KiB.
    package static let streamBlocksMax: UInt32 = 4
    /// 1/`poolsDivisor` of the client memory is reserved for the block pools of all shards. So
    /// short replies are possible even when the rest is used up.
    package static let poolsDivisor = 4
    /// This many pending replies per connection are not charged to client memory in advance.
    static let uncountedReplies: UInt32 = 8
    /// Bytes of replies that a turn compresses: about a millisecond's work. The last piece may exceed this.
    static let compressedBytesPerTurn = 128 * 1024
    /// Shorter lists are not compressed: they fit a packet.
    package static let compressedListBytesMin = 1024
    /// How long a read of a long value waits for memory before it is refused.
    package static let memoryWaitMs: UInt64 = 5_000
    /// The free space that every reply starts with. Any head fits together with a short body, so a
    /// reply checks for space only once.
    @inlinable package static var replyReserveBytes: Int { 2048 }
    /// Output longer than this is sent at once. Shorter output waits for replies from other shards,
    /// so that they can be sent together.
    static let corkedBytesMax: UInt32 = 8 * 1024
    /// How long corked output waits. It is flushed at the end of the turn in which this time
    /// expires.
    static let corkedMs: UInt64 = 1

    /// How many records one step of a walk examines. A table full of expired records must not block
    /// the shard.
    package static var walkStepsMax: Int { 512 }
    /// The time between two steps of a long drain.
    package static var sheddingStepMs: UInt64 { 50 }

    /// How long a publisher waits for capacity in a topic before it is refused.
    package static var messageWaitMs: UInt64 { 1000 }
    /// The longest pause of a slowed publisher. Those on other nodes do not pause, and must not add up for ever.
    package static var publisherPauseNsMax: UInt64 { 10_000_000_000 }
}
