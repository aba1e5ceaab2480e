package import Cluster
import Identity
package import Journal
package import Keyspace

/// What a member of a cluster does to its keyspace. Records of other nodes, and those of a backup, are
/// journaled like any other change.
extension Store {
    /// See `Keyspace.enableClusterMode`.
    package mutating func beginReplicating(as origin: Origin, after stamp: Stamp) {
        keyspace.enableClusterMode(origin: origin, after: stamp)
        keyspace.setAgreedTime(ms: 0)
        pendingChanges.beginReplicating(as: origin)
    }

    package mutating func stopReplicating() {
        pendingChanges.stopReplicating()
        keyspace.disableClusterMode()
    }

    package mutating func setAgreedTime(ms: Int64) { keyspace.setAgreedTime(ms: ms) }

    package mutating func advanceClock(to stamp: Stamp) { keyspace.advanceClock(to: stamp) }

    package mutating func stampBeforeFutureChanges(at nowMs: Int64) -> Stamp {
        keyspace.stampBeforeFutureChanges(at: nowMs)
    }

    /// Forgets some of the deletions that every node has. True: more remain.
    package mutating func dropTombstones(upTo stamp: Stamp, agreedUpTo: Stamp, madeByMs: Int64)
        -> Bool
    {
        pendingChanges.forgetFlushes(upTo: stamp)
        return keyspace.dropTombstones(
            upTo: stamp, agreedUpTo: agreedUpTo, madeByMs: madeByMs, budget: 256)
    }

    /// Writes a record of a backup, and returns its new stamp. nil: there is no memory for the record
    /// or its owner.
    @unsafe package mutating func restore(
        _ record: borrowing JournalRecord, into table: TableNumber
    )
        -> Stamp?
    {
        guard var incoming = unsafe incomingRecord(record, in: table) else { return nil }
        // A client has made this log while the restore was running.
        if let live = unsafe keyspace.get(incoming.key, at: wallMs),
            unsafe live.kind == .log && live.created != incoming.created
        {
            unsafe reportLostEntries(Log(live).count, of: RecordName(incoming.key), cause: .restore)
        }
        var clock = keyspace.clock
        // A log's offsets, and the names of its pages, are stamps from the old cluster's clocks.
        clock.advance(to: record.stamp)
        unsafe incoming.stamp = clock.next(at: wallMs)
        let applied = unsafe keyspace.mergeRemote(incoming, at: wallMs)
        dispatchChanges()
        return applied == .applied ? clock.last : nil
    }

    /// Merges a change of another node, which could not be reached during `absence`. It also wins
    /// against a record with the stamp `replaced`. nil: it is an eviction, or its owner found no
    /// memory.
    @unsafe package mutating func merge(
        _ record: borrowing JournalRecord, into table: TableNumber, absence: ClosedRange<Int64>?,
        replacing replaced: Stamp?
    ) -> (isApplied: Bool, losesWrite: Bool)? {
        guard var incoming = unsafe incomingRecord(record, in: table) else { return nil }
        let key = unsafe incoming.key
        if let replaced { unsafe keyspace.dropEvicted(key, upTo: replaced) }
        if record.kind == .evicted {
            unsafe keyspace.applyRemoteEviction(key, upTo: record.stamp)
            dispatchChanges(of: .remoteEviction)
            return nil
        }
        let losesWrite = unsafe losesOwnWrite(of: key, to: record, absence: absence)
        let flush = absence.flatMap { lastTableFlushStamp(of: table, before: $0.upperBound) }
        // The mark of a table that 1.3.0 or a single node has written may come after its records.
        let isAgreed = record.stamp.isAgreed
        if record.valueKind == .log || isAgreed { markOrdered(table) }
        if record.expiresAt != 0 { updateAgreedRecords(of: table) }
        var cause = ChangeCause.remoteWrite
        if let cleared = keyspace.pendingClearingStamp(of: table) ?? flush {
            unsafe keyspace.removeIfCleared(key, at: wallMs)
            dispatchChanges()
            if !record.stamp.replaces(cleared) {
                // The table was cleared after this write, so the deletion must be replicated.
                unsafe incoming.isTombstone = true
                unsafe incoming.stamp = cleared
                cause = .own
            }
        }
        let formerMarker =
            unsafe table == ReservedTable.holds ? storedPresenceMarker(at: key) : nil
        let isSplice = unsafe record.kind == .spliced && !incoming.isTombstone
        let applied =
            unsafe isSplice
            ? keyspace.mergeRemote(
                incoming, splicing: record.splice, on: record.base, at: wallMs)
            : keyspace.mergeRemote(incoming, at: wallMs)
        dispatchChanges(of: cause)
        // A half-applied splice must not count as its result. The origin will send the whole
        // record.
        if isSplice, applied == .outOfMemory, record.valueKind.hasMembers {
            unsafe keyspace.dropEvicted(key, upTo: record.stamp)
        }
        if applied == .applied, table == ReservedTable.holds {
            if let formerMarker { indexPresenceMarker(formerMarker, isStored: false) }
            if let mark = unsafe storedPresenceMarker(at: key) {
                indexPresenceMarker(mark, isStored: true)
            }
        }
        return (applied == .applied, losesWrite)
    }

    /// Replaces the names in a journal record with the keyspace's numbers.
    @unsafe private func incomingRecord(_ record: borrowing JournalRecord, in table: TableNumber)
        -> IncomingRecord?
    {
        let id = Identifier(high: record.owner.high, low: record.owner.low)
        guard let owner = owners.number(adding: id, name: RawSpan()) else { return nil }
        let type =
            unsafe contentTypes.findOrAddNumber(of: record.contentType.bytes)
            ?? ContentTypes.unknown
        return unsafe IncomingRecord(
            Key(table, record.key, hasher: keyspace.hasher),
            Value(record.valueKind, record.value, contentType: type), version: record.version,
            stamp: record.stamp, created: record.created, owner: RecordOwner(rawValue: owner),
            expiresAt: record.expiresAt, isTombstone: record.kind == .deleted)
    }

    /// A flush could not delete the keys that only an absent member had.
    private func lastTableFlushStamp(of table: TableNumber, before endMs: Int64) -> Stamp? {
        let ofAll = pendingChanges.flushes[nil].flatMap { stamp in
            let databases = 0..<Int64(RESPDatabases.count)
            return databases.contains { tables.number(ofDatabase: $0) == table } ? stamp : nil
        }
        return [ofAll, pendingChanges.flushes[table]].compactMap { $0 }
            .filter { $0.milliseconds < endMs }.max()
    }

    /// A write of this node is lost to a later one, if neither node could reach the other. A plain
    /// write is also lost to an earlier agreed one.
    @unsafe private func losesOwnWrite(
        of key: Key, to record: borrowing JournalRecord, absence: ClosedRange<Int64>?
    ) -> Bool {
        let stamp = record.stamp
        let outranks = record.kind != .spliced && stamp.isAgreed
        guard outranks || absence != nil, key.table >= ReservedTable.count,
            let own = unsafe keyspace.recordOrTombstone(for: key)?.stamp,
            own.origin == pendingChanges.origin
        else { return false }
        if own > stamp { return outranks }
        guard let absence, own < stamp else { return false }
        return absence.contains(stamp.milliseconds) && absence.contains(own.milliseconds)
    }
}
