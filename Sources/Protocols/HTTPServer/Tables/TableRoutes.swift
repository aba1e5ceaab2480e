import Accounts
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// The table API for more than one key: lists, and a table's settings.
enum TableRoutes {
    /// Lists a table's keys or its records, or the keys of the user's private space.
    static func serveListing(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let isPrivate = path.kind == .privateKeys
        var table: TableNumber?
        var unknownName: [UInt8]?
        if isPrivate {
            let user = try Authorization.requireCaller(of: request, on: &shard).principal
            table = shard.privateTable(of: shard.store.owners.identifier(of: user.rawValue))
            if table == nil { throw .tooManyTables }
        } else {
            table = shard.store.table(path.table, adding: false)
            if table == nil, shard.mayTableExistElsewhere(path.table) {
                unknownName = Array(path.table)
            }
        }
        let consistency = try request.requireConsistency()
        let credential = Authorization.credential(connection, request, accessToken: nil, on: &shard)
        let caller = credential.caller(atMs: shard.turn.wallMs)
        // The decoded parts of the path are no longer needed, so the scratch memory is free again.
        switch ListQuery.parse(request.queryItems, in: request.span, scratch: shard.requestScratch)
        {
        case .malformed(let message):
            if isPrivate { shard.countUsage(by: caller, isServed: false) }
            throw .badRequest(ErrorText(message))
        case .query(let query):
            if let table,
                unsafe !shard.store.readAccess(to: table, for: caller).mayList(prefix: query.prefix)
            {
                if isPrivate { shard.countUsage(by: caller, isServed: false) }
                guard caller.isSignedIn else {
                    throw shard.accounts.unauthorized(request, in: shard.turn)
                }
                let message = shard.readDeniedError(
                    in: table, key: Array(query.prefix), isKey: false, caller: caller)
                throw RequestRefusal(status: .forbidden, message: message)
            }
            if isPrivate { shard.countUsage(by: caller, isServed: true) }
            let parameters = Listing.Parameters(
                credential: credential, format: request.addingCompression(to: format),
                withRecords: path.kind == .store, path: Array(request.path), exists: isPrivate)
            let freshness = Freshness(
                toRead: table, consistency: consistency,
                hasToken: request.value(of: .xNeedletailToken) != nil, on: &shard)
            Listing(parameters, query: query, having: freshness).begin(
                table, named: unknownName, for: connection, on: &shard)
        }
    }

    /// `/{t}`: shows a table's settings, and lets the admin change them.
    static func serveSettings(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        guard request.method == .put else {
            if let table = shard.store.table(path.table, adding: false) {
                let body = shard.store.settingsJSON(of: table)
                return connection.replyJSON(format, body.bytes, on: &shard)
            }
            guard shard.mayTableExistElsewhere(path.table) else { throw .noSuchTable }
            return replySettings(
                connection, format: format, ofUnknownTable: Array(path.table), on: &shard)
        }
        let settings: TableSettings
        switch TableSettingsBody.parse(request.bodySpan) {
        case .refused(let refusal): throw .badRequest(refusal.errorText(in: request.bodySpan))
        case .settings(let parsed): settings = parsed
        }
        guard let table = shard.store.table(path.table, adding: true) else { throw .tooManyTables }
        if shard.store.rules(of: table).write == .folder { try checkSettingsOfFiles(settings) }
        let caller = Authorization.signedInCaller(of: request, on: &shard) ?? .nobody
        RuleChange(settings, of: table, by: caller).begin(
            for: connection, format: format, on: &shard)
    }

    private static func checkSettingsOfFiles(_ settings: TableSettings) throws(RequestRefusal) {
        let message: ErrorText
        if settings.write ?? .owner != .owner {
            message = "The write rule of files is owner: a token's write list opens other folders"
        } else if settings.spread == true {
            message =
                "File records are on every node, and file contents are spread without this rule"
        } else {
            return
        }
        throw RequestRefusal(status: .conflict, message: message)
    }

    private static func replySettings(
        _ connection: Connection, format: ReplyFormat, ofUnknownTable name: [UInt8],
        on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        let tenant = shard.tenant(of: connection)
        shard.findTableOnReplicas(name, having: [], for: tenant) { shard, result in
            shard.deliverReplyInOrder(ticket) { shard, connection, format in
                switch result {
                case .success(let table?):
                    let body = shard.store.settingsJSON(of: table)
                    connection.replyJSON(format, body.bytes, on: &shard)
                case .success:
                    connection.replyError(format, .notFound, message: .noSuchTable, on: &shard)
                case .failure(let failure):
                    connection.replyError(
                        format, .serviceUnavailable, message: ErrorText(failure.message), on: &shard
                    )
                }
            }
        }
    }

}

extension Store {
    /// Why a caller may not read, or delete, the keys with a prefix.
    mutating func accessRefusal(
        forPrefix prefix: RawSpan, in table: TableNumber, caller: Caller, deletes: Bool = false
    ) -> (status: HTTPStatus, message: StaticString)? {
        let access =
            deletes ? writeAccess(to: table, for: caller) : readAccess(to: table, for: caller)
        if unsafe access.mayList(prefix: prefix) { return nil }
        guard caller.isSignedIn else { return (.unauthorized, "This table needs a valid token") }
        let rules = rules(of: table)
        if deletes { return (.forbidden, Store.writeRefusalReason(under: rules, for: caller)) }
        return (.forbidden, Store.readRefusalReason(under: rules, for: caller))
    }

    mutating func settingsJSON(of table: TableNumber) -> [UInt8] {
        let name = unsafe tables.name(of: table) ?? UnsafeRawBufferPointer(start: nil, count: 0)
        return ByteWriter.withScratch(capacity: ShardSettings.replyReserveBytes) { scratch in
            var writer = scratch
            unsafe TableSettingsBody.write(
                name.bytes, rules: tables[table].rules, consistency: consistency(of: table),
                spread: isSpreadByRule(of: table), retention: retention(of: table), into: &writer)
            return Array(writer.bytes())
        }
    }
}

extension Freshness {
    /// The writes that a read of many keys must see.
    init(
        toRead table: TableNumber?, consistency: TableConsistency, hasToken: Bool,
        on shard: inout Shard
    ) {
        // A token may name a strong write, also for an eventual read.
        let needsReadBarrier =
            shard.needsConsensus(table: table, requested: consistency, isRead: true)
            || hasToken
                && table.map { shard.store.isSpread($0) && shard.store.isStrong($0) } == true
        self = Freshness(needsReadBarrier ? [.committed] : []).union(hasToken ? .acknowledged : [])
    }
}
