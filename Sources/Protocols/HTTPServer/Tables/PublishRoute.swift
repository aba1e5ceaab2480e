import HTTPAPI
import Safety
import ShardRuntime
import Storage
import Wire

/// The route of messages that are not stored.
enum PublishRoute {
    /// `POST /{t}/publish/{k}`. Nothing is stored, so it needs no consensus.
    @inline(never)
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        guard let caller = KeyRoute.authenticatedCaller(of: request, on: &shard) else {
            return connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
        }
        var work = unsafe TableWork(kind: .publish, caller: caller, key: path.key.unsafeBuffer)
        if let refusal = unsafe KeyRoute.prepareWrite(&work, from: request, on: &shard) {
            return connection.replyError(
                format, refusal.status, message: refusal.message, on: &shard)
        }
        guard let table = shard.store.resolveTable(path.table, for: work.caller, writes: true)
        else {
            return unsafe connection.replyOutcome(
                format, shard.tableCreationRefusal(Array(path.table), work: work), on: &shard)
        }
        unsafe KeyRoute.bind(&work, to: table, for: connection, request: request, on: &shard)
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe KeyRoute.replyUnlessPending(
            connection, format: format, submitted: submitted, on: &shard)
    }
}
