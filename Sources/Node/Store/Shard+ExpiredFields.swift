import Keyspace
import Machine

/// Removes the expired fields of hashes, a bounded number at a time.
extension Shard {
    /// Fields that one step removes: all that a small hash can have.
    static var expiredFieldsMax: Int { MemberBuffer.flatCountMax }
    /// The time that a turn has for it.
    private static var expiringNsMax: UInt64 { 250_000 }
    /// How long a hash waits that is locked, or for which there is no memory.
    private static var expiringRetryMs: Int64 { 10 }

    /// Runs before the requests of a turn, so that they see no expired field unless many expire at once.
    @inline(never)
    mutating func expireDueFields() {
        let endNs = Clock.monotonicNs() + Self.expiringNsMax
        while let hash = store.keyspace.nextDueFields(at: turn.wallMs) {
            // A command that runs in slices needs its hash as it was.
            var waits = hasLocks && mustWait(hash)
            if !waits, let record = store.keyspace.expiringHash(hash, at: turn.wallMs) {
                waits = expireFields(of: record) == .refused
            }
            store.keyspace.scheduleFields(
                hash, notBeforeMs: turn.wallMs + (waits ? Self.expiringRetryMs : 0),
                at: turn.wallMs)
            if Clock.monotonicNs() > endNs { return }
        }
    }

    enum ExpiredFields { case gone, more, refused }

    /// One step for a hash. The record is not good afterwards.
    mutating func expireFields(of record: Record) -> ExpiredFields {
        var fields: [Member] = []
        unsafe Members(record.value).eachExpired(at: turn.wallMs) {
            fields.append($0)
            return fields.count < Self.expiredFieldsMax
        }
        guard expire(fields, of: record) else { return .refused }
        return fields.count < Self.expiredFieldsMax ? .gone : .more
    }

    /// Removes these fields, which are all different. False: there was no memory for it.
    mutating func expire(_ fields: [Member], of record: Record) -> Bool {
        guard !fields.isEmpty else { return true }
        let bytes = fields.reduce(0) { unsafe $0 + MemberEdits.bytesMax(name: $1.name.count) }
        let room = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes, alignment: 8)
        defer { unsafe room.deallocate() }
        var removals = unsafe MemberEdits(in: room)
        for field in fields { unsafe removals.remove(field.name) }
        let table = record.table
        let isDone = unsafe Array(record.key).withUnsafeBytes { name in
            let key = unsafe Key(table, name, store.keyspace.hashing)
            return store.keyspace.expireFields(key, removals, at: turn.wallMs)
        }
        store.expiresFields = true
        recordChanges()
        store.expiresFields = false
        figures.isMeasured = false
        return isDone
    }
}
