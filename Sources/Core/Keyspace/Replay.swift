/// A record from the journal, a snapshot or another node. Its write was already accepted, earlier
/// or elsewhere.
@unsafe public struct IncomingRecord {
    public var key: Key
    public var value: Value
    public var version: UInt64
    public var stamp: Stamp
    public var created: Stamp
    public var owner: Principal
    public var expiresAt: Int64
    public var isTombstone: Bool

    @inlinable
    public init(
        _ key: Key, _ value: Value, version: UInt64, stamp: Stamp, created: Stamp,
        owner: Principal, expiresAt: Int64 = 0, isTombstone: Bool = false
    ) {
        unsafe self.key = key
        unsafe self.value = value
        unsafe self.version = version
        unsafe self.stamp = stamp
        unsafe self.created = created
        unsafe self.owner = owner
        unsafe self.expiresAt = expiresAt
        unsafe self.isTombstone = isTombstone
    }
}

/// Applying replayed and replicated records. `Stamp.replaces` says which wins, so anything may be
/// applied in any order and any number of times.
extension Keyspace {
    public enum ApplyResult: Sendable {
        case applied
        /// The existing record is as new or newer.
        case stale
        case outOfMemory
        /// For a splice: the current value is not the one that the splice was made on.
        case baseMismatch
    }

    /// Advances the clock to a stamp from this node's past, so that no later stamp is smaller.
    public mutating func advanceClock(to stamp: Stamp) { clock.advance(to: stamp) }

    /// Stores `incoming` if it is newer than the existing record. Owners and conditions were
    /// checked where the write was decided. Pass `isJournaled: false` during replay, because the
    /// journal already has the record.
    public mutating func apply(
        _ incoming: borrowing IncomingRecord, at now: Int64, isJournaled: Bool
    ) -> ApplyResult {
        let bytes = unsafe incoming.key.bytes.count + incoming.value.bytes.count
        beginWrite(expecting: Record.fixedBytes + 32 + bytes)
        unsafe clock.advance(to: incoming.stamp)
        let key = unsafe incoming.key
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        if ref != 0, unsafe !records[ref].isReplaced(by: incoming.stamp) { return .stale }
        if unsafe incoming.isTombstone {
            guard let tombstone = unsafe storeTombstone(incoming, over: ref, at: now)
            else { return .outOfMemory }
            unsafe recordChange(
                .deleted, tombstone, version: incoming.version, stamp: incoming.stamp,
                journaled: isJournaled)
            return .applied
        }
        var head = Record.Head()
        head.kind = unsafe incoming.value.kind
        head.contentType = unsafe incoming.value.contentType
        head.stamp = unsafe incoming.stamp
        head.created = unsafe incoming.created
        head.version = unsafe min(incoming.version, Record.versionMax)
        head.owner = unsafe incoming.owner
        head.table = key.table
        head.expiresAt = unsafe incoming.expiresAt
        if head.kind == .log {
            let isSame =
                unsafe ref != 0 && records[ref].kind == .log && records[ref].created == head.created
            unsafe saveLogState(beforeChangeOf: isSame ? Log(records[ref]) : nil)
        }
        let new = unsafe store(
            head, hash: key.hash, key: key.bytes, value: incoming.value.bytes, over: ref)
        guard new != 0 else { return .outOfMemory }
        if head.kind == .hash { unsafe scheduleEarliestField(of: new, keyHash: key.hash) }
        unsafe recordChange(
            .updated, records[new], version: head.version, stamp: head.stamp, journaled: isJournaled
        )
        if head.kind == .log { unsafe logBookkeeping.pointee.before.position = position }
        return .applied
    }

    /// Drops a record that was evicted, unless it was written since.
    public mutating func dropEvicted(_ key: Key, upTo stamp: Stamp) {
        beginWrite(expecting: 0)
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0, unsafe records[ref].isCovered(by: stamp) && !records[ref].isTombstone else {
            return
        }
        unsafe removeWithoutTombstone(ref, hash: key.hash)
    }

    /// Removes a live record and leaves no tombstone.
    @unsafe mutating func removeWithoutTombstone(_ ref: Ref, hash: UInt64) {
        unsafe unlinkRecord(ref)
        unsafe index.remove(hash, ref: ref, pages: &pages)
        unsafe cleaningDebt += records[ref].blockBytes * 2
        unsafe arena.markDead(ref, records[ref])
    }

    private mutating func storeTombstone(
        _ incoming: borrowing IncomingRecord, over ref: Ref, at now: Int64
    ) -> Record? {
        let key = unsafe incoming.key
        var ref = ref
        if ref != 0, unsafe incoming.created > incoming.stamp || records[ref].expiry != nil {
            // A tombstone with an expiry has another size.
            if unsafe !records[ref].isTombstone { unsafe unlinkRecord(ref) }
            unsafe index.remove(key.hash, ref: ref, pages: &pages)
            unsafe arena.markDead(ref, records[ref])
            ref = 0
        }
        if ref != 0, unsafe !records[ref].isTombstone {
            return unsafe replaceWithTombstone(
                ref, hash: key.hash, version: incoming.version, stamp: incoming.stamp, at: now)
        }
        var head = Record.Head()
        head.stamp = unsafe incoming.stamp
        head.created = unsafe max(incoming.created, incoming.stamp)
        head.version = unsafe min(incoming.version, Record.versionMax)
        head.owner = unsafe incoming.owner
        head.table = key.table
        head.isTombstone = true
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        if ref != 0 {
            unsafe records[ref].write(head, recency: recency, key: records[ref].key, value: none)
            unsafe trackTombstone(
                hash: key.hash, stamp: incoming.stamp, in: key.table,
                keyBytes: records[ref].keyCount, at: now)
            return unsafe records[ref]
        }
        ensureTable(key.table)
        let bytes = unsafe head.blockBytes(keyBytes: key.bytes.count, valueBytes: 0)
        guard pages.canAllocate(Keyspace.pagesPerInsertion),
            unsafe evictToFit(bytes, in: key.table, sparing: 0)
        else { return nil }
        let new = arena.allocate(bytes, limit: writeLimit)
        guard new != 0 else { return nil }
        unsafe records[new].write(head, recency: recency, key: key.bytes, value: none)
        unsafe index.insert(key.hash, ref: new, pages: &pages)
        unsafe trackTombstone(
            hash: key.hash, stamp: incoming.stamp, in: key.table, keyBytes: records[new].keyCount,
            at: now)
        return unsafe records[new]
    }
}
