import Cluster
import ShardRuntime

struct SpreadState {
    /// Proxied sessions that wait until this node has the writes of all others.
    var catchUps: [(inout Shard, Bool) -> Void] = []
    /// How many DBSIZE and FLUSHDB are going through spread tables.
    var tableWalks = 0
    /// The groups that have just got a new primary.
    var recentlyMoved: (groups: GroupSet, untilMs: UInt64) = ([], 0)
}
