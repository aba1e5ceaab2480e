/// Shard maintenance in bounded steps: expiry, eviction, dropping old tombstones and releasing
/// memory.
extension Keyspace {
    /// Does one turn's maintenance: removes at most `budget` expired records, drops old tombstones,
    /// evicts ahead of need and cleans. The removals appear in the changes. Returns true if more
    /// work is ready.
    public mutating func runUpkeep(at now: Int64, budget: Int) -> Bool {
        arena.isQuiet = cleaningDebt == 0
        cleaningDebt += budget * Keyspace.cleanedBytesPerBudget
        beginWrite(expecting: 0)
        if arena.holdsDeadLarge {
            arena.releaseDeadLargeRecords(budget: Keyspace.releasedBytesPerCallMax)
        }
        var left = min(budget, Keyspace.removalsPerCallMax)
        // Rescheduling a record in the wheel is cheaper than removing one, so allow more steps.
        var steps = left * 4
        while left > 0, wheel.count > 0 {
            let ref = nextRemovableExpiredRecord(at: now, steps: &steps)
            guard ref != 0 else { break }
            unsafe removeExpired(ref, hash: index.hash(of: records[ref]), at: now)
            left -= 1
        }
        let lifeMs = tombstoneLifeMs
        while left > 0, let oldest = tombstones.removeOldest(if: { $0.sinceMs + lifeMs <= now }) {
            dropTombstone(oldest)
            left -= 1
        }
        if settings.eviction == .lru, settings.memoryBytesMax > 0 {
            // Evict ahead of need, so that a large write does not wait for thousands of small
            // evictions.
            let target = liveBytesMax - settings.memoryBytesMax / 32
            if arena.live <= target {
                isEvictionStuck = false
            } else if !isEvictionStuck || now >= evictionRetryMs {
                // An evicted log frees its pages only in the next turn, and that may be enough.
                while left > 0, arena.live > target, !hasEndedLogs, unsafe evictOne(sparing: 0) {
                    left -= 1
                }
                evictionRetryMs = now + Keyspace.evictionRetryEveryMs
            }
        }
        if pages.needsCompaction { compactListingBlocks(budget: left) }
        let isCleaning = arena.wantsCleaning && !isCleanerStuck
        return left <= 0 || steps <= 0 || isCleaning || pages.needsCompaction
            || arena.holdsDeadLarge
    }

    private mutating func nextRemovableExpiredRecord(at now: Int64, steps: inout Int) -> Ref {
        if now - HybridClock.driftMaxMs <= agreedTimeMs { loadedStamp = Stamp(rawValue: 0) }
        let (records, tables) = unsafe (records, tables)
        let (agreedTimeMs, loadedStamp) = (agreedTimeMs, loadedStamp)
        return unsafe wheel.nextExpired(at: now, in: records, budget: &steps) {
            let (record, stamp) = unsafe (records[$0], records[$0].stamp)
            return unsafe record.expiresAt > agreedTimeMs
                && (stamp.isAgreed || stamp <= loadedStamp || tables[Int(record.table)].isAgreed)
        }
    }

    /// Moves the listings' blocks out of sparsely used pages, so that those pages can be freed.
    private mutating func compactListingBlocks(budget: Int) {
        var left = budget
        while left > 0, pages.needsCompaction {
            left -= Pages.blocksPerPage
            let (page, inUse) = pages.isolateSparsePage()
            guard page != 0 else { continue }
            for index in 0..<UInt32(Pages.blocksPerPage) where inUse & (1 << UInt8(index)) != 0 {
                let block = page << 3 | index
                let first = unsafe records[Listing.firstRecord(in: block, pages: pages)]
                let target = pages.allocateBlock()
                if isClearing, let clearing = unsafe clearings.index(covering: first) {
                    unsafe clearings[clearing].listing.relocateBlock(
                        block, to: target, records: records, pages: pages)
                } else {
                    unsafe tables[Int(first.table)].listing.relocateBlock(
                        block, to: target, records: records, pages: pages)
                }
            }
            unsafe pages.freeEmptiedPage(page)
        }
    }

    /// When `runUpkeep` should be called next if nothing else happens; nil for never.
    public var nextUpkeepMs: Int64? { wheel.nextDueMs }

    // MARK: Memory

    /// The limit on the arena's resident memory.
    private var arenaLimit: Int {
        guard settings.memoryBytesMax > 0 else { return Int.max }
        return settings.memoryBytesMax - otherBytes
            - Keyspace.pagesPerInsertion * Pages.pageBytes
    }

    /// The cleaner may take the last segment; without one it could never free another. For the same
    /// reason it may exceed the limit further if loading at startup has exceeded it.
    var cleaningLimit: Int {
        mutating get {
            if isOverfull {
                if ignoresMemoryLimit || arena.residentBytes > writeLimit { return Int.max }
                isOverfull = false
            }
            return arenaLimit
        }
    }

    var writeLimit: Int {
        // See `evictToFit`.
        let limit = ignoresMemoryLimit ? Int.max : arenaLimit
        return limit == Int.max ? Int.max : limit - settings.segmentBytes
    }

    /// The live bytes that fit under the limit, allowing for the garbage that the cleaner
    /// tolerates.
    var liveBytesMax: Int {
        guard settings.memoryBytesMax > 0 else { return Int.max }
        return (arenaLimit - 5 * settings.segmentBytes) / 8 * 7 - outsideBytes
    }

    /// The bytes that the node's own records may use beyond `liveBytesMax`, so that a full node can
    /// still close a table and add a user. This is less than the allowance for garbage.
    /// Users can fill only half of it, so the admin can always ban them.
    private func reserveBytes(sparing: Bool) -> Int {
        settings.memoryBytesMax / (sparing ? 64 : 32)
    }

    /// The bytes loaded at startup beyond the limit. Until they are freed, writes are refused or
    /// cause evictions.
    public var excessBytes: Int { max(0, arena.live - liveBytesMax - reserveBytes(sparing: false)) }

    /// How many more live bytes fit without evicting anything.
    public var freeBytes: Int { max(0, liveBytesMax - arena.live) }

    /// The part of `freeBytes` that a user must leave to backends and the admin.
    public func bytesWithheld(from caller: Caller) -> Int {
        let isUser = caller.isSignedIn && !caller.isPrivileged
        return isUser && !canEvict ? settings.memoryBytesMax / 32 : 0
    }

    /// Whether `bytes` more live bytes fit in one of the node's own tables. See `Command.sparesReserve`.
    public func hasInternalCapacity(for bytes: Int, sparingReserve: Bool) -> Bool {
        bytes <= 0 || settings.memoryBytesMax == 0 || canEvict
            || arena.live + bytes <= liveBytesMax + reserveBytes(sparing: sparingReserve)
    }

    /// Whether `bytes` more live bytes fit in a table. Evicts records other than `ref`, if eviction
    /// is allowed.
    ///
    /// At startup everything fits, because acknowledged writes must be restored. They may exceed
    /// the limit: records are distributed and packed differently than before, and the limit may
    /// have been lowered. Eviction waits for the journal, or a later start would bring its keys back.
    @unsafe mutating func evictToFit(
        _ bytes: Int, in table: TableNumber, sparing ref: Ref, sparesReserve: Bool = false
    ) -> Bool {
        guard settings.memoryBytesMax > 0, !ignoresMemoryLimit || (evicts && !isLoading) else {
            return true
        }
        let beyond =
            isInternal(table) ? reserveBytes(sparing: sparesReserve) : -bytesWithheld(from: writer)
        var left = Keyspace.removalsPerCallMax - changeCount
        while bytes > 0, arena.live + bytes > liveBytesMax + beyond {
            // Remove records of cleared tables before evicting live ones.
            let isFreed =
                unsafe left > 0
                && (removeNextClearedRecord(at: clock.last.milliseconds)
                    || (settings.eviction == .lru && evictOne(sparing: ref)))
            guard isFreed else { return ignoresMemoryLimit }
            left -= 1
        }
        return true
    }

    /// Cleans until a block of `bytes` fits within the limit, or until cleaning frees nothing more.
    /// Regular cleaning bounds the garbage, so mostly values of many segments need this.
    @inline(never)
    mutating func compactArena(toFit bytes: Int) {
        var left = Keyspace.forcedCleaningMax
        while left > 0, !arena.hasCapacity(for: bytes, limit: writeLimit),
            arena.garbage > settings.segmentBytes
        {
            let before = arena.residentBytes
            compactArena(budget: settings.segmentBytes, isForced: true)
            left -= settings.segmentBytes
            if arena.residentBytes >= before, arena.victim < 0 { return }
        }
    }

    /// Empties sparse segments, moving about `budget` bytes at most.
    mutating func compactArena(budget: Int, isForced: Bool = false) {
        var left = budget
        while left > 0 {
            if arena.victim < 0 {
                guard isForced || arena.wantsCleaning else { return }
                isCleanerStuck = !arena.chooseSegmentToClean()
                if isCleanerStuck { return }
            }
            let (ref, skipped) = unsafe arena.nextLiveBlock(budget: left)
            left -= skipped
            if ref != 0 {
                isCleanerStuck = unsafe !relocateRecord(ref)
                if isCleanerStuck {
                    unsafe arena.stepBack(over: records[ref].blockBytes)
                    return
                }
            } else if arena.isVictimEmpty {
                unsafe arena.releaseCleanedSegment()
                left -= Pages.pageBytes
            }
        }
    }

    /// Copies a live record out of the segment being emptied and updates all references to it.
    @unsafe private mutating func relocateRecord(_ ref: Ref) -> Bool {
        let record = unsafe records[ref]
        let bytes = unsafe record.blockBytes
        let new = arena.allocate(bytes, surviving: true, limit: cleaningLimit)
        guard new != 0 else { return false }
        let moved = unsafe records[new]
        unsafe moved.base.copyMemory(from: record.base, byteCount: bytes)
        unsafe index.replace(index.hash(of: moved), ref: ref, with: new)
        if unsafe !moved.isTombstone {
            unsafe replaceInListing(ref, with: new, in: Int(moved.table))
            if unsafe moved.expiresAt != 0 { unsafe wheel.relinkMovedRecord(to: new, in: records) }
        }
        unsafe arena.markDead(ref, record)
        return true
    }

    // MARK: Eviction

    /// Changes what happens at the memory limit. Uses of records count only while it is `lru`.
    public mutating func setEviction(_ eviction: Eviction) {
        settings.eviction = eviction
        tracksRecency = eviction == .lru
    }

    /// Turns a table's protection from eviction on or off.
    public mutating func setEvictionExempt(_ table: TableNumber, to isKept: Bool) {
        if isKept { ensureTable(table) }
        if Int(table) < tablesCapacity { unsafe tables[Int(table)].isEvictionExempt = isKept }
    }

    /// Lets eviction take the table's logs, as Redis evicts streams.
    public mutating func allowEvictionOfLogs(in table: TableNumber) {
        ensureTable(table)
        unsafe tables[Int(table)].hasEvictableLogs = true
    }

    /// Whether eviction, if it is on, may take the table's logs, or its other records.
    public mutating func mayEvict(from table: TableNumber, log isLog: Bool) -> Bool {
        guard table >= settings.internalTables, Int(table) < tablesCapacity else { return false }
        return unsafe tables[Int(table)].mayEvict(log: isLog)
    }

    /// Says whether only the cluster may remove a table's records.
    public mutating func setAgreed(_ table: TableNumber, to isAgreed: Bool) {
        if isAgreed { ensureTable(table) }
        if Int(table) < tablesCapacity { unsafe tables[Int(table)].isAgreed = isAgreed }
    }

    /// Advances the recency counter each time a 64th of the memory limit has been written. A record
    /// stores the counter at its last use in eight bits. So the counter wraps after four times the
    /// limit has been written, and by then unused records are long evicted. Without writes, nothing
    /// ages.
    @inline(always)
    mutating func advanceRecency(writtenBytes bytes: Int) {
        guard tracksRecency else { return }
        bytesSinceRecency += bytes
        guard bytesSinceRecency >= settings.memoryBytesMax / 64 else { return }
        bytesSinceRecency = 0
        recency &+= 1
    }

    /// Evicts the least recently used of a few dozen randomly sampled records. An evicted record
    /// leaves no tombstone: the memory is needed.
    @unsafe mutating func evictOne(sparing ref: Ref) -> Bool {
        var victim: Ref = 0
        var victimAge = -1
        var sampled = 0
        let space = unsafe records
        let recency = recency
        let internalTables = settings.internalTables
        let tables = unsafe tables
        @unsafe func isEvictable(_ candidate: Ref) -> Bool {
            let record = unsafe space[candidate]
            return unsafe candidate != ref && !record.isTombstone && record.table >= internalTables
                && tables[Int(record.table)].mayEvict(log: record.kind == .log)
        }
        for _ in 0..<32 where sampled < 24 {
            random ^= random << 13
            random ^= random >> 7
            random ^= random << 17
            let start = random &* 0x9E37_79B9_7F4A_7C15
            index.forEachSampledRef(start) { candidate in
                guard unsafe isEvictable(candidate) else { return }
                sampled += 1
                let age = unsafe Int(recency &- space[candidate].recency)
                if age > victimAge {
                    victim = candidate
                    victimAge = age
                }
            }
        }
        if victim == 0 {
            // The sample had no evictable record, perhaps only tombstones. Scan for the first one.
            var cursor = random
            var steps = 0
            let stepsMax = isEvictionStuck ? 1 : 64
            while victim == 0, steps < stepsMax {
                let isMore = unsafe index.scanPage(&cursor) { candidate in
                    if unsafe isEvictable(candidate) { victim = candidate }
                }
                if !isMore { cursor = 0 }
                steps += 1
            }
        }
        isEvictionStuck = victim == 0 && !hasEndedLogs
        guard victim != 0 else { return false }
        let record = unsafe records[victim]
        let hash = unsafe index.hash(of: record)
        unsafe unlinkRecord(victim)
        unsafe index.remove(hash, ref: victim, pages: &pages)
        unsafe cleaningDebt += record.blockBytes * 2
        unsafe arena.markDead(victim, record)
        unsafe recordChange(
            .evicted, record, version: min(record.version + 1, Record.versionMax),
            stamp: record.stamp)
        return true
    }
}
