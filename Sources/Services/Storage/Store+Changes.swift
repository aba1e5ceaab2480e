import Identity
import Journal
public import Keyspace
import Machine
import Safety

/// The path of a change: from the keyspace to the journal and the other outlets.
extension Store {
    /// The only way to run a command that may change the keyspace. Its changes are journaled before
    /// anything else can use the keyspace.
    ///
    /// If the journal has no room for a write, the write is refused before it is carried out.
    @unsafe @inlinable
    public mutating func change(_ command: borrowing Command) -> Reply {
        guard unsafe hasJournalRoom(for: command) else { return .unwritable }
        if agreesOnLogs, unsafe bypassesAgreement(command) { return unsafe Reply(.strongLog) }
        let reply = unsafe keyspace.run(command, at: wallMs)
        if keyspace.changeCount > 0 { recordChanges() }
        if isJournalBehind || reply.status == .outOfMemory || reply.status == .overQuota {
            unsafe countPressure(command, reply.status, hasWritten: reply.position > 0)
        }
        return reply
    }

    /// Runs a command whose room in the journal was reserved before, so that nothing can refuse it.
    @unsafe public mutating func changeInReservedRoom(_ command: borrowing Command) -> Reply {
        let reply = unsafe keyspace.run(command, at: wallMs)
        if keyspace.changeCount > 0 { recordChanges() }
        return reply
    }

    /// Kept apart, so that `change` is small enough to be inlined.
    @unsafe @inline(never)
    @usableFromInline mutating func countPressure(
        _ command: borrowing Command, _ status: Reply.Status, hasWritten: Bool
    ) {
        if isJournalBehind, hasWritten { unsafe countLateWrite(command) }
        if status == .overQuota {
            let writer = command.principal
            let owner = unsafe keyspace.get(command.key, at: wallMs)?.owner
            countRefusal(at: .quota, of: owner ?? writer)
        }
        guard status == .outOfMemory else { return }
        counts.refusedForMemory &+= 1
        unsafe reachMemoryLimit(for: command.value.bytes.count)
    }

    /// Passes each change of the last keyspace call to all its consumers, in the order below. Must
    /// be called after every call that can change the keyspace, before the next one.
    public mutating func recordChanges() {
        if isDrafting { return }
        for place in 0..<keyspace.changeCount {
            let change = keyspace.change(place)
            if unsafe change.kind != .updated || change.isCreation {
                countOwnSpace(change)
            }
            if isWatched { unsafe queue(change) }
            unsafe appendToJournal(change)
            if hasStrongTables, change.position > 0 { syncIfStrong(change.table) }
            if pendingChanges.isReplicating { unsafe share(change) }
            if events.hasSubscribers { unsafe record(change) }
        }
    }

    /// Updates `ownSpaceKeys` after a record was added or removed.
    @inline(never)
    mutating func countOwnSpace(_ change: Change) {
        learn(change.table)
        guard tables[change.table].space != .shared else { return }
        ownSpaceKeys = max(0, ownSpaceKeys + (change.kind == .updated ? 1 : -1))
    }

    @unsafe @inline(always)
    private mutating func appendToJournal(_ change: Change) {
        // An expiry is not journaled, because it follows from the record's own expiry time.
        guard change.position > 0, let journal else {
            if change.kind == .expired { counts.expired &+= 1 }
            return
        }
        if change.kind == .evicted {
            counts.evicted &+= 1
            if !pendingChanges.isMergingEviction { reachMemoryLimit(for: 0) }
        }
        var record = unsafe journalRecord(of: change)
        if change.position == keyspace.spliced.position {
            unsafe record.narrow(to: keyspace.spliced)
        }
        // Evictions that made room do not belong to the transaction.
        if journalRange.transaction != 0, change.kind != .evicted {
            record.transaction = journalRange.transaction
            if journalRange.last == 0 { journalRange.first = change.position }
            journalRange.last = change.position
        }
        unsafe journal.unsafeValue.append(record)
    }

    /// Converts a change to a journal record, replacing the keyspace's numbers with names.
    @unsafe @inline(__always)
    mutating func journalRecord(of change: Change) -> JournalRecord {
        learn(change.table)
        let info = tables[change.table]
        let owner = unsafe owners.identifier(of: change.record.owner.rawValue)
        let nobody = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        return unsafe JournalRecord(
            change, slot: Slot.of(change.record.key.bytes, offset: info.slotOffset),
            owner: OwnerID(high: owner.high, low: owner.low), space: info.space,
            table: tables.name(change.table) ?? nobody,
            contentType: contentTypes.stored(change.record))
    }

    @unsafe @usableFromInline mutating func hasJournalRoom(for command: borrowing Command) -> Bool {
        var bytes = unsafe command.key.bytes.count + command.value.bytes.count
        switch command.kind {
        case .get, .touch, .count: return true
        case .put: if unsafe command.value.contentType != 0 { bytes += ContentTypes.bytesMax }
        case .delete: break
        case .expire: unsafe bytes += keyspace.get(command.key, at: wallMs)?.valueCount ?? 0
        case .splice:
            // A new list is journaled as a whole, with its spare room, and a new collection with
            // its pages.
            let inserted = unsafe command.splice.inserted.count
            unsafe bytes +=
                command.value.kind.hasMembers && inserted > MemberBuffer.flatBytesMin
                ? inserted * 6 + MemberBuffer.pagedBytesMin : inserted * 2 + ListForm.roomBytesMin
        }
        guard let journal else { return false }
        return unsafe journal.unsafeValue.hasRoom(bytes + JournalRecord.overheadBytesMax)
    }

    /// Whether the journal has room for `count` changes together, with `valueBytes` bytes of values.
    public mutating func hasJournalRoom(changes count: Int, valueBytes: Int = 0) -> Bool {
        guard let journal else { return false }
        return unsafe journal.unsafeValue.hasRoom(Self.journalBytes(changes: count) + valueBytes)
    }

    /// The most journal space that changes take, besides the values that they write.
    public static func journalBytes(changes count: Int) -> Int {
        count * (Key.bytesMax + JournalRecord.overheadBytesMax + ListForm.roomBytesMin)
    }

    /// The most records that expiry, eviction and cleanup remove in one turn: a fraction of a
    /// millisecond.
    private static let upkeepBudget = 128

    /// Expires, evicts and cleans up a limited number of records. True: the keyspace's metrics are
    /// out of date.
    public mutating func runUpkeep() -> Bool {
        let hadUpkeep = hasUpkeep
        hasUpkeep = keyspace.runUpkeep(at: wallMs, budget: Self.upkeepBudget)
        if keyspace.changeCount > 0 { recordChanges() }
        // Only writes and upkeep change these metrics. Tombstones that expire are noticed once a
        // second.
        if isMeasured, keyspace.position == measuredPosition,
            keyspace.changeCount == 0, !hadUpkeep,
            !hasUpkeep
        {
            return false
        }
        measuredPosition = keyspace.position
        isMeasured = true
        return true
    }
}
