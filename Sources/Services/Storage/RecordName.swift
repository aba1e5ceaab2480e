public import Keyspace

/// The table and key of a record, with its own copy of the key.
public struct RecordName: Hashable, Sendable {
    public var table: TableNumber
    public var key: [UInt8]

    public init(table: TableNumber, key: [UInt8]) {
        self.table = table
        self.key = key
    }

    /// Hashes the key in one call. `Array` would hash its bytes one by one.
    public func hash(into hasher: inout Hasher) {
        hasher.combine(table)
        unsafe key.withUnsafeBytes { unsafe hasher.combine(bytes: $0) }
    }
}

extension RecordName {
    init(_ key: Key) { unsafe self.init(table: key.table, key: Array(key.bytes)) }

    @unsafe public init(of change: Change) {
        self.init(table: change.table, key: unsafe Array(change.record.key))
    }
}
