import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET` and `DELETE /{t}/entries/{k}`. `EntryWork` carries them out.
enum EntryRoute {
    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        shape: ReplyFormat, on shard: inout Shard
    ) {
        do {
            try submit(request, at: path, to: connection, shape: shape, on: &shard)
        } catch {
            connection.replyError(shape, error.status, error.message, on: &shard)
        }
    }

    private static func submit(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        shape: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let deletes = request.method == .delete
        let caller = KeyRoute.identify(request, on: &shard)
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
        let shape = deletes && shard.store.isInCluster ? shape.union(.withToken) : shape

        var work = unsafe TableWork(
            kind: deletes ? .deleteEntry : .get, form: .entries, needsSync: consistency == .strong,
            consistency: consistency, caller: caller ?? .nobody, key: path.key.unsafeBuffer)
        guard let table else {
            return unsafe work.with(query) {
                unsafe KeyRoute.serve(
                    $0, inUnknown: path.table, connection, request, shape, on: &shard)
            }
        }
        unsafe KeyRoute.address(&work, to: table, connection, request, on: &shard)
        let submitted = unsafe work.with(query) {
            unsafe shard.submitWork($0, from: connection) {
                $0.enqueuePendingReply(connection, format: shape, in: $1)
            }
        }
        unsafe KeyRoute.replyUnlessPending(connection, shape, submitted, on: &shard)
    }
}
