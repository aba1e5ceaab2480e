import Cluster
import Keyspace
import Replication
import Safety
import Storage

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
        invariant(!missing.isEmpty, "a record was examined that the scan did not find")
        missing.removeLast()
        if isDropped { droppedCount += 1 }
    }
}
