import Machine
import Monitoring
import RedisCommands
import ShardRuntime
import Synchronization
import Wire

/// INFO and CONFIG RESETSTAT, and the counting behind them.
enum InfoCommand {
    static func writeInfo(
        _ arguments: RESPArguments, databases: [DatabaseMetrics], into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        let clients = (
            open: shard.nodeState.socketCount, max: shard.settings.connectionsMax,
            blocked: shard[.redis].shared.blockedClients.load(ordering: .relaxed)
        )
        let info = RedisInfo(
            shard.nodeState.info, shard.nodeState.metrics,
            since: shard[.redis].shared.countedBefore.withLock { $0 }, clients: clients,
            pubsub: shard[.redis].shared.subscribedNames.counts,
            isLoading: shard.isLoading, redirects: Redirects.isEnabled(on: shard))
        out.writeVerbatim("txt", info.text(for: arguments, databases: databases, in: &shard.store))
    }

    /// CONFIG RESETSTAT: INFO counts from now on. The metrics are not reset, because there a
    /// counter that goes back means that the node was restarted.
    static func resetStatistics(on shard: inout Shard) {
        let before = RedisInfo.Counts(shard.nodeState.metrics)
        shard[.redis].shared.countedBefore.withLock { $0 = before }
    }

    /// Counts a RESP command that is executed on this shard.
    @inline(__always)
    static func countCommand(_ metadata: CommandMetadata, on shard: inout Shard) {
        shard.metrics.counters.commands &+= 1
        shard.metrics.published.countCommand(metadata)
    }

    /// Computes the rate of commands when a new second begins. `seconds` have passed since the last
    /// second in which this shard was awake.
    static func updateCommandRate(overS seconds: Int64, atS second: Int64, on shard: inout Shard) {
        let count = shard.metrics.counters.commands &- shard[.redis].commandsAtLastRate
        shard[.redis].commandsAtLastRate = shard.metrics.counters.commands
        shard.metrics.counters.commandsPerSecond = count / UInt64(max(1, seconds))
        shard.metrics.counters.ratedS = UInt64(max(0, second))
    }
}
