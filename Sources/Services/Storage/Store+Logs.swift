public import Cluster
import Journal
public import Keyspace
import Machine
import Safety

/// A change of a log's head in a draft, which can travel in place of the whole head.
public struct DraftedEdit {
    public let base: Stamp
    public let entry: Entry
}

/// What a store needs for its logs.
struct LogWork: ~Copyable {
    var plan = LogPlan()
    var sweep = LogSweep()
    var retentionScan = RetentionScan()
    var losses = RecentLosses()
    var rewrites = RewriteBudget()
    /// The parts that the running request has changed in a draft.
    var drafted: [RecordName] = []
    /// The last edit of each head that it has changed.
    var draftedEdits: [RecordName: DraftedEdit] = [:]
    /// The logs that a draft has trimmed past some of their pages.
    var trimmedInDraft: Set<RecordName> = []
    /// How many of those pages a rewrite has replaced, or a quota counts on.
    var refundedInDraft = 0
    /// Where the changes since `beginLogTransaction` begin in the outbox.
    var firstChangeIndex: Int?
}

/// Reading and writing logs. The keyspace plans a write, and the store carries it out as ordinary
/// changes, which journal, cluster and subscribers get like any others.
extension Store {
    /// The most pages that a write deletes itself, unless a quota counts on more. The sweep deletes
    /// the rest.
    private static var freedPagesMax: Int { 16 }
    private static var freedPagesPerDraftMax: Int { 512 }
    /// Longer than NATS keeps the strong log.
    private static var replayMsMax: Int64 { 3 * 24 * 3_600_000 }

    // MARK: Reading

    @unsafe public mutating func copyLog(
        _ cursor: inout LogCursor, through last: LogOffset, bytesMax: Int
    ) -> [UInt8] {
        unsafe keyspace.copyEncodedEntries(&cursor, through: last, bytesMax: bytesMax)
    }

    /// Whether the entries of a log in this table have names and states.
    public mutating func isInbox(_ log: Log, in table: TableNumber) -> Bool {
        unsafe log.retention.tightened(by: retention(of: table)).isOfInbox && log.holdsJSON
            && allowsInboxes(in: table)
    }

    @inline(always)
    public mutating func isInbox(_ record: Record, in table: TableNumber) -> Bool {
        unsafe record.kind == .log && isInbox(Log(record), in: table)
    }

    /// The entry as subscribers and hooks get it. It may have got a name before its table refused
    /// inboxes, or in the table from which its log was copied.
    @inline(always)
    public mutating func visibleEntry(_ entry: LogEntry, in table: TableNumber) -> LogEntry {
        entry.hasName && !allowsInboxes(in: table) ? entry.withoutName : entry
    }

    // MARK: Writing

    /// Every write to a log reads first. In a cluster it must run at the leader, or in a draft.
    @unsafe public mutating func writeLog(
        _ write: LogWrite, _ entries: [UnwrittenLogEntry] = [], change: EntryChange = .none
    ) -> LogReply {
        unsafe entries.withUnsafeBufferPointer {
            unsafe executeLogWrite(write, entries: $0, change: change)
        }
    }

    @unsafe public mutating func writeLog(
        _ write: LogWrite, _ entry: UnwrittenLogEntry, change: EntryChange = .none
    ) -> LogReply {
        unsafe withUnsafePointer(to: entry) {
            unsafe executeLogWrite(
                write, entries: UnsafeBufferPointer(start: $0, count: 1), change: change)
        }
    }

    @unsafe public mutating func deleteLogEntry(_ id: LogID, _ write: LogWrite) -> LogReply {
        var write = write
        write.deleted = id
        write.creates = false
        return unsafe writeLog(write)
    }

    /// Whether the writer is a user, who can own a side record of another's log.
    public var isWriterCharged: Bool { keyspace.writer.isSignedIn && !keyspace.writer.isPrivileged }

    /// PostgreSQL has committed its call, which would wait for as long as the log's owner likes.
    private var isWriterAboveQuotas: Bool { keyspace.writer.principal == .postgres }

    /// Runs a command on a side record of the log at `key`. The caller has checked the access.
    /// With `chargesWriter`, a new record belongs to the user who writes, and not to the log's
    /// owner.
    public mutating func changeSideRecord(
        _ name: RawSpan, of key: Key, with command: Command, chargesWriter: Bool = false
    ) -> Reply {
        guard name.count <= LogParts.sideNameBytesMax else { return unsafe Reply(.tooLarge) }
        if let status = refusalOfLogWrite(in: key.table) { return unsafe Reply(status) }
        guard var head = unsafe keyspace.get(key, at: wallMs), unsafe head.kind == .log,
            unsafe Log(head).hasParts || command.kind != .delete
        else { return unsafe Reply(.missing) }
        if unsafe !Log(head).hasParts {
            var write = unsafe LogWrite(key, by: .system, writableOwners: .all)
            write.needsParts = true
            let reply = unsafe writeLog(write)
            if case .refused(let status) = reply.status { return unsafe Reply(status) }
            unsafe head = reply.record ?? head
        }
        var command = command
        command.principal = unsafe head.owner
        command.writableOwners = .all
        command.isContinuation = isWriterAboveQuotas
        if chargesWriter, isWriterCharged { command.principal = keyspace.writer.principal }
        let changeCount = pendingChanges.changes.count
        let reply = unsafe Log(head).parts?.withKey(.side, suffix: name) { side in
            unsafe command.key = Key(LogParts.table, side.unsafeBuffer, hasher: keyspace.hasher)
            return unsafe changeLogPart(command)
        }
        replicateLastChangeFirst(ifCountExceeds: changeCount)
        if catalog.hasStrongTables, !isDrafting { holdRepliesIfStrong(key.table) }
        return unsafe reply ?? Reply(.missing)
    }

    /// No node may have an append without the record that remembers it, or a retry would double it.
    mutating func replicateLastChangeFirst(ifCountExceeds changeCount: Int) {
        guard let first = logs.firstChangeIndex, pendingChanges.changes.count > changeCount else {
            return
        }
        pendingChanges.moveLastChange(to: first)
        logs.firstChangeIndex = first + 1
    }

    /// Makes the writes up to `endLogTransaction` one transaction, unless they are part of one
    /// already.
    public mutating func beginLogTransaction() -> Bool {
        guard transactions.current == 0, !isDrafting else { return false }
        beginAtomicWrites()
        logs.firstChangeIndex = pendingChanges.changes.count
        return true
    }

    public mutating func endLogTransaction(hasBegun: Bool) {
        guard hasBegun else { return }
        endAtomicWrites()
        logs.firstChangeIndex = nil
    }

    /// The parts of logs that were changed in the draft since the last call.
    public mutating func takeDraftedParts() -> [RecordName] { exchange(&logs.drafted, with: []) }

    public mutating func takeDraftedEdits() -> [RecordName: DraftedEdit] {
        exchange(&logs.draftedEdits, with: [:])
    }

    /// Call when a draft is merged. Under a busy writer, the sweep would come too late for its quota.
    public mutating func dropTrimmedPages() {
        var budget = Self.freedPagesPerDraftMax + logs.refundedInDraft
        logs.refundedInDraft = 0
        while let name = logs.trimmedInDraft.popFirst() {
            guard let head = unsafe lastVersion(of: name), unsafe head.kind == .log,
                let parts = unsafe Log(head).parts
            else { continue }
            _ = unsafe dropLogParts(parts, before: Log(head).firstPage, budget: &budget)
        }
    }

    /// Call right after the head has changed.
    @inline(never)
    private mutating func recordDraftedEdit(formerExpiry: Int64) {
        let change = keyspace.change(at: keyspace.changeCount - 1)
        if logs.plan.freesPages { unsafe logs.trimmedInDraft.insert(RecordName(of: change)) }
        logs.refundedInDraft += logs.plan.refundedPageCount
        guard change.position == keyspace.spliced.position else { return }
        // A member that reads the renewal late would have dropped the head that it applies to.
        let isRenewal = unsafe formerExpiry != 0 && formerExpiry != change.record.expiresAt
        if isRenewal, formerExpiry < wallMs + Self.replayMsMax { return }
        var record = unsafe journalRecord(of: change)
        unsafe record.replaceValue(with: keyspace.spliced)
        var entry = unsafe Entry(key: [], value: record.encoded, stamp: change.stamp)
        entry.isSplice = true
        unsafe logs.draftedEdits[RecordName(of: change)] = DraftedEdit(
            base: record.base, entry: entry)
    }

    /// A rewrite is planned twice: first without its entries, so that a refused write copies none of
    /// them. `isAdmitted` is true the second time.
    @inline(never)
    private mutating func executeLogWrite(
        _ write: LogWrite, entries: UnsafeBufferPointer<UnwrittenLogEntry>, change: EntryChange,
        isAdmitted: Bool = false
    ) -> LogReply {
        let key = unsafe write.key
        if isInCluster, let status = refusalOfLogWrite(in: key.table) {
            return unsafe LogReply(.refused(status))
        }
        var write = write
        write.tableRetention = retention(of: key.table)
        write.tableAllowsInboxes = allowsInboxes(in: key.table)
        guard write.tableAllowsInboxes || change.isNone else {
            return unsafe LogReply(.inboxInDatabase)
        }
        write.rewriting = isAdmitted ? .copy : firstRewriting(by: write.principal)
        let offset = tables[key.table].slotOffset &- tables[LogParts.table].slotOffset
        var reply = unsafe ownKeyspace.planLogWrite(
            write, entries: entries, change: change, into: &logs.plan, at: wallMs
        ) {
            unsafe Slot.forKey(key.bytes.bytes, offset: offset)
        }
        defer { logs.plan.resetBuffers() }
        if logs.plan.rewriteCostBytes > 0 { spendOnRewrite(by: write.principal) }
        if !change.isNone, let live = unsafe reply.record, unsafe live.kind == .log,
            unsafe !Log(live).holdsJSON
        {
            return unsafe LogReply(.notAnInbox, live)
        }
        guard reply.status == .done, let head = logs.plan.head else { return reply }
        // Only the copy adds to an unfinished fork. It would fail, and delete the other's entry.
        if write.status == nil, entries.count > 0, let live = unsafe reply.record,
            unsafe Log(live).durableStatus == .unfinished
        {
            return unsafe LogReply(.missingPage, live)
        }
        if let status = unsafe refusalOfLogPlan(for: write, isCreation: reply.isCreated)
            ?? refusalOfGrowth(by: entries)
        {
            return unsafe LogReply(.refused(status), reply.record)
        }
        if write.isTrial { return reply }
        if logs.plan.uncopiedBytes > 0 {
            return unsafe executeLogWrite(write, entries: entries, change: change, isAdmitted: true)
        }
        let ignoresLimit = logs.plan.ignoresMemoryLimit
        let began = ignoresLimit && logs.plan.changesPages && beginLogTransaction()
        if ignoresLimit { keyspace.setIgnoringMemoryLimit(true) }
        unsafe executeLogPlan(head: head, reply: &reply)
        if ignoresLimit { keyspace.setIgnoringMemoryLimit(false) }
        if began {
            endLogTransaction(hasBegun: true)
            if catalog.hasStrongTables { holdRepliesIfStrong(key.table) }
            reply.position = keyspace.position
        }
        return reply
    }

    @inline(always)
    private func firstRewriting(by writer: Principal) -> LogRewriting {
        logs.rewrites.isUsedUp(in: rewriteScope(of: writer)) ? .postpone : .measure
    }

    @inline(never)
    private mutating func spendOnRewrite(by writer: Principal) {
        guard let scope = rewriteScope(of: writer) else { return }
        logs.rewrites.spend(logs.plan.rewriteCostBytes, in: scope)
    }

    /// nil: the write stands alone, so whatever runs it can stop afterwards.
    private func rewriteScope(of writer: Principal) -> RewriteBudget.Scope? {
        if isDrafting { return .draft(turnStartNs: turn.startNs, writer: writer) }
        return transactions.current == 0 ? nil : .transaction(transactions.current)
    }

    /// A plan that ignores the memory limit is refused in advance if its new entries don't fit.
    @inline(always)
    private mutating func refusalOfGrowth(by entries: UnsafeBufferPointer<UnwrittenLogEntry>)
        -> Reply.Status?
    {
        guard logs.plan.ignoresMemoryLimit, entries.count > 0 else { return nil }
        let bytes = unsafe entries.reduce(0) {
            unsafe $0 + $1.bytes.count + LogPlan.entryMarginBytes
        }
        return mayGrow(by: bytes + keyspace.bytesWithheld(from: keyspace.writer))
            ? nil : .outOfMemory
    }

    /// Writes the plan's parts and its head, and deletes the pages that it frees.
    @unsafe @inline(always)
    private mutating func executeLogPlan(head: Command, reply: inout LogReply) {
        let key = unsafe head.key
        let formerExpiry = unsafe isDrafting ? reply.record?.expiresAt ?? 0 : 0
        if let status = unsafe writeLogParts(of: key) {
            return reply = unsafe LogReply(.refused(status), keyspace.get(key, at: wallMs))
        }
        let result = unsafe execute(head)
        guard result.status == .created || result.status == .updated,
            let record = unsafe result.record
        else {
            undoLogPages(logs.plan.pageCount)
            return reply = unsafe LogReply(.refused(result.status), keyspace.get(key, at: wallMs))
        }
        unsafe reply.record = record
        reply.position = result.position
        if reply.isCreated { markOrdered(key.table) }
        if reply.lostCount > 0 {
            unsafe reportLostEntries(Int(reply.lostCount), of: RecordName(key), cause: .lostPages)
        }
        if isDrafting { recordDraftedEdit(formerExpiry: formerExpiry) }
        if logs.plan.pageCount > 0, !isDrafting { speedUpLogSweep(afterPages: logs.plan.pageCount) }
        if logs.plan.freesPages, !isDrafting, let parts = unsafe Log(record).parts {
            var budget = max(Self.freedPagesMax, logs.plan.refundedPageCount)
            _ = unsafe dropLogParts(parts, before: Log(record).firstPage, budget: &budget)
            unsafe reply.record = keyspace.get(key, at: wallMs)
        }
    }

    private mutating func refusalOfLogPlan(for write: borrowing LogWrite, isCreation: Bool)
        -> Reply.Status?
    {
        if isCreation, let status = unsafe refusalOfNewLog(in: write.key.table) { return status }
        if limits.quota != nil, let user = userOverQuota(after: write, isCreation: isCreation) {
            countRefusal(at: .quota, of: user)
            return .overQuota
        }
        let pages = logs.plan.pageCount
        let bytes = logs.plan.writtenBytes
        return pages == 0 || hasJournalCapacity(changes: 2 * pages + 2, valueBytes: bytes)
            ? nil : .unwritable
    }

    /// Whose quota has no room for the plan and for the other records of its request.
    @inline(never)
    private mutating func userOverQuota(after write: borrowing LogWrite, isCreation: Bool)
        -> Principal?
    {
        guard let quota = limits.quota, !isWriterAboveQuotas else { return nil }
        let owner = logs.plan.owner
        let writer = keyspace.writer
        // The anchor and the other records may be written before the plan frees anything.
        var growth = write.otherGrowth
        growth.ownersBytes += max(0, logs.plan.growth.ownersBytes)
        growth.writersBytes += max(0, logs.plan.growth.writersBytes)
        if logs.plan.newParts != nil {
            let valueBytes = unsafe anchor(table: write.key.table, key: write.key.bytes.bytes).count
            growth.ownersBytes += LogParts.storedBytes(nameBytes: 0, valueBytes: valueBytes)
        }
        if writer.principal == owner { growth.ownersBytes += growth.writersBytes }
        let owners = Quota.Amount(keys: isCreation ? 1 : 0, bytes: growth.ownersBytes)
        guard quota.allowsGrowth(owners, for: owner, by: writer) else { return owner }
        let writers = Quota.Amount(keys: 0, bytes: growth.writersBytes)
        return quota.allowsGrowth(writers, for: writer.principal, by: writer)
            ? nil : writer.principal
    }

    private mutating func anchor(table: TableNumber, key: RawSpan) -> [UInt8] {
        unsafe LogAnchor.encode(space: space(of: table), table: tableName(table).bytes, key: key)
    }

    mutating func writeAnchor(
        of parts: LogParts, table: TableNumber, key: RawSpan, by owner: Principal
    ) -> Reply.Status {
        unsafe anchor(table: table, key: key).withUnsafeBytes { value in
            parts.withKey(.anchor) { name in
                var command = unsafe Command(
                    .put, Key(LogParts.table, name.unsafeBuffer, hasher: keyspace.hasher),
                    by: owner, value: Value(.bytes, value))
                command.isContinuation = true
                return unsafe changeLogPart(command).status
            }
        }
    }

    /// Writes the anchor and the pages of the plan. Returns why that was refused.
    private mutating func writeLogParts(of key: Key) -> Reply.Status? {
        if let parts = logs.plan.newParts {
            let status = unsafe writeAnchor(
                of: parts, table: key.table, key: key.bytes.bytes, by: logs.plan.owner)
            guard status == .created else { return status }
            scheduleLogSweep()
        }
        var pageOffset = 0
        for done in 0..<logs.plan.pageCount {
            let status = unsafe changeLogPart(
                logs.plan.nextPageCommand(at: &pageOffset, hasher: keyspace.hasher)
            ).status
            guard status == .created || status == .updated else {
                undoLogPages(done)
                return status
            }
        }
        return nil
    }

    /// Deletes the first new pages of a plan whose head is not written.
    private mutating func undoLogPages(_ count: Int) {
        var pageOffset = 0
        for _ in 0..<count {
            let page = unsafe logs.plan.nextPageCommand(at: &pageOffset, hasher: keyspace.hasher)
            if page.kind == .put {
                _ = unsafe changeLogPart(
                    Command(.delete, page.key, by: .system, writableOwners: .all))
            }
        }
    }

    @unsafe private mutating func changeLogPart(_ command: Command) -> Reply {
        unsafe addLogPartToDraft(command.key) ? execute(command) : Reply(.tooLarge)
    }

    /// Call before a part is written. False: the draft is full.
    mutating func addLogPartToDraft(_ key: Key) -> Bool {
        guard isDrafting else { return true }
        guard unsafe keyspace.copyPartIntoDraft(key, at: wallMs) else { return false }
        unsafe logs.drafted.append(RecordName(table: LogParts.table, key: Array(key.bytes)))
        return true
    }
}
