import Cluster
import Keyspace

/// The few keys of a `SpreadTrial`.
enum SpreadKeys {
    static let groups = 6
    /// Two keys of each group, in a table that is always spread.
    static let plain = 0..<12
    static let strong = 12..<15
    /// In a table that begins and stops to be spread.
    static let changing = 15
    static let everywhere = 16
    static let count = 17

    static let changingTable = Array("t".utf8)
    static let names = (0..<count).map { [UInt8($0)] }

    static func group(of key: Int, under map: Placement?) -> Int? {
        guard let map, key != everywhere else { return nil }
        return key == changing && !map.exceptions.isEmpty ? nil : key % groups
    }
}

/// The records of a simulated node, kept as a real node keeps them: in the logs of two shards,
/// and a file that is replaced when both have synced.
struct SpreadRecords: Records {
    /// A record is known by its stamp.
    struct Version: Equatable {
        var stamp: Stamp
        var isTombstone: Bool
    }

    struct File {
        var found = Replica.Recovered()
        var epoch: UInt32 = 0
        /// `E` has this node's writes up to here.
        var storedStamp = Stamp(rawValue: 0)
        /// The last message of the strong log that was applied.
        var sequence: UInt64 = 0
        var committedStamp = Stamp(rawValue: 0)
    }

    struct Sync {
        var file: File
        var versions: [Version?]
        var logged: Int
    }

    private(set) var versions = [Version?](repeating: nil, count: SpreadKeys.count)
    private(set) var synced = [Version?](repeating: nil, count: SpreadKeys.count)
    private var log: [(key: Int, version: Version?)] = []
    var next = File()
    private(set) var written = File()

    func entry(of key: Int) -> Entry? {
        versions[key].map {
            Entry(
                key: SpreadKeys.names[key], value: [], stamp: $0.stamp, isTombstone: $0.isTombstone)
        }
    }

    mutating func merge(_ entry: Entry) {
        let key = Int(entry.key[0])
        if let stamp = versions[key]?.stamp, stamp >= entry.stamp { return }
        if entry.isSplice, versions[key]?.stamp != entry.base { return }
        set(key, Version(stamp: entry.stamp, isTombstone: entry.isTombstone))
    }

    mutating func set(_ key: Int, _ version: Version?) {
        versions[key] = version
        log.append((key, version))
    }

    func group(of entry: Entry, under map: Placement) -> Int? {
        SpreadKeys.group(of: Int(entry.key[0]), under: map)
    }

    mutating func commitOwnChange(_ entry: Entry) { merge(entry) }
    mutating func persist(_ inventory: Inventory) { next.found.inventory = inventory }
    mutating func dropCursor(of origin: Origin) { next.found.cursors[origin] = nil }
    mutating func persistRelay(isPending isOwed: Bool) { next.found.hasPendingRelay = isOwed }

    mutating func persist(_ cursor: Cursor, of origin: Origin) {
        let old = next.found.cursors.updateValue(cursor, forKey: origin)
        guard cursor.reached.epoch != old?.reached.epoch else { return }
        // A new epoch is on the disk before any of its records.
        written.found.cursors[origin, default: Cursor()].begun = Mark(cursor.reached.epoch, .max)
        if next.found.hasPendingRelay { written.found.hasPendingRelay = true }
    }

    mutating func persistFirstCopyComplete(upTo complete: Stamp) {
        next.found.isNew = false
        next.found.copied = complete
    }

    mutating func persistStoredMark(_ mark: Mark, sequence: UInt64) {
        next.found.stored = mark
        next.found.storedSequence = sequence
    }

    mutating func dropTombstones(upTo stamp: Stamp) {
        next.found.horizon = stamp
        for key in versions.indices where versions[key]?.isTombstone == true {
            if versions[key]!.stamp <= stamp { versions[key] = nil }
        }
    }

    // MARK: The disk

    init(isNew: Bool) { written.found.isNew = isNew }

    func beginSync() -> Sync { Sync(file: next, versions: versions, logged: log.count) }

    mutating func end(_ sync: Sync) {
        // An epoch that was written meanwhile stays, as the next flush would write it again.
        var file = sync.file
        for (origin, cursor) in next.found.cursors
        where cursor.reached.epoch > file.found.cursors[origin]?.reached.epoch ?? 0 {
            file.found.cursors[origin, default: Cursor()].begun = Mark(cursor.reached.epoch, .max)
            if next.found.hasPendingRelay { file.found.hasPendingRelay = true }
        }
        written = file
        synced = sync.versions
        log.removeFirst(sync.logged)
    }

    /// A power cut. Each shard keeps the beginning of its log.
    mutating func crash(_ random: inout Random) {
        let ends = (0..<2).map { _ in random.once(in: 2) ? 0 : random.below(log.count + 2) }
        for (index, change) in log.enumerated() where index < ends[change.key % 2] {
            synced[change.key] = change.version
        }
        versions = synced
        log = []
    }

    /// Forgets the positions in the old streams, as `CLUSTER FORGET … FORCE` does.
    mutating func regroup(after stamp: Stamp) {
        next.found.cursors = [:]
        next.found.inventory = next.found.inventory?.regrouped
        persistStoredMark(Mark(0, 0), sequence: 0)
        persistRelay(isPending: true)
        (next.sequence, next.committedStamp) = (0, stamp)
        end(beginSync())
    }

    /// Begins an epoch.
    mutating func recover() -> Replica.Recovered {
        written.epoch += 1
        for (origin, cursor) in written.found.cursors {
            written.found.cursors[origin]?.begun = Mark(cursor.reached.epoch, .max)
        }
        next = written
        var found = written.found
        if found.isNew {
            found.hasPendingRelay = found.hasPendingRelay || !found.cursors.isEmpty
            found.cursors = [:]
        }
        found.repeats = !found.isNew && written.epoch > 1
        return found
    }
}

/// A node of a `SpreadTrial`: a replica, and what its host keeps beside it.
final class SpreadNode {
    struct Copying {
        var number: Int
        var endMs: Int64
        var hasBegun = false
    }

    enum Ailment: CaseIterable { case followsNoLog, storesNothing, hearsNothing, readsNoChain }

    let origin: Origin
    var records: SpreadRecords
    var replica: Replica
    var isUp = false
    var isCut = false
    /// The members to which only its own link is cut.
    var cutLinks: Set<Origin> = []
    var ballot = Ballot(isReady: false)
    /// The planner gives its groups away while it is silent.
    var isLost = false
    /// Until this time it has a defect that leaves it alive for the others.
    var ailment: (kind: Ailment, endMs: Int64)?
    var clockMs: Int64 = 0
    var sync: (point: Replica.SyncPoint, disk: SpreadRecords.Sync, clock: Stamp, writes: Int)?
    /// Its writes up to the stamp are in its chain at or before the position.
    var covered: (position: UInt64, stamp: Stamp)?
    var isRepeatDue = false
    var copying: Copying?
    var strongCopyDueMs: Int64 = 0
    var spliced: [Int] = []

    init(_ origin: Origin, isNew: Bool) {
        self.origin = origin
        records = SpreadRecords(isNew: isNew)
        replica = Replica(origin, epoch: 0, members: [], from: Replica.Recovered())
    }

    var isReachable: Bool { isUp && !isCut }

    func receives(from other: SpreadNode) -> Bool {
        !isCut && other.isReachable && !cutLinks.contains(other.origin)
    }

    /// Whether its cursors are meant to be true for a key.
    func hasWhole(_ key: Int) -> Bool {
        isUp && !replica.isNew
            && SpreadKeys.group(of: key, under: replica.map).map(replica.whole.has) != false
    }

    func suffers(_ kind: Ailment, at now: Int64) -> Bool {
        ailment.map { $0.kind == kind && now < $0.endMs } ?? false
    }

    /// Whether it answers requests about a key.
    func serves(_ key: Int) -> Bool {
        guard isUp, !replica.isNew else { return false }
        guard let map = replica.map, let group = SpreadKeys.group(of: key, under: map) else {
            return true
        }
        return map.groups[group].roles[origin] == .serves
    }

    func start(among members: [Origin], flaw: Flaw?) {
        let found = records.recover()
        replica = Replica(
            origin, epoch: records.next.epoch, members: members, from: found, flaw: flaw)
        (isUp, isRepeatDue) = (true, found.repeats)
        (sync, covered, copying, spliced) = (nil, nil, nil, [])
    }

    /// `writes` is how many writes the trial has seen.
    func beginSync(at now: Int64, writes: Int) {
        if let covered, replica.stored >= Mark(replica.epoch, covered.position) {
            records.next.storedStamp = covered.stamp
            self.covered = nil
        }
        var point = replica.beginSync(at: now + clockMs)
        let clock = replica.advanceClock(at: now + clockMs)
        point.limitCoverage(to: records.next.committedStamp)
        point.advanceClaim(to: clock)
        records.next.found.last = replica.end
        var disk = records.beginSync()
        disk.file.found.point = point
        sync = (point, disk, clock, writes)
    }

    func endSync() {
        guard let (point, disk, clock, _) = sync.take() else { return }
        if covered == nil, !replica.isRepeating { covered = (replica.end.position, clock) }
        records.next.found.point = point
        records.end(disk)
        replica.didSync(point)
    }
}
