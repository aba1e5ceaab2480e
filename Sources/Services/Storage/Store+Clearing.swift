public import Keyspace
import Machine
import Safety

/// The cleared tables that still have records to delete, in order, and when that continues.
struct Clearings {
    /// How soon to try again while the disk is full, or has not yet confirmed that the table was
    /// cleared.
    static var retryMs: UInt64 { 5 }

    /// The record `marker` marks the table as cleared, at `position` in the journal.
    private var queue: [(table: TableNumber, marker: RecordName, position: CommitPosition)] = []
    private(set) var dueMs: UInt64?
    /// The tables whose markers an earlier run has left. The start has dropped their records without
    /// journaling that, so only these markers keep the records from returning.
    private var inherited: Set<TableNumber> = []

    /// `replacesMarker`: the record `marker` existed already.
    mutating func add(
        _ table: TableNumber, marker: RecordName, at position: CommitPosition, nowMs: UInt64,
        replacesMarker: Bool = false
    ) {
        if replacesMarker, !queue.contains(where: { $0.table == table }) { inherited.insert(table) }
        queue.append((table, marker, position))
        dueMs = nowMs
    }

    /// Whether to delete records now. Unless `endSlice` follows, the next try is after a pause.
    mutating func beginSlice(committedThrough limit: CommitPosition, nowMs: UInt64) -> Bool {
        guard let due = dueMs, nowMs >= due, let first = queue.first else { return false }
        dueMs = nowMs + Self.retryMs
        return first.position <= limit
    }

    mutating func endSlice(nowMs: UInt64) { dueMs = queue.isEmpty ? nil : nowMs }

    /// The first table is empty now. Returns the marker to delete; nil: it is still needed.
    mutating func finishFirst() -> RecordName? {
        let done = queue.removeFirst()
        let isClearedAgain = queue.contains { $0.table == done.table }
        return isClearedAgain || inherited.contains(done.table) ? nil : done.marker
    }
}

/// The key of a journal record that says: this shard has cleared this table. The record's stamp is later
/// than those of all records that the table had on this shard.
///
/// The records themselves are deleted afterwards, and each deletion is journaled. If the node stops
/// before that is done, the next start finds this marker and leaves out all older records. The
/// marker names the shard and the number of shards, because the next run may spread the keys over
/// more shards or fewer.
public struct ClearingRecord: Sendable {
    public let shard: Int
    public let shards: Int
    public let table: [UInt8]
    public let upTo: Stamp

    public init?(_ key: RawSpan, upTo: Stamp) {
        let parts = Array(key).split(separator: UInt8(ascii: "/"), maxSplits: 3)
        guard parts.count == 4, let shard = Int(String(decoding: parts[0], as: UTF8.self)),
            let shards = Int(String(decoding: parts[1], as: UTF8.self)), shards > 0,
            shards <= Slot.shardsMax
        else { return nil }
        self.shard = shard
        self.shards = shards
        table = Array(parts[3])
        self.upTo = upTo
    }

    /// The part in braces decides which shard stores the record.
    public static func key(_ table: RawSpan, shard: Int, of shards: Int, tag: Int) -> [UInt8] {
        Array("\(shard)/\(shards)/{\(tag)}/".utf8) + Array(table)
    }
}

/// Clearing a table. A few records are deleted at once. If there are many, clients stop seeing them
/// at once, and they are deleted in slices between other requests.
extension Store {
    private static var clearedAtOnceMax: Int { 1024 }
    /// Records deleted in one step. The journal must have space for all of them first.
    private static var clearBudget: Int { 64 }
    private static var clearingNs: UInt64 { 500_000 }

    /// Remembers a flush for the keys that only an absent member has. nil: FLUSHALL.
    public mutating func recordFlush(of table: TableNumber?) {
        guard isInCluster else { return }
        pendingChanges.recordFlush(of: table, atMs: wallMs)
    }

    /// False: records are left, because the journal has no space.
    public mutating func clearTable(_ table: TableNumber) -> Bool {
        recordFlush(of: table)
        var left = keyspace.recordCount(of: table)
        if left > Self.clearedAtOnceMax, clearByMarker(table) { return true }
        while left > 0 {
            // On a full disk, one marker may still fit.
            guard hasJournalCapacity(changes: min(left, Self.clearBudget)) else {
                return clearByMarker(table)
            }
            left = keyspace.deleteRecords(in: table, budget: Self.clearBudget, at: wallMs)
            dispatchChanges()
            commitPoint.reveal(upTo: keyspace.position)
        }
        return true
    }

    /// Hides all records of a table by journaling a marker. False: there is no space for it.
    private mutating func clearByMarker(_ table: TableNumber) -> Bool {
        // A marker does not name the table's space. For a private table, recovery would clear the
        // shared table of the same name.
        guard tables[table].space == .shared, let name = unsafe tables.name(of: table)
        else { return false }
        let shards = shardCount
        var tag = 0
        var marker: [UInt8] = []
        repeat {
            marker = unsafe ClearingRecord.key(name.bytes, shard: shard, of: shards, tag: tag)
            tag += 1
        } while self.shard(of: marker.bytes, in: ReservedTable.cleared) != shard
        let record = RecordName(table: ReservedTable.cleared, key: marker)
        let status = writeInternalRecord(record, Array("true".utf8))
        guard status.isStored else { return false }
        keyspace.clearTable(table, upTo: keyspace.clock.last)
        clearings.add(
            table, marker: record, at: keyspace.position, nowMs: nowMs,
            replacesMarker: status == .updated)
        holdRepliesIfStrong(table)
        commitPoint.reveal(upTo: keyspace.position)
        return true
    }

    /// Deletes records of cleared tables, for a limited time each turn. This begins only when the
    /// marker is safe in the journal, and the transaction that wrote it, if any, has committed.
    public mutating func continueClearing() {
        guard clearings.dueMs != nil,
            clearings.beginSlice(committedThrough: deliverable, nowMs: nowMs)
        else { return }
        let startNs = Clock.monotonicNs()
        repeat {
            guard hasJournalCapacity(changes: Self.clearBudget) else { return }
            let isDone = keyspace.removeClearedRecords(budget: Self.clearBudget, at: wallMs)
            dispatchChanges()
            if isDone {
                if let marker = clearings.finishFirst() { _ = writeInternalRecord(marker, nil) }
                break
            }
        } while Clock.monotonicNs() &- startNs < Self.clearingNs
        clearings.endSlice(nowMs: nowMs)
    }

}
