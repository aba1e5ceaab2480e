/// Lets nodes take turns at appending to one subject.
///
/// The last node to append learns the new sequence first, so under load it would win every race. A
/// losing node announces the sequence at which it began to wait, and the node that has waited
/// longest goes first. Safety does not depend on this.
public struct AppendOrder: Sendable {
    /// How long a waiting node can delay the others on a fast network, for example because it has
    /// died.
    public static let baseWaitMs: Int64 = 100
    /// A node on the leader's machine appends in one round trip. A waiting node elsewhere takes two
    /// and a half, from the last append to the news of its own.
    private static let appendsPerWait: Int64 = 3
    private static let samplesMax = 8

    private var waiting: [Origin: (since: UInt64, endMs: Int64)] = [:]
    private var lastAppended: [Origin: UInt64] = [:]
    private var appendsMs: [Int64] = []

    public init() {}

    /// The fastest recent append shows the distance. The others may have waited for an election.
    private var waitMs: Int64 { Self.baseWaitMs + Self.appendsPerWait * (appendsMs.min() ?? 0) }

    /// Records the time from sending one of this node's appends to its reply.
    public mutating func recordOwnAppend(tookMs: Int64) {
        appendsMs = appendsMs.suffix(Self.samplesMax - 1) + [tookMs]
    }

    /// `delayMs`: how much longer its append may take, because it queues behind large messages.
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
