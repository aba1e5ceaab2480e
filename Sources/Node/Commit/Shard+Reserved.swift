import HTTPAPI
import Replication
import Storage
import Identity
import Keyspace
import Wire

/// Writes the node's internal records. Like a user's record, each goes to the shard of its key.
extension Shard {
    /// Writes an internal record. The answer goes to a new pending-reply slot, whose recipient
    /// `note` sets. False: there is no room for the request.
    mutating func store(
        _ key: UnsafeRawBufferPointer, _ value: UnsafeRawBufferPointer, in table: TableNumber,
        onlyNew: Bool, ttlMs: Int64 = 0, usesReserve: Bool = false,
        _ note: (UnsafeMutablePointer<PendingReply>) -> Void
    ) -> Bool {
        guard mail.pending.hasFree else { return false }
        let place = mail.pending.take(for: Connection.noBlock, [])
        unsafe note(mail.pending.places + Int(place))
        if unsafe store(
            key, value, in: table, onlyNew: onlyNew, ttlMs: ttlMs, usesReserve: usesReserve,
            ticket: mail.pending.ticket(place))
        {
            return true
        }
        mail.pending.give(place)
        return false
    }

    /// Stores a user's name for the next start of the node. The user's token may have been signed
    /// elsewhere, so that there is no account here. Nobody waits for this write.
    mutating func storeOwner(_ id: Identifier, _ name: [UInt8]) {
        var key: [UInt8] = []
        id.append(to: &key)
        // A name has no characters that JSON escapes.
        let value = [UInt8(ascii: "\"")] + name + [UInt8(ascii: "\"")]
        unsafe key.withUnsafeBytes { key in
            unsafe value.withUnsafeBytes { value in
                _ = unsafe store(
                    key, value, in: ReservedTable.owners, onlyNew: true,
                    ticket: PendingReplies.noTicket)
            }
        }
    }

    /// Writes an internal record. The answer goes to `ticket`. Only settings and records with
    /// `usesReserve` may take the memory that is kept for the admin.
    mutating func store(
        _ key: UnsafeRawBufferPointer, _ value: UnsafeRawBufferPointer, in table: TableNumber,
        onlyNew: Bool, onlyOld: Bool = false, ttlMs: Int64 = 0, usesReserve: Bool = false,
        ticket: UInt64
    ) -> Bool {
        let any: StaticString = "*"
        let star = unsafe UnsafeRawBufferPointer(
            start: any.utf8Start, count: any.utf8CodeUnitCount)
        let asker: Asker = usesReserve || table == ReservedTable.settings ? .admin : .forUser
        let work = unsafe TableWork(
            kind: .put, asker: asker, table: table, hash: store.keyspace.hashing.hash(table, key),
            ttlMs: ttlMs, key: key, value: value, ifMatch: onlyOld ? star : nil,
            ifNoneMatch: onlyNew ? star : nil)
        switch submit(work, ticket: { _ in ticket }) {
        case .done(let outcome): postAnswer(outcome, to: number, ticket: ticket)
        case .pending: break
        case .busy: return false
        }
        return true
    }
}

extension Shard {
    /// Deletes an internal record. The answer goes to `ticket`.
    mutating func remove(
        _ key: UnsafeRawBufferPointer, from table: TableNumber, ticket: UInt64
    ) -> Bool {
        let work = unsafe TableWork(
            kind: .delete, needsSync: true, asker: .admin, table: table,
            hash: store.keyspace.hashing.hash(table, key), key: key)
        switch submit(work, ticket: { _ in ticket }) {
        case .done(let outcome): postAnswer(outcome, to: number, ticket: ticket)
        case .pending: break
        case .busy: return false
        }
        return true
    }

    // MARK: Settings of tables

    /// Stores the settings that an admin has sent for a table. They take effect, and the admin gets
    /// a reply, when they are on the disk.
    mutating func storeSettings(
        _ line: Line, _ shape: ReplyShape, _ table: TableNumber,
        _ settings: TableSettings
    ) {
        let ticket = awaitAnswer(line, shape)
        let isStrong = store.isStrong(table)
        let changesConsistency = settings.consistency.map { ($0 == .strong) != isStrong } ?? false
        if store.isInCluster, changesConsistency || settings.spread == false && store.share != nil {
            return checkConsistencyChange(of: table) { shard, refusal in
                guard let refusal else {
                    return shard.storeSettings(table, settings, ticket: ticket)
                }
                shard.deliver(ticket) { $0.replyOutcome($1, $2, refusal) }
            }
        }
        withMajority { shard, hasMajority in
            if hasMajority { return shard.storeSettings(table, settings, ticket: ticket) }
            shard.deliver(ticket) { shard, line, shape in
                shard.replyError(line, shape, .serviceUnavailable, ErrorText(Self.noMajority))
            }
        }
    }

    private mutating func storeSettings(
        _ table: TableNumber, _ settings: TableSettings, ticket: UInt64
    ) {
        var info = store.tables[table]
        settings.apply(to: &info, inherited: store.tables.inherited)
        var room = InlineArray<128, UInt8>(repeating: 0)
        var span = room.mutableSpan
        holdHome()
        if let place = mail.pending.place(of: ticket) {
            unsafe mail.pending.places[Int(place)].recipient = .settings(table, settings)
        }
        let isPosted = unsafe span.withUnsafeMutableBufferPointer { place in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count)
            TableSettingsBody.writeStored(info, into: &writer)
            let name =
                unsafe store.tables.name(table) ?? UnsafeRawBufferPointer(start: nil, count: 0)
            return unsafe store(
                name, UnsafeRawBufferPointer(writer.written), in: ReservedTable.settings,
                onlyNew: false, ticket: ticket)
        }
        if !isPosted {
            releaseHome()
            deliver(ticket) { shard, line, shape in
                shard.replyError(line, shape, .serviceUnavailable, .tooBusy)
            }
        }
    }

    /// A table's settings are on the disk, so they take effect now.
    mutating func settingsStored(
        _ ticket: UInt64, _ table: TableNumber, _ settings: TableSettings
    ) {
        store.registry.change(table, settings)
        store.registry.update(&store.tables)
        releaseHome()
        let reply = { (shard: inout Shard, isKnown: Bool) in
            shard.deliver(ticket) { shard, line, shape in
                if isKnown { return shard.replySettings(line, shape, table) }
                shard.replyError(line, shape, .serviceUnavailable, ErrorText(Self.unconfirmed))
            }
        }
        afterReceipts { shard, receipts in
            let isKnown =
                settings.consistency == .strong
                ? receipts.count == receipts.others : receipts.isMajority
            guard isKnown, shard.store.share != nil, let spread = settings.spread else {
                return reply(&shard, isKnown)
            }
            let name = unsafe Array(shard.store.tableName(table))
            shard.askPeers(.spread(table: name, spread)) { reply(&$0, $1 != nil) }
        }
    }
}

extension Shard {
    /// Writes a setting on the shard of its name. False: the write was not sent.
    mutating func storeSetting(_ name: [UInt8], _ text: String, ticket: UInt64) -> Bool {
        unsafe name.withUnsafeBytes { name in
            unsafe StoredSetting.value(text).withUnsafeBytes {
                unsafe store(name, $0, in: ReservedTable.settings, onlyNew: false, ticket: ticket)
            }
        }
    }
}
