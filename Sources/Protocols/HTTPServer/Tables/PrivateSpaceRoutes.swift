import Accounts
public import HTTPAPI
import Identity
import Keyspace
import Safety
public import ShardRuntime
import Storage
import Wire

/// `/v1/kv`: keys and raw values in the user's private space.
public enum PrivateSpaceRoutes {
    /// Answers with the user's usage of `/v1`, in one of the forms for that.
    public static func serveUsage(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        form: TableWork.Form, on shard: inout Shard
    ) {
        guard let caller = Authorization.signedInCaller(of: request, on: &shard) else {
            let message = shard.accounts.tokenRefusal(request, in: shard.turn)
            return connection.replyError(format, .unauthorized, message: message, on: &shard)
        }
        let user = shard.store.owners.identifier(of: caller.principal.rawValue)
        if let database = shard.accounts.database {
            let owner = caller.principal.rawValue
            shard.trySubmitToDatabase(
                database, work: .showUsage(Shard.usageView(for: form), owner: owner), user: user,
                by: caller, for: connection, format: format)
            return
        }
        let id = Array(user.text.utf8)
        unsafe shard.withWork(.get, form: form, as: .admin, in: ReservedTable.usage, key: id) {
            shard, work in
            let submitted = unsafe shard.submitWork(
                work, ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
            unsafe connection.replyUnlessPending(format, submitted, on: &shard)
        }
    }

    /// `/v1/kv/{key}`
    static func serveKey(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        var work = unsafe TableWork(kind: .get, form: .value, key: path.key.unsafeBuffer)
        switch request.method {
        case .get, .head: work.kind = .get
        case .put: work.kind = .put
        default: work.kind = .delete
        }
        let format =
            shard.store.isInCluster && work.kind != .get ? format.union(.withToken) : format
        work.caller = try Authorization.requireCaller(of: request, on: &shard)
        unsafe work.ifMatch = request.field(.ifMatch)
        unsafe work.ifNoneMatch = request.field(.ifNoneMatch)
        do {
            try unsafe prepareWork(&work, from: request, in: &shard.store)
        } catch {
            shard.countUsage(by: work.caller, isServed: false)
            throw error
        }
        let user = shard.store.owners.identifier(of: work.caller.principal.rawValue)
        guard let table = shard.privateTable(of: user) else { throw .tooManyTables }
        unsafe work.setTable(table, hashing: shard.store.keyspace.hasher)
        work.isHead = format.contains(.headOnly)
        let submitted = unsafe shard.submitWork(
            work, from: connection,
            ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe connection.replyUnlessPending(format, submitted, on: &shard)
    }

    /// Checks the query, the size and the consistency, which needs no record.
    private static func prepareWork(
        _ work: inout TableWork, from request: borrowing Request, in store: inout Store
    ) throws(RequestRefusal) {
        let consistency = try request.requireConsistency()
        work.consistency = consistency
        // On one node 'strong' means that the write is on the disk.
        work.needsSync = consistency == .strong
        if work.kind == .get {
            // The only parameter is `local`. A replica answers from its own copy.
            let all = request.span
            var items = request.queryItems
            while let item = items.next(in: all) {
                if !all.slice(item.value).equals("1") { throw .badRequest("local must be 1") }
                work.consistency = .eventual
            }
        }
        guard work.kind == .put else { return }
        work.ttlMs = try request.ttlMs()
        unsafe work.value = request.body
        try RequestRefusal.checkValue(count: work.valueCount, max: store.limits.valueBytesMax)
        guard let type = request.value(of: .contentType) else { return }
        guard let number = store.contentTypes.findOrAddNumber(of: type, for: work.caller) else {
            throw RequestRefusal(
                status: .unsupportedMediaType,
                message: "The content type is over 255 bytes, or you already use 256 content types")
        }
        work.contentType = number
    }
}
