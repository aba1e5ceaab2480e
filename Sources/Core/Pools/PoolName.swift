import Synchronization

/// Everything that clients share. Tests/System/attacks/pools.py fills each from one payer, and fails
/// for a name without a case.
public enum PoolName: String, CaseIterable, Sendable {
    case connections
    case http2Streams = "http2_streams"
    /// The memory of TLS and HTTP/2.
    case sessions
    case clientMemory = "client_memory"
    case requestBodies = "request_bodies"
    case subscriptions
    /// Tables that have listeners, but don't exist yet.
    case awaitedTables = "awaited_tables"
    /// PSUBSCRIBE's patterns that each message is compared with.
    case patterns
    case prefixRequests = "prefix_requests"
    case ftpPorts = "ftp_ports"

    /// Messages whose publishers wait for a busy topic.
    case waitingMessages = "waiting_messages"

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
    private let all = Atomic<UInt64>(0)
    private let unfair = Atomic<UInt64>(0)

    public var refusals: UInt64 { all.load(ordering: .relaxed) }
    /// The refusals of backends, and of clients within their share. Each is a problem of the node.
    public var unfairRefusals: UInt64 { unfair.load(ordering: .relaxed) }

    func countRefusal(isUnfair: Bool) {
        all.add(1, ordering: .relaxed)
        if isUnfair { unfair.add(1, ordering: .relaxed) }
    }
}
