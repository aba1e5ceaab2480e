public import Machine
public import Monitoring
public import Options
import Outbox
public import ShardRuntime

/// Executes the calls that an application has committed in PostgreSQL.
public struct OutboxFeature: ShardModule {
    /// Set with `OUTBOX_URL`. A node without it still runs the calls that other nodes send.
    private let reader: OutboxReader?

    public init(_ configuration: Configuration, shardCount: Int, log: Logger) throws {
        reader = try configuration.outboxURL.map {
            try OutboxReader($0, valueBytesMax: configuration.valueBytesMax, log)
        }
    }

    public func attach(to shard: inout Shard) {
        shard.extensions.acceptFlows(of: .outbox, with: RunRouter.acceptForwardedRuns)
    }

    public func start(in node: RunningNode) throws {
        guard let reader, let lineage = node.lineage else { return }
        let host = OutboxReader.Host(
            lineage: lineage, isReady: node.isReady, isInCluster: node.isInCluster,
            apply: node.inbox.makeCallback { RunRouter.dispatch($1, on: &$0) })
        try reader.start(nodeID: node.id, host)
    }

    public func stop() { reader?.stop() }

    public func addMetrics(to snapshot: inout NodeSnapshot) { snapshot.outboxLagMs = reader?.lagMs }
}
