public import HTTPAPI
public import Keyspace
import Safety
import Storage
import Wire

/// A side record that remembers an append. `chargesWriter`: a new one belongs to the writer, and
/// not to the log's owner.
public typealias AppendMarker = (name: [UInt8], last: LastAppend, chargesWriter: Bool)

/// Writes to a log inside a step, and the side records by which it knows a repeated append.
extension Shard {
    /// Writes a log, with the entries at `ranges` of `body`. Returns its end. A `change` goes
    /// with at most one entry.
    @unsafe @discardableResult
    public mutating func writeLogEntries(
        _ write: LogWrite, at ranges: [Range<Int>] = [], of body: RawSpan = RawSpan(),
        change: EntryChange = .none
    ) throws(DurableReply) -> LogOffset {
        let limit = store.limits.valueBytesMax
        if let long = ranges.first(where: { $0.count > limit }) {
            throw .error(.contentTooLarge, .valueTooLong(long.count, max: limit))
        }
        let entries = ranges.map { unsafe UnwrittenLogEntry(body.extracting($0).unsafeBuffer) }
        let reply = unsafe store.writeLog(write, entries, change: change)
        switch reply.status {
        case .done: return reply.end
        case .refused(let status): throw unsafe DurableReply(refusalOutcome(for: status))
        case .notOwnRetention: throw unsafe DurableReply(Self.notOwnRetention)
        case .missingPage: throw .incomplete
        case .notAnInbox: throw .error(.conflict, ErrorText(Self.notAnInbox))
        case .tooLargeToRewrite: throw .error(.contentTooLarge, ErrorText(Self.tooLargeToRewrite))
        case .wrongKind, .closed, .idTooSmall, .idsExhausted:
            throw .error(.conflict, "The log takes no more entries")
        }
    }

    /// The value of one of a log's side records.
    public mutating func logSideRecord(named name: [UInt8], of record: Record) -> [UInt8]? {
        unsafe store.keyspace.sideRecord(named: name, of: Log(record)).map {
            unsafe Array($0.value)
        }
    }

    /// `chargesWriter`: a new record belongs to the writer, and not to the log's owner.
    public mutating func setLogSideRecord(
        _ name: [UInt8], of key: Key, to value: [UInt8], chargesWriter: Bool = false
    ) throws(DurableReply) {
        let status = unsafe value.withUnsafeBytes { value in
            let command = unsafe Command(
                .put, key, by: .system, writableOwners: .all, value: Value(.bytes, value))
            return unsafe store.changeSideRecord(
                name.bytes, of: key, with: command, chargesWriter: chargesWriter
            )
            .status
        }
        guard status == .created || status == .updated else {
            throw unsafe DurableReply(refusalOutcome(for: status))
        }
    }

    /// Appends, and records the log's new end in the sides, as one transaction.
    @unsafe public mutating func writeLogEntries(
        _ write: LogWrite, at ranges: [Range<Int>], of body: RawSpan, change: EntryChange = .none,
        recording sides: [AppendMarker]
    ) throws(DurableReply) -> LogOffset {
        // Nothing can undo the append, so the sides get their memory and journal space before it.
        // They would outlast a refused append, so a trial comes first.
        var trial = write
        trial.isTrial = true
        trial.needsParts = true
        let placeholders = sides.map { placeholder(for: $0, countedIn: &trial) }
        if placeholders.contains(where: { $0 != nil }) {
            try unsafe writeLogEntries(trial, at: ranges, of: body, change: change)
        }
        let began = store.beginLogTransaction()
        defer { store.endLogTransaction(hasBegun: began) }
        for case (let side, let value?) in zip(sides, placeholders) {
            try unsafe setLogSideRecord(
                side.name, of: write.key, to: value, chargesWriter: side.chargesWriter)
        }
        var journalBytes = Store.journalBytesMax(changes: 2 * sides.count)
        guard journalBytes == 0 || store.reserveJournalSpace(journalBytes) else {
            throw unsafe DurableReply(refusalOutcome(for: .unwritable))
        }
        defer { store.releaseJournalSpace(journalBytes) }
        let end = try unsafe writeLogEntries(write, at: ranges, of: body, change: change)
        store.releaseJournalSpace(journalBytes)
        journalBytes = 0
        for case (let name, var last, _) in sides {
            last.end = end
            try unsafe setLogSideRecord(name, of: write.key, to: last.stored)
        }
        return end
    }

    /// A value that says what the side record says now, and is so long that the new value replaces it
    /// in place. nil: the record is long enough.
    private mutating func placeholder(for side: AppendMarker, countedIn write: inout LogWrite)
        -> [UInt8]?
    {
        let bytes = side.last.stored.count
        let old = unsafe store.keyspace.get(write.key, at: turn.wallMs).flatMap {
            unsafe store.keyspace.sideRecord(named: side.name, of: Log($0))
        }
        let found = unsafe old.map { unsafe (Array($0.value), $0.owner, $0.created == $0.stamp) }
        guard let (stored, owner, isFirstValue) = found else {
            write.otherGrowth.add(
                LogParts.storedBytes(nameBytes: side.name.count, valueBytes: bytes + 8),
                byOwner: !side.chargesWriter || !store.isWriterCharged)
            return [UInt8](repeating: 0, count: bytes + 8)
        }
        // The head of a record grows by 8 bytes when it is first replaced.
        if stored.count >= bytes + (isFirstValue ? 8 : 0) { return nil }
        let value =
            LastAppend(stored: stored)?.encoded(paddedTo: bytes)
            ?? [UInt8](repeating: 0, count: bytes + 8)
        write.otherGrowth.add(
            max(0, value.count - stored.count),
            byOwner: owner != store.writer.principal)
        return value
    }

    /// The append that a side record of this log remembers.
    public mutating func lastAppend(inSideRecord name: [UInt8], of record: Record) -> LastAppend? {
        guard
            var last = unsafe logSideRecord(named: name, of: record).flatMap(
                LastAppend.init(stored:))
        else {
            return nil
        }
        let log = unsafe Log(record)
        last.isLost = unsafe last.closes && !log.isClosed
        if unsafe last.end != log.end, unsafe last.end > log.start {
            let state = unsafe store.seek(log, to: .after(last.end)).state
            if state == .ahead || state == .gone { last.isLost = true }
        }
        return last
    }
}

extension DurableReply {
    /// The reply for an outcome that is an error.
    @unsafe public init(_ outcome: Outcome) {
        unsafe self.init(outcome.status, error: outcome.error)
        if status == .serviceUnavailable, error != nil { self = withField("Retry-After", "1") }
    }
}
