import HTTPAPI
import HTTPServer
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// `POST /admin/snapshot`: takes a snapshot, and replies when it has ended or waits for space.
enum SnapshotRoute {
    static func serve(_ connection: Connection, _ format: ReplyFormat, on shard: inout Shard) {
        guard let snapshotter = shard.store.durability.snapshotter else {
            return connection.replyLoading(format, on: &shard)
        }
        guard let slot = shard.reserveReplySlot() else {
            return connection.replyError(format, .serviceUnavailable, message: .tooBusy, on: &shard)
        }
        guard snapshotter.requestSnapshot(at: shard.turn.nowMs) else {
            return connection.replyError(
                format, .conflict, message: "A snapshot is being taken, or failed a moment ago",
                on: &shard)
        }
        let ticket = shard.enqueuePendingReply(connection, format: format, in: slot)
        let endedBefore = shard.store.durability.signals.ended.load(ordering: .relaxed)
        shard.observeWakeUps { shard in
            let hasEnded =
                shard.store.durability.signals.ended.load(ordering: .acquiring) != endedBefore
            guard hasEnded || shard.hasDiskProblem else { return true }
            let metrics = snapshotter.metrics
            shard.deliverReplyInOrder(ticket) { shard, connection, format in
                if !hasEnded || metrics.lastFailed {
                    return connection.replyError(
                        format, .serviceUnavailable,
                        message: "The snapshot failed: the node's log says why", on: &shard)
                }
                let body = JSONText([
                    "status": "done", "records": metrics.records, "bytes": metrics.bytes,
                    "ms": metrics.durationMs,
                ]).bytes
                connection.reply(
                    format, status: .ok, contentType: "application/json", body: body.bytes,
                    on: &shard)
            }
            return false
        }
    }
}
