import Identity
import Journal
public import Keyspace
import Machine
import Safety

/// Where the changes of a keyspace call come from.
@usableFromInline enum ChangeCause {
    /// A command or the upkeep of this node.
    case own
    case expiredFields
    /// Another node's write.
    case remoteWrite
    /// Another node's eviction, which says nothing of this one's memory.
    case remoteEviction
    /// A repair drops a record. That must not reach the other nodes.
    case repair
}

/// The path of a change: from the keyspace to the journal and the other outlets.
extension Store {
    /// The next writes count against this client's quota and part of the memory. See `Keyspace.writer`.
    @inlinable public mutating func beginWrites(by caller: Caller) { keyspace.writer = caller }

    /// See `Keyspace.setCopyingLog`.
    package mutating func setCopyingLog(_ isCopying: Bool) { keyspace.setCopyingLog(isCopying) }

    /// The only way to run a command that may change the keyspace. Its changes are journaled before
    /// anything else can use the keyspace.
    ///
    /// If the journal has no space for a write, the write is refused before it is executed.
    @unsafe @inlinable
    public mutating func execute(_ command: borrowing Command) -> Reply {
        guard unsafe hasJournalCapacity(for: command) else { return .unwritable }
        if isInCluster, command.writes, unsafe bypassesMajority(writing: command.key) {
            return unsafe Reply(.needsMajority)
        }
        let reply = unsafe keyspace.execute(command, at: wallMs)
        if keyspace.changeCount > 0 { dispatchChanges() }
        if isJournalBehind || reply.status == .outOfMemory || reply.status == .overQuota {
            unsafe recordOverloadAndRefusals(
                from: command, status: reply.status, hasWritten: reply.position > 0)
        }
        return reply
    }

    /// Runs a command whose space in the journal was reserved before, so that nothing can refuse
    /// it.
    @unsafe public mutating func executeInReservedSpace(_ command: borrowing Command) -> Reply {
        let reply = unsafe keyspace.execute(command, at: wallMs)
        if keyspace.changeCount > 0 { dispatchChanges() }
        return reply
    }

    /// Kept apart, so that `execute` is small enough to be inlined.
    @unsafe @inline(never)
    @usableFromInline mutating func recordOverloadAndRefusals(
        from command: borrowing Command, status: Reply.Status, hasWritten: Bool
    ) {
        if isJournalBehind, hasWritten { unsafe countWriteWhileJournalIsBehind(command) }
        if status == .overQuota {
            let writer = command.principal
            let owner = unsafe keyspace.get(command.key, at: wallMs)?.owner
            countRefusal(at: .quota, of: owner ?? writer)
        }
        guard status == .outOfMemory else { return }
        counts.refusedForMemory &+= 1
        unsafe reportMemoryLimit(neededBytes: command.value.bytes.count)
    }

    /// Passes each change of the last keyspace call to all its consumers, in the order below. Must
    /// be called after every call that can change the keyspace, before the next one.
    @usableFromInline mutating func dispatchChanges(of cause: ChangeCause = .own) {
        if isDrafting { return }
        for index in 0..<keyspace.changeCount {
            let change = keyspace.change(at: index)
            if unsafe change.kind != .updated || change.isCreation {
                catalog.countRecords(change.kind == .updated ? 1 : -1, in: change.table)
            }
            if isWatched { unsafe enqueueForWatchers(change, of: cause) }
            unsafe appendToJournal(change, of: cause)
            if catalog.hasStrongTables, change.position > 0 { holdRepliesIfStrong(change.table) }
            if pendingChanges.isReplicating { unsafe replicate(change, of: cause) }
            if events.hasSubscribers { unsafe recordEvent(for: change) }
        }
    }

    @unsafe @inline(always)
    private mutating func appendToJournal(_ change: Change, of cause: ChangeCause) {
        // An expiry is not journaled, because it follows from the record's own expiry time.
        guard change.position > 0, let journal else {
            if change.kind == .expired { counts.expired &+= 1 }
            return
        }
        if change.kind == .evicted, cause != .repair {
            counts.evicted &+= 1
            if cause != .remoteEviction { reportMemoryLimit(neededBytes: 0) }
        }
        var record = unsafe journalRecord(of: change)
        if change.position == keyspace.spliced.position {
            unsafe record.replaceValue(with: keyspace.spliced)
        }
        // Evictions that freed memory do not belong to the transaction.
        if transactions.current != 0, change.kind != .evicted {
            record.transaction = transactions.addRecord(at: change.position)
        }
        unsafe journal.unsafeValue.append(record)
    }

    /// Converts a change to a journal record, replacing the keyspace's numbers with names.
    @unsafe @inline(__always)
    mutating func journalRecord(of change: Change) -> JournalRecord {
        ensureTableIsKnown(change.table)
        let (slotOffset, space) = (tables[change.table].slotOffset, tables[change.table].space)
        let owner = unsafe owners.identifier(of: change.record.owner.rawValue)
        let empty = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        return unsafe JournalRecord(
            change, slot: Slot.forKey(change.record.key.bytes, offset: slotOffset),
            owner: OwnerID(high: owner.high, low: owner.low), space: space,
            table: tables.name(of: change.table) ?? empty,
            contentType: contentTypes.storedText(of: change.record))
    }

    @unsafe @usableFromInline mutating func hasJournalCapacity(for command: borrowing Command)
        -> Bool
    {
        var bytes = unsafe command.key.bytes.count + command.value.bytes.count
        switch command.kind {
        case .get, .touch, .count: return true
        case .put: if unsafe command.value.contentType != 0 { bytes += ContentTypes.bytesMax }
        case .delete: break
        case .expire: unsafe bytes += keyspace.get(command.key, at: wallMs)?.valueCount ?? 0
        case .splice:
            // A new list is journaled as a whole, with its spare capacity, and a new collection
            // with its pages.
            let inserted = unsafe command.splice.inserted.count
            unsafe bytes +=
                command.value.kind.hasMembers && inserted > MemberBuffer.flatBytesMin
                ? inserted * 6 + MemberBuffer.pagedBytesMin
                : inserted * 2 + ListEncoding.overheadBytesMax
        }
        guard let journal else { return false }
        return unsafe journal.unsafeValue.hasCapacity(for: bytes + JournalRecord.overheadBytesMax)
    }

    /// Whether the journal has space for `count` changes together, with `valueBytes` bytes of
    /// values.
    public mutating func hasJournalCapacity(changes count: Int, valueBytes: Int = 0) -> Bool {
        guard let journal else { return false }
        return unsafe journal.unsafeValue.hasCapacity(
            for: Self.journalBytesMax(changes: count) + valueBytes)
    }

    /// The most journal space that changes take, besides the values that they write.
    public static func journalBytesMax(changes count: Int) -> Int {
        count * (Key.bytesMax + JournalRecord.overheadBytesMax + ListEncoding.overheadBytesMax)
    }

    /// The most records that expiry, eviction and cleanup remove in one turn: a fraction of a
    /// millisecond.
    private static let upkeepBudget = 128

    /// Expires, evicts and cleans up a limited number of records. True: the keyspace's metrics are
    /// out of date.
    public mutating func runUpkeep() -> Bool {
        let hasMore = keyspace.runUpkeep(at: wallMs, budget: Self.upkeepBudget)
        if keyspace.changeCount > 0 { dispatchChanges() }
        return upkeep.didRun(
            hasMore: hasMore, hasChanges: keyspace.changeCount > 0, position: keyspace.position)
    }

    /// Makes the next `runUpkeep` ask for a measurement.
    public mutating func invalidateMetrics() { upkeep.invalidateMetrics() }
}

/// Knows whether a keyspace's upkeep goes on, and when its metrics are out of date.
public struct Upkeep {
    /// There is more to do in the next turn.
    public private(set) var hasWork = false
    /// The journal position of the last measurement; nil: the metrics are out of date.
    private var measuredPosition: CommitPosition?

    /// True: the metrics must be measured. Only writes and upkeep change them. Tombstones that
    /// expire are noticed once a second.
    mutating func didRun(hasMore: Bool, hasChanges: Bool, position: CommitPosition) -> Bool {
        let isStale = position != measuredPosition || hasChanges || hasWork || hasMore
        hasWork = hasMore
        measuredPosition = position
        return isStale
    }

    mutating func invalidateMetrics() { measuredPosition = nil }
}
