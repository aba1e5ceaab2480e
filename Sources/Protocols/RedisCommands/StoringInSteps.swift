import Buffers
import Keyspace
import Machine
import Safety
import Storage

/// Large values that a command writes under another key: copies, and stored unions. A part is
/// written in each step, because the journal takes tens of milliseconds for all of a large value.
/// The parts are one transaction, and the key is locked until the last one is written.
extension Call {
    enum StoreProgress {
        case more, done
        /// The error has been written.
        case refused
    }

    /// Smaller values are written in one step.
    private static var wholeBytesMax: Int { 512 * 1024 }
    /// The approximate number of bytes written in one step.
    private static var partBytes: Int { 128 * 1024 }

    /// Whether a value is written in steps.
    func shouldStoreInSteps(_ walk: MembersWalk, valueBytes: Int) -> Bool {
        walk.isSliced && (walk.isChanging || valueBytes > Self.wholeBytesMax)
    }

    /// Whether the journal and the quota have space for all parts, so that a command rarely fails
    /// halfway. For a new key the quota checks each part again, because other commands run in between.
    private func reserveForAllParts(bytes: Int, caller: Caller) -> Bool {
        guard store.fitsQuota(keys: 0, bytes: bytes + Quota.recordOverheadBytes, caller: caller)
        else {
            refuseWrite(.overQuota)
            return false
        }
        // The journal reserves at most this much at once, and grows as the parts are written.
        let requested = min(bytes + bytes / 4, 32 << 20)
        // Other clients may fill the journal between two parts, so reserve space for the final
        // delete now.
        if store.hasJournalCapacity(changes: 2, valueBytes: requested),
            store.reserveJournalSpace(
                Store.journalBytesMax(changes: 1), for: store.transactions.current)
        {
            return true
        }
        refuseWrite(.unwritable)
        return false
    }

    /// Makes sure of the room for a value that may replace another. The first part destroys the old
    /// value, so a refusal must come before it. A growing value takes up to twice its size.
    private func reserveRoom(
        _ walk: inout MembersWalk, for key: RawSpan, bytes: Int, storedBytes: Int
    )
        -> Bool
    {
        guard writableKeyExists(key), let old = unsafe uncheckedRecord(key) else {
            return reserveForAllParts(bytes: bytes, caller: context.caller)
        }
        let (owner, freed) = unsafe (old.owner, old.valueCount)
        let growth = Quota.Amount(keys: 0, bytes: 2 * storedBytes - freed)
        guard store.limits.quota?.allowsGrowth(growth, for: owner, by: context.caller) != false
        else {
            store.countRefusal(at: .quota, of: owner)
            refuseWrite(.overQuota)
            return false
        }
        guard hasMemory(for: 2 * bytes - freed),
            reserveForAllParts(bytes: bytes, caller: context.caller)
        else { return false }
        walk.quotaReservation = store.limits.quota.map {
            Quota.Reservation(bytes: 2 * storedBytes, of: owner, in: $0)
        }
        return true
    }

    private func hasMemory(for bytes: Int) -> Bool {
        if store.keyspace.canEvict { return true }
        let kept = store.keyspace.bytesWithheld(from: context.caller)
        if store.keyspace.freeBytes - kept >= bytes { return true }
        refuseWrite(.outOfMemory)
        return false
    }

    /// Whether the parts written so far are still there. A lock does not keep a record from being
    /// evicted.
    private func partsStillExist(_ key: RawSpan) -> Bool {
        if unsafe uncheckedRecord(key) != nil { return true }
        refuseWrite(.outOfMemory)
        return false
    }

    /// Deletes the parts of a failed command, or the source of a finished RENAME. Nothing can
    /// refuse this: `reserveForAllParts` has reserved its space in the journal, and the client had
    /// the permission when the command began.
    func deleteUsingReservedSpace(_ key: RawSpan) {
        var deletion = unsafe makeCommand(.delete, key)
        deletion.writableOwners = .all
        let reply = unsafe store.executeInReservedSpace(deletion)
        if reply.status == .deleted { store.commitPoint.reveal(upTo: reply.position) }
    }

    // MARK: Collections

    /// Writes the next members of a collection under a key. `members` must not point into that
    /// key's record in the arena.
    @unsafe func storeNextPart(
        _ walk: inout MembersWalk, of members: Members, as key: RawSpan,
        expiry: Expiry, event: KeyEvent
    ) -> StoreProgress {
        let all = 0..<members.count
        guard walk.isChanging else {
            guard
                unsafe reserveRoom(
                    &walk, for: key, bytes: members.bytes, storedBytes: members.usedBytes)
            else { return .refused }
            walk.isChanging = true
            walk.steps = max(1, min(walk.steps, MemberBuffer.flatCountMax))
            var first = MemberBuffer()
            first.reset(to: members.kind, seed: Randomness.uint64())
            let isLast = unsafe walk.visitNext(all, of: members) { member in
                switch members.kind {
                case .hash:
                    first.put(member.name, value: member.value, expiresAtMs: member.expiresAtMs)
                case .sortedSet: first.put(member.name, score: member.score)
                default: first.put(member.name)
                }
            }
            var command = unsafe makeCommand(
                .put, key, value: Value(members.kind, first.value), expiry: expiry)
            command.isContinuation = walk.quotaReservation != nil
            guard unsafe write(command, event: isLast ? event : nil) else { return .refused }
            return isLast ? .done : .more
        }
        guard partsStillExist(key) else { return .refused }
        unsafe walk.limitSteps(all, of: members, toBytes: Self.partBytes)
        let (part, isLast) = walk.nextRanks(all)
        var bytes = 0
        unsafe members.forEach(part) { member in
            let value = members.kind == .hash ? member.value.count : 0
            bytes += MemberEdits.bytesMax(name: member.name.count, value: value)
        }
        var edits = unsafe MemberEdits(in: editsBuffer(bytes: bytes))
        unsafe members.forEach(part) { member in
            switch members.kind {
            case .hash: edits.put(member.name, value: member.value, expiresAtMs: member.expiresAtMs)
            case .sortedSet: edits.put(member.name, score: member.score)
            default: edits.put(member.name)
            }
        }
        let count = applyEdits(
            to: key, kind: members.kind, edits: edits, event: isLast ? event : nil,
            isContinuation: walk.quotaReservation != nil)
        guard count != nil else {
            deleteUsingReservedSpace(key)
            return .refused
        }
        return isLast ? .done : .more
    }

    // MARK: Lists

    /// Writes the next elements of a list under another key.
    @unsafe func storeNextPart(
        _ walk: inout MembersWalk, of list: ListEncoding, as key: RawSpan,
        expiry: Expiry, event: KeyEvent
    ) -> StoreProgress {
        if !walk.isChanging {
            guard reserveRoom(&walk, for: key, bytes: list.used, storedBytes: list.used) else {
                return .refused
            }
        }
        let from = walk.cursor
        var isLast = false
        while !isLast, walk.cursor.offset - from.offset < Self.partBytes {
            isLast = unsafe list.moveCursor(&walk.cursor, to: list.count, steps: 256)
        }
        let offsets = from.offset..<walk.cursor.offset
        let count = walk.cursor.index - from.index
        let headBytes = walk.isChanging ? 0 : ListEncoding.headBytes
        let buffer = unsafe scratch.value.reserve(headBytes + offsets.count)
        unsafe list.copy(
            offsets, to: UnsafeMutableRawBufferPointer(rebasing: buffer[headBytes...]))
        let bytes = UnsafeRawBufferPointer(buffer)
        let isFirst = !walk.isChanging
        guard isFirst || partsStillExist(key) else { return .refused }
        walk.isChanging = true
        if isFirst {
            unsafe ListEncoding.writeHead(
                count: count, front: headBytes, used: offsets.count,
                to: buffer.baseAddress.unsafelyUnwrapped)
        }
        var command =
            unsafe isFirst
            ? makeCommand(.put, key, value: Value(.list, bytes), expiry: expiry)
            : makeCommand(.splice, key)
        if !isFirst {
            command.splice = unsafe ListSplice(
                offset: offsets.lowerBound, removed: 0, inserted: bytes, countChange: count)
        }
        command.isContinuation = walk.quotaReservation != nil
        guard unsafe write(command, event: isLast ? event : nil) else {
            if !isFirst { deleteUsingReservedSpace(key) }
            return .refused
        }
        return isLast ? .done : .more
    }
}
