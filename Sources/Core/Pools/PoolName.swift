import Synchronization

/// Everything that clients share. Tests/System/attacks/test_pools.py fills each from one tenant,
/// and fails for a name without a case.
public enum PoolName: String, CaseIterable, Sendable {
    case connections
    case http2Streams = "http2_streams"
    /// The memory of sockets, and of their TLS and HTTP/2.
    case sessions
    /// What clients have sent, and the kernel keeps until the node reads it.
    case unreadInput = "unread_input"
    case clientMemory = "client_memory"
    case requestBodies = "request_bodies"
    /// A shard's blocks for short replies, and its slots for replies that wait for their turn.
    case replyBlocks = "reply_blocks"
    case pendingReplies = "pending_replies"
    case subscriptions
    /// Tables that have subscribers, but don't exist yet.
    case awaitedTables = "awaited_tables"
    /// PSUBSCRIBE's patterns that each message is compared with.
    case patterns
    case prefixRequests = "prefix_requests"
    case ftpPorts = "ftp_ports"

    /// Messages whose publishers wait for a busy topic.
    case waitingMessages = "waiting_messages"
    /// The link, with `--bandwidth`.
    case bandwidth
    /// The time of a shard.
    case processorTime = "processor_time"

    case hookQueue = "hook_queue"
    case pusherWebhooks = "pusher_webhooks"

    /// The disk space of files.
    case files

    /// A process is one node, so all pools of one name count here.
    public var counters: PoolCounters { Self.allCounters[self]! }

    private static let allCounters = Dictionary(
        uniqueKeysWithValues: allCases.map { ($0, PoolCounters()) })
}

/// How often clients have lost in a pool: they were refused, delayed or disconnected.
public final class PoolCounters: Sendable {
    private static let claimsOfAll = Atomic<UInt64>(0)
    private static let warningPauseMs: UInt64 = 60_000

    private let all = Atomic<UInt64>(0)
    private let unfair = Atomic<UInt64>(0)
    private let claimed = Atomic<UInt64>(0)
    private let nextWarningMs = Atomic<UInt64>(0)

    public var refusals: UInt64 { all.load(ordering: .relaxed) }
    /// The refusals of backends, and of clients within their share. Each is a problem of the node.
    public var unfairRefusals: UInt64 { unfair.load(ordering: .relaxed) }
    /// How often such a client has found little free: see `Pool.requestReclaim`.
    public var claims: UInt64 { claimed.load(ordering: .relaxed) }
    public static var allClaims: UInt64 { claimsOfAll.load(ordering: .acquiring) }

    public func countRefusal(isUnfair: Bool) {
        all.add(1, ordering: .relaxed)
        if isUnfair { unfair.add(1, ordering: .relaxed) }
    }

    /// True about once a minute, so that a full pool does not fill the log.
    public func isWarningDue(atMs nowMs: UInt64) -> Bool {
        guard nowMs >= nextWarningMs.load(ordering: .relaxed) else { return false }
        nextWarningMs.store(nowMs + Self.warningPauseMs, ordering: .relaxed)
        return true
    }

    func countReclaimRequest() {
        claimed.add(1, ordering: .relaxed)
        Self.claimsOfAll.add(1, ordering: .releasing)
    }
}
