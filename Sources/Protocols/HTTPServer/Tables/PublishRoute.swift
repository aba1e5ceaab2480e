import HTTPAPI
import Safety
import ShardRuntime
import Storage

/// The route of messages that are not stored.
enum PublishRoute {
    /// `POST /{t}/publish/{k}`. Nothing is stored, so it needs no consensus.
    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let caller = try Authorization.requireCaller(of: request, on: &shard)
        var work = unsafe TableWork(kind: .publish, caller: caller, key: path.key.unsafeBuffer)
        try unsafe work.takeValue(from: request, bytesMax: shard.store.limits.valueBytesMax)
        guard let table = shard.store.resolveTable(path.table, for: work.caller, writes: true)
        else {
            return unsafe connection.replyOutcome(
                format, shard.tableCreationRefusal(Array(path.table), work: work), on: &shard)
        }
        unsafe KeyRoute.bind(&work, to: table, for: connection, request: request, on: &shard)
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe connection.replyUnlessPending(format, submitted, on: &shard)
    }
}
