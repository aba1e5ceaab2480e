import Safety

/// All paths that create, change and delete records.
extension Keyspace {
    /// Creates or overwrites the key's record, if ownership and the condition allow it.
    @unsafe mutating func put(_ command: borrowing Command, at now: Int64) -> Reply {
        let keyCount = unsafe command.key.bytes.count
        let valueCount = unsafe command.value.bytes.count
        guard keyCount > 0, keyCount <= Key.bytesMax, valueCount <= writtenBytesMax
        else { return unsafe Reply(.tooLarge) }
        begin(expecting: Record.fixedBytes + 32 + keyCount + valueCount)
        let ref = unsafe liveOrTombstone(command.key, at: now)
        let old = unsafe ref == 0 ? nil : records[ref]
        let live = unsafe old.flatMap { unsafe $0.isTombstone ? nil : $0 }
        if let refusal = unsafe refusal(command, live) { return refusal }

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
        head.expiresAt = unsafe expiry(command.expiry, live)
        let new = unsafe store(
            head, command.key.hash, command.key.bytes, command.value.bytes, over: ref)
        guard new != 0 else { return unsafe Reply(.outOfMemory) }
        if head.kind == .hash { unsafe scheduleEarliestField(of: new, command.key.hash) }
        let record = unsafe records[new]
        let position = unsafe note(.updated, record, version: head.version, stamp: stamp)
        return unsafe Reply(live == nil ? .created : .updated, record, position: position)
    }

    /// Deletes a record and leaves a tombstone.
    @unsafe mutating func delete(_ command: borrowing Command, at now: Int64) -> Reply {
        begin(expecting: 0)
        let ref = unsafe liveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(command, live) { return refusal }
        guard let live = unsafe live else { return unsafe Reply(.missing) }
        let stamp = clock.next(at: now)
        let version = unsafe min(live.version + 1, Record.versionMax)
        let tombstone = unsafe bury(ref, command.key.hash, version: version, stamp: stamp, at: now)
        let position = unsafe note(.deleted, tombstone, version: version, stamp: stamp)
        return unsafe Reply(.deleted, tombstone, position: position)
    }

    /// Changes a record's expiry. This counts as a write, but keeps the value.
    @unsafe mutating func expire(_ command: borrowing Command, at now: Int64) -> Reply {
        let keyCount = unsafe command.key.bytes.count
        let valueCount = unsafe get(command.key, at: now)?.valueCount ?? 0
        begin(expecting: Record.fixedBytes + 32 + keyCount + valueCount)
        let ref = unsafe liveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(command, live) { return refusal }
        guard let live = unsafe live else { return unsafe Reply(.missing) }
        var head = unsafe live.head
        head.stamp = clock.next(at: now)
        head.version = min(head.version + 1, Record.versionMax)
        head.expiresAt = unsafe expiry(command.expiry, live)
        if unsafe head.isRoomy(live.valueCount), unsafe live.hasRoomForExpiry,
            unsafe grownInOldJournal.remove(command.key.hash) == nil
        {
            // The value is neither moved nor journaled.
            let base = unsafe live.stamp
            _ = unsafe end(ref, of: command.key, at: head.expiresAt)
            unsafe live.renew(head.stamp, head.version, recency)
            let position = unsafe note(.updated, live, version: head.version, stamp: head.stamp)
            spliced = SplicedChange(position: position, base: base, splice: .none)
            return unsafe Reply(.updated, live, position: position)
        }
        let new = unsafe store(head, command.key.hash, live.key, live.value, over: ref)
        guard new != 0 else { return unsafe Reply(.outOfMemory) }
        let record = unsafe records[new]
        let position = unsafe note(.updated, record, version: head.version, stamp: head.stamp)
        return unsafe Reply(.updated, record, position: position)
    }

    /// Changes a record's expiry, in place if its header has room. Returns 0 if memory is short.
    mutating func end(_ ref: Ref, of key: Key, at time: Int64) -> Ref {
        guard unsafe records[ref].hasRoomForExpiry else {
            var head = unsafe records[ref].head
            head.expiresAt = time
            return unsafe store(head, key.hash, records[ref].key, records[ref].value, over: ref)
        }
        if unsafe records[ref].expiresAt != 0 { unsafe dropEnd(of: ref) }
        unsafe records[ref].setExpiry(time)
        if time != 0 { unsafe awaitEnd(of: ref) }
        return ref
    }

    /// Deletes up to `budget` records of a table in key order, and returns how many are left.
    /// Repeated calls empty the table without stalling the shard.
    public mutating func clear(_ table: TableNumber, budget: Int, at now: Int64) -> Int {
        begin(expecting: 0)
        var left = min(budget, Keyspace.removalsPerCallMax)
        while left > 0, count(of: table) > 0 {
            let place = unsafe self.tables[Int(table)].listing.seek(
                UnsafeRawBufferPointer(start: nil, count: 0), past: false, records, pages)
            invariant(place.block != 0, "a table's count and its listing disagree")
            let ref = unsafe Listing.entry(place.block, place.place, pages).ref
            unsafe takeOut(ref, index.hash(records[ref]), at: now)
            left -= 1
        }
        return count(of: table)
    }

    // MARK: Parts of a write

    /// Starts every modifying call: drops the previous call's changes, runs the cleaning that is
    /// due, and tries to make room for a block of `bytes` by cleaning.
    @inline(always)
    mutating func begin(expecting bytes: Int) {
        forgetChanges()
        arena.retireLarge()
        if cleaningDebt > 0 { cleanForDebt() }
        cleaningDebt = 0
        if settings.memoryBytesMax > 0, bytes > 0, !arena.fits(bytes) { cleanForRoom(bytes) }
    }

    @inline(never)
    private mutating func cleanForDebt() {
        if arena.wantsCleaning { clean(min(cleaningDebt, Keyspace.cleaningPerCallMax)) }
    }

    /// The key's record or tombstone. A record that is no longer visible first becomes a tombstone.
    @inline(always)
    mutating func liveOrTombstone(_ key: Key, at now: Int64) -> Ref {
        let ref = unsafe index.find(key.hash, key.table, key.bytes)
        guard ref != 0, unsafe !records[ref].isTombstone, unsafe !isVisible(records[ref], at: now)
        else { return ref }
        return unsafe tombstone(ofExpired: ref, key, at: now)
    }

    @inline(never)
    private mutating func tombstone(ofExpired ref: Ref, _ key: Key, at now: Int64) -> Ref {
        unsafe takeOutExpired(ref, key.hash, at: now)
        return unsafe index.find(key.hash, key.table, key.bytes)
    }

    /// Removes an expired record and records the change.
    @unsafe mutating func takeOutExpired(_ ref: Ref, _ hash: UInt64, at now: Int64) {
        // The record's table was cleared before the record expired.
        if isClearing, unsafe clearings.place(of: records[ref]) != nil {
            return unsafe takeOut(ref, hash, at: now)
        }
        // An idempotency key hides no older record, and its tombstone would push out those of users.
        if unsafe records[ref].table == LogParts.table { return unsafe letGo(ref, hash) }
        // Every replica derives the same tombstone, so the expiry needs no new stamp and is not
        // journaled.
        let stamp = unsafe records[ref].stamp
        let version = unsafe min(records[ref].version + 1, Record.versionMax)
        let expiry = unsafe Record.expiry(of: stamp, atMs: records[ref].expiresAt)
        let tombstone = unsafe bury(
            ref, hash, version: version, stamp: stamp, expiry: expiry, at: now)
        unsafe note(.expired, tombstone, version: version, stamp: stamp, journaled: false)
    }

    @inline(always)
    func refusal(_ command: borrowing Command, _ live: Record?) -> Reply? {
        if command.reach == .nothing { return unsafe Reply(.notOwner, live) }
        // Check 'only if absent' before ownership, so that the loser of a race for a key gets
        // 'exists', not 'forbidden'.
        if command.condition == .absent {
            return unsafe live == nil ? nil : Reply(.conditionFailed, live)
        }
        if let live = unsafe live,
            unsafe !command.reach.covers(
                recordOf: live.owner, for: Caller(command.principal), isNamed: true)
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

    func expiry(_ expiry: Expiry, _ live: Record?) -> Int64 {
        switch expiry {
        case .never: 0
        case .keep: unsafe live?.expiresAt ?? 0
        // 0 would mean never.
        case .at(let time): max(1, time)
        }
    }

    /// Stores a record that replaces the one at `ref`, or a new one if `ref` is 0. Writes in place
    /// if the record fits, otherwise in a new block. Returns 0 if there is no room. The source
    /// bytes may be those of `ref` itself.
    @inline(always)
    mutating func store(
        _ head: Record.Head, _ hash: UInt64, _ key: UnsafeRawBufferPointer,
        _ value: UnsafeRawBufferPointer, over ref: Ref
    ) -> Ref {
        let bytes = head.blockBytes(key.count, value.count)
        let table = Int(head.table)
        open(head.table)
        age(bytes)

        if ref != 0, unsafe !arena.isLarge(ref) {
            let old = unsafe records[ref]
            let oldBytes = unsafe old.blockBytes
            if bytes <= oldBytes,
                unsafe !old.isTombstone || pages.canTake(Keyspace.pagesPerInsertion)
            {
                let wasTombstone = unsafe old.isTombstone
                unsafe settings.quota?.replace(old, owner: head.owner, valueBytes: value.count)
                if unsafe old.expiresAt != 0 { unsafe dropEnd(of: ref) }
                unsafe old.write(head, recency: recency, key: key, value: value)
                if bytes < oldBytes {
                    unsafe arena.shrink(ref, from: oldBytes, to: bytes)
                    cleaningDebt += (oldBytes - bytes) * 2
                }
                if wasTombstone {
                    unsafe enlist(ref, in: table)
                    unsafe tables[table].count += 1
                    count += 1
                }
                if head.expiresAt != 0 { unsafe awaitEnd(of: ref) }
                return ref
            }
        }
        return unsafe storeInNewBlock(of: bytes, head, hash, key, value, over: ref)
    }

    @inline(never)
    private mutating func storeInNewBlock(
        of bytes: Int, _ head: Record.Head, _ hash: UInt64, _ key: UnsafeRawBufferPointer,
        _ value: UnsafeRawBufferPointer, over ref: Ref
    ) -> Ref {
        var ref = ref
        let new = unsafe take(bytes, in: head.table, over: &ref)
        guard new != 0 else { return 0 }
        unsafe records[new].write(head, recency: recency, key: key, value: value)
        unsafe link(new, over: ref, hash, head)
        return new
    }

    /// Like `store`, for a large value that `fill` writes in place. `fill` need not write all of
    /// it: untouched pages take no memory and read as zero.
    mutating func storeLarge(
        _ head: Record.Head, _ hash: UInt64, _ key: UnsafeRawBufferPointer, valueBytes: Int,
        over ref: Ref, fill: (UnsafeMutableRawPointer) -> Void
    ) -> Ref {
        let new = unsafe storeFilled(head, hash, key, valueBytes: valueBytes, over: ref, fill: fill)
        unsafe invariant(new == 0 || arena.isLarge(new), "a small record was stored as a large one")
        return new
    }

    /// Like `storeLarge`, for a value of any length. Bytes that `fill` skips are undefined.
    mutating func storeFilled(
        _ head: Record.Head, _ hash: UInt64, _ key: UnsafeRawBufferPointer, valueBytes: Int,
        over ref: Ref, fill: (UnsafeMutableRawPointer) -> Void
    ) -> Ref {
        let bytes = head.blockBytes(key.count, valueBytes)
        open(head.table)
        age(bytes)
        var ref = ref
        let new = unsafe take(bytes, in: head.table, over: &ref)
        guard new != 0 else { return 0 }
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        unsafe records[new].write(
            head, recency: recency, key: key, value: none, valueBytes: valueBytes)
        let room = unsafe records[new].leaveRoom(valueBytes)
        unsafe fill(room)
        unsafe link(new, over: ref, hash, head)
        return new
    }

    /// Moves a large record to a larger block. Its pages are remapped, which is cheap at any
    /// length. Returns 0 if there is no room.
    @unsafe mutating func moveLarge(_ ref: Ref, _ hash: UInt64, valueBytes: Int) -> Ref {
        let old = unsafe records[ref]
        let head = unsafe old.head
        let headBytes = unsafe old.blockBytes - old.valueCount
        let used = unsafe old.written.count + headBytes
        var place = ref
        let new = unsafe take(
            head.blockBytes(old.keyCount, valueBytes), in: head.table, over: &place)
        guard new != 0 else { return 0 }
        let target = unsafe records[new]
        let pages = unsafe (old.blockBytes + Pages.pageBytes - 1) & ~(Pages.pageBytes - 1)
        if unsafe Region.move(old.base, to: target.base, pages) {
            // The old header is still read later, so restore it.
            unsafe old.base.copyMemory(from: target.base, byteCount: headBytes)
        } else {
            unsafe target.base.copyMemory(from: old.base, byteCount: used)
        }
        unsafe target.write(0, UInt32(truncatingIfNeeded: valueBytes))
        unsafe link(new, over: place, hash, head)
        return new
    }

    /// Whether a block is large enough to need `storeLarge`.
    func isLarge(_ head: Record.Head, keyBytes: Int, valueBytes: Int) -> Bool {
        head.blockBytes(keyBytes, valueBytes) > arena.largeFrom
    }

    /// Allocates a block for a new record, or to replace the one at `ref`. Returns 0 if memory is
    /// short. Deletions that make room may push out the oldest tombstone. If that was `ref`, `ref`
    /// becomes 0.
    @unsafe @inline(__always)
    private mutating func take(_ bytes: Int, in table: TableNumber, over ref: inout Ref) -> Ref {
        let freed = unsafe ref == 0 ? 0 : records[ref].blockBytes
        guard pages.canTake(Keyspace.pagesPerInsertion),
            unsafe makeRoom(bytes - freed, in: table, sparing: ref)
        else { return 0 }
        if ref != 0, unsafe records[ref].isDead { ref = 0 }
        // Compute the limit only when a new segment is needed: that costs more than all the rest.
        let new = arena.allocate(bytes, limit: arena.fits(bytes) ? Int.max : writeLimit)
        if new != 0 { cleaningDebt += bytes * 8 }
        return new
    }

    /// Links the record just written at `new`, replacing the one at `ref`, if any.
    @unsafe @inline(__always)
    private mutating func link(
        _ new: Ref, over ref: Ref, _ hash: UInt64, _ head: borrowing Record.Head
    ) {
        let table = Int(head.table)
        if ref == 0 {
            unsafe index.insert(hash, new, &pages)
            unsafe settings.quota?.add(records[new])
        } else {
            unsafe index.replace(hash, ref, with: new)
            unsafe settings.quota?.replace(
                records[ref], owner: head.owner, valueBytes: records[new].valueCount)
        }
        if unsafe ref == 0 || records[ref].isTombstone {
            unsafe enlist(new, in: table)
            unsafe tables[table].count += 1
            count += 1
        } else {
            unsafe relist(ref, as: new, in: table)
        }
        if ref != 0 {
            if unsafe records[ref].expiresAt != 0 { unsafe dropEnd(of: ref) }
            unsafe arena.markDead(ref, records[ref])
        }
        if head.expiresAt != 0 { unsafe awaitEnd(of: new) }
    }

    /// Turns a live record into a tombstone in place, so deleting never needs memory. A large
    /// record's tombstone gets a separate block. If there is no room for it, no tombstone is left
    /// and the dead record is returned.
    mutating func bury(
        _ ref: Ref, _ hash: UInt64, version: UInt64, stamp: Stamp, expiry: Stamp? = nil,
        at now: Int64
    ) -> Record {
        let old = unsafe records[ref]
        unsafe detach(ref)
        var head = Record.Head()
        head.stamp = stamp
        // The expiry takes the room of the record's `expiresAt`.
        head.created = expiry ?? stamp
        head.version = version
        head.owner = unsafe old.owner
        head.table = unsafe old.table
        head.isTombstone = true
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        if unsafe arena.isLarge(ref) {
            let bytes = unsafe head.blockBytes(old.keyCount, 0)
            let new = arena.allocate(bytes, limit: cleaningLimit)
            if new == 0 {
                unsafe index.remove(hash, ref, &pages)
                unsafe arena.markDead(ref, old)
                return unsafe old
            }
            unsafe records[new].write(head, recency: recency, key: old.key, value: none)
            unsafe index.replace(hash, ref, with: new)
            unsafe arena.markDead(ref, old)
            unsafe remember(hash, stamp, keyBytes: old.keyCount, at: now)
            return unsafe records[new]
        }
        let oldBytes = unsafe old.blockBytes
        let bytes = unsafe head.blockBytes(old.keyCount, 0)
        unsafe old.write(head, recency: recency, key: old.key, value: none)
        unsafe arena.shrink(ref, from: oldBytes, to: bytes)
        cleaningDebt += (oldBytes - bytes) * 2
        unsafe remember(hash, stamp, keyBytes: old.keyCount, at: now)
        return unsafe old
    }

    /// Takes a live record out of its listing, its table's count and the wheel.
    @unsafe mutating func detach(_ ref: Ref) {
        unsafe settings.quota?.remove(records[ref])
        if unsafe records[ref].kind == .log { unsafe noteEnd(of: Log(records[ref])) }
        if isClearing, let place = unsafe clearings.place(of: records[ref]) {
            unsafe clearings[place].listing.remove(ref, records, &pages)
            clearings[place].count -= 1
        } else {
            let table = unsafe Int(records[ref].table)
            unsafe delist(ref, in: table)
            unsafe tables[table].count -= 1
            count -= 1
        }
        if unsafe records[ref].expiresAt != 0 { unsafe dropEnd(of: ref) }
    }

    mutating func remember(_ hash: UInt64, _ stamp: Stamp, keyBytes: Int, at now: Int64) {
        while tombstones.isFull { forgetOldestTombstone() }
        tombstones.append(
            Tombstones.Entry(hash: hash, stamp: stamp, sinceMs: now, keyBytes: keyBytes))
    }

    mutating func forgetOldestTombstone() {
        guard let oldest = tombstones.oldest else { return }
        tombstones.dropOldest()
        let ref = unsafe index.find(hash: oldest.hash) {
            unsafe $0.isTombstone && $0.stamp == oldest.stamp
        }
        guard ref != 0 else { return }
        unsafe index.remove(oldest.hash, ref, &pages)
        unsafe cleaningDebt += records[ref].blockBytes * 2
        unsafe arena.markDead(ref, records[ref])
    }
}
