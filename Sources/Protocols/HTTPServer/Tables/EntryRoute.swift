import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET` and `DELETE /{t}/entries/{k}`, and `POST /{t}/mark/{k}`. `EntryWork` executes them.
enum EntryRoute {
    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let kind: TableWork.Kind =
            path.kind == .mark ? .mark : request.method == .delete ? .deleteEntry : .get
        let caller = Authorization.signedInCaller(of: request, on: &shard)
        let table = shard.store.table(path.table, adding: false)
        if caller == nil {
            var needsToken = kind != .get
            if let table, KeyRoute.lacksValidToken(request, toRead: table, on: &shard) {
                needsToken = true
            }
            if needsToken { throw shard.accounts.unauthorized(request, in: shard.turn) }
        }
        let consistency = try request.requireConsistency()
        var query = EntryQuery()
        var value: [UInt8] = []
        switch kind {
        case .mark:
            try request.requireJSON()
            value = try EntryNotice.marked(EntryMark(body: request.bodySpan)).packed
        case .deleteEntry: query = try .parseDeletion(request.queryItems, in: request.span)
        default: query = try .parsePage(request.queryItems, in: request.span)
        }
        defer { extendLifetime(value) }
        let format = kind != .get && shard.store.isInCluster ? format.union(.withToken) : format

        var work = unsafe TableWork(
            kind: kind, form: .entries, needsSync: consistency == .strong, consistency: consistency,
            caller: caller ?? .nobody, key: path.key.unsafeBuffer, value: value.bytes.unsafeBuffer)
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
        unsafe connection.replyUnlessPending(format, submitted, on: &shard)
    }

}
