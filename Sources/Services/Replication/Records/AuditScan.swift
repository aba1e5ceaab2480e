import Cluster
import Journal
import Keyspace
import Safety

/// A scan of this node's records that answers one query of an audit.
final class AuditScan {
    private static let rowBytesMax = 8 << 20

    let caller: Origin
    let id: UInt64
    let scope: AuditMessage.Scope
    let complete: Stamp
    private let map: Placement?
    private var sums: [UInt64] = []
    private var buckets: Set<UInt16> = []
    private var rows: [[UInt8]: Audit.Row] = [:]
    private var rowBytes = 0
    private var repairs: [[UInt8]: [Audit.Repair]] = [:]

    init(
        _ query: Audit.Query, from caller: Origin, id: UInt64, scope: AuditMessage.Scope,
        map: Placement?, complete: Stamp
    ) {
        self.caller = caller
        self.id = id
        self.scope = scope
        self.map = map
        self.complete = complete
        switch query {
        case .sums: sums = Array(repeating: 0, count: Audit.buckets)
        case .rows(let wanted): buckets = Set(wanted)
        case .repair(let wanted): repairs = Dictionary(grouping: wanted, by: \.name)
        }
    }

    var reply: Audit.Reply? {
        if !sums.isEmpty { return .sums(sums) }
        if buckets.isEmpty { return nil }
        return rowBytes > Self.rowBytesMax ? .tooManyRows : .rows(rows)
    }

    /// Returns the repairs for which this record is wanted.
    func add(_ entry: Entry) -> [Audit.Repair] {
        guard let (name, row) = row(of: entry) else { return [] }
        if !sums.isEmpty, row.stamp <= scope.horizon { sums[Int(row.bucket)] &+= row.sum }
        if buckets.contains(row.bucket), rowBytes <= Self.rowBytesMax {
            rows[name] = row
            rowBytes += name.count + 24
        }
        return row.stamp <= scope.horizon && row.sum != 0 ? repairs[name] ?? [] : []
    }

    /// A record that is about to expire counts as deleted. nil: the record is the part of a log
    /// that has ended, and only some of its former replicas may have it.
    private func row(of entry: Entry) -> (name: [UInt8], row: Audit.Row)? {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes) else { return nil }
            let table = unsafe Array(record.table)
            if map != nil, ReplicaJournal.isLogPartWithoutTable(entry) { return nil }
            var name = Packer()
            name.put(record.space.rawValue)
            name.put(table)
            name.put(unsafe Array(record.key))
            var sum = UInt64(0)
            var stamp = record.stamp
            if !entry.isTombstone, !record.isExpired(at: scope.expiryMs) {
                let seed = record.stamp.rawValue ^ UInt64(truncatingIfNeeded: record.expiresAt)
                let nameBytes = name.bytes
                sum = Self.hash(nameBytes.bytes, seed: seed)
                sum = unsafe Self.hash(record.value, of: record.valueKind, seed: sum) | 1
                // Each node drops expired fields by itself, and the stamp stays. Such a hash counts
                // as too new to compare.
                let endMs =
                    record.valueKind == .hash ? unsafe Members(record.value).earliestExpiryMs : 0
                if endMs != 0, endMs <= scope.expiryMs { stamp = Stamp(rawValue: .max) }
            }
            let isSpread = map?.group(of: entry) != nil
            let bucket = Audit.bucketIndex(slot: record.slot, isSpread: isSpread)
            return (name.bytes, Audit.Row(bucket: bucket, stamp: stamp, sum: sum))
        }
    }

    /// Only the contents of a collection count. Its layout and its spare capacity differ between
    /// nodes.
    private static func hash(_ value: UnsafeRawBufferPointer, of kind: ValueKind, seed: UInt64)
        -> UInt64
    {
        if kind == .list, unsafe ListEncoding.isValid(value) {
            let list = unsafe ListEncoding(value)
            var elements: [UInt8] = []
            unsafe list.append(0..<list.used, to: &elements)
            return hash(elements.bytes, seed: seed)
        }
        guard kind.hasMembers else { return unsafe hash(value.bytes, seed: seed) }
        let members = unsafe Members(value)
        var sum = seed
        unsafe members.forEach(0..<members.count) {
            let numbers = $0.score.bitPattern ^ UInt64(bitPattern: $0.expiresAtMs)
            sum &+= hash($0.value, seed: hash($0.name, seed: seed ^ numbers))
        }
        return sum
    }

    /// The same on every node, unlike the hashes of the keyspace.
    private static func hash(_ bytes: RawSpan, seed: UInt64) -> UInt64 {
        var sum = seed &+ UInt64(bytes.count)
        func mix(_ word: UInt64) {
            sum = (sum ^ word) &* 0x9E37_79B9_7F4A_7C15
            sum ^= sum >> 29
        }
        let whole = bytes.count & ~7
        for offset in stride(from: 0, to: whole, by: 8) {
            mix(bytes.integer(at: offset))
        }
        for offset in whole..<bytes.count { mix(UInt64(bytes[offset])) }
        return sum
    }
}
