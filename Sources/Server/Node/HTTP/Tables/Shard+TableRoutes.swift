import Accounts
import HTTPAPI
import Keyspace
import Replication
import Safety
import Storage
import Wire

/// The table API for more than one key: lists, many keys at once, a table's settings.
extension Shard {
    /// Lists a table's keys, or its records.
    mutating func routeListing(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath, withRecords: Bool
    ) {
        let table = store.table(path.table, adding: false)
        let name = table == nil && mayBeElsewhere(path.table) ? Array(path.table) : nil
        listTable(connection, request, shape, table, withRecords: withRecords, name: name)
    }

    /// `isOwn`: the table is the user's private space, which exists even if it is empty.
    mutating func listTable(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ table: TableNumber?, withRecords: Bool, isOwn: Bool = false, name: [UInt8]? = nil
    ) {
        let shape = request.shapeOfLongReply(shape)
        guard let consistency = request.consistency else {
            return replyError(connection, shape, .badRequest, .badConsistency)
        }
        let credential = credential(connection, request, token: nil)
        let caller = credential.caller(atMs: turn.wallMs)
        // The decoded parts of the path are no longer needed, so the scratch memory is free again.
        switch ListQuery.parse(request.queryItems, request.span, scratch: http.scratch)
        {
        case .malformed(let message):
            if isOwn { countUse(by: caller, isServed: false) }
            replyError(connection, shape, .badRequest, ErrorText(message))
        case .query(let query):
            if let table, unsafe !store.reading(table, caller).admits(prefix: query.prefix) {
                if isOwn { countUse(by: caller, isServed: false) }
                return caller.isSignedIn
                    ? replyError(
                        connection, shape, .forbidden,
                        mayNotRead(table, key: Array(query.prefix), isKey: false, caller))
                    : replyError(connection, shape, .unauthorized, tokenRefusal(request))
            }
            if isOwn { countUse(by: caller, isServed: true) }
            beginListing(
                connection, shape, table, path: Array(request.path), withRecords: withRecords,
                credential, query, exists: isOwn, consistency: consistency,
                hasToken: request.value(of: .xNeedletailToken) != nil, name: name)
        }
    }

    /// `/{t}`: shows a table's settings, and lets the admin change them.
    mutating func routeSettings(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        guard request.method == .put else {
            guard let table = store.table(path.table, adding: false) else {
                return mayBeElsewhere(path.table)
                    ? replySettings(connection, shape, ofUnknown: Array(path.table))
                    : replyError(connection, shape, .notFound, .noSuchTable)
            }
            return replySettings(connection, shape, table)
        }
        switch TableSettingsBody.parse(request.bodySpan) {
        case .refused(let refusal):
            replyError(connection, shape, .badRequest, refusal.message(in: request.bodySpan))
        case .settings(var settings):
            guard let table = store.table(path.table, adding: true) else {
                return replyError(connection, shape, .insufficientStorage, .tooManyTables)
            }
            if store.rules(of: table).write == .folder, settings.write ?? .owner != .owner {
                return replyError(
                    connection, shape, .conflict,
                    "The write rule of files is owner: a token's write list opens other folders")
            }
            if store.rules(of: table).write == .folder, settings.spread == true {
                return replyError(
                    connection, shape, .conflict,
                    "File records are on every node, and file contents are spread without this rule"
                )
            }
            let rule = store.spreadRule(of: table)
            if settings.spread == rule, store.mapView == nil || store.isSpread(table) == rule {
                settings.spread = nil
            }
            storeSettings(connection, shape, table, settings)
        }
    }

    private mutating func replySettings(
        _ connection: Connection, _ shape: ReplyShape, ofUnknown name: [UInt8]
    ) {
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        findTable(name, having: []) { shard, result in
            shard.deliverInOrder(ticket) { shard, connection, shape in
                switch result {
                case .success(let table?): shard.replySettings(connection, shape, table)
                case .success: shard.replyError(connection, shape, .notFound, .noSuchTable)
                case .failure(let failure):
                    shard.replyError(
                        connection, shape, .serviceUnavailable, ErrorText(failure.message))
                }
            }
        }
    }

    /// Why a caller may not read, or delete, the keys with a prefix.
    mutating func refusal(
        ofPrefix prefix: RawSpan, in table: TableNumber, to caller: Caller, deletes: Bool = false
    ) -> (status: HTTPStatus, message: StaticString)? {
        let access = deletes ? store.writing(table, caller) : store.reading(table, caller)
        if unsafe access.admits(prefix: prefix) { return nil }
        guard caller.isSignedIn else { return (.unauthorized, "This table needs a valid token") }
        let rules = store.rules(of: table)
        return (
            .forbidden, deletes ? Store.mayNotWrite(rules, caller) : Store.mayNotRead(rules, caller)
        )
    }

    /// Whether the admin sent the request. If not, the error reply has been sent.
    mutating func isAdmin(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        guard let caller = identify(request) else {
            replyError(connection, shape, .unauthorized, tokenRefusal(request))
            return false
        }
        if !caller.mayAdminister {
            replyError(connection, shape, .forbidden, adminNeeded)
            return false
        }
        return true
    }

    mutating func replySettings(
        _ connection: Connection, _ shape: ReplyShape, _ table: TableNumber
    ) {
        var writer = http.scratch
        let name = unsafe store.tables.name(table) ?? UnsafeRawBufferPointer(start: nil, count: 0)
        unsafe TableSettingsBody.write(
            name.bytes, rules: store.tables[table].rules,
            consistency: store.consistency(of: table), spread: store.spreadRule(of: table),
            logs: store.logsRule(of: table), retention: store.retention(of: table),
            into: &writer)
        replyJSON(connection, shape, writer.bytes())
    }

    /// Stores the settings that an admin has sent for a table. They take effect, and the admin gets
    /// a reply, when they are on the disk.
    mutating func storeSettings(
        _ connection: Connection, _ shape: ReplyShape, _ table: TableNumber,
        _ settings: TableSettings
    ) {
        let changesLogs = settings.logs.map { $0 != store.logsRule(of: table) } ?? false
        if changesLogs, !clusterNodes.allSatisfy(\.isAlive) {
            return unsafe replyOutcome(connection, shape, Self.needsAllNodes)
        }
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        let isStrong = store.isStrong(table)
        let changesConsistency = settings.consistency.map { ($0 == .strong) != isStrong } ?? false
        if store.isInCluster, changesConsistency || settings.spread == false && store.mapView != nil
        {
            return checkConsistencyChange(of: table) { shard, refusal in
                guard let refusal else {
                    return shard.storeSettings(table, settings, ticket: ticket)
                }
                shard.deliverInOrder(ticket) { unsafe $0.replyOutcome($1, $2, refusal) }
            }
        }
        withMajority { shard, hasMajority in
            if hasMajority { return shard.storeSettings(table, settings, ticket: ticket) }
            shard.deliverInOrder(ticket) { shard, connection, shape in
                shard.replyError(connection, shape, .serviceUnavailable, ErrorText(Self.noMajority))
            }
        }
    }

    private mutating func storeSettings(
        _ table: TableNumber, _ settings: TableSettings, ticket: UInt64
    ) {
        var info = store.tables[table]
        settings.apply(to: &info, inherited: store.tables.inherited)
        let value = [UInt8](capacity: TableSettingsBody.rulesBytesMax) {
            TableSettingsBody.writeStored(info, into: &$0)
        }
        let name = unsafe store.tables.name(table).map { unsafe Array($0) } ?? []
        pinLease()
        store(name, value, in: ReservedTable.settings) { shard, answer in
            shard.unpinLease()
            guard let answer else { return shard.deliverStoreBusy(ticket) }
            if answer.status == .created { return shard.settingsStored(ticket, table, settings) }
            shard.deliverInOrder(ticket) { unsafe $0.replyAnswer($1, $2, answer, nil) }
        }
    }

    /// Replies 503 to a request whose internal record was not stored.
    public mutating func deliverStoreBusy(_ ticket: UInt64) {
        deliverInOrder(ticket) { $0.replyError($1, $2, .serviceUnavailable, .tooBusy) }
    }

    /// A table's settings are on the disk, so they take effect now.
    private mutating func settingsStored(
        _ ticket: UInt64, _ table: TableNumber, _ settings: TableSettings
    ) {
        let makesLogsStrong = settings.logs == .strong && store.logsRule(of: table) != .strong
        store.registry.change(table, settings)
        store.registry.update(&store.tables)
        // An idle shard must end the streams that the new rules deny.
        nodeState.wakeAll()
        let reply = { (shard: inout Shard, isKnown: Bool) in
            shard.deliverInOrder(ticket) { shard, connection, shape in
                if isKnown { return shard.replySettings(connection, shape, table) }
                shard.replyError(
                    connection, shape, .serviceUnavailable, ErrorText(Self.unconfirmed))
            }
        }
        afterReceipts { shard, receipts in
            let isKnown =
                settings.consistency == .strong || makesLogsStrong
                ? receipts.count == receipts.others : receipts.isMajority
            guard isKnown, shard.store.mapView != nil, let spread = settings.spread else {
                return reply(&shard, isKnown)
            }
            let name = unsafe Array(shard.store.tableName(table))
            shard.askPeers(.spread(table: name, spread)) { reply(&$0, $1 != nil) }
        }
    }
}
