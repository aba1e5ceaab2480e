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
    /// The parts that the running request has changed in a draft.
    var drafted: [RecordName] = []
    /// The last edit of each head that it has changed.
    var draftedEdits: [RecordName: DraftedEdit] = [:]
    /// The logs that a draft has trimmed past some of their pages.
    var trimmedInDraft: Set<RecordName> = []
    /// Where the changes since `beginLogWrites` begin in the outbox.
    var sharedFrom: Int?
}

/// Reading and writing logs. The keyspace plans a write, and the store carries it out as ordinary
/// changes, which journal, cluster and subscribers get like any others.
extension Store {
    /// The most pages that a write deletes itself. The sweep deletes the rest.
    private static var freedPagesMax: Int { 16 }
    private static var freedPagesPerDraftMax: Int { 512 }
    /// Longer than NATS keeps the strong log.
    private static var replayMsMax: Int64 { 3 * 24 * 3_600_000 }

    // MARK: Reading

    public mutating func seek(_ log: Log, _ place: LogPlace) -> LogCursor {
        unsafe keyspace.seek(log, place)
    }

    @unsafe public mutating func next(_ cursor: inout LogCursor) -> LogEntry? {
        unsafe keyspace.next(&cursor)
    }

    @unsafe public mutating func previous(_ cursor: inout LogCursor) -> LogEntry? {
        unsafe keyspace.previous(&cursor)
    }

    @unsafe public mutating func copyLog(
        _ cursor: inout LogCursor, through last: LogOffset, bytesMax: Int
    ) -> [UInt8] {
        unsafe keyspace.copyLog(&cursor, through: last, bytesMax: bytesMax)
    }

    // MARK: Writing

    /// Every write to a log reads first. In a cluster it must run at the leader, or in a draft.
    @unsafe public mutating func writeLog(_ write: LogWrite, _ entries: [NewLogEntry] = [])
        -> LogReply
    {
        unsafe entries.withUnsafeBufferPointer { unsafe carryOut(write, $0) }
    }

    @unsafe public mutating func writeLog(_ write: LogWrite, _ entry: NewLogEntry) -> LogReply {
        unsafe withUnsafePointer(to: entry) {
            unsafe carryOut(write, UnsafeBufferPointer(start: $0, count: 1))
        }
    }

    @unsafe public mutating func deleteLogEntry(_ id: LogID, _ write: LogWrite) -> LogReply {
        var write = write
        write.deleted = id
        write.creates = false
        return unsafe writeLog(write)
    }

    /// Runs a command on a side record of the log at `key`. The caller has checked the access.
    /// With `chargesGuest`, a new record belongs to the user who writes, and not to the log's owner.
    public mutating func changeSide(
        _ name: RawSpan, of key: Key, _ command: Command, chargesGuest: Bool = false
    ) -> Reply {
        guard name.count <= LogParts.sideNameBytesMax else { return unsafe Reply(.tooLarge) }
        if !isDrafting, hasStrongLogs(key.table) { return unsafe Reply(.strongLog) }
        guard var head = unsafe keyspace.get(key, at: wallMs), unsafe head.kind == .log,
            unsafe Log(head).hasParts || command.kind != .delete
        else { return unsafe Reply(.missing) }
        if unsafe !Log(head).hasParts {
            var write = unsafe LogWrite(key, by: .system, reach: .all)
            write.needsParts = true
            let reply = unsafe writeLog(write)
            if case .refused(let status) = reply.status { return unsafe Reply(status) }
            unsafe head = reply.record ?? head
        }
        var command = command
        command.principal = unsafe head.owner
        command.reach = .all
        let writer = keyspace.writer
        if chargesGuest, writer.isSignedIn, !writer.isPrivileged {
            command.principal = writer.principal
        }
        let sharedCount = pendingChanges.changes.count
        let reply = unsafe Log(head).parts?.withKey(.side, name) { side in
            unsafe command.key = Key(LogParts.table, side.unsafeBuffer, keyspace.hashing)
            return unsafe changePart(command)
        }
        shareFirst(changeAfter: sharedCount)
        if hasStrongTables, !isDrafting { syncIfStrong(key.table) }
        return unsafe reply ?? Reply(.missing)
    }

    /// No node may have an append without the record that remembers it, or a retry would double it.
    mutating func shareFirst(changeAfter sharedCount: Int) {
        guard let first = logs.sharedFrom, pendingChanges.changes.count > sharedCount else {
            return
        }
        pendingChanges.changes.insert(pendingChanges.changes.removeLast(), at: first)
        logs.sharedFrom = first + 1
    }

    /// Makes the writes up to `endLogWrites` one transaction, unless they are part of one already.
    public mutating func beginLogWrites() -> Bool {
        guard journalRange.transaction == 0, !isDrafting else { return false }
        beginAtomicWrites()
        logs.sharedFrom = pendingChanges.changes.count
        return true
    }

    public mutating func endLogWrites(_ hasBegun: Bool) {
        guard hasBegun else { return }
        endAtomicWrites()
        logs.sharedFrom = nil
    }

    /// The parts of logs that were changed in the draft since the last call.
    public mutating func takeDraftedParts() -> [RecordName] {
        defer { logs.drafted = [] }
        return logs.drafted
    }

    public mutating func takeDraftedEdits() -> [RecordName: DraftedEdit] {
        defer { logs.draftedEdits = [:] }
        return logs.draftedEdits
    }

    /// Call when a draft is merged. Under a busy writer, the sweep would come too late for its quota.
    public mutating func dropTrimmedPages() {
        var budget = Self.freedPagesPerDraftMax
        while let name = logs.trimmedInDraft.popFirst() {
            guard let head = unsafe lastVersion(of: name), unsafe head.kind == .log,
                let parts = unsafe Log(head).parts
            else { continue }
            _ = unsafe dropParts(parts, before: Log(head).firstPage, budget: &budget)
        }
    }

    /// Call right after the head has changed.
    @inline(never)
    private mutating func noteDraftedEdit(formerExpiry: Int64) {
        let change = keyspace.change(keyspace.changeCount - 1)
        if logs.plan.freesPages { unsafe logs.trimmedInDraft.insert(RecordName(of: change)) }
        guard change.position == keyspace.spliced.position else { return }
        // A member that reads the renewal late would have dropped the head that it applies to.
        let isRenewal = unsafe formerExpiry != 0 && formerExpiry != change.record.expiresAt
        if isRenewal, formerExpiry < wallMs + Self.replayMsMax { return }
        var record = unsafe journalRecord(of: change)
        unsafe record.narrow(to: keyspace.spliced)
        var entry = unsafe Entry(key: [], value: record.travelling, stamp: change.stamp)
        entry.isSplice = true
        unsafe logs.draftedEdits[RecordName(of: change)] = DraftedEdit(
            base: record.base, entry: entry)
    }

    @inline(never)
    private mutating func carryOut(
        _ write: LogWrite, _ entries: UnsafeBufferPointer<NewLogEntry>
    ) -> LogReply {
        let key = unsafe write.key
        if agreesOnLogs, !isDrafting, hasStrongLogs(key.table) {
            return unsafe LogReply(.refused(.strongLog))
        }
        var write = write
        write.tableRetention = retention(of: key.table)
        let offset = tables[key.table].slotOffset &- tables[LogParts.table].slotOffset
        var reply = unsafe keyspace.plan(write, entries, into: &logs.plan, at: wallMs) {
            unsafe Slot.of(key.bytes.bytes, offset: offset)
        }
        defer { logs.plan.end() }
        guard reply.status == .done, let head = logs.plan.head else { return reply }
        // Only the copy adds to an unfinished fork. It would fail, and delete the other's entry.
        if write.status == nil, entries.count > 0, let live = unsafe reply.record,
            unsafe Log(live).durableStatus == .unfinished
        {
            return unsafe LogReply(.missingPage, live)
        }
        let formerExpiry = unsafe isDrafting ? reply.record?.expiresAt ?? 0 : 0
        if let status = unsafe refusal(isCreation: reply.isCreated) ?? writeParts(of: key) {
            return unsafe LogReply(.refused(status), keyspace.get(key, at: wallMs))
        }
        let result = unsafe change(head)
        guard result.status == .created || result.status == .updated,
            let record = unsafe result.record
        else {
            undoPages(logs.plan.pageCount)
            return unsafe LogReply(.refused(result.status), keyspace.get(key, at: wallMs))
        }
        unsafe reply.record = record
        reply.position = result.position
        if isDrafting { noteDraftedEdit(formerExpiry: formerExpiry) }
        if logs.plan.pageCount > 0, !isDrafting { hastenSweep(afterPages: logs.plan.pageCount) }
        if logs.plan.freesPages, !isDrafting, let parts = unsafe Log(record).parts {
            var budget = Self.freedPagesMax
            _ = unsafe dropParts(parts, before: Log(record).firstPage, budget: &budget)
            unsafe reply.record = keyspace.get(key, at: wallMs)
        }
        return reply
    }

    private mutating func refusal(isCreation: Bool) -> Reply.Status? {
        let more = Quota.Amount(keys: isCreation ? 1 : 0, bytes: logs.plan.growthBytes)
        let owner = logs.plan.owner
        let writer = keyspace.writer
        // PostgreSQL has committed its call, which would wait for as long as the log's owner likes.
        if writer.principal != .postgres,
            limits.quota?.allows(more, for: owner, by: writer) == false
        {
            countRefusal(at: .quota, of: owner)
            return .overQuota
        }
        let guest = logs.plan.pageOwner
        if guest != owner, limits.quota?.allows(more, for: guest, by: writer) == false {
            countRefusal(at: .quota, of: guest)
            return .overQuota
        }
        let pages = logs.plan.pageCount
        let bytes = logs.plan.writtenBytes
        return pages == 0 || hasJournalRoom(changes: 2 * pages + 2, valueBytes: bytes)
            ? nil : .unwritable
    }

    /// Writes the anchor and the pages of the plan. Returns why that was refused.
    private mutating func writeParts(of key: Key) -> Reply.Status? {
        if let parts = logs.plan.newParts {
            let anchor = unsafe LogAnchor.value(
                space(of: key.table), tableName(key.table).bytes, key.bytes.bytes)
            let status = unsafe anchor.withUnsafeBytes { value in
                parts.withKey(.anchor) { name in
                    var command = unsafe Command(
                        .put, Key(LogParts.table, name.unsafeBuffer, keyspace.hashing),
                        by: logs.plan.owner, value: Value(.bytes, value))
                    command.isSequel = true
                    return unsafe changePart(command).status
                }
            }
            guard status == .created else { return status }
            scheduleSweep()
        }
        var place = 0
        for done in 0..<logs.plan.pageCount {
            let status = unsafe changePart(logs.plan.page(at: &place, keyspace.hashing)).status
            guard status == .created || status == .updated else {
                undoPages(done)
                return status
            }
        }
        return nil
    }

    /// Deletes the first new pages of a plan whose head is not written.
    private mutating func undoPages(_ count: Int) {
        var place = 0
        for _ in 0..<count {
            let page = unsafe logs.plan.page(at: &place, keyspace.hashing)
            if page.kind == .put {
                _ = unsafe changePart(Command(.delete, page.key, by: .system, reach: .all))
            }
        }
    }

    @unsafe private mutating func changePart(_ command: Command) -> Reply {
        unsafe draftPart(command.key) ? change(command) : Reply(.tooLarge)
    }

    /// Call before a part is written. False: the draft is full.
    mutating func draftPart(_ key: Key) -> Bool {
        guard isDrafting else { return true }
        guard unsafe keyspace.borrowPart(key, at: wallMs) else { return false }
        unsafe logs.drafted.append(RecordName(table: LogParts.table, key: Array(key.bytes)))
        return true
    }
}
