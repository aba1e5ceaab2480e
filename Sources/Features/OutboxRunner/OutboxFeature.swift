@_spi(Runtime) public import FeatureKit
import Monitoring
import Options
import Outbox
import ShardRuntime

/// Executes the calls that an application has committed in PostgreSQL.
public enum OutboxFeature: Feature {
    public static func declare(in server: inout Declarations) {
        // A node without `OUTBOX_URL` has no reader. It still runs the calls that other nodes send.
        let reader = server.setUp { configuration, log in
            try configuration.outboxURL.map {
                try OutboxReader($0, valueBytesMax: configuration.valueBytesMax, log)
            }
        }
        server.onEachShard { shard in
            shard.extensions.acceptFlows(of: .outbox, with: RunRouter.acceptForwardedRuns)
        }
        server.runThreads(
            start: { try start(reader.value, in: $0) }, stop: { reader.value?.stop() })
        server.publish(
            DeclaredMetric(
                "needletail_outbox_lag_seconds", .gauge,
                of: .computed { reader.value.map { Double($0.lagMs) / 1000 } },
                help: "Age of the oldest pending call in the PostgreSQL outbox."))
    }

    private static func start(_ reader: OutboxReader?, in node: RunningNode) throws {
        guard let reader, let lineage = node.lineage else { return }
        let host = OutboxReader.Host(
            lineage: lineage, isReady: node.isReady, isInCluster: node.isInCluster,
            apply: node.inbox.makeCallback { RunRouter.dispatch($1, on: &$0) })
        try reader.start(nodeID: node.id, host)
    }
}
