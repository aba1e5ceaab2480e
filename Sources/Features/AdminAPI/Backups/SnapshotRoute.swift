@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import ShardRuntime
import Storage
import Synchronization
import Wire

/// `POST /admin/snapshot`: takes a snapshot, and replies when it has ended or waits for space.
enum SnapshotRoute {
    static func declare(in server: inout Declarations) {
        server.route(
            .post, "/admin/snapshot", summary: "Take a snapshot now", access: .admin,
            traits: .servedWhileLoading, handler: serve)
    }

    private static func serve(_ call: Call, request _: borrowing Request, on shard: inout Shard)
        throws
    {
        guard let snapshotter = shard.store.durability.snapshotter else { throw Refusal.loading }
        guard snapshotter.requestSnapshot(at: shard.turn.nowMs) else {
            throw Refusal(.conflict, "A snapshot is being taken, or failed a moment ago")
        }
        let endedBefore = shard.store.durability.signals.ended.load(ordering: .relaxed)
        shard.observeWakeUps { shard in
            let hasEnded =
                shard.store.durability.signals.ended.load(ordering: .acquiring) != endedBefore
            guard hasEnded || shard.hasDiskProblem else { return true }
            let metrics = snapshotter.metrics
            call.resume(on: &shard) { _ in
                guard hasEnded, !metrics.lastFailed else {
                    throw Refusal(
                        .serviceUnavailable, "The snapshot failed: the node's output says why")
                }
                let body = JSONText([
                    "status": "done", "records": metrics.records, "bytes": metrics.bytes,
                    "ms": metrics.durationMs,
                ])
                call.reply(body: body.bytes, as: "application/json")
            }
            return false
        }
    }
}
