import Cluster

/// The load of the strong log on this node, for `/metrics`. Only the cluster thread counts, so the
/// shards pay nothing for it.
public struct StrongLogCounts: Sendable {
    /// The rounds whose proposals this node has appended, including those without writes.
    public private(set) var rounds: UInt64 = 0
    /// The records that the shards have written in those rounds, and their encoded size.
    public private(set) var writes: UInt64 = 0
    public private(set) var bytes: UInt64 = 0
    /// How often the shards had to draft a round again, because another node appended first. All
    /// shards draft together, and count as one.
    public internal(set) var repeatedDrafts: UInt64 = 0
    /// The fences that the shards have got, whichever node has appended the guards.
    public internal(set) var fences: UInt64 = 0

    mutating func recordAppend(of round: DraftRounds.Combined) {
        rounds += 1
        writes += UInt64(round.entries.count)
        bytes += UInt64(round.entries.reduce(0) { $0 + $1.value.count })
    }
}
