import Keyspace

/// The table and key of a record, with its own copy of the key.
struct RecordName: Hashable {
    var table: TableNumber
    var key: [UInt8]

    /// Hashes the key in one call. `Array` would hash its bytes one by one.
    func hash(into hasher: inout Hasher) {
        hasher.combine(table)
        unsafe key.withUnsafeBytes { unsafe hasher.combine(bytes: $0) }
    }
}

extension RecordName {
    init(of change: Change) { self.init(table: change.table, key: unsafe Array(change.record.key)) }
}
