import Buffers
import Cluster
public import Keyspace
import Pools

/// A change of a key that may have a hook. The value is not kept.
public struct HookedChange {
    /// The new entries of a log, and whether it has closed.
    public struct Entries {
        public var after: LogOffset
        public var end: LogOffset
        /// Muted entries don't count.
        public var count: Int
        public var closes: Bool
        public var hasMuted = false
        /// When the first of them was written.
        var firstMs = Int64.max
    }

    public let kind: Change.Kind
    public let table: TableNumber
    public let key: [UInt8]
    public let owner: RecordOwner
    public let version: UInt64
    public let stamp: Stamp
    public let revision: UInt64
    public let expiry: Stamp?
    /// Hooks learn of it once this position is committed.
    public let position: CommitPosition
    /// A scan has found it.
    public var isFound = false
    public var entries: Entries?

    @unsafe init(_ change: Change, position: CommitPosition) {
        kind = change.kind
        table = change.table
        version = change.version
        stamp = change.stamp
        key = unsafe Array(change.record.key)
        owner = unsafe change.record.owner
        revision = unsafe kind == .updated ? change.record.revision : stamp.rawValue
        expiry = unsafe change.record.expiry
        self.position = position
    }

    /// A record does not say whether its owner is a backend, so every owner has a user's share.
    var tenant: Tenant { .user(owner.rawValue) }

    /// A scan for the changes since this time finds all of this one.
    public var sinceMs: Int64 { min((expiry ?? stamp).milliseconds, entries?.firstMs ?? .max) }
}

/// The store's outlet for hooks. It is in use only on a node that sends them.
public struct HookedChanges {
    /// The memory of a change, besides the bytes of its key.
    private static let changeBytes = 192

    public private(set) var filter: HookFilter?
    public private(set) var changes: ArraySlice<HookedChange> = []
    /// The memory of the changes. The node counts it as client memory.
    public var bytes: Int { pool.count }
    private var pool = Pool(.hookQueue, capacity: 0)
    /// The owners whose changes did not fit, and since when. A scan must find those.
    private(set) var missed: [RecordOwner: Int64] = [:]
    /// The node has been told that there are changes, and has not taken them all.
    public private(set) var isAnnounced = false

    /// Drops the changes that the former filter has passed.
    mutating func restart(with filter: HookFilter?) {
        self = HookedChanges(filter: filter, isAnnounced: isAnnounced)
    }

    /// Changes pile up in a burst, and behind a long transaction. True: the node must be told.
    mutating func append(_ change: HookedChange, bytesMax: Int) -> Bool {
        let isNews = !exchange(&isAnnounced, with: true)
        let bytes = Self.changeBytes + change.key.count
        pool.capacity = bytesMax
        if change.isFound || change.table == ReservedTable.hooks {
            pool.forceAcquire(bytes, for: change.tenant)
        } else if !pool.tryAcquire(bytes, for: change.tenant) {
            missed[change.owner] = min(change.sinceMs, missed[change.owner] ?? .max)
            return isNews
        }
        changes.append(change)
        return isNews
    }

    public mutating func takeMissed() -> [RecordOwner: Int64] { exchange(&missed, with: [:]) }

    /// The node has taken what it can for now. Returns the position that it must wait for; nil: none
    /// is left, and the next change is announced again.
    public mutating func endForwarding() -> CommitPosition? {
        isAnnounced = !changes.isEmpty
        return changes.first?.position
    }

    public mutating func removeFirst() {
        let change = changes.removeFirst()
        pool.release(Self.changeBytes + change.key.count, from: change.tenant)
        if changes.isEmpty { changes = [] }
    }
}

extension Store {
    /// Begins to queue the changes that pass the filter; nil ends that.
    public mutating func setHookFilter(_ filter: HookFilter?) {
        guard filter !== hooked.filter else { return }
        hooked.restart(with: filter)
        watchers.watchForHooks(filter != nil)
    }

    @unsafe @inline(never)
    mutating func enqueueForHooks(_ change: Change) {
        if change.table < ReservedTable.count {
            // The node learns in other ways of all else that happens to a hook.
            guard change.table == ReservedTable.hooks, change.kind == .expired else { return }
        } else if unsafe change.endsPresence
            || !mayHaveHook(in: change.table, key: change.record.key.bytes)
        {
            return
        }
        // If a webhook has no capacity for a deletion, a scan must find it later.
        if change.kind != .updated { keyspace.raiseTombstoneLimit() }
        var hookedChange = unsafe HookedChange(change, position: keyspace.position)
        if change.kind == .updated, unsafe change.record.kind == .log {
            let before = unsafe keyspace.logState(before: change)
            hookedChange.entries = unsafe newEntries(
                of: Log(change.record), after: before.end, wasClosed: before.wasClosed
            ) {
                $0 > before.end
            }
            if hookedChange.entries == nil { return }
        }
        enqueueHookedChange(hookedChange)
    }

    /// Goes on with a scan of this shard's records and tombstones, and collects those that
    /// `isPending`. That is asked first without the record's group. False: the scan is at its end.
    public mutating func scanForHookedChanges(
        _ cursor: inout UInt64, into changes: inout [HookedChange],
        isPending: (_ stamp: Stamp, _ expiry: Stamp?, _ group: Int?) -> Bool
    ) -> Bool {
        var found: [Record] = unsafe []
        let isMore = unsafe keyspace.scanRecords(&cursor) { record in
            if unsafe record.table >= ReservedTable.count,
                unsafe isPending(record.stamp, record.expiry, nil)
            {
                unsafe found.append(record)
            }
        }
        // The formatter would join `unsafe` to the pattern.
        // swift-format-ignore
        for unsafe record in unsafe found where unsafe mayHaveHook(in: record.table, key: record.key.bytes) {
            let group = unsafe group(of: record.key.bytes, in: record.table)
            guard unsafe isPending(record.stamp, record.expiry, group) else { continue }
            let kind: Change.Kind =
                unsafe record.expiry != nil ? .expired : record.isTombstone ? .deleted : .updated
            let change = unsafe Change(
                kind: kind, table: record.table, version: record.version, stamp: record.stamp,
                position: 0, record: record)
            var hookedChange = unsafe HookedChange(change, position: keyspace.position)
            hookedChange.isFound = true
            if kind == .updated, unsafe record.kind == .log {
                hookedChange.entries = unsafe newEntries(of: Log(record), after: .zero, wasClosed: false) {
                    isPending($0.stamp, nil, group)
                }
                if hookedChange.entries == nil { continue }
            }
            changes.append(hookedChange)
        }
        return isMore
    }

    /// A stamp before every change and every expiry that the node has not taken from this shard.
    public mutating func hookLowWatermark() -> Stamp {
        var floor = keyspace.stampBeforeFutureChanges(at: wallMs)
        if let dueMs = keyspace.nextUpkeepMs {
            floor = min(floor, Stamp(milliseconds: dueMs - 1, counter: 0, origin: 0))
        }
        if !hooked.missed.isEmpty { return Stamp(rawValue: 0) }
        return hooked.changes.reduce(floor) {
            min($0, Stamp(rawValue: max(1, ($1.expiry ?? $1.stamp).rawValue) - 1))
        }
    }

    /// The packed topic lists of a credential; nil if it has none.
    public mutating func topicLists(of caller: Caller) -> [UInt8]? {
        caller.grants == 0 ? nil : unsafe Array(credentials.grants.topics(of: caller.grants))
    }

    private mutating func mayHaveHook(in table: TableNumber, key: RawSpan) -> Bool {
        guard space(of: table) == .shared else { return false }
        let name = unsafe tableName(table)
        guard let filter = hooked.filter,
            unsafe filter.hasTopic(table: name.bytes, key: key, where: { _ in true })
        else { return false }
        guard let groups = filter.groups else { return true }
        return groups.has(group(of: key, in: table))
    }

    /// The entries at the end of a log that `isNew`. nil: a hook has nothing to send. They follow `after`
    /// at least, which need not name an entry any more.
    private mutating func newEntries(
        of log: Log, after: LogOffset, wasClosed: Bool, isNew: (LogOffset) -> Bool
    ) -> HookedChange.Entries? {
        var found = unsafe HookedChange.Entries(
            after: after, end: log.end, count: 0, closes: log.isClosed && !wasClosed)
        var cursor = unsafe keyspace.seek(log, to: .end)
        cursor.holesLeft = LogCursor.holesPerStep
        while let entry = unsafe keyspace.previousEntry(&cursor) {
            guard isNew(entry.offset) else {
                found.after = max(found.after, entry.offset)
                break
            }
            if let since = entry.quietSince, !isNew(since) { found.after = max(found.after, since) }
            if entry.isMuted {
                found.hasMuted = true
                continue
            }
            found.count += 1
            found.firstMs = entry.offset.stamp.milliseconds
        }
        if cursor.state == .missing, unsafe isNew(log.end) {
            found.count += 1
            found.firstMs = after.stamp.milliseconds
        }
        if found.count == 0 { found.after = unsafe log.end }
        return found.count > 0 || found.closes ? found : nil
    }

    public mutating func enqueueHookedChange(_ change: HookedChange) {
        let bytesMax = replyMemory.client.bytesMax / 2 / max(2, shardCount)
        if hooked.append(change, bytesMax: bytesMax) {
            watchers.announceHookedChanges(from: change)
        }
    }
}
