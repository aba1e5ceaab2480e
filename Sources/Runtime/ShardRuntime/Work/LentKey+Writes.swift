public import HTTPAPI
public import Keyspace
import Safety
import Storage
import Wire

/// The writes of a step, and the side records by which it knows a repeated append.
extension LentKey {
    /// Writes the log, with the entries at `ranges` of `body`. Returns its end.
    @discardableResult
    public func writeLog(
        _ update: LogUpdate, at ranges: [Range<Int>] = [], of body: RawSpan = RawSpan(),
        on shard: inout Shard
    ) throws(DurableReply) -> LogOffset {
        // The write borrows the bytes of these.
        let (type, note) = (update.contentType, update.note ?? [])
        defer { withExtendedLifetime((type, note)) {} }
        let (principal, owners) = try writer(on: &shard)
        var write = unsafe LogWrite(key, by: principal, writableOwners: owners)
        unsafe write.contentType = type.bytes.unsafeBuffer
        if update.note != nil { unsafe write.note = note.bytes.unsafeBuffer }
        if update.copiesValue { unsafe write.copied = value.unsafeBuffer }
        write.creates = update.creates
        write.start = update.start
        write.expiry = update.expiry
        write.idleMs = update.idleMs
        write.retention = update.retention
        write.trim = update.trim
        write.closes = update.closes
        write.status = update.status
        write.copiedThrough = update.copiedThrough
        write.isTrial = update.isTrial

        let limit = shard.store.limits.valueBytesMax
        if let long = ranges.first(where: { $0.count > limit }) {
            throw .error(.contentTooLarge, .valueTooLong(long.count, max: limit))
        }
        let entries = ranges.map {
            var entry = unsafe UnwrittenLogEntry(body.extracting($0).unsafeBuffer)
            entry.isMuted = update.isMuted
            return entry
        }
        return try record(update.isTrial ? [] : update.markers, of: write, on: &shard) {
            shard, write in
            unsafe shard.store.writeLog(write, entries, change: update.change)
        }
    }

    /// `chargesWriter`: a new record belongs to the writer, and not to the log's owner.
    public func setSide(
        _ name: [UInt8], to value: [UInt8], chargesWriter: Bool = false, on shard: inout Shard
    ) throws(DurableReply) {
        guard rights != .read else { throw Self.onlyReads }
        let status = unsafe value.withUnsafeBytes { value in
            let command = unsafe Command(
                .put, key, by: .system, writableOwners: .all, value: Value(.bytes, value))
            return unsafe shard.store.changeSideRecord(
                name.bytes, of: key, with: command, chargesWriter: chargesWriter
            )
            .status
        }
        guard status == .created || status == .updated else { throw shard.reply(refusing: status) }
    }

    /// Stores a value that the caller has checked to be JSON.
    public func put(json: RawSpan, expiry: Expiry, on shard: inout Shard) throws(DurableReply) {
        let (principal, owners) = try writer(on: &shard)
        let command = unsafe Command(
            .put, key, by: principal, writableOwners: owners,
            value: Value(.json, json.unsafeBuffer), expiry: expiry)
        let outcome = unsafe shard.executeCommand(command)
        guard outcome.status == .created else { throw unsafe DurableReply(copying: outcome) }
    }

    /// Deletes what the key holds. If that is nothing, the error is a 404.
    public func delete(on shard: inout Shard) throws(DurableReply) {
        let principal = try writer(on: &shard).principal
        let command = unsafe Command(.delete, key, by: principal, writableOwners: .all)
        let outcome = unsafe shard.executeCommand(command)
        guard outcome.status == .ok else { throw unsafe DurableReply(copying: outcome) }
    }

    /// See `Store.rememberOutboxCall`.
    public func rememberOutboxCall(_ number: UInt64, on shard: inout Shard) {
        if rights == .all { unsafe shard.store.rememberOutboxCall(number, at: key) }
    }

    private static var onlyReads: DurableReply {
        .error(.forbidden, "A step that was submitted as a read can't write")
    }

    private func writer(on shard: inout Shard) throws(DurableReply) -> (
        principal: Principal, owners: OwnerSet
    ) {
        switch rights {
        case .read: throw Self.onlyReads
        case .ofCaller:
            let access = shard.store.writeAccess(to: table, for: caller)
            return unsafe (caller.principal, access.writableOwners(at: key.bytes.bytes))
        case .all:
            let owner = unsafe caller.principal.isPartOfNode ? nil : record(on: &shard)?.owner
            return (owner ?? caller.principal, .all)
        }
    }

    /// Executes a write, and records the log's new end in the sides, as one transaction.
    private func record(
        _ sides: [AppendMarker], of write: LogWrite, on shard: inout Shard,
        execute: (inout Shard, LogWrite) -> LogReply
    ) throws(DurableReply) -> LogOffset {
        guard !sides.isEmpty else { return try Self.end(of: execute(&shard, write), on: &shard) }
        // Nothing can undo the append, so the sides get their memory and journal space before it.
        // They would outlast a refused append, so a trial comes first.
        var trial = write
        trial.isTrial = true
        trial.needsParts = true
        let placeholders = sides.map { placeholder(for: $0, countedIn: &trial, on: &shard) }
        if placeholders.contains(where: { $0 != nil }) {
            _ = try Self.end(of: execute(&shard, trial), on: &shard)
        }
        let began = shard.store.beginLogTransaction()
        defer { shard.store.endLogTransaction(hasBegun: began) }
        for case (let side, let value?) in zip(sides, placeholders) {
            try setSide(side.name, to: value, chargesWriter: side.chargesWriter, on: &shard)
        }
        let journalBytes = Store.journalBytesMax(changes: 2 * sides.count)
        guard shard.store.reserveJournalSpace(journalBytes) else {
            throw shard.reply(refusing: .unwritable)
        }
        let reply = execute(&shard, write)
        shard.store.releaseJournalSpace(journalBytes)
        let end = try Self.end(of: reply, on: &shard)
        for case (let name, var last, _) in sides {
            last.end = end
            try setSide(name, to: last.stored, on: &shard)
        }
        return end
    }

    private static func end(of reply: LogReply, on shard: inout Shard) throws(DurableReply)
        -> LogOffset
    {
        switch reply.status {
        case .wrongKind, .closed, .idTooSmall, .idsExhausted, .timeTooEarly, .timeInFuture:
            throw .error(.conflict, "The log takes no more entries")
        default:
            guard let refusal = shard.refusal(ofLogWrite: reply.status) else { return reply.end }
            throw unsafe DurableReply(copying: refusal)
        }
    }

    /// A value that says what the side record says now, and is so long that the new value replaces it
    /// in place. nil: the record is long enough.
    private func placeholder(
        for side: AppendMarker, countedIn write: inout LogWrite, on shard: inout Shard
    ) -> [UInt8]? {
        let bytes = side.last.stored.count
        let old = unsafe sideRecord(named: side.name, on: &shard)
        let found = unsafe old.map { unsafe (Array($0.value), $0.owner, $0.created == $0.stamp) }
        guard let (stored, owner, isFirstValue) = found else {
            write.otherGrowth.add(
                LogParts.storedBytes(nameBytes: side.name.count, valueBytes: bytes + 8),
                byOwner: !side.chargesWriter || !shard.store.isWriterCharged)
            return [UInt8](repeating: 0, count: bytes + 8)
        }
        // The head of a record grows by 8 bytes when it is first replaced.
        if stored.count >= bytes + (isFirstValue ? 8 : 0) { return nil }
        let value =
            LastAppend(stored: stored)?.encoded(paddedTo: bytes)
            ?? [UInt8](repeating: 0, count: bytes + 8)
        write.otherGrowth.add(
            max(0, value.count - stored.count), byOwner: owner != caller.principal)
        return value
    }
}

extension Shard {
    fileprivate mutating func reply(refusing status: Reply.Status) -> DurableReply {
        unsafe DurableReply(copying: refusalOutcome(for: status))
    }
}

extension DurableReply {
    /// The reply for an outcome that is an error.
    @unsafe public init(copying outcome: Outcome) {
        unsafe self.init(outcome.status, error: outcome.error)
        if status == .serviceUnavailable, error != nil { self = withField("Retry-After", "1") }
    }
}
