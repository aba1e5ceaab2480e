import Cluster
import Keyspace

/// The barriers of the cluster thread that this shard has not reached yet, oldest first.
struct PendingBarriers {
    /// What a barrier waits for now. Some conditions lead to a further one.
    enum Condition {
        /// The transactions of this round have ended. `isCommon`: so have the common lease's users.
        case closed(round: UInt32, isCommon: Bool)
        /// The messages of other shards that waited for their turn, up to this number, have run.
        /// The barrier goes on with its `groups` if it has any, and else with the locks.
        case mailRun(upTo: UInt64, groups: GroupSet?)
        /// The writes that waited for locks, up to this number, have run or lost the lease.
        case unlocked(Int)
        /// The long writes that began until this time have ended.
        case finished(sinceMs: UInt64)
        case idle(GroupSet)
        /// The thread has the changes that were flushed.
        case sent(Transfers.Flush)
        case synced(CommitPosition, untilMs: UInt64)
    }

    private var waiting: [(number: UInt64, condition: Condition)] = []

    @inline(always)
    var isEmpty: Bool { waiting.isEmpty }

    mutating func add(_ number: UInt64, until condition: Condition) {
        waiting.append((number, condition))
    }

    /// The shard checks each of them, and adds again those that have to wait on.
    mutating func takeAll() -> [(number: UInt64, condition: Condition)] {
        exchange(&waiting, with: [])
    }

    mutating func didLeaveCluster() { waiting = [] }
}
