import Cluster
import Identity
import Journal
import Keyspace
import Synchronization

/// Passes a shard's committed changes to the cluster thread. A short record is sent whole, and a
/// long one as a splice (a partial update) where possible.
extension Shard {
    /// Table clears and users' request counts are local and are not replicated.
    static func isForThisNode(_ table: TableNumber) -> Bool {
        table == ReservedTable.cleared || table == ReservedTable.usage
    }

    /// Queues a local change for replication. Expiries are skipped: each node detects them itself.
    mutating func share(_ change: Change) {
        // An eviction that makes room for a merged record is a local change.
        if store.peers.isMerging, change.kind != .evicted { return }
        guard change.position > 0, change.kind != .expired, !Self.isForThisNode(change.table)
        else { return }
        if change.stamp.origin == store.peers.origin {
            store.peers.exchange.newestStamp.max(change.stamp.rawValue, ordering: .relaxed)
        }
        // A deletion is never delayed, because its tombstone may be gone before a later transfer.
        if change.kind == .updated, store.peers.isBacklogged { return shareLate(change) }
        if change.kind == .updated, change.record.valueCount >= Peers.longBytesMin {
            return shareLong(change)
        }
        if !store.peers.late.isEmpty || !store.peers.spliced.isEmpty {
            let hash = unsafe store.keyspace.hashing.hash(change.table, change.record.key)
            store.peers.late[hash] = nil
            store.peers.spliced[hash] = nil
        }
        let record = logRecord(of: change)
        store.peers.changes.append(
            Entry(
                key: [], value: record.travelling, stamp: change.stamp,
                isTombstone: change.kind != .updated))
    }

    private mutating func shareLong(_ change: Change) {
        let hash = unsafe store.keyspace.hashing.hash(change.table, change.record.key)
        let isSplice = change.position == store.keyspace.spliced.position
        let splice = store.keyspace.spliced.splice
        // A member of an earlier version misreads a splice that only changes a string's expiry.
        if change.record.kind.isString, unsafe splice.inserted.isEmpty { return shareLate(change) }
        // A record in `late` cannot be sent as a splice, because the members lack its previous
        // version.
        guard isSplice, store.peers.late[hash] == nil, !change.record.hasExpiringFields,
            unsafe splice.inserted.count < change.record.valueCount,
            store.peers.spliced.count < Peers.splicedMax || store.peers.spliced[hash] != nil
        else { return shareLate(change) }
        var record = logRecord(of: change)
        record.narrow(to: store.keyspace.spliced)
        var entry = Entry(key: [], value: record.travelling, stamp: change.stamp)
        entry.isSplice = true
        store.peers.changes.append(entry)
        store.peers.spliced[hash] = RecordName(of: change)
    }

    /// Notes the record's name. A later transfer sends the state that the record has then.
    private mutating func shareLate(_ change: Change) {
        let hash = unsafe store.keyspace.hashing.hash(change.table, change.record.key)
        if store.peers.late.isEmpty, store.peers.lateDueMs < turn.nowMs {
            store.peers.lateDueMs = turn.nowMs
        }
        store.peers.late[hash] = RecordName(of: change)
        store.peers.spliced[hash] = nil
    }

    /// Encodes a record's current state for replication.
    static func entry(
        of record: Record, _ tables: borrowing Tables, _ owners: OwnerNumbers,
        _ types: ContentTypes, withValue: Bool = true
    ) -> Entry {
        let info = tables[record.table]
        let owner = owners.identifier(of: record.owner.rawValue)
        let nobody = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var logged = unsafe LogRecord(
            walked: record, slot: Slot.of(record.key, offset: info.slotOffset),
            owner: OwnerID(high: owner.high, low: owner.low), space: info.space,
            table: tables.name(record.table) ?? nobody, contentType: types.stored(record))
        if !withValue { unsafe logged.value = nobody }
        return Entry(
            key: [], value: logged.travelling, stamp: record.stamp, isTombstone: record.isTombstone)
    }

    mutating func lastVersion(of name: RecordName) -> Record? {
        unsafe name.key.withUnsafeBytes { bytes in
            unsafe store.keyspace.lastVersion(of: Key(name.table, bytes, store.keyspace.hashing))
        }
    }

    /// Encodes a record for replication, even if it has expired. Otherwise its former value would
    /// stay on the other nodes.
    mutating func entry(of name: RecordName, withValue: Bool = true) -> Entry? {
        guard let record = lastVersion(of: name) else { return nil }
        store.learn(record.table)
        return Self.entry(
            of: record, store.tables, store.owners, store.contentTypes, withValue: withValue)
    }

    /// Sends the changes that are now committed. Called after the commit point.
    mutating func sendChanges() {
        if acceptsNoMoreRequests {
            _ = flushChanges()
        } else if !store.peers.late.isEmpty, turn.nowMs >= store.peers.lateDueMs,
            !store.peers.isSendingWhole
        {
            transferLate()
        }
        sendSafeChanges()
        if !store.peers.transfers.isEmpty { tendTransfers() }
        answerSyncs()
        if store.peers.isDiskFull != (figures.tally.diskTrouble != 0) {
            store.peers.isDiskFull.toggle()
            store.peers.exchange.send(.disk(shard: number, isFull: store.peers.isDiskFull))
        }
        if !store.peers.gate.barriers.isEmpty { passBarriers() }
    }

    mutating func sendSafeChanges() {
        let limit = deliverable
        if !store.peers.changes.isEmpty {
            let bytes = store.peers.changes.reduce(0) { $0 + $1.value.count }
            store.peers.unsafeChanges.append((store.keyspace.position, store.peers.changes, bytes))
            store.peers.unsafeBytes += bytes
            store.peers.changes = []
        }
        while let first = store.peers.unsafeChanges.first, first.position <= limit {
            store.peers.exchange.queue(.changed(first.entries))
            store.peers.hasQueued = true
            store.peers.sentCount += UInt64(first.entries.count)
            store.peers.unsafeBytes -= first.bytes
            store.peers.unsafeChanges.removeFirst()
        }
    }

    /// Called after the turn's replies are sent, because the woken thread may preempt this shard.
    @inline(never)
    mutating func wakeClusterThread() {
        store.peers.hasQueued = false
        store.peers.exchange.wakeThread()
    }

    // MARK: Syncs

    mutating func beginSync(_ number: UInt64) {
        let flush = flushChanges()
        let stamp = store.keyspace.step(at: turn.wallMs)
        let position = store.keyspace.position
        store.peers.syncs.append(
            Peers.Sync(number: number, stamp: stamp, position: position, flush: flush))
        if let keeper = unsafe store.keeper {
            unsafe keeper.pointee.wantSync(upTo: position, from: 0)
        }
    }

    private mutating func answerSyncs() {
        while let first = store.peers.syncs.first, let keeper = unsafe store.keeper,
            unsafe keeper.pointee.covers(first.position, from: 0),
            store.peers.isDone(first.flush)
        {
            store.peers.exchange.send(.synced(number: first.number, first.stamp))
            store.peers.syncs.removeFirst()
        }
    }
}
