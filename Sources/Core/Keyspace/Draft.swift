/// A draft is a second, small keyspace. Commands run there on copies of records, and their results count
/// only once the cluster has committed them.
extension Keyspace {
    /// Bounds the memory that one transaction can take in a draft.
    private static let draftAddressBytes = 256 << 20

    public func makeDraft() throws(ReservationRefused) -> Keyspace {
        var small = Settings(seed: settings.seed)
        small.quota = settings.quota
        small.addressBytes = Keyspace.draftAddressBytes
        return try Keyspace.make(small)
    }

    /// The key's record or tombstone, even if it has expired.
    public func recordOrTombstone(for key: Key) -> Record? {
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0 else { return nil }
        let record = unsafe records[ref]
        return unsafe isClearing && !record.isTombstone && clearings.index(covering: record) != nil
            ? nil : record
    }

    /// Copies a key into this draft. The copy counts for the owner's quota in place of the original.
    /// False: the draft is full.
    public mutating func copyIntoDraft(_ key: Key, from source: inout Keyspace, at now: Int64)
        -> Bool
    {
        guard let record = unsafe source.recordOrTombstone(for: key) else { return true }
        let head = unsafe record.head
        let copy = unsafe IncomingRecord(
            key, Value(head.kind, record.usedValue, contentType: head.contentType),
            version: head.version, stamp: head.stamp, created: head.created, owner: head.owner,
            expiresAt: head.expiresAt, isTombstone: record.isTombstone)
        guard unsafe apply(copy, at: now, isJournaled: false) == .applied else { return false }
        if unsafe !record.isTombstone { unsafe settings.quota?.refund(for: record) }
        return true
    }

    /// Undoes `copyIntoDraft`. The key must not have changed in `source` since.
    public mutating func removeFromDraft(_ key: Key, source: inout Keyspace) {
        if let record = unsafe source.recordOrTombstone(for: key), unsafe !record.isTombstone {
            unsafe settings.quota?.charge(for: record)
        }
        unsafe dropEvicted(key, upTo: Stamp(rawValue: .max))
    }

    /// Frees the draft's memory, after all keys were removed from it.
    public mutating func releaseDraftMemory() {
        _ = dropTombstones(upTo: Stamp(rawValue: .max), budget: .max)
        arena.releaseDeadLargeRecords(budget: Keyspace.draftAddressBytes)
    }
}
