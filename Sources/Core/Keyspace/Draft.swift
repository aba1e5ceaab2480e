/// A draft is a second, small keyspace. Commands run there on copies of records, and their results count
/// only once the cluster has agreed on them.
extension Keyspace {
    /// Bounds the memory that one transaction can take in a draft.
    private static let draftAddressBytes = 256 << 20

    public mutating func makeDraft() throws(ReservationRefused) -> Keyspace {
        var small = Settings(seed: settings.seed)
        small.quota = settings.quota
        small.addressBytes = Keyspace.draftAddressBytes
        return try Keyspace.make(small)
    }

    /// The key's record or tombstone, even if it has expired.
    public mutating func lastVersion(of key: Key) -> Record? {
        let ref = unsafe index.find(key.hash, key.table, key.bytes)
        guard ref != 0 else { return nil }
        let record = unsafe records[ref]
        return unsafe isClearing && !record.isTombstone && clearings.place(of: record) != nil
            ? nil : record
    }

    /// Copies a key into this draft. The copy counts for the owner's quota in place of the original.
    /// False: the draft is full.
    public mutating func borrow(_ key: Key, from source: inout Keyspace, at now: Int64) -> Bool {
        guard let record = unsafe source.lastVersion(of: key) else { return true }
        let head = unsafe record.head
        let copy = unsafe Incoming(
            key, Value(head.kind, record.written, contentType: head.contentType),
            version: head.version, stamp: head.stamp, created: head.created, owner: head.owner,
            expiresAt: head.expiresAt, isTombstone: record.isTombstone)
        guard unsafe apply(copy, at: now, isJournaled: false) == .taken else { return false }
        if unsafe !record.isTombstone { unsafe settings.quota?.remove(record) }
        return true
    }

    /// Undoes `borrow`. The key must not have changed in `source` since.
    public mutating func giveBack(_ key: Key, to source: inout Keyspace) {
        if let record = unsafe source.lastVersion(of: key), unsafe !record.isTombstone {
            unsafe settings.quota?.add(record)
        }
        unsafe forget(key, upTo: Stamp(rawValue: .max))
    }

    /// Frees the draft's memory, after all keys were given back.
    public mutating func endDraft() {
        _ = dropTombstones(upTo: Stamp(rawValue: .max), budget: .max)
        arena.giveBackLarge(Keyspace.draftAddressBytes)
    }
}
