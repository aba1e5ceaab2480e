public import Keyspace
import Safety

/// Removes the expired fields of hashes, a bounded number at a time.
extension Store {
    /// Schedules a hash for its earliest field, but not before a pause.
    package mutating func scheduleFieldExpiry(_ keyHash: UInt64, afterMs pauseMs: Int64) {
        keyspace.scheduleFieldExpiry(keyHash, notBeforeMs: wallMs + pauseMs, at: wallMs)
    }

    /// Fields removed in one step: as many as a small hash can hold.
    static var expiredFieldsMax: Int { MemberBuffer.flatCountMax }

    private static var agreedTimeLagMsMax: Int64 { 3000 }

    public enum ExpiredFields { case gone, more, refused }

    /// The strong log tells the time every second. If it has not for much longer, the node is cut
    /// off or its clock is ahead, and the fields that a majority has written stay. A draft has the log's time.
    public mutating func mayExpireFields(in table: TableNumber) -> Bool {
        isDrafting || wallMs - Self.agreedTimeLagMsMax <= keyspace.agreedTimeMs
            || !writesNeedMajority(in: table)
    }

    /// Removes one batch of a hash's expired fields. This invalidates `record`.
    public mutating func expireFields(of record: Record) -> ExpiredFields {
        var fields: [UnsafeRawBufferPointer] = unsafe []
        unsafe Members(record.value).forEachExpired(at: wallMs) {
            unsafe fields.append($0.name.unsafeBuffer)
            return unsafe fields.count < Self.expiredFieldsMax
        }
        guard unsafe expireFields(fields, of: record) else { return .refused }
        return unsafe fields.count < Self.expiredFieldsMax ? .gone : .more
    }

    /// Removes the fields of these names, which are all different. False: there was no memory for it.
    public mutating func expireFields(_ fields: [UnsafeRawBufferPointer], of record: Record) -> Bool
    {
        guard unsafe !fields.isEmpty else { return true }
        let bytes = unsafe fields.reduce(0) { $0 + MemberEdits.bytesMax(name: $1.count) }
        let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes, alignment: 8)
        defer { unsafe buffer.deallocate() }
        var removals = unsafe MemberEdits(in: buffer)
        for index in unsafe fields.indices { unsafe removals.remove(fields[index].bytes) }
        let table = unsafe record.table
        let isDone = unsafe Array(record.key).withUnsafeBytes { name in
            let key = unsafe Key(table, name, hasher: keyspace.hasher)
            return unsafe keyspace.expireFields(of: key, removals: removals, at: wallMs)
        }
        dispatchChanges(of: .expiredFields)
        upkeep.invalidateMetrics()
        return isDone
    }
}
