import Safety

/// All paths that create, change and delete records.
extension Keyspace {
    /// Creates or overwrites the key's record, if ownership and the condition allow it.
    @unsafe mutating func put(_ command: borrowing Command, at now: Int64) -> Reply {
        let keyCount = unsafe command.key.bytes.count
        let valueCount = unsafe command.value.bytes.count
        guard keyCount > 0, keyCount <= Key.bytesMax, valueCount <= writtenBytesMax
        else { return unsafe Reply(.tooLarge) }
        beginWrite(expecting: Record.fixedBytes + 32 + keyCount + valueCount)
        let ref = unsafe findLiveOrTombstone(command.key, at: now)
        let old = unsafe ref == 0 ? nil : records[ref]
        let live = unsafe old.flatMap { unsafe $0.isTombstone ? nil : $0 }
        if let refusal = unsafe refusal(for: command, live: live) { return refusal }

        let stamp = clock.next(at: now)
        var head = Record.Head()
        head.kind = unsafe command.value.kind
        head.contentType = unsafe command.value.contentType
        head.stamp = stamp
        head.created = unsafe live?.created ?? stamp
        head.version = unsafe min((old?.version ?? 0) + 1, Record.versionMax)
        head.owner = command.principal
        if let live = unsafe live, !command.principal.isPartOfNode {
            head.owner = unsafe live.owner
        }
        head.table = unsafe command.key.table
        head.expiresAt = unsafe resolveExpiry(command.expiry, live: live)
        let new = unsafe store(
            head, hash: command.key.hash, key: command.key.bytes, value: command.value.bytes,
            over: ref, sparesReserve: command.sparesReserve)
        guard new != 0 else { return unsafe Reply(.outOfMemory) }
        if head.kind == .hash { unsafe scheduleEarliestField(of: new, keyHash: command.key.hash) }
        let record = unsafe records[new]
        let position = unsafe recordChange(.updated, record, version: head.version, stamp: stamp)
        return unsafe Reply(live == nil ? .created : .updated, record, position: position)
    }

    /// Deletes a record and leaves a tombstone.
    @unsafe mutating func delete(_ command: borrowing Command, at now: Int64) -> Reply {
        beginWrite(expecting: 0)
        let ref = unsafe findLiveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(for: command, live: live) { return refusal }
        guard let live = unsafe live else { return unsafe Reply(.missing) }
        let stamp = clock.next(at: now)
        let version = unsafe min(live.version + 1, Record.versionMax)
        var tombstone = unsafe live
        // Only other nodes need to know that a part of a log is gone. Its tombstone would push out
        // those of users.
        if unsafe live.table == LogParts.table, clock.origin == 0 {
            unsafe removeWithoutTombstone(ref, hash: command.key.hash)
        } else {
            unsafe tombstone = replaceWithTombstone(
                ref, hash: command.key.hash, version: version, stamp: stamp, at: now)
        }
        let position = unsafe recordChange(.deleted, tombstone, version: version, stamp: stamp)
        return unsafe Reply(.deleted, tombstone, position: position)
    }

    /// Changes a record's expiry. This counts as a write, but keeps the value.
    @unsafe mutating func changeExpiry(_ command: borrowing Command, at now: Int64) -> Reply {
        let keyCount = unsafe command.key.bytes.count
        let valueCount = unsafe get(command.key, at: now)?.valueCount ?? 0
        beginWrite(expecting: Record.fixedBytes + 32 + keyCount + valueCount)
        let ref = unsafe findLiveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(for: command, live: live) { return refusal }
        guard let live = unsafe live else { return unsafe Reply(.missing) }
        var head = unsafe live.head
        head.stamp = clock.next(at: now)
        head.version = min(head.version + 1, Record.versionMax)
        head.expiresAt = unsafe resolveExpiry(command.expiry, live: live)
        if unsafe head.hasFullHeader(valueBytes: live.valueCount), unsafe live.hasExpiryFields {
            // The value is neither moved nor journaled.
            let base = unsafe live.stamp
            _ = unsafe setExpiry(ref, of: command.key, to: head.expiresAt)
            unsafe live.update(stamp: head.stamp, version: head.version, recency: recency)
            let position = unsafe recordChange(
                .updated, live, version: head.version, stamp: head.stamp)
            spliced = SplicedChange(position: position, base: base, splice: .none)
            return unsafe Reply(.updated, live, position: position)
        }
        let new = unsafe store(
            head, hash: command.key.hash, key: live.key, value: live.value, over: ref)
        guard new != 0 else { return unsafe Reply(.outOfMemory) }
        let record = unsafe records[new]
        let position = unsafe recordChange(
            .updated, record, version: head.version, stamp: head.stamp)
        return unsafe Reply(.updated, record, position: position)
    }

    /// Changes a record's expiry, in place if its header has the fields. Returns 0 if memory is
    /// short.
    mutating func setExpiry(_ ref: Ref, of key: Key, to time: Int64) -> Ref {
        guard unsafe records[ref].hasExpiryFields else {
            var head = unsafe records[ref].head
            head.expiresAt = time
            return unsafe store(
                head, hash: key.hash, key: records[ref].key, value: records[ref].value, over: ref)
        }
        if unsafe records[ref].expiresAt != 0 { unsafe cancelExpiry(of: ref) }
        unsafe records[ref].setExpiry(time)
        if time != 0 { unsafe scheduleExpiry(of: ref) }
        return ref
    }

    /// Deletes up to `budget` records of a table in key order, and returns how many are left.
    /// Repeated calls empty the table without stalling the shard.
    public mutating func deleteRecords(in table: TableNumber, budget: Int, at now: Int64) -> Int {
        beginWrite(expecting: 0)
        var left = min(budget, Keyspace.removalsPerCallMax)
        while left > 0, recordCount(of: table) > 0 {
            let position = unsafe self.tables[Int(table)].listing.seek(
                UnsafeRawBufferPointer(start: nil, count: 0), past: false, records: records,
                pages: pages)
            invariant(position.block != 0, "a table's count and its listing disagree")
            let ref = unsafe Listing.entry(in: position.block, at: position.index, pages: pages).ref
            unsafe deleteRecord(ref, hash: index.hash(of: records[ref]), at: now)
            left -= 1
        }
        return recordCount(of: table)
    }

    // MARK: Parts of a write

    /// Starts every modifying call: drops the previous call's changes, runs the cleaning that is
    /// due, and tries to free space for a block of `bytes` by cleaning.
    @inline(always)
    mutating func beginWrite(expecting bytes: Int) {
        resetChangeList()
        arena.retireDeadLargeRecords()
        if cleaningDebt > 0 { runDueCompaction() }
        cleaningDebt = 0
        if settings.memoryBytesMax > 0, bytes > 0, !arena.fitsInOpenSegment(bytes) {
            compactArena(toFit: bytes)
        }
    }

    @inline(never)
    private mutating func runDueCompaction() {
        if arena.wantsCleaning {
            compactArena(budget: min(cleaningDebt, Keyspace.cleaningPerCallMax))
        }
    }

    /// The key's record or tombstone. A record that is no longer visible first becomes a tombstone.
    @inline(always)
    mutating func findLiveOrTombstone(_ key: Key, at now: Int64) -> Ref {
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0, unsafe !records[ref].isTombstone, unsafe !isVisible(records[ref], at: now)
        else { return ref }
        return unsafe expireToTombstone(ref, key: key, at: now)
    }

    @inline(never)
    private mutating func expireToTombstone(_ ref: Ref, key: Key, at now: Int64) -> Ref {
        unsafe removeExpired(ref, hash: key.hash, at: now)
        return unsafe index.find(key.hash, table: key.table, key: key.bytes)
    }

    /// Removes an expired record and records the change.
    @unsafe mutating func removeExpired(_ ref: Ref, hash: UInt64, at now: Int64) {
        // The record's table was cleared before the record expired.
        if isClearing, unsafe clearings.index(covering: records[ref]) != nil {
            return unsafe deleteRecord(ref, hash: hash, at: now)
        }
        // An idempotency key hides no older record, and its tombstone would push out those of users.
        if unsafe records[ref].table == LogParts.table {
            return unsafe removeWithoutTombstone(ref, hash: hash)
        }
        // Every replica derives the same tombstone, so the expiry needs no new stamp and is not
        // journaled.
        let stamp = unsafe records[ref].stamp
        let version = unsafe min(records[ref].version + 1, Record.versionMax)
        let expiry = unsafe Record.expiryStamp(of: stamp, atMs: records[ref].expiresAt)
        let tombstone = unsafe replaceWithTombstone(
            ref, hash: hash, version: version, stamp: stamp, expiry: expiry, at: now)
        unsafe recordChange(.expired, tombstone, version: version, stamp: stamp, journaled: false)
    }

    @inline(always)
    func refusal(for command: borrowing Command, live: Record?) -> Reply? {
        if command.writableOwners == .nothing { return unsafe Reply(.notOwner, live) }
        // Check 'only if absent' before ownership, so that the loser of a race for a key gets
        // 'exists', not 'forbidden'.
        if command.condition == .absent {
            return unsafe live == nil ? nil : Reply(.conditionFailed, live)
        }
        if let live = unsafe live,
            unsafe !command.writableOwners.allowsAccess(
                toRecordOf: live.owner, for: Caller(command.principal), isNamed: true)
        {
            return unsafe Reply(.notOwner, live)
        }
        let holds =
            switch command.condition {
            case .none: true
            case .absent: unsafe live == nil
            case .present: unsafe live != nil
            case .version(let version): unsafe live?.version == version
            case .exactly(let version, let stamp):
                unsafe live?.version == version && live?.stamp == stamp
            }
        return unsafe holds ? nil : Reply(.conditionFailed, live)
    }

    func resolveExpiry(_ expiry: Expiry, live: Record?) -> Int64 {
        switch expiry {
        case .never: 0
        case .keep: unsafe live?.expiresAt ?? 0
        // 0 would mean never.
        case .at(let time): max(1, time)
        }
    }

    /// Stores a record that replaces the one at `ref`, or a new one if `ref` is 0. Writes in place
    /// if the record fits, otherwise in a new block. Returns 0 if memory is short. The source
    /// bytes may be those of `ref` itself.
    @inline(always)
    mutating func store(
        _ head: Record.Head, hash: UInt64, key: UnsafeRawBufferPointer,
        value: UnsafeRawBufferPointer, over ref: Ref, sparesReserve: Bool = false
    ) -> Ref {
        let bytes = head.blockBytes(keyBytes: key.count, valueBytes: value.count)
        let table = Int(head.table)
        ensureTable(head.table)
        advanceRecency(writtenBytes: bytes)

        if ref != 0, unsafe !arena.isLarge(ref) {
            let old = unsafe records[ref]
            let oldBytes = unsafe old.blockBytes
            if bytes <= oldBytes,
                unsafe !old.isTombstone || pages.canAllocate(Keyspace.pagesPerInsertion)
            {
                let wasTombstone = unsafe old.isTombstone
                unsafe settings.quota?.chargeReplacement(
                    of: old, owner: head.owner, valueBytes: value.count)
                if unsafe old.expiresAt != 0 { unsafe cancelExpiry(of: ref) }
                unsafe old.write(head, recency: recency, key: key, value: value)
                if bytes < oldBytes {
                    unsafe arena.shrink(ref, from: oldBytes, to: bytes)
                    cleaningDebt += (oldBytes - bytes) * 2
                }
                if wasTombstone {
                    unsafe addToListing(ref, in: table)
                    unsafe tables[table].count += 1
                    count += 1
                }
                if head.expiresAt != 0 { unsafe scheduleExpiry(of: ref) }
                return ref
            }
        }
        return unsafe storeInNewBlock(
            of: bytes, head: head, hash: hash, key: key, value: value, over: ref,
            sparesReserve: sparesReserve)
    }

    @inline(never)
    private mutating func storeInNewBlock(
        of bytes: Int, head: Record.Head, hash: UInt64, key: UnsafeRawBufferPointer,
        value: UnsafeRawBufferPointer, over ref: Ref, sparesReserve: Bool = false
    ) -> Ref {
        var ref = ref
        let new = unsafe allocateBlock(
            bytes, in: head.table, over: &ref, sparesReserve: sparesReserve)
        guard new != 0 else { return 0 }
        unsafe records[new].write(head, recency: recency, key: key, value: value)
        unsafe linkRecord(new, over: ref, hash: hash, head: head)
        return new
    }

    /// Like `store`, for a large value that `fill` writes in place. `fill` need not write all of
    /// it: untouched pages take no memory and read as zero.
    mutating func storeLarge(
        _ head: Record.Head, hash: UInt64, key: UnsafeRawBufferPointer, valueBytes: Int,
        over ref: Ref, fill: (UnsafeMutableRawPointer) -> Void
    ) -> Ref {
        let new = unsafe storeUsingFill(
            head, hash: hash, key: key, valueBytes: valueBytes, over: ref, fill: fill)
        unsafe invariant(new == 0 || arena.isLarge(new), "a small record was stored as a large one")
        return new
    }

    /// Like `storeLarge`, for a value of any length. Bytes that `fill` skips are undefined.
    mutating func storeUsingFill(
        _ head: Record.Head, hash: UInt64, key: UnsafeRawBufferPointer, valueBytes: Int,
        over ref: Ref, fill: (UnsafeMutableRawPointer) -> Void
    ) -> Ref {
        let bytes = head.blockBytes(keyBytes: key.count, valueBytes: valueBytes)
        ensureTable(head.table)
        advanceRecency(writtenBytes: bytes)
        var ref = ref
        let new = unsafe allocateBlock(bytes, in: head.table, over: &ref)
        guard new != 0 else { return 0 }
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        unsafe records[new].write(
            head, recency: recency, key: key, value: none, valueBytes: valueBytes)
        let destination = unsafe records[new].reserveValue(bytes: valueBytes)
        unsafe fill(destination)
        unsafe linkRecord(new, over: ref, hash: hash, head: head)
        return new
    }

    /// Moves a large record to a larger block. Its pages are remapped, which is cheap at any
    /// length. Returns 0 if memory is short.
    @unsafe mutating func moveLargeRecord(_ ref: Ref, hash: UInt64, valueBytes: Int) -> Ref {
        let old = unsafe records[ref]
        let head = unsafe old.head
        let headBytes = unsafe old.blockBytes - old.valueCount
        let used = unsafe old.usedValue.count + headBytes
        var replaced = ref
        let new = unsafe allocateBlock(
            head.blockBytes(keyBytes: old.keyCount, valueBytes: valueBytes), in: head.table,
            over: &replaced)
        guard new != 0 else { return 0 }
        let target = unsafe records[new]
        let pages = unsafe (old.blockBytes + Pages.pageBytes - 1) & ~(Pages.pageBytes - 1)
        if unsafe Region.remap(old.base, to: target.base, bytes: pages) {
            // The old header is still read later, so restore it.
            unsafe old.base.copyMemory(from: target.base, byteCount: headBytes)
        } else {
            unsafe target.base.copyMemory(from: old.base, byteCount: used)
        }
        unsafe target.write(at: 0, UInt32(truncatingIfNeeded: valueBytes))
        unsafe linkRecord(new, over: replaced, hash: hash, head: head)
        return new
    }

    /// Whether a block is large enough to need `storeLarge`.
    func isLarge(_ head: Record.Head, keyBytes: Int, valueBytes: Int) -> Bool {
        head.blockBytes(keyBytes: keyBytes, valueBytes: valueBytes) > arena.largeThreshold
    }

    /// Allocates a block for a new record, or to replace the one at `ref`. Returns 0 if memory is
    /// short. Deletions that free memory may push out the oldest tombstone. If that was `ref`,
    /// `ref` becomes 0.
    @unsafe @inline(__always)
    private mutating func allocateBlock(
        _ bytes: Int, in table: TableNumber, over ref: inout Ref, sparesReserve: Bool = false
    ) -> Ref {
        let freed = unsafe ref == 0 ? 0 : records[ref].blockBytes
        guard pages.canAllocate(Keyspace.pagesPerInsertion),
            unsafe evictToFit(bytes - freed, in: table, sparing: ref, sparesReserve: sparesReserve)
        else { return 0 }
        if ref != 0, unsafe records[ref].isDead { ref = 0 }
        // Compute the limit only when a new segment is needed: that costs more than all the rest.
        let new = arena.allocate(
            bytes, limit: arena.fitsInOpenSegment(bytes) ? Int.max : writeLimit)
        if new != 0 { cleaningDebt += bytes * 8 }
        return new
    }

    /// Links the record just written at `new`, replacing the one at `ref`, if any.
    @unsafe @inline(__always)
    private mutating func linkRecord(
        _ new: Ref, over ref: Ref, hash: UInt64, head: borrowing Record.Head
    ) {
        let table = Int(head.table)
        if ref == 0 {
            unsafe index.insert(hash, ref: new, pages: &pages)
            unsafe settings.quota?.charge(for: records[new])
        } else {
            unsafe index.replace(hash, ref: ref, with: new)
            unsafe settings.quota?.chargeReplacement(
                of: records[ref], owner: head.owner, valueBytes: records[new].valueCount)
        }
        if unsafe ref == 0 || records[ref].isTombstone {
            unsafe addToListing(new, in: table)
            unsafe tables[table].count += 1
            count += 1
        } else {
            unsafe replaceInListing(ref, with: new, in: table)
        }
        if ref != 0 {
            if unsafe records[ref].expiresAt != 0 { unsafe cancelExpiry(of: ref) }
            unsafe arena.markDead(ref, records[ref])
        }
        if head.expiresAt != 0 { unsafe scheduleExpiry(of: new) }
    }

    /// Turns a live record into a tombstone in place, so deleting never needs memory. A large
    /// record's tombstone gets a separate block. If there is no memory for it, no tombstone is left
    /// and the dead record is returned.
    mutating func replaceWithTombstone(
        _ ref: Ref, hash: UInt64, version: UInt64, stamp: Stamp, expiry: Stamp? = nil,
        at now: Int64
    ) -> Record {
        let old = unsafe records[ref]
        unsafe unlinkRecord(ref)
        var head = Record.Head()
        head.stamp = stamp
        // The expiry takes the space of the record's `expiresAt`.
        head.created = expiry ?? stamp
        head.version = version
        head.owner = unsafe old.owner
        head.table = unsafe old.table
        head.isTombstone = true
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        if unsafe arena.isLarge(ref) {
            let bytes = unsafe head.blockBytes(keyBytes: old.keyCount, valueBytes: 0)
            let new = arena.allocate(bytes, limit: cleaningLimit)
            if new == 0 {
                unsafe index.remove(hash, ref: ref, pages: &pages)
                unsafe arena.markDead(ref, old)
                return unsafe old
            }
            unsafe records[new].write(head, recency: recency, key: old.key, value: none)
            unsafe index.replace(hash, ref: ref, with: new)
            unsafe arena.markDead(ref, old)
            unsafe trackTombstone(
                hash: hash, stamp: stamp, in: head.table, keyBytes: old.keyCount, at: now)
            return unsafe records[new]
        }
        let oldBytes = unsafe old.blockBytes
        let bytes = unsafe head.blockBytes(keyBytes: old.keyCount, valueBytes: 0)
        unsafe old.write(head, recency: recency, key: old.key, value: none)
        unsafe arena.shrink(ref, from: oldBytes, to: bytes)
        cleaningDebt += (oldBytes - bytes) * 2
        unsafe trackTombstone(
            hash: hash, stamp: stamp, in: head.table, keyBytes: old.keyCount, at: now)
        return unsafe old
    }

    /// Takes a live record out of its listing, its table's count and the wheel.
    @unsafe mutating func unlinkRecord(_ ref: Ref) {
        unsafe settings.quota?.refund(for: records[ref])
        if unsafe records[ref].kind == .log { unsafe schedulePartCleanup(of: Log(records[ref])) }
        if isClearing, let clearing = unsafe clearings.index(covering: records[ref]) {
            unsafe clearings[clearing].listing.remove(ref, records: records, pages: &pages)
            clearings[clearing].count -= 1
        } else {
            let table = unsafe Int(records[ref].table)
            unsafe removeFromListing(ref, in: table)
            unsafe tables[table].count -= 1
            count -= 1
        }
        if unsafe records[ref].expiresAt != 0 { unsafe cancelExpiry(of: ref) }
    }

    mutating func trackTombstone(
        hash: UInt64, stamp: Stamp, in table: TableNumber, keyBytes: Int, at now: Int64
    ) {
        while tombstones.isFull { dropTombstone(tombstones.removeForSpace()) }
        tombstones.append(
            Tombstones.Entry(hash: hash, stamp: stamp, sinceMs: now, keyBytes: keyBytes),
            isOfPart: table == LogParts.table)
    }

    /// Frees the tombstone of an entry that has left the list, unless its key was written since.
    mutating func dropTombstone(_ oldest: Tombstones.Entry) {
        let ref = unsafe index.find(hash: oldest.hash) {
            unsafe $0.isTombstone && $0.stamp == oldest.stamp
        }
        guard ref != 0 else { return }
        unsafe index.remove(oldest.hash, ref: ref, pages: &pages)
        unsafe cleaningDebt += records[ref].blockBytes * 2
        unsafe arena.markDead(ref, records[ref])
    }
}
