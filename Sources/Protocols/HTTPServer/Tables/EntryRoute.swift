import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET` and `DELETE /{t}/entries/{k}`. `EntryWork` executes them.
enum EntryRoute {
    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) {
        do {
            try submit(request, at: path, to: connection, format: format, on: &shard)
        } catch {
            connection.replyError(format, error.status, message: error.message, on: &shard)
        }
    }

    private static func submit(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let deletes = request.method == .delete
        let caller = KeyRoute.authenticatedCaller(of: request, on: &shard)
        let table = shard.store.table(path.table, adding: false)
        if caller == nil {
            var needsToken = deletes
            if let table, KeyRoute.lacksValidToken(request, toRead: table, on: &shard) {
                needsToken = true
            }
            if needsToken {
                throw RequestRefusal(
                    status: .unauthorized, message: Authorization.tokenRefusal(request, on: &shard))
            }
        }
        guard let consistency = request.consistency else { throw .badRequest(.badConsistency) }
        let query =
            try deletes
            ? EntryQuery.parseDeletion(request.queryItems, in: request.span)
            : EntryQuery.parsePage(request.queryItems, in: request.span)
        let format = deletes && shard.store.isInCluster ? format.union(.withToken) : format

        var work = unsafe TableWork(
            kind: deletes ? .deleteEntry : .get, form: .entries, needsSync: consistency == .strong,
            consistency: consistency, caller: caller ?? .nobody, key: path.key.unsafeBuffer)
        guard let table else {
            return unsafe work.with(query) {
                unsafe KeyRoute.serve(
                    $0, inUnknownTable: path.table, for: connection, request: request,
                    format: format, on: &shard)
            }
        }
        unsafe KeyRoute.bind(&work, to: table, for: connection, request: request, on: &shard)
        let submitted = unsafe work.with(query) {
            unsafe shard.submitWork($0, from: connection) {
                $0.enqueuePendingReply(connection, format: format, in: $1)
            }
        }
        unsafe KeyRoute.replyUnlessPending(
            connection, format: format, submitted: submitted, on: &shard)
    }
}
