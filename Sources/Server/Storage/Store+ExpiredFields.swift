public import Keyspace

/// Removes the expired fields of hashes, a bounded number at a time.
extension Store {
    /// Fields removed in one step: as many as a small hash can hold.
    static var expiredFieldsMax: Int { MemberBuffer.flatCountMax }

    public enum ExpiredFields { case gone, more, refused }

    /// Removes one batch of a hash's expired fields. This invalidates `record`.
    public mutating func expireFields(of record: Record) -> ExpiredFields {
        var fields: [Member] = []
        unsafe Members(record.value).eachExpired(at: wallMs) {
            fields.append($0)
            return fields.count < Self.expiredFieldsMax
        }
        guard expire(fields, of: record) else { return .refused }
        return fields.count < Self.expiredFieldsMax ? .gone : .more
    }

    /// Removes these fields, which are all different. False: there was no memory for it.
    public mutating func expire(_ fields: [Member], of record: Record) -> Bool {
        guard !fields.isEmpty else { return true }
        let bytes = fields.reduce(0) { unsafe $0 + MemberEdits.bytesMax(name: $1.name.count) }
        let room = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes, alignment: 8)
        defer { unsafe room.deallocate() }
        var removals = unsafe MemberEdits(in: room)
        for field in fields { unsafe removals.remove(field.name) }
        let table = record.table
        let isDone = unsafe Array(record.key).withUnsafeBytes { name in
            let key = unsafe Key(table, name, keyspace.hashing)
            return keyspace.expireFields(key, removals, at: wallMs)
        }
        expiresFields = true
        recordChanges()
        expiresFields = false
        isMeasured = false
        return isDone
    }
}
