import Safety

/// Edits of individual members of hashes, sets and sorted sets.
extension Keyspace {
    /// Applies the edits in `command.splice` to the key's collection. Creates a missing collection
    /// with the kind of `command.value`, and deletes a collection that loses its last member. The
    /// caller has checked that the key holds no other kind of value.
    ///
    /// The reply is `found`, and nothing is written, if a paged set or sorted set has all the
    /// members and scores already.
    @unsafe mutating func editMembers(_ command: borrowing Command, at now: Int64) -> Reply {
        let keyCount = unsafe command.key.bytes.count
        guard keyCount > 0, keyCount <= Key.bytesMax else { return unsafe Reply(.tooLarge) }
        let before = unsafe get(command.key, at: now)?.valueCount ?? 0
        unsafe beginWrite(
            expecting: expectedBytes(forEdits: command.splice.inserted.count, oldValueBytes: before)
        )
        let ref = unsafe findLiveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(for: command, live: live) { return refusal }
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
        let result = unsafe writeEdits(
            command.splice.inserted.bytes, head: head, key: command.key, over: ref, live: live,
            skipsUnchanged: head.kind != .hash,
            valueBytesMax: command.isContinuation
                ? .max
                : valueBytesMax(for: head.owner, keyBytes: keyCount, oldBytes: live?.valueCount))
        if result.isUnchanged { return unsafe Reply(.found, records[result.ref]) }
        guard result.ref != 0 else {
            return unsafe Reply(result.isEmpty ? .missing : result.shortage)
        }
        if result.isEmpty {
            let tombstone = unsafe replaceWithTombstone(
                result.ref, hash: command.key.hash, version: head.version, stamp: head.stamp,
                at: now)
            let position = unsafe recordChange(
                .deleted, tombstone, version: head.version, stamp: head.stamp)
            return unsafe Reply(.deleted, tombstone, position: position)
        }
        if head.kind == .hash {
            unsafe scheduleEarliestField(of: result.ref, keyHash: command.key.hash)
        }
        let record = unsafe records[result.ref]
        let position = unsafe recordChange(
            .updated, record, version: head.version, stamp: head.stamp)
        if let base {
            var splice = ListSplice.none
            unsafe splice.inserted = UnsafeRawBufferPointer(
                rebasing: command.splice.inserted[..<result.edited])
            spliced = SplicedChange(position: position, base: base, splice: splice)
        }
        let isWhole = unsafe result.edited == command.splice.inserted.count
        guard isWhole else { return unsafe Reply(result.shortage, record, position: position) }
        return unsafe Reply(base == nil ? .created : .updated, record, position: position)
    }

    /// How many bytes cleaning should free before an edit. A small collection is rewritten whole.
    func expectedBytes(forEdits bytes: Int, oldValueBytes before: Int) -> Int {
        Record.fixedBytes + 32 + Key.bytesMax + 2 * bytes
            + (before > MemberBuffer.flatBytesMax ? 0 : before)
    }

    /// Applies replicated or replayed edits to the collection that they were originally made on.
    mutating func applyEdits(
        _ incoming: borrowing IncomingRecord, edits: RawSpan, over ref: Ref, isJournaled: Bool
    ) -> ApplyResult {
        let live = unsafe records[ref]
        var head = unsafe live.head
        head.stamp = unsafe incoming.stamp
        head.version = unsafe min(incoming.version, Record.versionMax)
        // `dropLoadedFields` may have removed and counted fields that this edit still found.
        let isLoadedHash = isLoading && head.kind == .hash
        if isLoadedHash {
            head.version = unsafe min(max(head.version, live.version + 1), Record.versionMax)
        }
        guard edits.count > 0 else {
            // The change affects only the expiry, which is already updated.
            unsafe live.update(stamp: head.stamp, version: head.version, recency: recency)
            unsafe recordChange(
                .updated, live, version: head.version, stamp: head.stamp, journaled: isJournaled)
            return .applied
        }
        var result = unsafe writeEdits(edits, head: head, key: incoming.key, over: ref, live: live)
        guard result.ref != 0, result.edited == edits.count else { return .outOfMemory }
        if result.isEmpty {
            guard isLoadedHash else { return .baseMismatch }
            result = unsafe storeExpiredHash(head, key: incoming.key, over: result.ref)
            guard result.ref != 0 else { return .outOfMemory }
        }
        if head.kind == .hash {
            unsafe scheduleEarliestField(of: result.ref, keyHash: incoming.key.hash)
        }
        unsafe recordChange(
            .updated, records[result.ref], version: head.version, stamp: head.stamp,
            journaled: isJournaled)
        return .applied
    }

    /// The result of editing a collection.
    struct EditResult {
        /// The edited record; 0 if the edits were refused or nothing changed.
        var ref: Ref
        /// The collection has no members left. The record still holds its old contents, or part of
        /// them.
        var isEmpty = false
        /// How many bytes of the edits were applied: all, unless room ran out midway.
        var edited: Int
        /// Why the rest was not applied.
        var shortage = Reply.Status.outOfMemory
        /// The edits changed nothing.
        var isUnchanged = false
    }

    mutating func writeEdits(
        _ edits: RawSpan, head: Record.Head, key: Key, over ref: Ref,
        live: Record?, skipsUnchanged: Bool = false, valueBytesMax: Int = .max
    ) -> EditResult {
        let old = unsafe live.map { unsafe Members($0.value) } ?? Members(none: head.kind)
        invariant(old.kind == head.kind, "a change of another kind of collection than there is")
        if old.isPaged {
            return unsafe writePagedEdits(
                edits, head: head, key: key, over: ref, skipsUnchanged: skipsUnchanged,
                valueBytesMax: valueBytesMax)
        }
        unsafe members.reset(copying: old.reader, seed: memberSeed(for: key))
        var offset = 0
        while let edit = MemberEdits.decodeEdit(edits, kind: head.kind, at: &offset) {
            if edit.isRemoval {
                members.remove(edit.member.name)
            } else {
                members.put(encoded: edit.bytes)
            }
        }
        if members.count == 0 {
            return unsafe EditResult(ref: live == nil ? 0 : ref, isEmpty: true, edited: offset)
        }
        let bytes = unsafe members.value.count
        guard bytes <= writtenBytesMax else { return EditResult(ref: 0, edited: 0) }
        guard bytes <= valueBytesMax else {
            return EditResult(ref: 0, edited: 0, shortage: .overQuota)
        }
        let new = unsafe store(
            head, hash: key.hash, key: key.bytes, value: members.value, over: ref)
        return EditResult(ref: new, edited: offset)
    }

    // MARK: Editing large collections in place

    private mutating func writePagedEdits(
        _ edits: RawSpan, head: Record.Head, key: Key, over first: Ref, skipsUnchanged: Bool,
        valueBytesMax: Int
    ) -> EditResult {
        var ref = first
        if valueBytesMax < .max,
            unsafe pagedMembers(at: ref, kind: head.kind).valueBytes(toFit: edits) > valueBytesMax
        {
            return EditResult(ref: 0, edited: 0, shortage: .overQuota)
        }
        // Members can be removed at the memory limit, too. An edit that needs more pages requests
        // them itself.
        let removes = edits.first == UInt8(MemberEdits.remove)
        guard unsafe removes || evictToFit(edits.count, in: head.table, sparing: ref)
        else { return EditResult(ref: 0, edited: 0) }
        var offset = 0
        var edited = 0
        var isUnchanged = skipsUnchanged && edits.count > 0
        while let edit = MemberEdits.decodeEdit(edits, kind: head.kind, at: &offset) {
            var outcome = unsafe pagedMembers(at: ref, kind: head.kind).apply(edit)
            while case .needs(let pages) = outcome {
                let grown = unsafe growCollection(
                    ref, byPages: pages, key: key, valueBytesMax: valueBytesMax)
                // The edits applied so far are kept.
                guard let grown, grown != 0 else {
                    var result = unsafe finishEdits(ref, head: head, key: key, editedBytes: edited)
                    if grown == nil { result.shortage = .overQuota }
                    return result
                }
                ref = grown
                outcome = unsafe pagedMembers(at: ref, kind: head.kind).apply(edit)
            }
            if edit.isRemoval || outcome != .done(0, isChanged: false) { isUnchanged = false }
            edited = offset
        }
        if isUnchanged { return EditResult(ref: ref, edited: edited, isUnchanged: true) }
        return unsafe finishEdits(ref, head: head, key: key, editedBytes: edited)
    }

    /// A secret that stays the same for one key. So a scan's cursor stays valid when the collection
    /// loses its pages and gets new ones.
    private func memberSeed(for key: Key) -> UInt64 {
        unsafe withUnsafeBytes(of: key.hash) { unsafe hasher.hash(0, $0.bytes) }
    }

    /// Valid until the record moves.
    @unsafe @_lifetime(immortal)
    private func pagedMembers(at ref: Ref, kind: ValueKind) -> PagedMembers {
        let value = unsafe records[ref].value
        let view = unsafe ByteView(.init(mutating: value.baseAddress), count: value.count)
        return PagedMembers(view, kind: kind)
    }

    /// Grows until `pages` pages or more are unused, up to the size limit. The record may move.
    /// Returns 0 if it cannot grow, and nil if it would exceed `valueBytesMax`.
    private mutating func growCollection(
        _ ref: Ref, byPages pages: Int, key: Key, valueBytesMax: Int
    ) -> Ref? {
        let record = unsafe records[ref]
        let isLarge = unsafe arena.isLarge(ref)
        // A large block usually grows in place, and then only its used part costs memory.
        let paged = unsafe pagedMembers(at: ref, kind: record.kind)
        let share = paged.pages.capacity / (isLarge ? 16 : 4)
        let unusedPages = paged.pages.unusedPages
        // Every replica must be able to reach the same size limit, whatever its earlier growth
        // steps.
        let oldBytes = unsafe record.valueCount
        let pagesLeft = (writtenBytesMax - oldBytes) / MemberPages.pageBytes
        guard pagesLeft > 0 else { return 0 }
        let needed = oldBytes + min(pages - unusedPages, pagesLeft) * MemberPages.pageBytes
        guard needed <= valueBytesMax else { return nil }
        let wanted = oldBytes + min(max(pages, share), pagesLeft) * MemberPages.pageBytes
        let capacity = Quota.capacity(needed: needed, wanted: wanted, valueBytesMax: valueBytesMax)
        let bytes = capacity - (capacity - oldBytes) % MemberPages.pageBytes
        let head = unsafe record.head
        let old = unsafe record.blockBytes
        let new = unsafe head.blockBytes(keyBytes: key.bytes.count, valueBytes: bytes)
        guard unsafe evictToFit(new - old, in: head.table, sparing: ref) else { return 0 }
        if unsafe arena.extend(ref, from: old, to: new, limit: isLarge ? writeLimit : Int.max) {
            unsafe settings.quota?.chargeReplacement(
                of: record, owner: record.owner, valueBytes: bytes)
            unsafe record.write(at: 0, UInt32(truncatingIfNeeded: bytes))
            return ref
        }
        if isLarge { return unsafe moveLargeRecord(ref, hash: key.hash, valueBytes: bytes) }
        return unsafe storeUsingFill(
            head, hash: key.hash, key: key.bytes, valueBytes: bytes, over: ref
        ) {
            let used = unsafe record.usedValue
            unsafe ByteView($0, count: bytes).write(at: 0, used.bytes)
        }
    }

    /// Updates the record's header after the edits, and frees the space that it no longer needs.
    private mutating func finishEdits(
        _ ref: Ref, head: Record.Head, key: Key, editedBytes edited: Int
    ) -> EditResult {
        let paged = unsafe pagedMembers(at: ref, kind: head.kind)
        if edited == 0 { return EditResult(ref: 0, edited: 0) }
        if paged.count == 0 { return EditResult(ref: ref, isEmpty: true, edited: edited) }
        advanceRecency(writtenBytes: edited + Record.fixedBytes)
        unsafe records[ref].update(stamp: head.stamp, version: head.version, recency: recency)
        var new: Ref = 0
        if paged.count <= MemberBuffer.flatCountMax / 2,
            paged.bytes <= MemberBuffer.flatBytesMax / 4
        {
            let left = MemberReader(encoding: paged.encoding, isPaged: true, count: paged.count)
            unsafe members.convertToFlat(left, seed: memberSeed(for: key))
            new = unsafe store(
                head, hash: key.hash, key: key.bytes, value: members.value, over: ref)
        } else if paged.isSparse {
            let pages = paged.pages.used - paged.pages.free
            let bytes = MemberPages.valueBytes(pages: pages + pages / 8)
            new = unsafe storeUsingFill(
                head, hash: key.hash, key: key.bytes, valueBytes: bytes, over: ref
            ) {
                unsafe paged.copy(to: ByteView($0, count: bytes))
            }
        }
        return EditResult(ref: new == 0 ? ref : new, edited: edited)
    }
}

extension PagedMembers {
    fileprivate func apply(_ edit: MemberEdits.Edit) -> Outcome {
        edit.isRemoval ? remove(edit.member.name) : put(edit.bytes)
    }

    /// A generous estimate of the length that the value needs for these edits, so that the quota
    /// refuses them before the first one. Each member may split a leaf, and leaves are half full.
    fileprivate func valueBytes(toFit edits: RawSpan) -> Int {
        var offset = 0
        var count = 0
        var leafBytes = 0
        var runPages = 0
        while let edit = MemberEdits.decodeEdit(edits, kind: encoding.kind, at: &offset) {
            if edit.isRemoval { continue }
            let bytes = edit.bytes.count
            let isFar = bytes > MemberTree.memberBytesMax
            count += 1
            leafBytes += isFar ? MemberEncoding.farBytes : bytes
            if isFar { runPages += MemberPages.sizeClass(forBytes: bytes).pages }
        }
        guard count > 0 else { return 0 }
        let treeCount = encoding.kind == .sortedSet ? 2 : 1
        let splitCount = min(treeCount * count, pages.used)
        let pagesPerTree =
            2 * leafBytes / MemberTree.bodyMax + runPages + 2 * MemberTree.pagesPerSplit
        return MemberPages.valueBytes(pages: pages.used + splitCount + treeCount * pagesPerTree)
    }
}
