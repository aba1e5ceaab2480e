import Cluster
import Keyspace
import Machine
import Replication
import Safety
import Storage
import Synchronization

/// Remembers the keys that an incoming copy has named, and finds the shard's records that it lacks.
final class CopyComparison {
    /// The hashes of the keys, by their highest byte, so that no set takes long to grow. If two keys
    /// have the same hash, a record is kept that could have gone.
    private var hashes = [Set<UInt64>](repeating: [], count: 256)
    /// The tables of which some keys were not remembered, because their records were not agreed.
    private var skippedTables: Set<TableNumber> = []
    private var cursor: UInt64 = 0
    private var isAtEnd = false
    private var missing: [RecordName] = []
    private var droppedCount = 0

    enum Step {
        /// Call `didExamine` once the record is dropped or kept.
        case examine(RecordName)
        case scanned
        /// The next call begins another scan.
        case done(droppedCount: Int)
    }

    func remember(_ name: RecordName, in store: inout Store) {
        guard store.mayHaveAgreedRecords(name.table) else {
            skippedTables.insert(name.table)
            return
        }
        let hash = store.hash(of: name)
        hashes[Int(hash >> 56)].insert(hash)
    }

    func nextStep(in store: inout Store, of copy: CopyCoverage, onlyGuards: Bool) -> Step {
        if let name = missing.last { return .examine(name) }
        guard !isAtEnd else {
            (cursor, isAtEnd) = (0, false)
            return .done(droppedCount: exchange(&droppedCount, with: 0))
        }
        let hasher = store.keyspace.hasher
        var cursor = cursor
        // A node that gains groups serves its others meanwhile, so their records must cost little.
        let groups = copy.hasUnspreadTables ? .all : copy.groups
        let (names, isMore) = store.scanLiveRecords(cursor: &cursor) { table, key, slot in
            guard groups.has(slot: slot), ReservedTable.hasGuards(table) == onlyGuards,
                !skippedTables.contains(table)
            else { return false }
            let hash = hasher.hash(table, key)
            return !hashes[Int(hash >> 56)].contains(hash)
        }
        self.cursor = cursor
        isAtEnd = !isMore
        missing = names.filter { store.agreement(on: $0) != .eventual }
        return .scanned
    }

    func didExamine(isDropped: Bool) {
        missing.removeLast()
        if isDropped { droppedCount += 1 }
    }
}

/// Lets a copy from another node replace this shard's agreed records. `CopyCoverage` has the rule.
extension Shard {
    mutating func rememberCopiedKeys(of entries: [Entry]) {
        let comparison = currentCopyComparison()
        for entry in entries where !entry.isTombstone {
            if let name = store.recordName(of: entry) { comparison.remember(name, in: &store) }
        }
        let bytes = entries.reduce(0) { $0 + $1.value.count }
        peers.exchange.backlog.mergingBytes.subtract(bytes, ordering: .relaxed)
    }

    /// Drops the API keys and hooks that the copy lacks, as guards of this stamp. False: that is not
    /// finished yet.
    mutating func dropGuards(missingFrom copy: CopyCoverage, at stamp: Stamp, until endNs: UInt64)
        -> Bool
    {
        guard dropRecords(missingFrom: copy, asGuardsAt: stamp, until: endNs) else { return false }
        putGuardsIntoEffect()
        return true
    }

    /// Drops the agreed records that the copy lacks: the guards if there is a `guardStamp`, and
    /// otherwise all others. False: that is not finished yet.
    mutating func dropRecords(
        missingFrom copy: CopyCoverage, asGuardsAt guardStamp: Stamp? = nil, until endNs: UInt64
    ) -> Bool {
        let comparison = currentCopyComparison()
        repeat {
            switch comparison.nextStep(in: &store, of: copy, onlyGuards: guardStamp != nil) {
            case .scanned: break
            case .examine(let name):
                guard store.hasJournalCapacity(changes: 1) else {
                    peers.retryMs = turn.nowMs + 100
                    return false
                }
                let isDeleted = wasDeleted(name, accordingTo: copy)
                if isDeleted {
                    if let guardStamp { recordRevocation(ifAPIKey: name, at: guardStamp) }
                    dropRecordOnceUnlocked(name)
                }
                comparison.didExamine(isDropped: isDeleted)
            case .done(let count):
                if count > 0 { log.info("missed deletions applied", ("records", count)) }
                return true
            }
        } while Clock.monotonicNs() < endNs
        return false
    }

    private mutating func currentCopyComparison() -> CopyComparison {
        let comparison = peers.copyComparison ?? CopyComparison()
        peers.copyComparison = comparison
        return comparison
    }

    private mutating func dropRecordOnceUnlocked(_ name: RecordName) {
        guard let key = blockingKey(of: name) else { return dropRecord(name) }
        let stamp = store.stamp(of: name)
        let drop = { (shard: inout Shard) in
            // The copy knows nothing of a version that the lock's holder has written.
            if shard.store.stamp(of: name) == stamp { shard.dropRecord(name) }
        }
        park(.step(Callback(drop)), behind: key)
    }

    /// Whether the source must have had this record, which its copy lacks.
    private mutating func wasDeleted(_ name: RecordName, accordingTo copy: CopyCoverage) -> Bool {
        let agreement = store.agreement(on: name)
        guard agreement != .eventual,
            let entry = store.replicationEntry(of: name, withValue: false),
            !entry.isTombstone
        else { return false }
        var group = copy.map?.group(of: entry)
        if name.table == ReservedTable.logs, entry.key.isEmpty, copy.map != nil {
            // Without its anchor, a part may belong to a spread table.
            group = store.group(of: name.key.bytes, in: name.table)
        }
        guard copy.includes(group: group),
            copy.includes(writeAt: entry.stamp, isDrafted: agreement == .drafted)
        else { return false }
        // A longer record is from before the first join, and has never left this node.
        return store.replicationEntry(of: name)?.value.count ?? 0 <= Keyspace.clusterValueBytesMax
    }
}
