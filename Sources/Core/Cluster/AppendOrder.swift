/// Lets nodes take turns at appending to the strong log, so that none of them starves.
///
/// The node that appended last learns the new sequence first, so under load it would win every
/// race. So a node that has lost announces the sequence at which it began to wait. Each node asks
/// `isTurnToAppend` before it appends, and the one that has waited longest goes first. This is only
/// for fairness. Safety does not depend on it.
public struct AppendOrder: Sendable {
    /// How long the others yield to a waiting node, on a fast network. Without a limit, a node that
    /// died while it waited would block them for ever.
    public static let baseWaitMs: Int64 = 100
    /// How many round trips are added to `baseWaitMs`. A node on the machine of the NATS leader
    /// appends in one round trip. A waiting node elsewhere needs two and a half, from the previous
    /// append until the others hear of its own.
    private static let appendsPerWait: Int64 = 3
    private static let samplesMax = 8

    private var waiting: [Origin: (since: UInt64, endMs: Int64)] = [:]
    private var lastAppended: [Origin: UInt64] = [:]
    private var appendsMs: [Int64] = []

    public init() {}

    /// The fastest recent append is the best estimate of a round trip. Slower ones may have waited
    /// for an election.
    private var waitMs: Int64 { Self.baseWaitMs + Self.appendsPerWait * (appendsMs.min() ?? 0) }

    /// Records the time from sending one of this node's appends to its reply.
    public mutating func recordOwnAppend(tookMs: Int64) {
        appendsMs = appendsMs.suffix(Self.samplesMax - 1) + [tookMs]
    }

    /// Records a node's announcement that it has waited since this sequence. `delayMs` is the extra
    /// time that its append may need, because it queues behind large messages.
    public mutating func recordWait(
        by origin: Origin, since: UInt64, at now: Int64, delayMs: Int64 = 0
    ) {
        // Ignore a late announcement: the node may already have made the append that it waited for.
        if since >= lastAppended[origin] ?? 0 {
            waiting[origin] = (since, now + waitMs + delayMs)
        }
    }

    public mutating func recordAppend(by origin: Origin, sequence: UInt64) {
        lastAppended[origin] = max(sequence, lastAppended[origin] ?? 0)
        if let wait = waiting[origin], wait.since < sequence { waiting[origin] = nil }
    }

    public func isTurnToAppend(of origin: Origin, since: UInt64, at now: Int64) -> Bool {
        !waiting.contains { now < $1.endMs && ($1.since, $0) < (since, origin) }
    }
}
