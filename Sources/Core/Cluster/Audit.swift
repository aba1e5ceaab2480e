public import Keyspace

/// Compares the members' records, and finds those that differ from the majority's version.
/// Replication does not rely on it. It finds what a bug or bad memory has changed on one node.
///
/// One member runs the audit. It sends each query to all members, and passes their replies to
/// `receive`, which returns the next step:
/// 1. It asks for a checksum of each *bucket*, which is a small range of hash slots.
/// 2. If some differ, it asks again, because a concurrent write also changes a checksum.
/// 3. For the buckets that differed both times, it asks for a `Row` for each record.
public struct Audit: Sendable {
    /// What an audit compares of one record.
    public struct Row: Equatable, Sendable {
        public var bucket: UInt16
        public var stamp: Stamp
        /// A hash of the name, the stamp and the value; 0 for a tombstone.
        public var sum: UInt64

        public init(bucket: UInt16, stamp: Stamp, sum: UInt64) {
            self.bucket = bucket
            self.stamp = stamp
            self.sum = sum
        }
    }

    /// A record that a member must replace or drop.
    public struct Repair: Equatable, Sendable {
        public var name: [UInt8]
        public var outlier: Origin
        /// The stamp of the outlier's version; 0 if the outlier lacks the record.
        public var seenStamp: Stamp
        /// The member that sends the correct record. If the record must be dropped, this is the
        /// outlier.
        public var source: Origin

        /// The outlier has neither the record nor a tombstone.
        public var isOfMissingRecord: Bool { seenStamp.rawValue == 0 }
    }

    public enum Query: Equatable, Sendable {
        case sums
        case rows(buckets: [UInt16])
        case repair([Repair])
    }

    public enum Reply: Equatable, Sendable {
        case sums([UInt64])
        case rows([[UInt8]: Row])
        case tooManyRows
    }

    public enum Step: Equatable, Sendable {
        case query(Query)
        /// The audit has ended. `left` is the number of buckets that differ but were not examined.
        case done([Repair], left: Int)
    }

    /// The number of buckets. The first half is for tables that every node has, and the second half
    /// for spread tables.
    public static let buckets = 2 * Slot.count / slotsPerBucket
    private static let slotsPerBucket = 8
    private static let examinedMax = 256
    public static let repairsMax = 1000

    public static func bucketIndex(slot: UInt16, isSpread: Bool) -> UInt16 {
        UInt16(Int(slot) / slotsPerBucket + (isSpread ? buckets / 2 : 0))
    }

    public let members: [Origin]
    public let map: Placement?
    /// Records newer than this are not compared, because they may still be on their way.
    public let horizon: Stamp
    private var replies: [Origin: Reply] = [:]
    private var suspects: [UInt16]?
    private var examined: [UInt16] = []

    public init(members: [Origin], map: Placement?, horizon: Stamp) {
        self.members = members.sorted()
        self.map = map
        self.horizon = horizon
    }

    private func replicas(of bucket: UInt16) -> [Origin] {
        let slot = (Int(bucket) - Self.buckets / 2) * Self.slotsPerBucket
        guard let map, slot >= 0 else { return members }
        return members.filter { map.groups[Slot.group(of: UInt16(slot))].roles[$0] == .serves }
    }

    /// Handles a member's reply to the last query. The first query is `sums`. Returns the next
    /// step, or nil while other replies are missing.
    public mutating func receive(_ reply: Reply, from member: Origin) -> Step? {
        guard members.contains(member) else { return nil }
        replies[member] = reply
        guard replies.count == members.count else { return nil }
        defer { replies = [:] }
        guard examined.isEmpty else { return compareRows() }
        let isFirst = suspects == nil
        let differing = (suspects ?? Array(0..<UInt16(Self.buckets))).filter(hasUnequalSums)
        suspects = differing
        if differing.isEmpty { return .done([], left: 0) }
        if isFirst { return .query(.sums) }
        examined = Array(differing.prefix(Self.examinedMax))
        return .query(.rows(buckets: examined))
    }

    private func hasUnequalSums(_ bucket: UInt16) -> Bool {
        let sums = replicas(of: bucket).map { member -> UInt64? in
            guard case .sums(let sums) = replies[member], sums.count == Self.buckets else {
                return nil
            }
            return sums[Int(bucket)]
        }
        return Set(sums).count > 1
    }

    private mutating func compareRows() -> Step {
        let left = suspects?.count ?? 0
        var rows: [Origin: [[UInt8]: Row]] = [:]
        for case (let member, .rows(let some)) in replies { rows[member] = some }
        guard rows.count == members.count else {
            examined.removeLast((examined.count + 1) / 2)
            return examined.isEmpty ? .done([], left: left) : .query(.rows(buckets: examined))
        }
        var names: [[UInt8]: UInt16] = [:]
        for some in rows.values { for (name, row) in some { names[name] = row.bucket } }
        var repairs: [Repair] = []
        for (name, bucket) in names where repairs.count < Self.repairsMax {
            guard examined.contains(bucket) else { continue }
            repairs += findRepairs(
                for: name, in: replicas(of: bucket).map { ($0, rows[$0]?[name]) })
        }
        return .done(
            repairs, left: left - examined.count + (repairs.count < Self.repairsMax ? 0 : 1))
    }

    /// The repairs for one record. The version that most replicas have is correct, and the newest
    /// one wins a tie. So a record is dropped only if more replicas lack it than have it.
    private func findRepairs(for name: [UInt8], in rows: [(member: Origin, row: Row?)]) -> [Repair]
    {
        guard rows.allSatisfy({ $0.row.map { $0.stamp <= horizon } ?? true }) else { return [] }
        let sums = rows.map { $0.row?.sum ?? 0 }
        func rank(_ index: Int) -> (Int, Stamp, Int) {
            let stamp = rows[index].row?.stamp ?? Stamp(rawValue: 0)
            return (sums.count { $0 == sums[index] }, stamp, -index)
        }
        guard let right = rows.indices.max(by: { rank($0) < rank($1) }) else { return [] }
        return rows.indices.filter { sums[$0] != sums[right] }.map { index in
            Repair(
                name: name, outlier: rows[index].member,
                seenStamp: rows[index].row?.stamp ?? Stamp(rawValue: 0),
                source: rows[sums[right] == 0 ? index : right].member)
        }
    }
}

/// A message between the members during an audit. A lost message lets the audit time out.
public enum AuditMessage: Equatable, Sendable {
    /// Makes all members compare the same records: those with stamps up to `horizon` that expire
    /// after `expiryMs`, or never.
    public struct Scope: Equatable, Sendable {
        public var map: UInt64
        public var horizon: Stamp
        public var expiryMs: Int64

        public init(map: UInt64, horizon: Stamp, expiryMs: Int64) {
            self.map = map
            self.horizon = horizon
            self.expiryMs = expiryMs
        }
    }

    case query(id: UInt64, Scope, Audit.Query)
    case reply(id: UInt64, Audit.Reply)
    /// The correct version of a record, for the outlier. `seen` is the `seenStamp` of the repair.
    /// The sender had every write up to `complete` before it read the record.
    case record(Entry, seen: Stamp, complete: Stamp, map: UInt64)

    public func packed(from sender: Origin) -> [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(sender)
        switch self {
        case .query(let id, let scope, let query):
            packer.put(UInt8(1))
            packer.put(id)
            packer.put(scope.map)
            packer.put(scope.horizon)
            packer.put(scope.expiryMs)
            packer.put(query)
        case .reply(let id, let reply):
            packer.put(UInt8(2))
            packer.put(id)
            packer.put(reply)
        case .record(let entry, let seen, let complete, let map):
            packer.put(UInt8(3))
            packer.put([entry])
            packer.put(seen)
            packer.put(complete)
            packer.put(map)
        }
        return packer.bytes
    }

    public static func unpack(_ bytes: [UInt8]) -> (sender: Origin, message: AuditMessage)? {
        var from = Unpacker(bytes)
        guard from.read(UInt8.self) == Batch.format else { return nil }
        let sender = from.read(Origin.self)
        let message: AuditMessage?
        switch from.read(UInt8.self) {
        case 1:
            let id = from.read(UInt64.self)
            let scope = Scope(
                map: from.read(UInt64.self), horizon: from.readStamp(),
                expiryMs: from.read(Int64.self))
            message = from.readAuditQuery().map { .query(id: id, scope, $0) }
        case 2:
            let id = from.read(UInt64.self)
            message = from.readAuditReply().map { .reply(id: id, $0) }
        case 3:
            guard let entry = from.readEntries().first else { return nil }
            message = .record(
                entry, seen: from.readStamp(), complete: from.readStamp(),
                map: from.read(UInt64.self))
        default: return nil
        }
        return from.isValid ? message.map { (sender, $0) } : nil
    }
}

extension Packer {
    fileprivate mutating func put(_ query: Audit.Query) {
        switch query {
        case .sums: put(UInt8(1))
        case .rows(let buckets):
            put(UInt8(2))
            put(UInt32(buckets.count))
            for bucket in buckets { put(bucket) }
        case .repair(let repairs):
            put(UInt8(3))
            put(UInt32(repairs.count))
            for repair in repairs {
                put(repair.name)
                put(repair.outlier)
                put(repair.seenStamp)
                put(repair.source)
            }
        }
    }

    fileprivate mutating func put(_ reply: Audit.Reply) {
        switch reply {
        case .sums(let sums):
            put(UInt8(1))
            put(UInt32(sums.count))
            for sum in sums { put(sum) }
        case .rows(let rows):
            put(UInt8(2))
            put(UInt32(rows.count))
            for (name, row) in rows {
                put(name)
                put(row.bucket)
                put(row.stamp)
                put(row.sum)
            }
        case .tooManyRows: put(UInt8(3))
        }
    }
}

extension Unpacker {
    fileprivate mutating func readAuditQuery() -> Audit.Query? {
        switch read(UInt8.self) {
        case 1: .sums
        case 2: .rows(buckets: (0..<readCount(bytesMin: 2)).map { _ in read(UInt16.self) })
        case 3:
            .repair(
                (0..<readCount(bytesMin: 14)).map { _ in
                    Audit.Repair(
                        name: readBytes(), outlier: read(Origin.self), seenStamp: readStamp(),
                        source: read(Origin.self))
                })
        default: nil
        }
    }

    fileprivate mutating func readAuditReply() -> Audit.Reply? {
        switch read(UInt8.self) {
        case 1: return .sums((0..<readCount(bytesMin: 8)).map { _ in read(UInt64.self) })
        case 2:
            var rows: [[UInt8]: Audit.Row] = [:]
            for _ in 0..<readCount(bytesMin: 22) {
                let name = readBytes()
                rows[name] = Audit.Row(
                    bucket: read(UInt16.self), stamp: readStamp(), sum: read(UInt64.self))
            }
            return .rows(rows)
        case 3: return .tooManyRows
        default: return nil
        }
    }
}
