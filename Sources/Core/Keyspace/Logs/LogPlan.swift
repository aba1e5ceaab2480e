import Safety

/// The commands that execute one write to a log: its new pages, and then its head. A page counts
/// only once the head names it, so the write is atomic without a transaction.
///
/// A plan is used again and again, and keeps its memory.
public struct LogPlan: ~Copyable {
    /// The tail is sealed beyond this length. With its key and headers a page then has at most
    /// 16 KiB, so that pages fill a segment of the arena without a long unused end.
    static var pageBytes: Int { 16 << 10 - 104 }
    /// A strong write copies the whole head into its draft, so its tail is kept short.
    static var draftPageBytes: Int { 4 << 10 - 104 }
    /// What one write may trim, with 128 bytes added for each entry: about a millisecond of work.
    static var trimmedBytesMax: Int { 4 << 20 }

    /// About what a new entry takes besides its value, with its label and its share of a page.
    public static var entryMarginBytes: Int { 256 }

    /// The page of a log whose size is limited. Its first page and its tail each waste up to a page,
    /// and each page has its headers. About a dozen pages keep the sum of both low.
    @inline(always)
    static func smallPageBytes(forLiveBytes bytes: Int) -> Int {
        let share = min(max(bytes >> 3, 1 << 10), 16 << 10)
        return 1 &<< (Int.bitWidth - 1 - share.leadingZeroBitCount) - 104
    }

    /// nil: the write changes nothing.
    public internal(set) var head: Command?
    public internal(set) var owner = Principal.anonymous
    /// Whose quota the pages of new entries count against. A non-owner who writes pays for them, unless the
    /// owner has limited the log's bytes: a limit on entries or age bounds no memory.
    public internal(set) var pageOwner = Principal.anonymous
    /// The log gets its first parts, so the caller must write their anchor before all else.
    public internal(set) var newParts: LogParts?
    public internal(set) var pageCount = 0
    /// The log no longer needs some of its pages.
    public internal(set) var freesPages = false
    /// Some commands change pages in place. They and the head must be one transaction.
    public internal(set) var changesPages = false
    /// Only the write's new entries need memory. The rest can't be undone, or frees more than it takes,
    /// so the memory limit must not refuse any of the commands.
    public internal(set) var ignoresMemoryLimit = false
    /// About how many bytes the commands write.
    public internal(set) var writtenBytes = 0
    /// The entries that a rewrite has only measured. A plan that lacks any must not be executed.
    public internal(set) var uncopiedBytes = 0
    /// What the plan has spent on a rewrite, in bytes that take as long to copy and to journal.
    public internal(set) var rewriteCostBytes = 0
    /// What the pages of new entries take of a quota.
    var sealedBytes = 0
    /// Under a quota: what head and pages need more than before. The anchor is not included.
    public internal(set) var growth = LogGrowth()
    /// The freed pages that `growth` takes for gone or that were rewritten. The caller must delete them.
    public internal(set) var refundedPageCount = 0

    /// The edit of the head. The new entries begin at `entriesAt`, and all else is put before them.
    var edit = GrowableBuffer()
    /// For each page: a `PageHeader`, the key, the value.
    var pages = GrowableBuffer()
    /// A packed `EntryNotice`, or nothing.
    var notice: [UInt8] = []
    /// The new note of a restored log, with its lost ranges.
    var storedNote: [UInt8] = []

    private struct PageHeader: BitwiseCopyable {
        let count: Int
        /// Where the value overwrites a stored page; nil: it is a new page.
        let position: Int?
        /// nil: `pageOwner`.
        let owner: Principal?

        static var bytes: Int { MemoryLayout<PageHeader>.stride }
    }

    static var entriesAt: Int {
        unsafe LogEdit.headBytesMax + Log.stateAt + Log.contentTypeBytesMax
    }

    public init() {}

    /// The command for the page at `position`, which begins at 0 and moves to the next page.
    @unsafe public mutating func nextPageCommand(at position: inout Int, hasher: KeyHash) -> Command
    {
        let start = unsafe pages.base + position
        let page = unsafe start.loadUnaligned(as: PageHeader.self)
        let keyAt = unsafe start + PageHeader.bytes
        let key = unsafe UnsafeRawBufferPointer(start: keyAt, count: LogParts.pageKeyBytes)
        let value = unsafe UnsafeRawBufferPointer(start: keyAt + key.count, count: page.count)
        position += PageHeader.bytes + key.count + page.count
        var command = unsafe Command(
            page.position == nil ? .put : .splice, Key(LogParts.table, key, hasher: hasher),
            by: page.owner ?? pageOwner, writableOwners: .all, value: Value(.bytes, value))
        command.isContinuation = true
        if let offset = page.position {
            command.splice = unsafe ListSplice(
                offset: offset, removed: page.count, inserted: value, countChange: 0)
        }
        return command
    }

    /// Adds a page, or a change of its bytes from `position` on. Returns the memory for the bytes.
    mutating func addPage(
        _ number: UInt64, stamp: Stamp, of parts: LogParts, bytes: Int, at position: Int? = nil,
        owner: Principal? = nil
    ) -> UnsafeMutableRawPointer {
        let start = unsafe pages.extend(by: PageHeader.bytes + LogParts.pageKeyBytes + bytes)
        let header = PageHeader(count: bytes, position: position, owner: owner)
        unsafe start.storeBytes(of: header, as: PageHeader.self)
        let keyAt = unsafe start + PageHeader.bytes
        parts.withKey(ofPage: number, stamp) { unsafe keyAt.copyBytes(from: $0.unsafeBuffer) }
        pageCount += 1
        if position != nil { changesPages = true }
        return unsafe keyAt + LogParts.pageKeyBytes
    }

    /// Forgets the last plan.
    @inline(always)
    mutating func begin() {
        head = nil
        newParts = nil
        (pageCount, sealedBytes, refundedPageCount) = (0, 0, 0)
        (uncopiedBytes, rewriteCostBytes) = (0, 0)
        (freesPages, changesPages, ignoresMemoryLimit) = (false, false, false)
        if !notice.isEmpty { notice = [] }
        resetBuffers()
        _ = unsafe edit.extend(by: Self.entriesAt)
    }

    /// Frees the memory that a long entry has taken.
    public mutating func resetBuffers() {
        edit.reset()
        pages.reset()
    }

    /// Bytes that grow at their end.
    ///
    /// It is safe because it owns its memory, and each use of an address is marked.
    @safe struct GrowableBuffer: ~Copyable {
        private static var keptBytes: Int { 64 << 10 }
        private(set) var base = UnsafeMutableRawPointer.allocate(byteCount: 1, alignment: 8)
        private var capacity = 0
        var count = 0

        deinit { unsafe base.deallocate() }

        mutating func extend(by bytes: Int) -> UnsafeMutableRawPointer {
            if count + bytes > capacity { reallocate(to: max(count + bytes, 2 * capacity)) }
            count += bytes
            return unsafe base + (count - bytes)
        }

        /// Spares a long plan the copies of a buffer that doubles.
        mutating func reserve(_ bytes: Int) {
            if count + bytes > capacity { reallocate(to: count + bytes) }
        }

        mutating func reset() {
            count = 0
            if capacity > Self.keptBytes { reallocate(to: Self.keptBytes) }
        }

        private mutating func reallocate(to bytes: Int) {
            let moved = UnsafeMutableRawPointer.allocate(byteCount: bytes, alignment: 8)
            unsafe moved.copyMemory(from: base, byteCount: count)
            unsafe base.deallocate()
            unsafe base = moved
            capacity = bytes
        }
    }
}

/// A log while a write is planned. Its tail is the stored tail, followed by the new entries. A write
/// that changes the stored tail drops it, and appends a changed copy.
///
/// It is safe because each call that reads the stored log needs an `unsafe` mark.
@safe struct PlannedLog {
    let log: Log?
    var state: LogState
    let tableRetention: LogRetention
    var stored = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// The new entries, after the changed copy of the stored tail if there is one.
    var appended = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// The bytes at the front of the tail that leave it.
    var droppedBytes = 0
    var reply = unsafe LogReply(.done)
    /// A user writes to another's log.
    var isByNonOwner = false
    var hasAppends = false
    /// The entry that becomes a hole, with the number of its page and its position there.
    var hole: (offset: LogOffset, page: UInt64, pageStamp: Stamp, position: Int, flags: UInt8)?
    /// What the pages of a rewrite take of the quotas.
    var rewrittenGrowth = LogGrowth()
    var owner = Principal.anonymous

    var retention: LogRetention { state.retention.tightened(by: tableRetention) }
    var isPaidByNonOwner: Bool { isByNonOwner && !state.hasOwnersByteLimit }
    var tailBytes: Int { storedBytes + appendedBytes }
    var storedBytes: Int { unsafe stored.count }
    var appendedBytes: Int { unsafe appended.count }

    @unsafe func entry(inTailAt position: Int) -> LogEntry {
        unsafe position < stored.count
            ? LogEntry(in: stored.bytes, at: position)
            : LogEntry(in: appended.bytes, at: position - stored.count)
    }

    @unsafe mutating func adjustCounts(for entry: LogEntry, sign: Int) {
        guard !entry.isHole else { return state.addHoleBytes(sign * entry.size) }
        state.countState(entry.state, sign: sign)
        // After a partition, a page may have a hole that the head knows nothing of.
        state.count = max(0, state.count + sign)
        state.bytes = unsafe max(0, state.bytes + sign * entry.bytes.count)
        if sign < 0 { reply.removed += 1 }
    }

    func mustTrim(_ entry: LogEntry, by trim: LogTrim?, at now: Int64) -> Bool {
        let kept = retention
        if kept.count > 0 && state.count > kept.count
            || kept.bytes > 0 && state.bytes > kept.bytes && state.count > 1
            || kept.ageMs > 0 && now - entry.timeMs >= kept.ageMs
        {
            return true
        }
        guard let trim, reply.removed < trim.limit ?? .max else { return false }
        return state.count > trim.count ?? .max || state.bytes > trim.bytes ?? .max
            || entry.id < trim.before ?? .zero
    }
}

/// Planning a write to a log. It changes no record.
extension Keyspace {
    /// `crcOfParts` is the CRC16 that puts a part into the slot of the key.
    public mutating func planLogWrite(
        _ write: LogWrite, entries: UnsafeBufferPointer<UnwrittenLogEntry>,
        change: borrowing EntryChange = .none, into plan: inout LogPlan, at now: Int64,
        crcOfParts: () -> UInt16
    ) -> LogReply {
        plan.begin()
        let live = unsafe get(write.key, at: now)
        let adds = unsafe entries.count + write.copied.count > 0
        if let status = unsafe refusal(for: write, live: live, adds: adds) {
            return unsafe LogReply(status, live)
        }
        let log = unsafe live.map { unsafe Log($0) }
        var planned = unsafe PlannedLog(
            log: log, state: log?.state ?? LogState(), tableRetention: write.tableRetention)
        planned.hasAppends = adds
        if let log = unsafe log, let live = unsafe live {
            unsafe planned.stored = log.tail
            planned.owner = unsafe live.owner
            planned.isByNonOwner = unsafe isNonOwner(write.command.principal, of: live)
        } else {
            planned.state.start = write.start
            planned.state.end = write.start
        }
        let status =
            unsafe change.isNone && write.deleted == nil
            ? planAppend(copied: write.copied, entries: entries, to: &planned, plan: &plan, at: now)
            : planChange(change, of: write, entries: entries, in: &planned, plan: &plan, at: now)
        if let status = unsafe status ?? planMetadata(write, in: &planned) {
            return unsafe LogReply(status, live)
        }
        // A mark must take no memory, so it leaves the log's shape as it is.
        if !change.isMark,
            let status = unsafe planShape(
                write, of: &planned, plan: &plan, at: now, crcOfParts: crcOfParts)
        {
            return unsafe LogReply(status, live)
        }
        unsafe planHeadCommand(write, planned: &planned, live: live, plan: &plan, at: now)
        planned.reply.end = planned.state.end
        planned.reply.lastID = planned.state.lastID
        unsafe planned.reply.record = live
        planned.reply.isCreated = unsafe live == nil
        return planned.reply
    }

    /// Trims the log, and decides which pages it gets.
    @unsafe @inline(always)
    private mutating func planShape(
        _ write: LogWrite, of planned: inout PlannedLog, plan: inout LogPlan, at now: Int64,
        crcOfParts: () -> UInt16
    ) -> LogReply.Status? {
        let adds = planned.hasAppends
        if unsafe !planTrim(&planned, by: write.trim, at: now), !adds, write.trim != nil {
            return .missingPage
        }
        let isOnlyTrimmed = !adds && planned.reply.removed > 0 && !planned.reply.hasDeleted
        if isOnlyTrimmed { planned.state.changeCount &+= 1 }
        let kept = planned.retention
        if adds || isOnlyTrimmed { planned.state.hasSmallPages = kept.count > 0 || kept.bytes > 0 }
        let isInbox = write.tableAllowsInboxes && kept.isOfInbox
        if isInbox, planned.state.hasPages, planned.isWasteful || needsHolesForQuota(planned) {
            if let obstacle = planned.obstacleToRewrite(write.rewriting) {
                // The holes stay, so only this refusal keeps them from growing without end.
                if adds, planned.state.holeBytes > planned.state.liveBytes { return obstacle }
            } else {
                unsafe planRewrite(&planned, write.rewriting, plan: &plan, at: now)
            }
        }
        // A lower limit brings smaller pages, and the old tail may fill several.
        let shrinks = isOnlyTrimmed && isInbox && !planned.isByNonOwner
        let isSealed = unsafe (adds || shrinks) && completesPage(planned, of: write.key)
        if shrinks { plan.ignoresMemoryLimit = true }
        if planned.state.parts.id.rawValue == 0,
            isSealed || write.needsParts || planned.state.retention.ageMs > 0
        {
            planned.state.parts = LogParts(
                tag: LogParts.tag(forCRC: crcOfParts()), id: nextStamp(at: now))
            plan.newParts = planned.state.parts
        }
        if isSealed { unsafe sealPages(&planned, into: &plan, at: now) }
        if planned.hole != nil { unsafe planHoleInPage(&planned, plan: &plan) }
        return nil
    }

    /// When the retention, or the loss of its first page, next requires a write.
    public mutating func nextTrimTimeMs(of log: Log, tableRetention: LogRetention) -> Int64 {
        let planned = unsafe PlannedLog(log: log, state: log.state, tableRetention: tableRetention)
        let state = planned.state
        let kept = planned.retention
        var cursor = unsafe seek(log, to: .start)
        guard let entry = unsafe stepForward(&cursor) else {
            return unsafe cursor.state == .missing
                && isLost(page: state.firstPage, stamp: state.firstPageStamp, of: log) ? 0 : .max
        }
        if planned.mustTrim(entry, by: nil, at: entry.timeMs) { return 0 }
        return kept.ageMs > 0 ? entry.timeMs + min(kept.ageMs, Stamp.millisecondsMax) : .max
    }

    /// The node's own writes have another principal than `writer`.
    private mutating func isNonOwner(_ principal: Principal, of head: Record) -> Bool {
        unsafe principal != head.owner && principal == writer.principal && writer.isSignedIn
            && !writer.isPrivileged
    }

    /// The non-owner who completes a page pays for it. So for non-owners each page ends at a secret
    /// length. Otherwise one could fill it nearly, and let the next one pay.
    private mutating func completesPage(_ planned: PlannedLog, of key: Key) -> Bool {
        let bytes = planned.tailBytes - planned.droppedBytes
        let pageBytes = pageBytes(of: planned.state)
        if bytes > pageBytes { return true }
        guard planned.isPaidByNonOwner else { return false }
        var secret = (key.hash ^ planned.state.lastPageStamp.rawValue) &* 0x9E37_79B9_7F4A_7C15
        secret = (secret ^ secret >> 32) &* (key.hash | 1)
        let length = Int(secret >> 32) % pageBytes
        return bytes > length && bytes - planned.appendedBytes <= length
    }

    @inline(always)
    mutating func pageBytes(of state: LogState) -> Int {
        let most = isDraft ? LogPlan.draftPageBytes : LogPlan.pageBytes
        guard state.hasSmallPages else { return most }
        return min(most, LogPlan.smallPageBytes(forLiveBytes: state.liveBytes))
    }

    var isDraft: Bool { unsafe logBookkeeping.pointee.draftSource != nil }

    /// The stamp that the first command of the plan will take.
    mutating func nextStamp(at now: Int64) -> Stamp {
        var copy = clock
        return copy.next(at: now)
    }

    private mutating func refusal(for write: LogWrite, live: Record?, adds: Bool)
        -> LogReply.Status?
    {
        guard unsafe (1...Key.bytesMax).contains(write.key.bytes.count),
            unsafe write.contentType.count <= Log.contentTypeBytesMax,
            unsafe write.note?.count ?? 0 <= Log.noteBytesMax
        else { return .refused(.tooLarge) }
        if let refusal = unsafe refusal(for: write.command, live: live) {
            return .refused(refusal.status)
        }
        guard let live = unsafe live else { return write.creates ? nil : .refused(.missing) }
        guard unsafe live.kind == .log else { return .wrongKind }
        return unsafe adds && Log(live).isClosed ? .closed : nil
    }

    mutating func planAppend(
        copied: UnsafeRawBufferPointer, entries: UnsafeBufferPointer<UnwrittenLogEntry>,
        label: borrowing EntryLabel? = nil, to planned: inout PlannedLog, plan: inout LogPlan,
        at now: Int64
    ) -> LogReply.Status? {
        if copied.count > 0 { unsafe plan.edit.extend(by: copied.count).copyBytes(from: copied) }
        var position = 0
        while position < copied.count {
            let entry = unsafe LogEntry(in: copied.bytes, at: position)
            guard entry.offset > planned.state.end, entry.id > planned.state.lastID else {
                return .idTooSmall
            }
            unsafe planned.adjustCounts(for: entry, sign: 1)
            planned.state.end = entry.offset
            planned.state.lastID = entry.id
            planned.state.endsWithImport = entry.isImported
            planned.state.addedCount &+= 1
            position += entry.size
        }
        // The entries of a fork have the stamps of another shard.
        clock.advance(to: planned.state.end.stamp)
        var offset = LogOffset(stamp: nextStamp(at: now))
        for index in 0..<entries.count {
            let entry = unsafe entries[index]
            let count = unsafe entry.bytes.count
            guard count < writtenBytesMax else { return .refused(.tooLarge) }
            if let timeMs = entry.importedMs {
                invariant(entry.isMuted, "an imported entry is not muted, and would lose its time")
                if timeMs > now { return .timeInFuture }
                // XADD may have given the log an id that lies ahead of its time.
                if timeMs <= planned.state.lastTimeMs || timeMs <= planned.state.lastID.ms {
                    return .timeTooEarly
                }
            }
            guard
                let id = entry.id(
                    after: planned.state.lastID, atMs: UInt64(offset.stamp.milliseconds))
            else { return planned.state.lastID == .max ? .idsExhausted : .idTooSmall }
            let bytesMax = count + LogEntry.overheadBytesMax + EntryLabel.bytesMax
            let size = unsafe LogEntry.write(
                entry, offset: offset, id: id, label: label, to: plan.edit.extend(by: bytesMax))
            plan.edit.count -= bytesMax - size
            planned.state.count += 1
            planned.state.bytes += count
            planned.state.addedCount &+= 1
            planned.state.end = offset
            planned.state.lastID = id
            planned.state.endsWithImport = entry.importedMs != nil
            offset.ordinal += 1
        }
        unsafe planned.appended = UnsafeRawBufferPointer(
            start: plan.edit.base + LogPlan.entriesAt, count: plan.edit.count - LogPlan.entriesAt)
        return nil
    }

    @unsafe private mutating func planMetadata(_ write: LogWrite, in planned: inout PlannedLog)
        -> LogReply
        .Status?
    {
        if let id = write.lastID {
            // Searches rely on ids that grow, those of holes included.
            if planned.hasAppends {
                guard id >= planned.state.lastID else { return .idTooSmall }
            } else if let log = unsafe planned.log {
                var cursor = unsafe seek(log, to: .end)
                guard unsafe id >= stepBackward(&cursor)?.id ?? .zero else { return .idTooSmall }
                guard cursor.state == .ready else { return .missingPage }
            }
            planned.state.lastID = id
        }
        if let end = write.copiedThrough {
            planned.state.end = max(end, planned.state.end)
            planned.state.allowGaps(inherited: true)
        }
        if let count = write.addedCount { planned.state.addedCount = count }
        if let id = write.deletedIDMax { planned.state.deletedIDMax = id }
        if let retention = write.retention {
            if planned.isByNonOwner, retention.loosens(planned.state.retention) {
                return .notOwnRetention
            }
            planned.state.setRetention(retention, byNonOwner: planned.isByNonOwner)
        }
        if let idleMs = write.idleMs { planned.state.idleMs = idleMs }
        if let status = write.status { planned.state.status = status }
        if write.closes { planned.state.close() }
        return nil
    }

    /// Moves the start past the entries that must go, and past holes. False: a page is missing.
    @unsafe private mutating func planTrim(
        _ planned: inout PlannedLog, by trim: LogTrim?, at now: Int64
    ) -> Bool {
        let isInTail = { (state: LogState) in state.firstPage == state.tailPage }
        defer { if isInTail(planned.state) { planned.droppedBytes = planned.state.firstPosition } }
        guard trim != nil || planned.retention != LogRetention() || !planned.hasAppends
        else { return true }
        var page: LogPage?
        if let log = unsafe planned.log, !isInTail(planned.state) {
            page = unsafe self.page(planned.state.firstPage, of: log)
            guard page != nil else { return unsafe dropLostPages(of: log, &planned) }
        }
        var work = 0
        while page != nil || planned.state.firstPosition < planned.tailBytes {
            let position = planned.state.firstPosition
            let entry = unsafe page?.entry(at: position) ?? planned.entry(inTailAt: position)
            let isNewHole = entry.offset == planned.hole?.offset
            let isHole = entry.isHole || isNewHole
            guard isHole || planned.mustTrim(entry, by: trim, at: now) else { return true }
            guard work < LogPlan.trimmedBytesMax else {
                planned.reply.isTrimUnfinished = true
                return true
            }
            if let ended = page, let log = unsafe planned.log, position + entry.size == ended.count
            {
                guard let next = unsafe self.page(ended.number + 1, of: log) else { return false }
                planned.state.firstPage = next.number
                planned.state.firstPageStamp = next.stamp
                planned.state.firstPosition = 0
                page = isInTail(planned.state) ? nil : next
            } else {
                planned.state.firstPosition += entry.size
            }
            if isNewHole {
                planned.hole = nil
                planned.state.addHoleBytes(-entry.size)
            } else {
                unsafe planned.adjustCounts(for: entry, sign: -1)
            }
            // A reader before a removed entry has missed nothing.
            if !isHole || !planned.state.hasGaps { planned.state.start = entry.offset }
            work += min(entry.size, LogPlan.pageBytes) + 128
        }
        planned.state.count = 0
        planned.state.bytes = 0
        planned.state.markedCount = 0
        return true
    }

    /// Makes a log whose oldest pages are lost begin after them. False: they may still arrive.
    private mutating func dropLostPages(of log: Log, _ planned: inout PlannedLog) -> Bool {
        let old = unsafe log.state
        guard !planned.hasAppends, planned.reply.removed == 0,
            unsafe isLost(page: old.firstPage, stamp: old.firstPageStamp, of: log)
        else { return false }
        var state = planned.state
        let oldest = unsafe skipMissingPages(of: log, in: &state)
        guard unsafe isLost(page: oldest.number - 1, stamp: oldest.previous, of: log) else {
            return false
        }
        planned.reply.lostCount = Int32(clamping: max(0, planned.state.count - state.count))
        planned.state = state
        return true
    }

    /// Makes `state` begin after the newest page that this node lacks. Returns its new first page.
    func skipMissingPages(of log: Log, in state: inout LogState) -> LogPage {
        var cursor = unsafe seek(log, to: .end)
        state.count = 0
        state.bytes = 0
        state.markedCount = 0
        state.start = state.end
        while let entry = unsafe stepBackward(&cursor) {
            if !entry.isHole {
                state.count += 1
                state.bytes += unsafe entry.bytes.count
                state.countState(entry.state, sign: 1)
            }
            // No entry has this offset, so every earlier reader gets `gone`.
            state.start = .max
            state.start.stamp.rawValue = entry.offset.stamp.rawValue - 1
        }
        state.firstPage = cursor.page.number
        state.firstPageStamp = cursor.page.stamp
        state.firstPosition = 0
        return cursor.page
    }

    /// Moves entries from the tail into new pages, until at most a page is left.
    @unsafe private mutating func sealPages(
        _ planned: inout PlannedLog, into plan: inout LogPlan, at now: Int64
    ) {
        let stamp = nextStamp(at: now)
        let storedBytes = planned.storedBytes
        let pageBytes = pageBytes(of: planned.state)
        if !planned.state.hasPages {
            planned.state.firstPageStamp = stamp
            planned.state.firstPosition = 0
        }
        // A non-owner leaves nothing for the next one to pay.
        let keptBytesMax = planned.isPaidByNonOwner ? 0 : pageBytes
        while planned.tailBytes - planned.droppedBytes > keptBytesMax {
            let start = planned.droppedBytes
            var end = storedBytes - start <= pageBytes ? max(start, storedBytes) : start
            repeat {
                let size = unsafe planned.entry(inTailAt: end).size
                if end > start, end + size - start > pageBytes { break }
                end += size
            } while end < planned.tailBytes
            let destination = unsafe addNextPage(
                entryBytes: end - start, stamp: stamp, to: &planned, plan: &plan)
            plan.sealedBytes += end - start + LogPage.overheadBytes
            let middle = min(max(start, storedBytes), end)
            if start < middle {
                unsafe destination.copyBytes(from: .init(rebasing: planned.stored[start..<middle]))
            }
            if middle < end {
                unsafe (destination + (middle - start)).copyBytes(
                    from: .init(
                        rebasing: planned.appended[middle - storedBytes..<end - storedBytes]))
            }
            planned.droppedBytes = end
        }
    }

    /// Adds a page after the log's last one, and returns the memory for its entries.
    @unsafe mutating func addNextPage(
        entryBytes: Int, stamp: Stamp, owner: Principal? = nil, to planned: inout PlannedLog,
        plan: inout LogPlan
    ) -> UnsafeMutableRawPointer {
        let number = planned.state.tailPage
        let firstNew = unsafe planned.log?.state.tailPage ?? 1
        let farNumber = number & (number - 1)
        var far = farNumber >= firstNew ? stamp : Stamp(rawValue: 0)
        if farNumber < firstNew, farNumber >= planned.state.firstPage, let log = unsafe planned.log
        {
            far = unsafe page(farNumber, of: log)?.stamp ?? far
        }
        let value = unsafe plan.addPage(
            number, stamp: stamp, of: planned.state.parts, bytes: LogPage.headBytes + entryBytes,
            owner: owner)
        unsafe value.storeBytes(of: (planned.state.lastPageStamp, far), as: (Stamp, Stamp).self)
        planned.state.tailPage = number + 1
        planned.state.lastPageStamp = stamp
        return unsafe value + LogPage.headBytes
    }

    /// Makes the command for the head: a whole value for a new log, else an edit.
    private mutating func planHeadCommand(
        _ write: LogWrite, planned: inout PlannedLog, live: Record?, plan: inout LogPlan,
        at now: Int64
    ) {
        let storedBytes = planned.storedBytes
        plan.owner = unsafe live?.owner ?? write.command.principal
        if planned.state.firstPage == planned.state.tailPage {
            // Trimmed entries leave the tail once they are half of it, so that few bytes move. At
            // the quota they make room at once.
            let appended = Quota.Amount(keys: 0, bytes: planned.appendedBytes)
            if planned.droppedBytes < storedBytes, planned.droppedBytes < planned.tailBytes / 2,
                settings.quota?.allowsGrowth(appended, for: plan.owner, by: writer) != false
            {
                planned.droppedBytes = 0
            }
            planned.state.firstPosition -= planned.droppedBytes
        }
        let skipped = max(0, planned.droppedBytes - storedBytes)
        let entries = unsafe plan.edit.base + LogPlan.entriesAt + skipped
        let entryBytes = planned.appendedBytes - skipped
        var command = write.command
        command.isContinuation = true
        command.condition = .none
        let idleMs = planned.state.idleMs
        if idleMs > 0, command.expiry == .keep, write.renews,
            unsafe write.idleMs != nil || (live?.expiresAt ?? 0) - now < idleMs
        {
            command.expiry = unsafe .at(Log.slidingExpiry(idleMs: idleMs, at: now))
        }
        var bytes: UnsafeRawBufferPointer
        if let log = unsafe planned.log {
            var note = unsafe write.note.flatMap { unsafe $0.elementsEqual(log.note) ? nil : $0 }
            if planned.state.wasEverRestored {
                unsafe note = plan.planStoredNote(note, ofRestored: log, state: &planned.state)
            }
            let count = unsafe LogEdit.writeHead(
                from: log.state, to: planned.state, notice: plan.notice.bytes, note: note,
                before: entries)
            guard unsafe count > 4 || note != nil || command.expiry != .keep else { return }
            unsafe bytes = UnsafeRawBufferPointer(start: entries - count, count: count + entryBytes)
            command.kind = .splice
            unsafe command.value.kind = .log
            let copiedBytes = unsafe log.tailBytes - storedBytes
            command.splice = unsafe ListSplice(
                offset: planned.hole.map { $0.position + 1 } ?? 0,
                removed: copiedBytes + planned.droppedBytes - skipped, inserted: bytes,
                countChange: (note?.count ?? -1) + 1)
            plan.freesPages = unsafe planned.state.firstPage > log.state.firstPage
        } else {
            let type = unsafe write.contentType
            let note = unsafe write.note ?? .init(start: nil, count: 0)
            let start = unsafe entries - note.count - type.count - Log.fixedBytes
            unsafe Log.writeLengths(type: type.count, note: note.count, tail: entryBytes, to: start)
            unsafe start.storeBytes(of: planned.state, toByteOffset: Log.stateAt, as: LogState.self)
            unsafe (start + Log.fixedBytes).copyBytes(from: type)
            unsafe (entries - note.count).copyBytes(from: note)
            unsafe bytes = UnsafeRawBufferPointer(start: start, count: entries - start + entryBytes)
            unsafe command.value = Value(.log, bytes)
        }
        plan.head = command
        plan.pageOwner =
            planned.isPaidByNonOwner ? command.principal : plan.owner
        plan.writtenBytes = bytes.count + plan.pages.count + plan.uncopiedBytes
        if settings.quota != nil { planGrowth(of: planned, head: command, plan: &plan) }
    }

    /// Compares the sizes of the records before and after the write. Trimmed entries make room only
    /// when their page goes, and only for the user who has paid for it.
    @inline(never)
    private mutating func planGrowth(of planned: PlannedLog, head: Command, plan: inout LogPlan) {
        plan.growth = LogGrowth()
        // Without new entries, a page takes only what the tail gives up.
        var pageBytes = planned.hasAppends ? plan.sealedBytes : 0
        if planned.isPaidByNonOwner, planned.hasAppends, plan.sealedBytes == 0 {
            // A refusal must not tell a non-owner which append completes the page.
            pageBytes = planned.tailBytes - planned.droppedBytes + LogPage.overheadBytes
        }
        plan.growth.add(pageBytes, byOwner: plan.pageOwner == plan.owner)
        guard let log = unsafe planned.log else {
            let bytes = unsafe head.key.bytes.count + head.value.bytes.count
            plan.growth.ownersBytes += bytes + Quota.recordOverheadBytes
            return
        }
        plan.growth.ownersBytes += unsafe LogEdit(head.splice, of: log)?.growthBytes(of: log) ?? 0
        guard planned.hasAppends else { return }
        plan.growth.ownersBytes += planned.rewrittenGrowth.ownersBytes
        plan.growth.writersBytes += planned.rewrittenGrowth.writersBytes
        plan.refundedPageCount = 0
        for number in unsafe log.firstPage..<planned.state.firstPage {
            guard let page = unsafe page(number, of: log) else { break }
            plan.refundedPageCount += 1
            guard page.owner == plan.owner || page.owner == writer.principal else { continue }
            plan.growth.add(-page.count - LogPage.overheadBytes, byOwner: page.owner == plan.owner)
        }
    }
}
