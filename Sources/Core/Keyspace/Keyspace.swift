import Safety
import Synchronization

/// What happens to a write when the memory limit is reached.
public enum Eviction: UInt8, Sendable {
    /// The write is refused; reads still work.
    case none
    /// The least recently used records are evicted.
    case lru
}

/// The kernel refused a shard's address space reservation. `description` gives the remedy.
public struct ReservationRefused: Error, CustomStringConvertible {
    public let bytes: Int
    public let errno: Int32

    public var description: String {
        "cannot reserve \(bytes >> 20) MiB of address space for a shard (errno \(errno)); "
            + "raise the limit on address space (ulimit -v)"
    }
}

/// Stores one shard's records of all tables, within a memory limit. It supports lookup by key and
/// listing in key order. Records have owners, versions, stamps and expiries.
///
/// It does no I/O, reads no clock and draws no randomness: time (milliseconds since 1970) and a
/// seed are arguments, so a test or a simulation can drive it through a year in a second. It is
/// owned by one thread and has no locks.
///
/// Each modifying call first releases the memory that the previous call left readable. So a
/// `Record` is valid only until the next modifying call. A call's changes are in
/// `change(0..<changeCount)` afterwards. Work that could pile up (expired records, garbage,
/// tombstones) is done in bounded steps: a few with every write, the rest in `runUpkeep`, which the
/// shard's loop calls once a turn.
///
/// GET and overwriting PUT allocate nothing. Only `mutating` members change records: `Store` relies
/// on that when it lends its keyspace for reading.
///
/// It is safe because it owns its memory, and each call that takes borrowed bytes, a cursor or a
/// `Ref` needs an `unsafe` mark, as does each use of a `Record`.
@safe public struct Keyspace: ~Copyable {
    public struct Settings: Sendable {
        /// Secret and random, the same for all shards of a node: keys are hashed with it.
        public var seed: UInt64
        /// Distinguishes this node's stamps from others'.
        public var origin: UInt8 = 0
        /// The shard's total memory limit; 0 is no limit.
        public var memoryBytesMax = 0
        public var eviction = Eviction.none
        /// The per-owner quota, shared by all shards of a node; nil if there is none.
        public var quota: Quota?
        /// Tables with a smaller number are the node's own (accounts, rules). Their records are
        /// never evicted, and some memory is reserved for them.
        public var internalTables: TableNumber = 0
        /// A power of two, at least 4 KiB. Small ones are for tests: they make the cleaner work.
        public var segmentBytes = 256 << 10
        /// The address space for records, a multiple of the segment size. The index and listings
        /// reserve 50% more. A `Ref` can address at most 32 GiB.
        public var addressBytes = 32 << 30
        /// The most tombstones that are kept. With short keys, 16 Ki of them take about 1.3 MiB.
        public var tombstonesMax = 16_384
        /// The most memory that they take, with their keys. No quota counts it.
        public var tombstoneBytesMax = Int.max
        /// How long a tombstone is kept. It must outlast a node's time offline, or that node could
        /// bring back deleted records.
        public var tombstoneLifeMs: Int64 = 24 * 3_600_000
        /// The first value of `Keyspace.agreedTimeMs`.
        public var agreedTimeMs = Int64.max

        public init(seed: UInt64) { self.seed = seed }
    }

    /// A value's length is kept in 32 bits; Redis has the same limit for a string.
    public static let valueBytesMax = 512 << 20
    /// The most records that one call may evict or expire: about two milliseconds of work.
    public static let removalsPerCallMax = 2048
    /// A search that finds nothing to evict is too slow to repeat in each turn.
    static let evictionRetryEveryMs: Int64 = 1000
    /// The most bytes of dead large records that one `runUpkeep` call returns to the kernel.
    static let releasedBytesPerCallMax = 2 << 20
    /// The most bytes that cleaning moves in one call, unless memory pressure forces more.
    static let cleaningPerCallMax = 256 << 10
    /// What upkeep moves for each record of its budget. On a full node, moving an inbox's page of
    /// 1 KiB takes 8 µs of cache misses, and a push may meet four turns.
    static let cleanedBytesPerBudget = 256
    /// The most bytes that cleaning moves under memory pressure before a write is refused.
    static let forcedCleaningMax = 8 << 20
    /// Pages an insertion may need: a split of the index, and a block on each level of a listing.
    static let pagesPerInsertion = 4 + Listing.pagesForInsertion

    struct TableState {
        var listing = Listing()
        var count = 0
        /// Records with an expiry, and the sum of their expiry times in seconds since 1970.
        var expiring = 0
        var expirySecondsSum: Int64 = 0
        /// The table's records are never evicted.
        var isEvictionExempt = false
        /// A node neither evicts its records, nor removes them because its own clock says so.
        var isAgreed = false
        /// The table is one of Redis' databases. Elsewhere, eviction takes no log.
        var hasEvictableLogs = false

        func mayEvict(log isLog: Bool) -> Bool {
            !isEvictionExempt && !isAgreed && (!isLog || hasEvictableLogs)
        }

        /// The table is empty afterwards. What its rules say of eviction and expiry still holds.
        mutating func forgetRecords() {
            listing = Listing()
            count = 0
            expiring = 0
            expirySecondsSum = 0
        }
    }

    var settings: Settings
    public let hasher: KeyHash
    let records: RecordSpace
    var pages: Pages
    var arena: Arena
    var index: Index
    var wheel = ExpiryWheel()
    var tombstones: Tombstones
    /// How long a tombstone is kept at most.
    public internal(set) var tombstoneLifeMs: Int64
    /// The maximum length of a value after a write. The limit is lower in a cluster.
    var writtenBytesMax = Keyspace.valueBytesMax
    public internal(set) var clock: HybridClock
    /// The position of the last journaled change.
    public internal(set) var position: CommitPosition = 0
    var tables: UnsafeMutablePointer<TableState>
    var tablesCapacity = 8
    private let changes: UnsafeMutablePointer<Change>
    public private(set) var changeCount = 0
    /// The most recent splice. Its bytes are valid as long as those of the command.
    public internal(set) var spliced = SplicedChange.none
    /// Live records of all tables.
    public internal(set) var count = 0
    /// Cleared tables that still have records to remove, in stamp order.
    var clearings: [Clearing] = []
    /// Whether a clearing is in progress. Every lookup checks this.
    var isClearing = false
    /// The bytes that the cleaner should move next. Writes and deletions increase this number.
    var cleaningDebt = 0
    /// The cleaner found no segment worth emptying, or none to move records to.
    var isCleanerStuck = false
    /// Records are being bulk loaded and are not in the listings yet; see `beginLoading`.
    var isLoading = false
    /// The writes must all fit: they were acknowledged before or elsewhere, or take no memory in sum.
    var ignoresMemoryLimit = false
    /// Startup loaded more than the memory limit, and the shard may still be above the limit.
    var isOverfull = false
    /// The time of day that a majority has confirmed. An agreed record that expires later stays
    /// here, although this node's clock may already hide it. `.max` on a single node.
    public internal(set) var agreedTimeMs: Int64
    /// A member's records up to this stamp are from an earlier run, and count as agreed until its
    /// clock is known to be right. A wrong one would remove them here alone.
    var loadedStamp = Stamp(rawValue: 0)
    /// The client whose request runs, for the quota and the memory limit. It is state, because an
    /// argument would pass through every function of SET and PUT, which rarely need it.
    public var writer = Caller.nobody
    /// Memory elsewhere in the node that counts against this keyspace's limit.
    public var outsideBytes = 0
    /// The entries from which the listings are built after loading.
    var loadedEntries = LoadedEntries(capacity: 0)
    /// The age of records is measured by this counter; see `evictOne`.
    var recency: UInt8 = 0
    var bytesSinceRecency = 0
    var tracksRecency: Bool
    /// The last search for a record to evict found none. Upkeep searches again at `evictionRetryMs`.
    var isEvictionStuck = false
    var evictionRetryMs: Int64 = 0
    var random: UInt64
    /// The scratch buffer for editing small collections.
    var members = MemberBuffer()
    /// Behind a pointer, so that a copy of the keyspace retains nothing of it.
    let fieldSchedule: UnsafeMutablePointer<FieldSchedule>
    var scheduleBytes = 0
    /// When `nextKeyHashWithExpiredFields` next returns a hash; `.max` is never.
    public internal(set) var nextFieldExpiryMs = Int64.max
    /// The earlier of `nextFieldExpiryMs` and `sweepDueMs`, so that a turn compares only one time.
    public internal(set) var nextTaskMs = Int64.max
    let logBookkeeping: UnsafeMutablePointer<LogBookkeeping>
    private let region: Region
    /// An atomic cannot move, so a read gets the keyspace by address and need not be `mutating`.
    /// See docs/internals/compiler-workarounds.md.
    private let pinned = Atomic(false)

    /// Creates an empty keyspace. Throws if the kernel refuses the address space.
    public static func make(_ settings: Settings) throws(ReservationRefused) -> Keyspace {
        let layout = Layout(settings)
        guard let base = unsafe Region.reserve(layout.total)
        else { throw ReservationRefused(bytes: layout.total, errno: currentErrno()) }
        let pageMetadata = unsafe base + layout.pageMetadata
        guard unsafe Region.makeAccessible(pageMetadata, bytes: layout.total - layout.pageMetadata)
        else {
            let errno = currentErrno()
            _ = unsafe Region(owning: base, bytes: layout.total)
            throw ReservationRefused(bytes: layout.total, errno: errno)
        }
        return unsafe Keyspace(settings, layout: layout, base: base)
    }

    /// The offsets of the keyspace's parts in the reserved address space.
    private struct Layout {
        let segments: Int
        let pages: Int
        let pagesMax: Int
        let pageMetadata: Int
        let table: Int
        let total: Int

        init(_ settings: Settings) {
            invariant(
                settings.segmentBytes >= 4096 && settings.segmentBytes.nonzeroBitCount == 1,
                "a segment's size is not a power of two from 4 KiB on")
            invariant(settings.addressBytes <= 32 << 30, "a Ref can't name so much memory")
            segments = settings.addressBytes / settings.segmentBytes
            pages = segments * settings.segmentBytes
            pagesMax = pages / 2 / Pages.pageBytes
            pageMetadata = pages + pagesMax * Pages.pageBytes
            table = pageMetadata + (pagesMax + 4095) & ~4095
            total = table + (Arena.segmentTableBytes(count: segments) + 4095) & ~4095
        }
    }

    private init(_ settings: Settings, layout: Layout, base: UnsafeMutableRawPointer) {
        self.settings = settings
        unsafe region = Region(owning: base, bytes: layout.total)
        hasher = KeyHash(seed: settings.seed)
        unsafe records = RecordSpace(base)
        pages = unsafe Pages(
            base: base + layout.pages, pagesMax: layout.pagesMax,
            metadata: base + layout.pageMetadata)
        arena = unsafe Arena(
            base: base, segmentBytes: settings.segmentBytes, segmentsMax: layout.segments,
            table: base + layout.table)
        index = unsafe Index(pages: &pages, records: records, hasher: hasher)
        tombstones = Tombstones(
            entriesMax: settings.tombstonesMax, bytesMax: settings.tombstoneBytesMax)
        tombstoneLifeMs = settings.tombstoneLifeMs
        clock = HybridClock(origin: settings.origin)
        unsafe tables = .allocate(capacity: tablesCapacity)
        unsafe tables.initialize(repeating: TableState(), count: tablesCapacity)
        unsafe changes = .allocate(capacity: Keyspace.removalsPerCallMax + 2)
        unsafe fieldSchedule = .allocate(capacity: 1)
        unsafe fieldSchedule.initialize(to: FieldSchedule())
        unsafe logBookkeeping = .allocate(capacity: 1)
        unsafe logBookkeeping.initialize(to: LogBookkeeping())
        tracksRecency = settings.eviction == .lru
        agreedTimeMs = settings.agreedTimeMs
        random = settings.seed | 1
    }

    deinit {
        unsafe tables.deallocate()
        unsafe changes.deallocate()
        unsafe fieldSchedule.deinitialize(count: 1).deallocate()
        unsafe logBookkeeping.deinitialize(count: 1).deallocate()
    }

    // MARK: Reading

    /// Returns the key's record, if it exists and has not expired.
    public func get(_ key: Key, at now: Int64) -> Record? {
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0 else { return nil }
        let record = unsafe records[ref]
        guard unsafe isVisible(record, at: now) else { return nil }
        if tracksRecency { unsafe record.touch(recency) }
        return unsafe record
    }

    /// Like `get(_:at:)`, for a key whose hash is not known yet.
    public func get(_ key: RawSpan, in table: TableNumber, at now: Int64) -> Record? {
        unsafe get(Key(table, key.unsafeBuffer, hasher: hasher), at: now)
    }

    /// The record whose key has this hash.
    public func record(withHash hash: UInt64, at now: Int64) -> Record? {
        let ref = unsafe index.find(hash: hash) { unsafe !$0.isTombstone }
        return unsafe ref != 0 && isVisible(records[ref], at: now) ? records[ref] : nil
    }

    /// The state of a key. It remains available after a deletion, as long as the tombstone is kept.
    public struct KeyState {
        /// Differs after every change of the key, including deletion and expiry.
        public var revision: UInt64
        public var owner: Principal
        public var exists: Bool
    }

    public func keyState(of key: Key, at now: Int64) -> KeyState? {
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0 else { return nil }
        let record = unsafe records[ref]
        let exists = unsafe isVisible(record, at: now)
        return unsafe KeyState(
            revision: exists ? record.revision : ~record.stamp.rawValue, owner: record.owner,
            exists: exists)
    }

    /// Like `get(_:at:)`, with the result of `prefetchRecord` as `prefetched`. The keyspace must
    /// not have changed since that `prefetchRecord`.
    public func get(_ key: Key, prefetched: PrefetchedRecord, at now: Int64) -> Record? {
        let ref = prefetched.ref
        guard ref != 0, unsafe records[ref].matches(table: key.table, key: key.bytes) else {
            return unsafe get(key, at: now)
        }
        let record = unsafe records[ref]
        guard unsafe isVisible(record, at: now) else { return nil }
        if tracksRecency { unsafe record.touch(recency) }
        return unsafe record
    }

    /// Prefetches the index bucket of this hash.
    ///
    /// For a pipeline, call this for all hashes, then `prefetchRecord` for all hashes, then run the
    /// commands. The cache misses of many records then overlap.
    public func prefetchBucket(_ hash: UInt64) { index.prefetchBucket(hash) }

    /// Prefetches the record that most likely has this hash.
    @discardableResult
    public func prefetchRecord(_ hash: UInt64) -> PrefetchedRecord {
        PrefetchedRecord(ref: index.prefetchRecord(hash))
    }

    /// The number of live records in a table. Expired records count until they are removed.
    public func recordCount(of table: TableNumber) -> Int {
        Int(table) < tablesCapacity ? unsafe tables[Int(table)].count : 0
    }

    /// How many of a table's records have an expiry, and the sum of their expiry times in seconds
    /// since 1970. Each time is capped at the year 36,000.
    public func expiryTotals(of table: TableNumber) -> (count: Int, secondsSum: Int64) {
        guard Int(table) < tablesCapacity else { return (0, 0) }
        return unsafe (tables[Int(table)].expiring, tables[Int(table)].expirySecondsSum)
    }

    static let expirySecondsMax: Int64 = 1 << 40

    /// Whether a table is internal to the node, such as the table of accounts. The parts of logs
    /// are users' data, and may not take the reserve.
    @inline(__always)
    func isInternal(_ table: TableNumber) -> Bool {
        table < settings.internalTables && table != LogParts.table
    }

    /// The shard's resident memory: segments, pages and all other parts, whether in use, garbage or
    /// kept for reuse.
    public var memoryBytes: Int { arena.residentBytes + otherBytes }

    /// `memoryBytes`, and the part of it that may be on the heap.
    public func measureMemory() -> (bytes: Int, heapBytes: Int) {
        let other = otherBytes
        return (arena.residentBytes + other, other - pages.residentBytes)
    }

    /// Bytes of live records, headers included.
    public var liveBytes: Int { arena.live }

    /// Whether records are evicted at the memory limit.
    public var evicts: Bool { settings.eviction == .lru }

    /// Whether eviction is on, and still finds records that it may take.
    public var canEvict: Bool { settings.eviction == .lru && !isEvictionStuck }

    /// The number of remembered deletions, including those of keys that were recreated since.
    public var tombstoneEntries: Int { tombstones.count }

    @inline(always) var otherBytes: Int {
        pages.residentBytes + index.directoryBytes + ExpiryWheel.bytes + tombstones.bytes
            + tablesCapacity * MemoryLayout<TableState>.stride
            + scheduleBytes
    }

    /// The changes of the last modifying call, in order. Valid until the next such call.
    public mutating func change(at position: Int) -> Change {
        invariant(position < changeCount, "a change that didn't happen was asked for")
        return unsafe changes[position]
    }

    // MARK: The entry point for protocols

    /// Executes a command now.
    @unsafe public mutating func execute(_ command: borrowing Command, at now: Int64) -> Reply {
        // Reset here, not in each command. A command that is refused early would otherwise leave
        // the previous call's changes, and they would be journaled twice.
        resetChangeList()
        if let quota = settings.quota, unsafe exceedsQuota(quota, command: command, at: now) {
            return unsafe Reply(.overQuota)
        }
        switch command.kind {
        case .get:
            guard let record = unsafe get(command.key, at: now) else {
                return unsafe Reply(.missing)
            }
            return unsafe Reply(.found, record)
        case .put: return unsafe put(command, at: now)
        case .delete: return unsafe delete(command, at: now)
        case .expire: return unsafe changeExpiry(command, at: now)
        case .splice:
            switch unsafe command.value.kind {
            case .hash, .set, .sortedSet: return unsafe editMembers(command, at: now)
            case .bytes: return unsafe spliceBytes(command, at: now)
            case .json, .list: return unsafe spliceList(command, at: now)
            case .log: return unsafe editLog(command, at: now)
            }
        case .touch:
            guard let record = unsafe get(command.key, at: now) else {
                return unsafe Reply(.missing)
            }
            return unsafe Reply(.found, record)
        case .count: return unsafe Reply(.found, number: recordCount(of: command.key.table))
        }
    }

    // MARK: For the other parts

    @inline(__always)
    func isVisible(_ record: Record, at now: Int64) -> Bool {
        let flags = unsafe record.read(at: 4, as: UInt16.self)
        if isClearing, unsafe clearings.index(covering: record) != nil { return false }
        if flags & (Record.Flag.tombstone | Record.Flag.expires) == 0 { return true }
        if flags & Record.Flag.tombstone != 0 { return false }
        let end = unsafe record.expiresAt
        return end > now || end == 0
    }

    /// Schedules the expiry of a live record.
    @unsafe mutating func scheduleExpiry(of ref: Ref) {
        unsafe wheel.link(ref, in: records)
        let state = unsafe tables + Int(records[ref].table)
        unsafe state.pointee.expiring += 1
        unsafe state.pointee.expirySecondsSum &+= min(
            records[ref].expiresAt / 1000, Keyspace.expirySecondsMax)
    }

    /// Undoes `scheduleExpiry`. The record must not have changed since.
    @unsafe mutating func cancelExpiry(of ref: Ref) {
        unsafe wheel.unlink(ref, in: records)
        if isClearing, unsafe clearings.index(covering: records[ref]) != nil { return }
        let state = unsafe tables + Int(records[ref].table)
        unsafe state.pointee.expiring -= 1
        unsafe state.pointee.expirySecondsSum &-= min(
            records[ref].expiresAt / 1000, Keyspace.expirySecondsMax)
    }

    mutating func resetChangeList() { changeCount = 0 }

    /// Reserves a position for a journal entry that changes no record.
    public mutating func reserveCommitPosition() -> CommitPosition {
        position += 1
        return position
    }

    /// Records a change. A journaled change gets the next position.
    @discardableResult
    @inline(always)
    mutating func recordChange(
        _ kind: Change.Kind, _ record: Record, version: UInt64, stamp: Stamp, journaled: Bool = true
    ) -> CommitPosition {
        invariant(
            changeCount < Keyspace.removalsPerCallMax + 2, "one call made more changes than may be")
        if journaled { position += 1 }
        let change = unsafe Change(
            kind: kind, table: record.table, version: version, stamp: stamp,
            position: journaled ? position : 0, record: record)
        unsafe (changes + changeCount).initialize(to: change)
        changeCount += 1
        return position
    }

    /// Ensures that `tables` has an entry for this table.
    @inline(__always)
    mutating func ensureTable(_ table: TableNumber) {
        if Int(table) >= tablesCapacity { growTables(toHold: table) }
    }

    @inline(never)
    private mutating func growTables(toHold table: TableNumber) {
        invariant(Int(table) < Tables.tablesMax, "a table number nobody gave out")
        var capacity = tablesCapacity
        while capacity <= Int(table) { capacity *= 2 }
        let larger = UnsafeMutablePointer<TableState>.allocate(capacity: capacity)
        unsafe larger.initialize(repeating: TableState(), count: capacity)
        unsafe larger.update(from: tables, count: tablesCapacity)
        unsafe tables.deallocate()
        unsafe tables = larger
        tablesCapacity = capacity
    }
}

/// A record prefetched before its command runs. Valid until the next change.
public struct PrefetchedRecord: BitwiseCopyable, Sendable {
    let ref: Ref

    public static let none = PrefetchedRecord(ref: 0)
}
