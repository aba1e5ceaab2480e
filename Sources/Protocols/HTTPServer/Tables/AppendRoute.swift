import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// `POST /{t}/append/{k}`.
enum AppendRoute {
    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let caller = try Authorization.requireCaller(of: request, on: &shard)
        let format = shard.store.isInCluster ? format.union(.withToken) : format
        var work = unsafe TableWork(kind: .append, caller: caller, key: path.key.unsafeBuffer)
        work.consistency = try request.requireConsistency()
        work.needsSync = work.consistency == .strong
        try unsafe work.takeValue(from: request, bytesMax: shard.store.limits.valueBytesMax)
        var options = try AppendOptions(request)
        unsafe work.ifMatch = request.field(.ifMatch)
        if let field = try request.idempotencyKey() {
            options.idempotencyKey = shard.store.digest(
                ofIdempotencyKey: field, for: path.key, by: caller.principal)
        }
        var entryOptions: EntryOptions?
        if !request.queryItems.isEmpty {
            entryOptions = try EntryOptions.parse(request.queryItems, in: request.span)
        }
        guard let table = shard.store.resolveTable(path.table, for: work.caller, writes: true)
        else {
            return unsafe connection.replyOutcome(
                format, shard.tableCreationRefusal(Array(path.table), work: work), on: &shard)
        }
        unsafe KeyRoute.bind(&work, to: table, for: connection, request: request, on: &shard)
        let submitted = unsafe work.with(options, entryOptions) { work in
            unsafe shard.submitWork(work, from: connection) {
                $0.enqueuePendingReply(connection, format: format, in: $1)
            }
        }
        unsafe connection.replyUnlessPending(format, submitted, on: &shard)
    }

}
