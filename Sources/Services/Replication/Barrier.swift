public import Cluster

/// A point that the cluster thread asks every shard to reach. A shard that reaches it has handled
/// all earlier messages from the thread, but only `merged` waits for changes that are parked.
public enum Barrier: Sendable {
    /// The records of other nodes are merged and journaled, or parked behind the locks of their keys.
    case received
    /// The records of other nodes are merged and journaled, also those that were parked.
    case merged
    /// The thread has all changes that the shard has made so far.
    case sent
    /// The shard admits no more writes that need the lease. The admitted writes are done, or have
    /// reached the shard of their key. nil stands for the lease of the tables that are not spread.
    case closed(GroupSet?)
    /// After all shards are closed: the admitted writes are done, and the thread has their changes.
    case drained
    /// After all shards are closed: no request of these groups waits for a lease or a draft.
    case idle(GroupSet)
    /// These versions, or newer ones, are on the disk. Only this barrier can fail.
    case stored([Entry])
}

/// How many of the other members, or of a group's other replicas, have applied this node's changes.
public struct Receipts: Sendable {
    public let count: Int
    public let others: Int

    public init(count: Int, others: Int) {
        self.count = count
        self.others = others
    }

    public var isMajority: Bool { 2 * (count + 1) > others + 1 }
}
