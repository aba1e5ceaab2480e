import Safety

/// Edits of individual members of hashes, sets and sorted sets.
extension Keyspace {
    /// Applies the edits in `command.splice` to the key's collection. Creates a missing collection
    /// with the kind of `command.value`, and deletes a collection that loses its last member. The
    /// caller has checked that the key holds no other kind of value.
    ///
    /// The reply is `found`, and nothing is written, if a paged sorted set has all the scores already.
    @unsafe mutating func edit(_ command: borrowing Command, at now: Int64) -> Reply {
        let keyCount = unsafe command.key.bytes.count
        guard keyCount > 0, keyCount <= Key.bytesMax else { return unsafe Reply(.tooLarge) }
        let before = unsafe get(command.key, at: now)?.valueCount ?? 0
        unsafe begin(expecting: roomForEdits(command.splice.inserted.count, before: before))
        let ref = unsafe liveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(command, live) { return refusal }
        var head = Record.Head()
        head.kind = unsafe command.value.kind
        head.version = unsafe ref == 0 ? 1 : min(records[ref].version + 1, Record.versionMax)
        head.owner = command.principal
        if let live = unsafe live { head.owner = unsafe live.owner }
        head.table = unsafe command.key.table
        head.expiresAt = unsafe live?.expiresAt ?? 0
        head.stamp = clock.next(at: now)
        head.created = unsafe live?.created ?? head.stamp
        let base = unsafe live?.stamp
        let made = unsafe change(
            command.splice.inserted.bytes, head, command.key, over: ref, live,
            skipsUnchanged: head.kind == .sortedSet)
        if made.isUnchanged { return unsafe Reply(.found, records[made.ref]) }
        guard made.ref != 0 else { return unsafe Reply(made.isEmpty ? .missing : .outOfMemory) }
        if made.isEmpty {
            let tombstone = unsafe bury(
                made.ref, command.key.hash, version: head.version, stamp: head.stamp, at: now)
            let position = unsafe note(
                .deleted, tombstone, version: head.version, stamp: head.stamp)
            return unsafe Reply(.deleted, tombstone, position: position)
        }
        if head.kind == .hash { unsafe scheduleEarliestField(of: made.ref, command.key.hash) }
        let record = unsafe records[made.ref]
        let position = unsafe note(.updated, record, version: head.version, stamp: head.stamp)
        if let base {
            var splice = ListSplice.none
            unsafe splice.inserted = UnsafeRawBufferPointer(
                rebasing: command.splice.inserted[..<made.edited])
            spliced = SplicedChange(position: position, base: base, splice: splice)
        }
        let isWhole = unsafe made.edited == command.splice.inserted.count
        guard isWhole else { return unsafe Reply(.outOfMemory, record, position: position) }
        return unsafe Reply(base == nil ? .created : .updated, record, position: position)
    }

    /// How many bytes cleaning should free before an edit. A small collection is rewritten whole.
    func roomForEdits(_ bytes: Int, before: Int) -> Int {
        Record.fixedBytes + 32 + Key.bytesMax + 2 * bytes
            + (before > MemberBuffer.flatBytesMax ? 0 : before)
    }

    /// Applies replicated or replayed edits to the collection that they were originally made on.
    mutating func applyEdits(
        _ incoming: borrowing Incoming, _ edits: RawSpan, over ref: Ref, isJournaled: Bool
    ) -> Applied {
        let live = unsafe records[ref]
        var head = unsafe live.head
        head.stamp = unsafe incoming.stamp
        head.version = unsafe min(incoming.version, Record.versionMax)
        guard edits.count > 0 else {
            // The change affects only the expiry, which is already updated.
            unsafe live.renew(head.stamp, head.version, recency)
            unsafe note(
                .updated, live, version: head.version, stamp: head.stamp, journaled: isJournaled)
            return .taken
        }
        let made = unsafe change(edits, head, incoming.key, over: ref, live)
        guard made.ref != 0, made.edited == edits.count else { return .outOfMemory }
        guard !made.isEmpty else { return .changed }
        if head.kind == .hash { unsafe scheduleEarliestField(of: made.ref, incoming.key.hash) }
        unsafe note(
            .updated, records[made.ref], version: head.version, stamp: head.stamp,
            journaled: isJournaled)
        return .taken
    }

    /// The result of editing a collection.
    struct Made {
        /// The edited record; 0 if memory was short or nothing changed.
        var ref: Ref
        /// The collection has no members left. The record still holds its old contents, or part of
        /// them.
        var isEmpty = false
        /// How many bytes of the edits were applied: all, unless memory ran out midway.
        var edited: Int
        /// The edits changed nothing.
        var isUnchanged = false
    }

    mutating func change(
        _ edits: RawSpan, _ head: Record.Head, _ key: Key, over ref: Ref,
        _ live: Record?, skipsUnchanged: Bool = false
    ) -> Made {
        let old = unsafe live.map { unsafe Members($0.value) } ?? Members(none: head.kind)
        invariant(old.kind == head.kind, "a change of another kind of collection than there is")
        if old.isPaged { return unsafe changePages(edits, head, key, ref, skipsUnchanged) }
        unsafe members.begin(with: old.reader, seed: memberSeed(key))
        var place = 0
        while let edit = MemberEdits.edit(edits, head.kind, at: &place) {
            if edit.isRemoval {
                members.remove(edit.member.name)
            } else {
                members.put(encoded: edit.bytes)
            }
        }
        if members.count == 0 {
            return unsafe Made(ref: live == nil ? 0 : ref, isEmpty: true, edited: place)
        }
        guard unsafe members.value.count <= writtenBytesMax else { return Made(ref: 0, edited: 0) }
        let new = unsafe store(head, key.hash, key.bytes, members.value, over: ref)
        return Made(ref: new, edited: place)
    }

    // MARK: Editing large collections in place

    private mutating func changePages(
        _ edits: RawSpan, _ head: Record.Head, _ key: Key, _ first: Ref, _ skipsUnchanged: Bool
    ) -> Made {
        var ref = first
        // Members can be removed at the memory limit, too. An edit that needs more pages requests
        // them itself.
        let removes = edits.first == UInt8(MemberEdits.remove)
        guard unsafe removes || makeRoom(edits.count, in: head.table, sparing: ref)
        else { return Made(ref: 0, edited: 0) }
        var place = 0
        var edited = 0
        var isUnchanged = skipsUnchanged && edits.count > 0
        while let edit = MemberEdits.edit(edits, head.kind, at: &place) {
            var outcome = unsafe paged(ref).carryOut(edit)
            while case .needs(let pages) = outcome {
                let wider = unsafe widen(ref, by: pages, key)
                // The edits applied so far are kept.
                guard wider != 0 else { return unsafe finish(ref, head, key, edited) }
                ref = wider
                outcome = unsafe paged(ref).carryOut(edit)
            }
            if edit.isRemoval || outcome != .done(0, isChanged: false) { isUnchanged = false }
            edited = place
        }
        if isUnchanged { return Made(ref: ref, edited: edited, isUnchanged: true) }
        return unsafe finish(ref, head, key, edited)
    }

    /// A secret that stays the same for one key. So a scan's cursor stays valid when the collection
    /// loses its pages and gets new ones.
    private func memberSeed(_ key: Key) -> UInt64 {
        unsafe withUnsafeBytes(of: key.hash) { unsafe hashing.hash(0, $0.bytes) }
    }

    /// Valid until the record moves.
    @unsafe @_lifetime(immortal)
    private func paged(_ ref: Ref) -> PagedMembers {
        let value = unsafe records[ref].value
        let ground = unsafe Ground(.init(mutating: value.baseAddress), count: value.count)
        return PagedMembers(ground, valueBytes: ground.count)
    }

    /// Adds `pages` pages or more, up to the size limit. The record may move. Returns 0 if it
    /// cannot grow.
    private mutating func widen(_ ref: Ref, by pages: Int, _ key: Key) -> Ref {
        let record = unsafe records[ref]
        let isLarge = unsafe arena.isLarge(ref)
        // A large block usually grows in place, and then only its used part costs memory.
        let share = unsafe paged(ref).pages.capacity / (isLarge ? 16 : 4)
        // Every replica must be able to reach the same size limit, whatever its earlier growth
        // steps.
        let pagesLeft = unsafe (writtenBytesMax - record.valueCount) / MemberPages.pageBytes
        guard pagesLeft > 0 else { return 0 }
        let bytes =
            unsafe record.valueCount + min(max(pages, share), pagesLeft) * MemberPages.pageBytes
        let head = unsafe record.head
        let old = unsafe record.blockBytes
        let new = unsafe head.blockBytes(key.bytes.count, bytes)
        guard unsafe makeRoom(new - old, in: head.table, sparing: ref) else { return 0 }
        if unsafe arena.extend(ref, from: old, to: new, limit: isLarge ? writeLimit : Int.max) {
            unsafe settings.quota?.replace(record, owner: record.owner, valueBytes: bytes)
            unsafe record.write(0, UInt32(truncatingIfNeeded: bytes))
            return ref
        }
        if isLarge { return unsafe moveLarge(ref, key.hash, valueBytes: bytes) }
        return unsafe storeFilled(head, key.hash, key.bytes, valueBytes: bytes, over: ref) {
            let used = unsafe record.written
            unsafe Ground($0, count: bytes).put(0, used.bytes)
        }
    }

    /// Updates the record's header after the edits, and frees the space that it no longer needs.
    private mutating func finish(
        _ ref: Ref, _ head: Record.Head, _ key: Key, _ edited: Int
    ) -> Made {
        let paged = unsafe paged(ref)
        if edited == 0 { return Made(ref: 0, edited: 0) }
        if paged.count == 0 { return Made(ref: ref, isEmpty: true, edited: edited) }
        age(edited + Record.fixedBytes)
        unsafe records[ref].renew(head.stamp, head.version, recency)
        let left = unsafe Members(records[ref].value)
        var new: Ref = 0
        if left.count <= MemberBuffer.flatCountMax / 2, left.bytes <= MemberBuffer.flatBytesMax / 4
        {
            unsafe members.flatten(left.reader, seed: memberSeed(key))
            new = unsafe store(head, key.hash, key.bytes, members.value, over: ref)
        } else if paged.isSparse {
            let pages = paged.pages.used - paged.pages.free
            let bytes = MemberPages.valueBytes(pages + pages / 8)
            new = unsafe storeFilled(head, key.hash, key.bytes, valueBytes: bytes, over: ref) {
                unsafe paged.copy(to: Ground($0, count: bytes), valueBytes: bytes)
            }
        }
        return Made(ref: new == 0 ? ref : new, edited: edited)
    }
}

extension PagedMembers {
    fileprivate func carryOut(_ edit: MemberEdits.Edit) -> Outcome {
        edit.isRemoval ? remove(edit.member.name) : put(edit.bytes)
    }
}
