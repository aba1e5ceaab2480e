import Keyspace
import Machine

/// Removes the expired fields of hashes, a bounded number at a time.
extension Shard {
    /// Fields removed in one step: as many as a small hash can hold.
    static var expiredFieldsMax: Int { MemberBuffer.flatCountMax }
    /// The time per turn for removing expired fields.
    private static var expiringNsMax: UInt64 { 250_000 }
    /// The retry delay for a hash that is locked, or whose update found no memory.
    private static var expiringRetryMs: Int64 { 10 }

    /// Runs before the requests of a turn, so that they see no expired field unless many expire at once.
    @inline(never)
    mutating func expireDueFields() {
        let endNs = Clock.monotonicNs() + Self.expiringNsMax
        while let hash = store.keyspace.nextDueFields(at: turn.wallMs) {
            // A hash must not change while a command works on it over several turns.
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

    /// Removes one batch of a hash's expired fields. This invalidates `record`.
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
