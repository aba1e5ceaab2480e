import Accounts
import HTTPAPI
import Keyspace
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// The table API for more than one key: lists, many keys at once, a table's settings.
enum TableRoutes {
    /// Lists a table's keys, or its records.
    static func serveListing(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, withRecords: Bool, on shard: inout Shard
    ) {
        let table = shard.store.table(path.table, adding: false)
        let name =
            table == nil && shard.mayTableExistElsewhere(path.table) ? Array(path.table) : nil
        listTable(
            connection, request: request, format: format, table: table, withRecords: withRecords,
            name: name, on: &shard)
    }

    /// `isPrivate`: the table is the user's private space, which exists even if it is empty.
    static func listTable(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        table: TableNumber?, withRecords: Bool, isPrivate: Bool = false, name: [UInt8]? = nil,
        on shard: inout Shard
    ) {
        let format = request.addingCompression(to: format)
        guard let consistency = request.consistency else {
            return connection.replyError(format, .badRequest, message: .badConsistency, on: &shard)
        }
        let credential = Authorization.credential(connection, request, token: nil, on: &shard)
        let caller = credential.caller(atMs: shard.turn.wallMs)
        // The decoded parts of the path are no longer needed, so the scratch memory is free again.
        switch ListQuery.parse(request.queryItems, in: request.span, scratch: shard.requestScratch)
        {
        case .malformed(let message):
            if isPrivate { shard.countUsage(by: caller, isServed: false) }
            connection.replyError(format, .badRequest, message: ErrorText(message), on: &shard)
        case .query(let query):
            if let table,
                unsafe !shard.store.readAccess(to: table, for: caller).mayList(prefix: query.prefix)
            {
                if isPrivate { shard.countUsage(by: caller, isServed: false) }
                return caller.isSignedIn
                    ? connection.replyError(
                        format, .forbidden,
                        message: shard.readDeniedError(
                            in: table, key: Array(query.prefix), isKey: false, caller: caller),
                        on: &shard)
                    : connection.replyError(
                        format, .unauthorized,
                        message: Authorization.tokenRefusal(request, on: &shard), on: &shard)
            }
            if isPrivate { shard.countUsage(by: caller, isServed: true) }
            let parameters = Listings.Parameters(
                table: table, unknownName: name, credential: credential, withRecords: withRecords,
                path: Array(request.path), exists: isPrivate, consistency: consistency,
                hasToken: request.value(of: .xNeedletailToken) != nil)
            Listings.beginListing(
                parameters, query: query, for: connection, format: format, on: &shard)
        }
    }

    /// `/{t}`: shows a table's settings, and lets the admin change them.
    static func serveSettings(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        guard request.method == .put else {
            guard let table = shard.store.table(path.table, adding: false) else {
                return shard.mayTableExistElsewhere(path.table)
                    ? replySettings(
                        connection, format: format, ofUnknownTable: Array(path.table), on: &shard)
                    : connection.replyError(format, .notFound, message: .noSuchTable, on: &shard)
            }
            return replySettings(connection, format: format, table: table, on: &shard)
        }
        switch TableSettingsBody.parse(request.bodySpan) {
        case .refused(let refusal):
            connection.replyError(
                format, .badRequest, message: refusal.errorText(in: request.bodySpan), on: &shard)
        case .settings(let settings):
            guard let table = shard.store.table(path.table, adding: true) else {
                return connection.replyError(
                    format, .insufficientStorage, message: .tooManyTables, on: &shard)
            }
            if shard.store.rules(of: table).write == .folder, settings.write ?? .owner != .owner {
                return connection.replyError(
                    format, .conflict,
                    message:
                        "The write rule of files is owner: a token's write list opens other folders",
                    on: &shard)
            }
            if shard.store.rules(of: table).write == .folder, settings.spread == true {
                return connection.replyError(
                    format, .conflict,
                    message:
                        "File records are on every node, and file contents are spread without this rule",
                    on: &shard)
            }
            let caller = KeyRoute.authenticatedCaller(of: request, on: &shard) ?? .nobody
            RuleChange(settings, of: table, by: shard.author(of: caller))
                .begin(for: connection, format: format, on: &shard)
        }
    }

    private static func replySettings(
        _ connection: Connection, format: ReplyFormat, ofUnknownTable name: [UInt8],
        on shard: inout Shard
    ) {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.findTableOnReplicas(name, having: []) { shard, result in
            shard.deliverReplyInOrder(ticket) { shard, connection, format in
                switch result {
                case .success(let table?):
                    replySettings(connection, format: format, table: table, on: &shard)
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

    /// Why a caller may not read, or delete, the keys with a prefix.
    static func accessRefusal(
        forPrefix prefix: RawSpan, in table: TableNumber, caller: Caller, deletes: Bool = false,
        on shard: inout Shard
    ) -> (status: HTTPStatus, message: StaticString)? {
        let access =
            deletes
            ? shard.store.writeAccess(to: table, for: caller)
            : shard.store.readAccess(to: table, for: caller)
        if unsafe access.mayList(prefix: prefix) { return nil }
        guard caller.isSignedIn else { return (.unauthorized, "This table needs a valid token") }
        let rules = shard.store.rules(of: table)
        return (
            .forbidden,
            deletes
                ? Store.writeRefusalReason(under: rules, for: caller)
                : Store.readRefusalReason(under: rules, for: caller)
        )
    }

    /// Whether the admin sent the request. If not, the error reply has been sent.
    static func requireAdmin(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard let caller = KeyRoute.authenticatedCaller(of: request, on: &shard) else {
            connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
            return false
        }
        if !caller.mayAdminister {
            connection.replyError(
                format, .forbidden, message: Authorization.adminRequiredError(on: shard), on: &shard
            )
            return false
        }
        return true
    }

    static func replySettings(
        _ connection: Connection, format: ReplyFormat, table: TableNumber, on shard: inout Shard
    ) {
        var writer = shard.requestScratch
        let name =
            unsafe shard.store.tables.name(of: table)
            ?? UnsafeRawBufferPointer(start: nil, count: 0)
        unsafe TableSettingsBody.write(
            name.bytes, rules: shard.store.tables[table].rules,
            consistency: shard.store.consistency(of: table),
            spread: shard.store.isSpreadByRule(of: table),
            retention: shard.store.retention(of: table), into: &writer)
        connection.replyJSON(format, writer.bytes(), on: &shard)
    }
}
