import Safety

extension LogPlan {
    /// What one write may copy to free the space of removed entries: 1,000 entries of 2 KiB. With the
    /// journal, a mebibyte takes up to 8 ms. Another client's request may meet several such writes, and
    /// must not wait for 0.1 s.
    static var rewrittenBytesMax: Int { 2 << 20 }
    /// Copying this much in vain costs less than planning each rewrite twice.
    fileprivate static var unmeasuredBytesMax: Int { 128 << 10 }
    /// Looking at an entry takes about as long as copying and journaling this many bytes.
    fileprivate static var examinedEntryBytes: Int { 32 }
    /// A mark writes the bytes between two changed entries of a page too, unless they are more.
    fileprivate static var markedGapBytesMax: Int { 512 }
}

extension PlannedLog {
    /// What holes and trimmed entries take in the pages.
    fileprivate var deadBytes: Int { Int(state.holeBytes) + state.firstPosition }

    /// A rewrite copies all entries, so it waits until it frees half as much.
    @inline(always) var isWasteful: Bool {
        let liveBytes = state.liveBytes
        return deadBytes > max(liveBytes / 2, LogPlan.smallPageBytes(forLiveBytes: liveBytes))
    }

    /// Its rewrite costs no more than an append that completes a page.
    fileprivate var isCheapToRewrite: Bool { state.liveBytes <= LogPlan.pageBytes }

    /// Holes are freed for a quota only if they are a sixteenth of the log. Otherwise each write
    /// would copy all of it.
    fileprivate func isWorthRewriteForQuota(freeing bytes: Int) -> Bool {
        bytes > state.liveBytes / 16
    }

    /// Why this write can't rewrite the log; nil: it can.
    func obstacleToRewrite(_ rewriting: LogRewriting) -> LogReply.Status? {
        if state.liveBytes > LogPlan.rewrittenBytesMax { return .tooLargeToRewrite }
        return rewriting == .postpone && !isCheapToRewrite ? .rewritePostponed : nil
    }

    /// Keeps the offset of an entry valid, although the entry will leave no hole.
    @unsafe fileprivate mutating func allowGap(at offset: LogOffset) {
        state.allowGaps(inherited: unsafe log?.beganAfter(offset) == true)
    }

    /// Gives up the stored tail for a copy without its holes and trimmed entries. `newFlags` gets each
    /// entry, and may make it a hole.
    @unsafe fileprivate mutating func copyTail(
        into plan: inout LogPlan, newFlags: (LogEntry) -> UInt8
    ) {
        var position = state.hasPages ? 0 : state.firstPosition
        while position < storedBytes {
            let entry = unsafe entry(inTailAt: position)
            let flags = entry.isHole ? entry.flags : newFlags(entry)
            if entry.isHole { state.addHoleBytes(-entry.size) }
            if flags & LogEntry.Flag.hole == 0 {
                let copy = unsafe plan.edit.extend(by: entry.size)
                unsafe copy.copyBytes(
                    from: .init(rebasing: stored[position..<position + entry.size]))
                unsafe copy.storeBytes(of: flags, as: UInt8.self)
            } else {
                unsafe allowGap(at: entry.offset)
            }
            position += entry.size
        }
        if !state.hasPages { state.firstPosition = 0 }
        unsafe stored = .init(start: nil, count: 0)
    }
}

/// Planning the writes that change entries which a log has already: removals, replacements and marks.
///
/// An entry in a page keeps its position, because the head refers to that. Only its flags change.
/// An inbox frees its holes by a rewrite into new pages.
extension Keyspace {
    /// An entry, and where it lies.
    private typealias Found = (entry: LogEntry, page: LogPage, position: Int)

    @inline(never)
    mutating func planChange(
        _ change: borrowing EntryChange, of write: LogWrite,
        entries: UnsafeBufferPointer<UnwrittenLogEntry>, in planned: inout PlannedLog,
        plan: inout LogPlan, at now: Int64
    ) -> LogReply.Status? {
        let kept = (write.retention ?? planned.state.retention).tightened(by: write.tableRetention)
        let isInbox = write.tableAllowsInboxes && kept.isOfInbox
        guard isInbox || change.isNone else { return .notAnInbox }
        plan.ignoresMemoryLimit = true
        var label: EntryLabel?
        do throws(MissingPage) {
            var found: Found?
            switch copy change {
            case .none:
                if let id = write.deleted { found = try unsafe findEntry(id, in: planned.log) }
            case .remove(let name): found = try unsafe findEntry(named: name.bytes, in: planned.log)
            case .replace(nil, _, let state): label = EntryLabel(state: state)
            case .replace(let name?, let isQuiet, let state):
                let bytes = name.bytes
                found = try unsafe findEntry(named: bytes, in: planned.log)
                label = EntryLabel(
                    name: bytes, state: state, replacing: found?.entry, isQuiet: isQuiet)
            case .mark(let mark):
                guard try unsafe planMark(mark, in: &planned, plan: &plan) else {
                    return .refused(.tooLarge)
                }
            }
            if let found {
                unsafe planRemoval(of: found, in: &planned, isInbox: isInbox, plan: &plan)
            }
        } catch {
            return .missingPage
        }
        if let label {
            planned.state.countState(label.state, sign: 1)
            if planned.isByNonOwner, !label.bytes.isEmpty {
                planned.state.recordUncountedBytesOfNonOwner()
            }
        }
        return unsafe planAppend(
            copied: write.copied, entries: entries, label: label, to: &planned, plan: &plan, at: now
        )
    }

    // MARK: Finding

    private struct MissingPage: Error {}

    private mutating func findEntry(_ id: LogID, in log: Log?) throws(MissingPage) -> Found? {
        guard let log = unsafe log else { return nil }
        var cursor = unsafe seek(log, to: .from(id))
        let entry = unsafe stepForward(&cursor)
        guard cursor.state != .missing else { throw MissingPage() }
        guard let entry, entry.id == id, !entry.isHole else { return nil }
        return (entry, cursor.page, cursor.position - entry.size)
    }

    private mutating func findEntry(named name: [UInt8], in log: Log?) throws(MissingPage) -> Found?
    {
        guard let log = unsafe log else { return nil }
        var found: Found?
        var seenCount = 0
        try unsafe forEachPageFromTail(of: log) { page, lowest in
            let entries = unsafe RawSpan(unsafeBuffer: page.entries)
            if let position = LogEntry.position(
                ofName: name.bytes, in: entries, from: lowest, seenCount: &seenCount)
            {
                found = (LogEntry(in: entries, at: position), page, position)
            }
            // A log with more has just got its limit, and older entries are about to be trimmed.
            return found == nil && seenCount < LogRetention.inboxEntriesMax
        }
        return found
    }

    /// Passes the tail and then each older page to `body`, with the position of its oldest entry,
    /// until that returns false.
    @inline(always)
    private mutating func forEachPageFromTail(of log: Log, _ body: (LogPage, Int) -> Bool)
        throws(MissingPage)
    {
        let state = unsafe log.state
        var page = unsafe log.tailPage
        while body(page, page.number == state.firstPage ? state.firstPosition : 0),
            page.number > state.firstPage
        {
            guard let older = unsafe self.page(page.number - 1, stamp: page.previous, of: log)
            else {
                throw MissingPage()
            }
            page = older
        }
    }

    // MARK: Removing

    @unsafe private mutating func planRemoval(
        of found: Found, in planned: inout PlannedLog, isInbox: Bool, plan: inout LogPlan
    ) {
        let (entry, page, position) = found
        unsafe planned.adjustCounts(for: entry, sign: -1)
        planned.state.deletedIDMax = max(entry.id, planned.state.deletedIDMax)
        if entry.isImported { planned.state.recordRemovedImport() }
        planned.state.changeCount &+= 1
        planned.reply.hasDeleted = true
        if planned.isByNonOwner { planned.state.recordUncountedBytesOfNonOwner() }
        let flags = entry.flags | LogEntry.Flag.hole
        if isInbox {
            unsafe planned.allowGap(at: entry.offset)
            if !planned.hasAppends { plan.notice = EntryNotice.removed(entry.offset).packed }
            if page.number == planned.state.tailPage {
                return unsafe planned.copyTail(into: &plan) {
                    $0.offset == entry.offset ? flags : $0.flags
                }
            }
        }
        planned.hole = (entry.offset, page.number, page.stamp, position, flags)
        planned.state.addHoleBytes(entry.size)
    }

    /// Sets the flag of the new hole, unless the edit of the head does that.
    @unsafe @inline(never)
    mutating func planHoleInPage(_ planned: inout PlannedLog, plan: inout LogPlan) {
        guard let hole = planned.hole, unsafe hole.page != planned.log?.state.tailPage else {
            return
        }
        unsafe plan.addPage(
            hole.page, stamp: hole.pageStamp, of: planned.state.parts, bytes: 1,
            at: LogPage.headBytes + hole.position
        ).storeBytes(of: hole.flags, as: UInt8.self)
        planned.hole = nil
    }

    /// Holes count against a quota, so they are freed sooner once they take more than is left of it.
    /// The head does not say whose the holes are, so `planRewrite` has the last word.
    @inline(always)
    mutating func needsHolesForQuota(_ planned: PlannedLog) -> Bool {
        let bytes = Int(planned.state.holeBytes)
        guard planned.isWorthRewriteForQuota(freeing: bytes), let quota = settings.quota,
            planned.hasAppends || planned.reply.removed > 0
        else { return false }
        let more = Quota.Amount(keys: 0, bytes: bytes + planned.appendedBytes)
        return !quota.allowsGrowth(more, for: payer(of: planned), by: writer)
    }

    /// Whose quota the write's new pages count against.
    @inline(always)
    private mutating func payer(of planned: PlannedLog) -> Principal {
        planned.isPaidByNonOwner ? writer.principal : planned.owner
    }

    /// Moves the live entries of all pages to new ones. Each stays in the quota of its page's owner.
    @unsafe @inline(never)
    mutating func planRewrite(
        _ planned: inout PlannedLog, _ rewriting: LogRewriting, plan: inout LogPlan, at now: Int64
    ) {
        let old = planned.state
        guard !planned.reply.isTrimUnfinished,
            let log = unsafe planned.log
        else { return }
        let pageBytes = pageBytes(of: old)
        let payer = payer(of: planned)
        var payersHoleBytes = 0
        var pages: [(owner: Principal, bytes: Int, entries: [(LogPage, Range<Int>)])] = []
        for number in old.firstPage..<old.tailPage {
            guard let page = unsafe page(number, of: log) else { return }
            var position = number == old.firstPage ? old.firstPosition : 0
            while position < page.count {
                let entry = unsafe page.entry(at: position)
                defer { position += entry.size }
                plan.rewriteCostBytes += LogPlan.examinedEntryBytes
                guard !entry.isHole, entry.offset != planned.hole?.offset else {
                    if page.owner == payer { payersHoleBytes += entry.size }
                    unsafe planned.allowGap(at: entry.offset)
                    continue
                }
                if pages.last?.owner != page.owner
                    || pages[pages.count - 1].bytes + entry.size > pageBytes
                {
                    pages.append((page.owner, 0, []))
                }
                pages[pages.count - 1].bytes += entry.size
                pages[pages.count - 1].entries.append((page, position..<position + entry.size))
            }
        }
        // Freeing the holes in the pages of others would make no room in the payer's quota.
        guard planned.isWasteful || planned.isWorthRewriteForQuota(freeing: payersHoleBytes) else {
            planned.state = old
            return
        }
        let copies = rewriting != .measure || old.liveBytes <= LogPlan.unmeasuredBytesMax
        let entryBytes = pages.reduce(0) { $0 + $1.bytes }
        if copies {
            plan.rewriteCostBytes += entryBytes
            plan.pages.reserve(entryBytes + pages.count * LogPlan.entryMarginBytes)
        } else {
            plan.uncopiedBytes = entryBytes
        }
        let stamp = nextStamp(at: now)
        planned.state.firstPage = old.tailPage
        planned.state.firstPageStamp = stamp
        planned.state.firstPosition = 0
        planned.state.addHoleBytes(-Int(old.holeBytes))
        for new in pages {
            var copy = unsafe addNextPage(
                entryBytes: copies ? new.bytes : 0, stamp: stamp, owner: new.owner, to: &planned,
                plan: &plan)
            if new.owner == planned.owner || new.owner == writer.principal {
                planned.rewrittenGrowth.add(
                    new.bytes + LogPage.overheadBytes, byOwner: new.owner == planned.owner)
            }
            for (page, range) in new.entries where copies {
                unsafe copy.copyBytes(from: .init(rebasing: page.entries[range]))
                unsafe copy += range.count
            }
        }
        planned.hole = nil
        plan.ignoresMemoryLimit = true
        plan.refundedPageCount = unsafe Int(old.tailPage - log.firstPage)
    }

    // MARK: Marking

    /// False: the changed pages would not fit a message between nodes.
    @unsafe private mutating func planMark(
        _ mark: EntryMark, in planned: inout PlannedLog, plan: inout LogPlan
    ) throws(MissingPage) -> Bool {
        guard let log = unsafe planned.log else { return true }
        var marker = EntryMarker(mark)
        var pages: [(page: LogPage, changes: [EntryMarker.Change])] = []
        try unsafe forEachPageFromTail(of: log) { page, lowest in
            let changes = unsafe marker.changes(in: page.entries.bytes, from: lowest)
            if !changes.isEmpty { pages.append((page, changes)) }
            return marker.seenCount < LogRetention.inboxEntriesMax
        }
        // A page leaves a draft as a whole.
        if isDraft, pages.reduce(0, { $0 + $1.page.count }) > Keyspace.clusterValueBytesMax {
            return false
        }
        for (page, changes) in pages {
            guard page.number < planned.state.tailPage else {
                unsafe planned.copyTail(into: &plan, newFlags: marker.newFlags)
                continue
            }
            for run in EntryMarker.runs(of: changes) {
                let range = run[run.startIndex].position..<run[run.endIndex - 1].position + 1
                let copy = unsafe plan.addPage(
                    page.number, stamp: page.stamp, of: planned.state.parts, bytes: range.count,
                    at: LogPage.headBytes + range.lowerBound)
                unsafe copy.copyBytes(from: .init(rebasing: page.entries[range]))
                for (position, flags) in run {
                    let offset = position - range.lowerBound
                    unsafe copy.storeBytes(of: flags, toByteOffset: offset, as: UInt8.self)
                }
            }
        }
        // Counting anew mends the number if pages and head have diverged, as after FORGET … FORCE.
        let isComplete = marker.seenCount == planned.state.count
        let before = isComplete ? marker.markedCount : Int(planned.state.markedCount)
        planned.state.markedCount = UInt32(clamping: before + marker.markedCountChange)
        planned.state.changeCount &+= 1
        plan.notice = marker.notice(logEnd: planned.state.end)?.packed ?? []
        return true
    }
}

/// Applies a mark to the entries of a log, page by page, and counts them.
private struct EntryMarker {
    /// The new flags of the entry at a position in its page.
    typealias Change = (position: Int, flags: UInt8)

    private let mark: EntryMark
    private let wanted: Set<LogOffset>
    private var found: Set<LogOffset> = []
    private(set) var seenCount = 0
    /// The entries that were not unread before, and how many more they become.
    private(set) var markedCount = 0
    private(set) var markedCountChange = 0

    init(_ mark: EntryMark) {
        self.mark = mark
        wanted = if case .offsets(let offsets, _) = mark { Set(offsets) } else { [] }
    }

    func newFlags(of entry: LogEntry) -> UInt8 {
        let isMarked =
            switch mark {
            case .offsets: wanted.contains(entry.offset)
            case .readUpTo(let offset): entry.offset <= offset && entry.state == .unread
            }
        guard isMarked else { return entry.flags }
        return entry.flags & ~LogEntry.Flag.state | LogEntry.Flag.bits(of: mark.state)
    }

    /// The new flags of a page's entries, in their order.
    mutating func changes(in entries: RawSpan, from lowest: Int) -> [Change] {
        var changes: [Change] = []
        var position = lowest
        while position < entries.count {
            let entry = LogEntry(in: entries, at: position)
            defer { position += entry.size }
            guard !entry.isHole else { continue }
            seenCount += 1
            if entry.state != .unread { markedCount += 1 }
            if wanted.contains(entry.offset) { found.insert(entry.offset) }
            let flags = newFlags(of: entry)
            guard flags != entry.flags else { continue }
            changes.append((position, flags))
            if entry.state == .unread { markedCountChange += 1 }
            if mark.state == .unread { markedCountChange -= 1 }
        }
        return changes
    }

    /// Splits a page's changes at its long entries, so that the journal does not get their values.
    static func runs(of changes: [Change]) -> [ArraySlice<Change>] {
        var runs: [ArraySlice<Change>] = []
        var start = 0
        for index in changes.indices.dropFirst()
        where changes[index].position - changes[index - 1].position > LogPlan.markedGapBytesMax {
            runs.append(changes[start..<index])
            start = index
        }
        return runs + [changes[start...]]
    }

    /// The mark without the entries that the log lacks. nil: it is too long to travel.
    func notice(logEnd: LogOffset) -> EntryNotice? {
        switch mark {
        case .readUpTo(let offset): return .marked(.readUpTo(min(offset, logEnd)))
        case .offsets(let offsets, let state):
            guard found.count <= EntryNotice.offsetsMax else { return nil }
            var left = found
            return .marked(.offsets(offsets.filter { left.remove($0) != nil }, state))
        }
    }
}
