public import Cluster
import Journal
public import Keyspace
public import Safety
public import Synchronization

/// This shard's changes that the other nodes of a cluster do not have yet. A short record goes whole,
/// and a long one as a splice (a partial update) where possible.
public struct PendingChanges {
    /// A record of this size or more is replicated as splices (partial updates), or whole at most
    /// once every `deferredIntervalMs`.
    @inlinable public static var longBytesMin: Int { 4096 }
    @inlinable public static var deferredIntervalMs: UInt64 { 100 }
    /// From this size on, an append to a log goes as a splice.
    static var shortLogBytesMax: Int { 1024 }
    /// A page of a log is written once. Up to this size it goes at once, before the head that names it.
    static var promptPageBytesMax: Int { 1 << 20 }
    /// All spliced records must fit in one `requestVersions` message.
    static let splicedMax = 4096
    /// The limit for changes that wait for the commit point, as they do behind a long transaction.
    /// Beyond it, a shard remembers only the names of the records that are written.
    static let unsafeBytesMax = 16 << 20

    /// Whether this shard replicates its records to other nodes.
    public private(set) var isReplicating: Bool
    /// This node's number in stamps.
    public private(set) var origin: Origin
    /// This turn's changes.
    public private(set) var changes: [Entry] = []
    /// Changes of earlier turns that are not committed yet. Each group has the journal position of
    /// its last change.
    private var uncommitted: [(position: CommitPosition, entries: [Entry], bytes: Int)] = []
    private var unsafeBytes = 0
    /// Records that are due to be sent whole, by the hash of their key.
    public private(set) var deferred: [UInt64: RecordName] = [:]
    public private(set) var deferredDueMs: UInt64 = 0
    /// Records that were sent as splices since the last flush.
    public fileprivate(set) var spliced: [UInt64: RecordName] = [:]
    /// When each table was last flushed here, until all members have passed that stamp.
    /// nil stands for all of Redis' databases, also those that this shard does not know yet.
    private(set) var flushes: [TableNumber?: Stamp] = [:]
    /// The highest stamp of this node's own writes, on any shard.
    let newestStamp: Immortal<Atomic<UInt64>>

    /// `origin` is 0 for a node that is alone.
    public init(origin: Origin, newestStamp: Immortal<Atomic<UInt64>>) {
        self.origin = origin
        isReplicating = origin > 0
        self.newestStamp = newestStamp
    }

    public var isBacklogged: Bool { unsafeBytes > Self.unsafeBytesMax }

    /// How many changes `nextCommitted` has yet to return.
    public var count: Int { uncommitted.reduce(changes.count) { $0 + $1.entries.count } }

    mutating func beginReplicating(as origin: Origin) {
        isReplicating = true
        self.origin = origin
    }

    mutating func stopReplicating() {
        isReplicating = false
        (changes, uncommitted, unsafeBytes) = ([], [], 0)
        (deferred, spliced) = ([:], [:])
    }

    public mutating func append(_ entry: Entry) { changes.append(entry) }

    mutating func moveLastChange(to index: Int) { changes.insert(changes.removeLast(), at: index) }

    /// The changes so far may leave together, once this position of the journal is committed.
    public mutating func closeGroup(at position: CommitPosition) {
        let bytes = changes.reduce(0) { $0 + $1.value.count }
        uncommitted.append((position, changes, bytes))
        unsafeBytes += bytes
        changes = []
    }

    public mutating func nextCommitted(through limit: CommitPosition) -> [Entry]? {
        guard let first = uncommitted.first, first.position <= limit else { return nil }
        unsafeBytes -= first.bytes
        return uncommitted.removeFirst().entries
    }

    /// Keeps only a record's name. A later transfer sends the state that the record has then.
    mutating func deferRecord(_ name: RecordName, hash: UInt64, nowMs: UInt64) {
        if deferred.isEmpty { deferredDueMs = max(deferredDueMs, nowMs) }
        deferred[hash] = name
        spliced[hash] = nil
    }

    /// The record goes whole now, so no transfer needs to send it.
    mutating func forgetRecord(hash: UInt64) {
        deferred[hash] = nil
        spliced[hash] = nil
    }

    /// The caller sends these records whole. The next ones are due after an interval.
    public mutating func takeDeferred(nowMs: UInt64) -> Set<RecordName> {
        deferredDueMs = nowMs + Self.deferredIntervalMs
        return Set(exchange(&deferred, with: [:]).values)
    }

    public mutating func takeSpliced() -> Set<RecordName> {
        Set(exchange(&spliced, with: [:]).values)
    }

    mutating func recordFlush(of table: TableNumber?, atMs wallMs: Int64) {
        flushes[table] = Stamp(milliseconds: wallMs - 1, counter: 0, origin: origin)
    }

    mutating func forgetFlushes(upTo stamp: Stamp) { flushes = flushes.filter { $0.value > stamp } }
}

extension Store {
    @inlinable
    public var isInCluster: Bool { pendingChanges.isReplicating }

    /// Table clears and users' request counts are local and are not replicated.
    public static func isLocalTable(_ table: TableNumber) -> Bool {
        table == ReservedTable.cleared || table == ReservedTable.usage
    }

    /// Queues a local change for replication. Expiries are skipped: each node detects them itself.
    @unsafe mutating func replicate(_ change: Change, of cause: ChangeCause) {
        // An eviction that frees memory for a merged record is a local change.
        if cause == .repair || (cause == .remoteWrite && change.kind != .evicted) { return }
        guard change.position > 0, change.kind != .expired, !Self.isLocalTable(change.table)
        else { return }
        if change.stamp.origin == pendingChanges.origin {
            pendingChanges.newestStamp.value.max(change.stamp.rawValue, ordering: .relaxed)
        }
        // A deletion is never delayed, because its tombstone may be gone before a later transfer.
        if change.kind == .updated, pendingChanges.isBacklogged {
            return unsafe deferReplication(of: change)
        }
        if change.kind == .updated,
            unsafe change.record.valueCount >= PendingChanges.shortLogBytesMax,
            unsafe isLongChange(change)
        {
            return unsafe replicateLongChange(change)
        }
        if !pendingChanges.deferred.isEmpty || !pendingChanges.spliced.isEmpty {
            let hash = unsafe keyspace.hasher.hash(change.table, change.record.key.bytes)
            pendingChanges.forgetRecord(hash: hash)
        }
        let record = unsafe journalRecord(of: change)
        let head = unsafe spaceAndTableOfLog(owning: change.record.key.bytes, in: change.table)
        unsafe pendingChanges.append(
            Entry(
                key: head, value: record.encoded, stamp: change.stamp,
                isTombstone: change.kind != .updated))
    }

    @unsafe private mutating func isLongChange(_ change: Change) -> Bool {
        let count = unsafe change.record.valueCount
        guard count < PendingChanges.longBytesMin else {
            return unsafe change.table != ReservedTable.logs || !change.isCreation
                || count > PendingChanges.promptPageBytesMax
        }
        return unsafe change.record.kind == .log && change.position == keyspace.spliced.position
            && pendingChanges.spliced.count < PendingChanges.splicedMax
    }

    @unsafe private mutating func replicateLongChange(_ change: Change) {
        let hash = unsafe keyspace.hasher.hash(change.table, change.record.key.bytes)
        let isSplice = change.position == keyspace.spliced.position
        let splice = keyspace.spliced.splice
        // A record in `deferred` cannot be sent as a splice, because the members lack its previous
        // version.
        guard isSplice, pendingChanges.deferred[hash] == nil,
            unsafe !change.record.hasExpiringFields,
            unsafe splice.inserted.count < change.record.valueCount,
            pendingChanges.spliced.count < PendingChanges.splicedMax
                || pendingChanges.spliced[hash] != nil
        else { return unsafe deferReplication(of: change) }
        var record = unsafe journalRecord(of: change)
        unsafe record.replaceValue(with: keyspace.spliced)
        let head = unsafe spaceAndTableOfLog(owning: change.record.key.bytes, in: change.table)
        var entry = unsafe Entry(key: head, value: record.encoded, stamp: change.stamp)
        entry.isSplice = true
        pendingChanges.append(entry)
        pendingChanges.spliced[hash] = unsafe RecordName(of: change)
    }

    @unsafe private mutating func deferReplication(of change: Change) {
        let hash = unsafe keyspace.hasher.hash(change.table, change.record.key.bytes)
        unsafe pendingChanges.deferRecord(RecordName(of: change), hash: hash, nowMs: nowMs)
    }

    /// Encodes a record's current state for replication.
    public static func replicationEntry(
        of record: Record, tables: borrowing Tables, owners: OwnerNumbers,
        contentTypes types: ContentTypes, withValue: Bool = true
    ) -> Entry {
        var journaled = unsafe JournalRecord(
            walked: record, tables: tables, owners: owners, types: types)
        if !withValue { unsafe journaled.value = UnsafeRawBufferPointer(start: nil, count: 0) }
        let mark = unsafe isGuard(record) ? Entry.guardMark : []
        return unsafe Entry(
            key: mark, value: journaled.encoded, stamp: record.stamp,
            isTombstone: record.isTombstone)
    }

    public static func isGuard(_ record: Record) -> Bool {
        unsafe isGuard(key: record.key.bytes, in: record.table)
    }

    public mutating func lastVersion(of name: RecordName) -> Record? {
        unsafe name.key.withUnsafeBytes { bytes in
            unsafe keyspace.recordOrTombstone(for: Key(name.table, bytes, hasher: keyspace.hasher))
        }
    }

    /// The stamp of the key's record or tombstone, even if it has expired.
    public mutating func stamp(of name: RecordName) -> Stamp? {
        unsafe lastVersion(of: name)?.stamp
    }

    /// The key of the record that an entry carries.
    public mutating func recordName(of entry: Entry) -> RecordName? {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe findOrAddTable(in: record.space, named: record.table.bytes)
            else { return nil }
            return unsafe RecordName(table: table, key: Array(record.key))
        }
    }

    /// Encodes a record for replication, even if it has expired. Otherwise its former value would
    /// stay on the other nodes.
    public mutating func replicationEntry(of name: RecordName, withValue: Bool = true) -> Entry? {
        guard let record = unsafe lastVersion(of: name) else { return nil }
        ensureTableIsKnown(name.table)
        var entry = unsafe Self.replicationEntry(
            of: record, tables: tables, owners: owners, contentTypes: contentTypes,
            withValue: withValue)
        entry.key = entryKey(of: name)
        return entry
    }
}
