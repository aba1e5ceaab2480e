import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// `GET` and `DELETE /{t}/entries/{k}`. `EntryWork` carries them out.
enum EntryRoute {
    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        shape: ReplyShape, on shard: inout Shard
    ) {
        do {
            try submit(request, at: path, to: connection, shape: shape, on: &shard)
        } catch {
            shard.replyError(connection, shape, error.status, error.message)
        }
    }

    private static func submit(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        shape: ReplyShape, on shard: inout Shard
    ) throws(RequestRefusal) {
        let deletes = request.method == .delete
        let caller = shard.identify(request)
        let table = shard.store.table(path.table, adding: false)
        if caller == nil {
            var needsToken = deletes
            if let table, shard.lacksValidToken(request, toRead: table) { needsToken = true }
            if needsToken {
                throw RequestRefusal(status: .unauthorized, message: shard.tokenRefusal(request))
            }
        }
        guard let consistency = request.consistency else { throw .bad(.badConsistency) }
        let query =
            try deletes
            ? EntryQuery.deletion(request.queryItems, in: request.span)
            : EntryQuery.page(request.queryItems, in: request.span)
        let shape = deletes && shard.store.isInCluster ? shape.union(.withToken) : shape

        var work = unsafe TableWork(
            kind: deletes ? .deleteEntry : .get, form: .entries, needsSync: consistency == .strong,
            consistency: consistency, caller: caller ?? .nobody, key: path.key.unsafeBuffer)
        guard let table else {
            return unsafe work.with(query) {
                unsafe shard.serve($0, inUnknown: path.table, connection, request, shape)
            }
        }
        unsafe shard.address(&work, to: table, connection, request)
        let submitted = unsafe work.with(query) {
            unsafe shard.submit($0, from: connection) { $0.awaitAnswer(connection, shape, in: $1) }
        }
        unsafe shard.replyUnlessPending(connection, shape, submitted)
    }
}
