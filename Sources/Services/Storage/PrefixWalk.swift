public import Keyspace
import Safety

/// A cursor over one shard's records of a table that have a prefix. It stays valid while records
/// change: a record that is there the whole time is visited once.
public struct PrefixWalk: Sendable {
    public let table: TableNumber
    public let prefix: [UInt8]
    /// The last key that was examined.
    public private(set) var after: [UInt8]
    public private(set) var isAtEnd = false

    public init(_ table: TableNumber, prefix: [UInt8] = [], after: [UInt8] = []) {
        self.table = table
        self.prefix = prefix
        self.after = after
    }

    /// Examines the next `steps` records, and visits those that have not expired. `visit` must not
    /// change the keyspace.
    public mutating func advance(in store: inout Store, steps: Int, _ visit: (Record) -> Void) {
        var page = store.keyspace.beginListing(
            table, prefix: prefix.bytes, after: after.bytes, steps: steps)
        while let record = unsafe store.keyspace.nextRecord(&page, at: store.wallMs) {
            unsafe visit(record)
        }
        if let last = unsafe page.last { after = unsafe Array(last.key) }
        isAtEnd = page.isAtEnd
    }
}

extension Store {
    /// The most records of a table that one shard examines for `size`.
    private static var sampleMax: Int { 1024 }

    /// A table's records on this shard, and the bytes of their keys and values. For a large table
    /// the bytes are estimated from its first records: a counter would slow down every write.
    public mutating func size(of table: TableNumber) -> (keys: Int, bytes: Int) {
        let keys = keyspace.recordCount(of: table)
        var walk = PrefixWalk(table)
        var seen = 0
        var bytes = 0
        unsafe walk.advance(in: &self, steps: Self.sampleMax) {
            seen += 1
            unsafe bytes += $0.keyCount + $0.valueCount
        }
        if walk.isAtEnd { return (seen, bytes) }
        return (keys, Int(Double(bytes) / Double(max(1, seen)) * Double(keys)))
    }

    /// Whether a reply may reveal the write at this position. If that takes a sync, asks for it.
    /// With `needsSync` it takes one whatever `--fsync` says.
    public mutating func ensureDurable(upTo position: CommitPosition, needsSync: Bool = false)
        -> Bool
    {
        if position <= (needsSync ? commitPoint.synced : commitPoint.safe) { return true }
        if needsSync || commitPoint.waitsForDisk { requestSync(upTo: position) }
        return false
    }
}
