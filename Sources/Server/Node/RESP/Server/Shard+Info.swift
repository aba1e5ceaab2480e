import Machine
import Monitoring
import RedisCommands
import Synchronization
import Wire

/// INFO and CONFIG RESETSTAT, and the counting behind them.
extension Shard {
    mutating func info(
        _ words: RESPWords, _ databases: [DatabaseMetrics], into out: inout RESPWriter
    ) {
        let clients = (
            open: nodeState.socketCount, max: settings.connectionsMax,
            blocked: nodeState.blockedClients.load(ordering: .relaxed)
        )
        let info = RedisInfo(
            nodeState.facts, nodeState.metrics,
            since: nodeState.countedBefore.withLock { $0 }, clients: clients,
            pubsub: nodeState.redisAdmin.subscribedNames.counts,
            isLoading: isLoading, redirects: redirects)
        out.verbatim("txt", info.text(words, databases, &store))
    }

    /// CONFIG RESETSTAT: INFO counts from now on. The metrics are not reset, because there a
    /// counter that goes back means that the node was restarted.
    mutating func resetStatistics() {
        let before = RedisInfo.Counts(nodeState.metrics)
        nodeState.countedBefore.withLock { $0 = before }
    }

    /// Counts a RESP command that is executed on this shard.
    @inline(__always)
    mutating func countCommand(_ facts: CommandFacts) {
        metrics.counters.commands &+= 1
        metrics.shown.countCommand(facts)
    }

    /// Computes the rate of commands when a new second begins. `seconds` have passed since the last
    /// second in which this shard was awake.
    mutating func rateCommands(overS seconds: Int64, atS second: Int64) {
        let count = metrics.counters.commands &- resp.ratedCommands
        resp.ratedCommands = metrics.counters.commands
        metrics.counters.commandsPerSecond = count / UInt64(max(1, seconds))
        metrics.counters.ratedS = UInt64(max(0, second))
    }
}
