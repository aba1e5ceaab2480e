import HTTPAPI
import Safety
import ShardRuntime
import Storage
import Wire

/// The route of messages that are not stored.
enum PublishRoute {
    /// `POST /{t}/publish/{k}`. Nothing is stored, so the cluster has nothing to agree on.
    @inline(never)
    static func routePublish(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ path: TablePath, on shard: inout Shard
    ) {
        guard let caller = KeyRoute.identify(request, on: &shard) else {
            return connection.replyError(
                shape, .unauthorized, Authorization.tokenRefusal(request, on: &shard), on: &shard)
        }
        var work = unsafe TableWork(kind: .publish, caller: caller, key: path.key.unsafeBuffer)
        if let refusal = unsafe KeyRoute.prepareWrite(&work, request, on: &shard) {
            return connection.replyError(shape, refusal.status, refusal.message, on: &shard)
        }
        guard let table = shard.store.resolveTable(path.table, for: work.caller, writes: true)
        else {
            return unsafe connection.replyOutcome(
                shape, shard.tableCreationRefusal(Array(path.table), work: work), on: &shard)
        }
        unsafe KeyRoute.address(&work, to: table, connection, request, on: &shard)
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: shape, in: $1) })
        unsafe KeyRoute.replyUnlessPending(connection, shape, submitted, on: &shard)
    }
}
