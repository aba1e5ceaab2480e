import Cluster
import Journal
import Keyspace
import Machine
import Safety

/// The journal as `Replica` sees it. Records go to the shards, and everything else into the
/// cluster's file at the next sync.
struct ReplicaJournal: Records {
    /// The state that the next sync will save.
    var next: ClusterFile
    /// The state that the file has now.
    var written: ClusterFile
    /// The state that the file has once the writes in progress have ended.
    var latest: ClusterFile
    /// The records to merge, for each shard.
    private(set) var merges: [[Entry]]
    private(set) var hasMerges = false
    /// The guards to merge, which go before those records.
    private var guards: [Entry] = []
    /// A stamp of the strong log that covers all guards of this node. See `GuardOrder`.
    var guardStamp: Stamp
    /// A proposal has brought a record that is no guard.
    var hasStrongWrites = false
    /// The time of day in the last proposal; 0: this run has seen none.
    var agreedTimeMs: Int64 = 0
    /// This node has begun to follow a new epoch of a member. The file must record that before any
    /// record of the epoch is merged.
    var isEpochNew = false
    /// The entries that are written now come from this node's own shards.
    var isOwn = false
    var mergedCount: UInt64 = 0
    var horizon: Stamp?
    /// The strong log's growth since the last trim, and the threshold for the next trim.
    var untrimmedBytes = 0
    var trimmableSequence: UInt64 = 0
    /// Maps from the strong log that the replica has not adopted yet.
    var maps: [Placement] = []
    /// A record was merged that this node may not have to keep.
    var hasLeftovers = false
    /// Under a map, the newest stamp that was merged for each lease. See
    /// `ClusterThread.trackingChanges`.
    var newestMerged: [Int?: Stamp] = [:]

    init(_ file: ClusterFile, shards: Int) {
        next = file
        written = file
        latest = file
        guardStamp = file.committedStamp
        merges = Array(repeating: [], count: shards)
    }

    mutating func merge(_ entry: Entry) {
        guard let shard = shard(of: entry) else { return }
        if entry.isGuard {
            guards.append(entry)
        } else {
            merges[shard].append(entry)
            hasMerges = true
        }
        mergedCount += 1
        guard next.inventory != nil else { return }
        if Self.isLogPartWithoutTable(entry) { hasLeftovers = true }
        let group = next.inventory?.map.group(of: entry)
        newestMerged[group] = max(entry.stamp, newestMerged[group] ?? entry.stamp)
    }

    /// Merges a record of the strong log, which every member reads whole, unless it is for others.
    mutating func merge(committed entry: Entry) {
        guard let map = next.inventory?.map else { return merge(entry) }
        let keeps = ([map] + maps).map { $0.isEntryKept(entry, by: next.origin) }
        guard keeps.contains(true) else { return }
        if keeps.contains(false) { hasLeftovers = true }
        merge(entry)
    }

    static func isLogPartWithoutTable(_ entry: Entry) -> Bool {
        unsafe entry.key.isEmpty && !entry.isTombstone
            && entry.value.withUnsafeBytes {
                unsafe JournalRecord(encoded: $0)?.table.elementsEqual("_logs".utf8) == true
            }
    }

    func group(of entry: Entry, under map: Placement) -> Int? { map.group(of: entry) }

    mutating func persist(_ inventory: Inventory) {
        invariant(inventory.map.number >= next.inventory?.map.number ?? 0, "the map went back")
        next.inventory = inventory
    }

    func shard(of entry: Entry) -> Int? {
        Self.slot(of: entry.value).map {
            Slot.shard(ofGroup: Slot.group(of: $0), shards: merges.count)
        }
    }

    private static func slot(of record: [UInt8]) -> UInt16? {
        unsafe record.withUnsafeBytes { unsafe JournalRecord(encoded: $0)?.slot }
    }

    mutating func commitOwnChange(_ entry: Entry) { if !isOwn { merge(entry) } }

    mutating func persist(_ cursor: Cluster.Cursor, of origin: Origin) {
        if cursor.reached.epoch > latest.cursors[origin]?.begun.epoch ?? 0 { isEpochNew = true }
        next.cursors[origin] = cursor
    }

    mutating func dropCursor(of origin: Origin) { next.cursors[origin] = nil }
    mutating func persistRelay(isPending: Bool) { next.hasPendingRelay = isPending }

    mutating func persistFirstCopyComplete(upTo complete: Stamp) {
        next.isNew = false
        next.copied = complete
    }

    mutating func persistStoredMark(_ mark: Mark, sequence: UInt64) {
        next.stored = mark
        next.storedSequence = sequence
    }

    mutating func dropTombstones(upTo stamp: Stamp) {
        next.horizon = stamp
        horizon = stamp
    }

    // MARK: The file

    /// Adds the epochs that this node has begun to follow since `file`, and no other changes.
    func addingNewEpochs(to file: ClusterFile) -> ClusterFile {
        let lacksEpoch = next.cursors.contains { origin, cursor in
            cursor.reached.epoch > file.cursors[origin]?.reached.epoch ?? 0
        }
        guard lacksEpoch else { return file }
        var file = file
        // Save the members too. At the next start, a cursor without a member would look like a
        // removed member.
        file.membership = next.membership
        file.membersSequence = next.membersSequence
        file.formerEngines = next.formerEngines
        for (origin, cursor) in next.cursors {
            file.cursors[origin, default: Cluster.Cursor()].begun = Mark(cursor.reached.epoch, .max)
        }
        if next.hasPendingRelay { file.hasPendingRelay = true }
        return file
    }

    /// The file with this node's next epoch, and no other changes.
    var withNextEpoch: ClusterFile {
        var file = latest
        file.epoch = next.epoch + 1
        if next.hasPendingRelay { file.hasPendingRelay = true }
        return file
    }

    mutating func takeGuards() -> [Entry] {
        defer { guards = [] }
        return guards
    }

    mutating func takeMerges() -> [[Entry]] {
        defer {
            merges = Array(repeating: [], count: merges.count)
            hasMerges = false
        }
        return merges
    }
}
