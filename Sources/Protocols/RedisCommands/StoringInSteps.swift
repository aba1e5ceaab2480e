import Buffers
import Keyspace
import Machine
import Safety
import Storage

/// Large values that a command writes under another key: copies, and stored unions. A part is
/// written in each step, because the journal takes tens of milliseconds for all of a large value.
/// The parts are one transaction, and the key is locked until the last one is written.
extension Call {
    enum Storing {
        case more, done
        /// The error has been written.
        case refused
    }

    /// Smaller values are written in one step.
    private static var wholeBytesMax: Int { 512 * 1024 }
    /// The approximate number of bytes written in one step.
    private static var partBytes: Int { 128 * 1024 }

    /// Whether a value is written in steps.
    func storesInSteps(_ walk: MembersWalk, valueBytes: Int) -> Bool {
        walk.isSliced && (walk.isChanging || valueBytes > Self.wholeBytesMax)
    }

    /// Whether the journal and the quota have room for all parts. Without this check, only a part
    /// of the value would be written.
    private func canBegin(_ bytes: Int, _ caller: Caller) -> Bool {
        guard store.fitsQuota(keys: 0, bytes: bytes + Quota.recordOverheadBytes, caller: caller)
        else {
            refuse(.overQuota)
            return false
        }
        // The journal reserves at most this much at once, and grows as the parts are written.
        let asked = min(bytes + bytes / 4, 32 << 20)
        // Other clients may fill the journal between two parts, so reserve room for the final
        // delete now.
        if store.hasJournalCapacity(changes: 2, valueBytes: asked),
            store.reserveJournalSpace(
                Store.journalBytesMax(changes: 1), for: store.journalRange.transaction)
        {
            return true
        }
        refuse(.unwritable)
        return false
    }

    /// Whether memory has room for a value that replaces another. The first part destroys the old
    /// value, so a refusal must come before it. A growing value takes up to twice its size.
    private func canReplace(_ key: RawSpan, bytes: Int) -> Bool {
        guard !store.limits.evicts, isThere(key) else { return true }
        let freed = unsafe stored(key)?.valueCount ?? 0
        let kept = store.keyspace.bytesWithheld(from: context.caller)
        if store.keyspace.freeBytes - kept >= 2 * bytes - freed { return true }
        refuse(.outOfMemory)
        return false
    }

    /// Whether the parts written so far are still there. A lock does not keep a record from being
    /// evicted.
    private func canContinue(_ key: RawSpan) -> Bool {
        if unsafe stored(key) != nil { return true }
        refuse(.outOfMemory)
        return false
    }

    /// Deletes the parts of a failed command, or the source of a finished RENAME. Nothing can
    /// refuse this: `canBegin` has reserved its room in the journal, and the client had the
    /// permission when the command began.
    func deleteAfterParts(_ key: RawSpan) {
        var deletion = unsafe command(.delete, key)
        deletion.writableOwners = .all
        let reply = unsafe store.executeInReservedSpace(deletion)
        if reply.status == .deleted { store.revealedWrite = reply.position }
    }

    // MARK: Collections

    /// Writes the next members of a collection under a key. `members` must not point into that
    /// key's record in the arena.
    @unsafe func storeNext(
        _ walk: inout MembersWalk, _ members: Members, as key: RawSpan,
        _ expiry: Expiry, _ event: KeyEvent
    ) -> Storing {
        let all = 0..<members.count
        guard walk.isChanging else {
            guard canReplace(key, bytes: members.bytes),
                canBegin(members.bytes, context.caller)
            else { return .refused }
            walk.isChanging = true
            walk.steps = max(1, min(walk.steps, MemberBuffer.flatCountMax))
            var first = MemberBuffer()
            first.reset(to: members.kind, seed: Randomness.uint64())
            let isLast = unsafe walk.next(all, of: members) { member in
                switch members.kind {
                case .hash:
                    first.put(member.name, value: member.value, expiresAtMs: member.expiresAtMs)
                case .sortedSet: first.put(member.name, score: member.score)
                default: first.put(member.name)
                }
            }
            let value = unsafe Value(members.kind, first.value)
            let command = unsafe command(.put, key, value: value, expiry: expiry)
            guard unsafe write(command, event: isLast ? event : nil) else { return .refused }
            return isLast ? .done : .more
        }
        guard canContinue(key) else { return .refused }
        unsafe walk.limitSteps(all, of: members, toBytes: Self.partBytes)
        let (part, isLast) = walk.next(all)
        var bytes = 0
        unsafe members.forEach(part) { member in
            let value = members.kind == .hash ? member.value.count : 0
            bytes += MemberEdits.bytesMax(name: member.name.count, value: value)
        }
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        unsafe members.forEach(part) { member in
            switch members.kind {
            case .hash: edits.put(member.name, value: member.value, expiresAtMs: member.expiresAtMs)
            case .sortedSet: edits.put(member.name, score: member.score)
            default: edits.put(member.name)
            }
        }
        let count = edit(key, members.kind, edits, isLast ? event : nil, isSequel: true)
        guard count != nil else {
            deleteAfterParts(key)
            return .refused
        }
        return isLast ? .done : .more
    }

    // MARK: Lists

    /// Writes the next elements of a list under another key.
    @unsafe func storeNext(
        _ walk: inout MembersWalk, _ list: ListEncoding, as key: RawSpan,
        _ expiry: Expiry, _ event: KeyEvent
    ) -> Storing {
        if !walk.isChanging {
            guard canReplace(key, bytes: list.used),
                canBegin(list.used, context.caller)
            else { return .refused }
        }
        let from = walk.cursor
        var isLast = false
        while !isLast, walk.cursor.offset - from.offset < Self.partBytes {
            isLast = unsafe list.moveCursor(&walk.cursor, to: list.count, steps: 256)
        }
        let places = from.offset..<walk.cursor.offset
        let count = walk.cursor.index - from.index
        let headBytes = walk.isChanging ? 0 : ListEncoding.headBytes
        let room = unsafe scratch.value.reserve(headBytes + places.count)
        unsafe list.copy(
            places, to: UnsafeMutableRawBufferPointer(rebasing: room[headBytes...]))
        let bytes = UnsafeRawBufferPointer(room)
        let isWritten: Bool
        if walk.isChanging {
            guard canContinue(key) else { return .refused }
            let change = unsafe ListSplice(
                offset: places.lowerBound, removed: 0, inserted: bytes, countChange: count)
            var command = unsafe command(.splice, key)
            command.splice = change
            command.isContinuation = true
            isWritten = unsafe write(command, event: isLast ? event : nil)
            if !isWritten { deleteAfterParts(key) }
        } else {
            walk.isChanging = true
            unsafe ListEncoding.writeHead(
                count: count, front: headBytes, used: places.count,
                to: room.baseAddress.unsafelyUnwrapped)
            isWritten = unsafe put(
                key, .list, bytes.bytes, expiry: expiry, event: isLast ? event : nil)
        }
        guard isWritten else { return .refused }
        return isLast ? .done : .more
    }
}
