import Glibc
import Keyspace
import Monitoring
import RedisCommands
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands about the server: its state, its configuration, its cluster.
enum ServerCommands {
    static func handleServerCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, selected table: TableNumber,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch metadata.command {
        case .info:
            InfoCommand.writeInfo(
                arguments, databases: DatabaseMetrics.all(in: &shard.store), selected: table,
                into: &out, on: &shard)
        case .config: ConfigCommand.handleConfigCommand(arguments, into: &out, on: &shard)
        case .cluster: ClusterCommand.handleClusterCommand(arguments, into: &out, on: &shard)
        case .time:
            var now = timespec()
            unsafe clock_gettime(CLOCK_REALTIME, &now)
            out.beginArray(2)
            out.writeBulk(decimal: Int64(now.tv_sec))
            out.writeBulk(decimal: Int64(now.tv_nsec / 1000))
        case .role:
            out.beginArray(3)
            out.writeBulk("master")
            out.writeInteger(Int64(shard.store.keyspace.position))
            out.beginArray(0)
        case .wait:
            guard out.requireInteger(arguments[1]) != nil else { return }
            guard let timeout = RESPNumber.parseInteger(arguments[2]) else {
                return out.writeError("ERR timeout is not an integer or out of range")
            }
            guard timeout >= 0 else { return out.writeError("ERR timeout is negative") }
            // A single node has no replicas, and inside MULTI a cluster member cannot wait for its
            // replicas.
            out.writeInteger(0)
        case .lastsave:
            let startedS = shard.nodeState.info.startedMs / 1000
            out.writeInteger(shard.store.durability.dumper?.metrics.lastSaveS ?? startedS)
        case .bgsave, .bgrewriteaof:
            SaveCommands.handleBackgroundSaveCommand(
                metadata, arguments, libraries: shard[.redis].shared.scripts.libraryTexts,
                isInTransaction: shard[.redis].scratch.isInTransaction, at: shard.turn.nowMs,
                into: &out, in: &shard.store)
        case .replicaof, .slaveof:
            let isAlone = shard.clusterNodes.count <= 1
            ClusterCommand.handleReplicaOf(arguments, isAlone: isAlone, shard.nodeState, into: &out)
        default: invariantBroken("not a command about the server")
        }
    }
}
