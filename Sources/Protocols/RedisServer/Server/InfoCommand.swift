import Keyspace
import Monitoring
import RedisCommands
import ShardRuntime
import Wire

/// INFO, and the counting behind it.
enum InfoCommand {
    static func writeInfo(
        _ arguments: RESPArguments, databases: [DatabaseMetrics], selected table: TableNumber,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let clients = (
            open: shard.nodeState.socketCount, max: shard.settings.connectionsMax,
            blocked: shard[.redis].shared.blockedClients
        )
        let info = RedisInfo(
            shard.nodeState.info, shard.nodeState.metrics,
            since: shard[.redis].shared.countedBefore, clients: clients,
            pubsub: shard[.redis].shared.subscribedNames.counts,
            isLoading: shard.isLoading, redirects: Redirects.isEnabled(on: shard),
            replicaCount: ClusterCommands.livingReplicaCount(of: table, on: &shard))
        out.writeVerbatim("txt", info.text(for: arguments, databases: databases, in: &shard.store))
    }
}

extension Metrics {
    /// Counts a RESP command that is executed on this shard.
    @inline(__always)
    mutating func countCommand(_ metadata: CommandMetadata) {
        counters.commands &+= 1
        published.countCommand(metadata)
    }
}

/// How many commands a shard executes in a second.
struct CommandRate {
    private var commandsBefore: UInt64 = 0

    /// Called when a new second begins. `seconds` have passed since the last second in which the
    /// shard was awake.
    mutating func update(_ counters: inout ShardCounters, overS seconds: Int64, atS second: Int64) {
        counters.commandsPerSecond = (counters.commands &- commandsBefore) / UInt64(max(1, seconds))
        counters.ratedS = UInt64(max(0, second))
        commandsBefore = counters.commands
    }
}
