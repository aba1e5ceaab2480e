import Buffers
import Keyspace
import Safety
import Storage
import Synchronization
import Wire

/// The commands that change a stream, and XLEN. A stream is a log.
extension Call {
    // MARK: Finding

    /// It is safe because each call that reads its log needs an `unsafe` mark.
    @safe enum FoundStream {
        case log(Log)
        case missing
        /// The error has been written.
        case refused
    }

    @inline(__always)
    func lookStream(at place: Int) -> FoundStream {
        switch look(words[place]) {
        case .refused: return .refused
        case .missing: return .missing
        case .record(let record):
            if unsafe record.kind == .log { return unsafe .log(Log(record)) }
            out.writeError(RedisError.wrongType)
            return .refused
        }
    }

    /// The same for a command that may write. It is refused even where it would change nothing.
    func lookStreamToChange(at place: Int) -> FoundStream {
        guard mayOverwrite(words[place]) else {
            out.writeError(RedisError.noPermission)
            return .refused
        }
        return lookStream(at: place)
    }

    static var missingPage: StaticString {
        "TRYAGAIN a part of the stream has not reached this node yet"
    }

    /// The most deleted entries that a user's command passes in one search. Its streams share them.
    private static var holesMax: Int { 1_000_000 }

    /// A cursor for a reader that wants no entry beyond `bound`.
    func seek(_ log: Log, _ place: LogSeekTarget, bound: LogID? = nil) -> LogCursor {
        var cursor = unsafe store.seek(log, to: place)
        cursor.boundID = bound
        if context.caller.isOrdinaryUser {
            cursor.holesLeft =
                Self.holesMax / (facts.readsStreams ? max(1, words.count / 2 - 3) : 1)
        }
        return cursor
    }

    static func refusal(of cursor: LogCursor) -> StaticString {
        cursor.state == .paused
            ? "ERR too many deleted entries to skip: read from a later id, or use XTRIM"
            : missingPage
    }

    /// Whether a cursor found all that it looked for. If not, the reply is now an error.
    func isWhole(_ cursor: LogCursor) -> Bool {
        if cursor.state == .ready { return true }
        out.replaceReply(from: replyStart, withError: Self.refusal(of: cursor))
        return false
    }

    /// The first or the last entry, if any. nil: the error has been written.
    func outerEntry(of log: Log, isLast: Bool) -> LogEntry?? {
        var cursor = unsafe seek(log, isLast ? .end : .start)
        let entry = unsafe isLast ? store.previousEntry(&cursor) : store.nextEntry(&cursor)
        return isWhole(cursor) ? .some(entry) : .none
    }

    /// The entry with an id, if any. nil: the error has been written.
    ///
    /// A search walks through a page, which may have a thousand entries. So for rising ids it
    /// continues where `lastSearch` ended.
    func entry(_ id: LogID, of log: Log, _ lastSearch: inout LogCursor?) -> LogEntry?? {
        if let lastID = lastSearch?.boundID, id < lastID { lastSearch = nil }
        var cursor = unsafe lastSearch?.advancedWithinPage(to: id) ?? seek(log, .from(id))
        cursor.boundID = id
        lastSearch = cursor
        let entry = unsafe store.nextEntry(&cursor)
        return isWhole(cursor) ? .some(entry?.id == id ? entry : nil) : .none
    }

    /// nil: the error has been written.
    func counts(of log: Log) -> StreamCounts? {
        guard let first = unsafe outerEntry(of: log, isLast: false) else { return nil }
        return unsafe StreamCounts(
            length: Int64(log.count), added: Int64(clamping: log.addedCount),
            firstID: first?.id ?? .zero, lastID: log.lastID, deletedIDMax: log.deletedIDMax)
    }

    func streamLength() {
        switch lookStream(at: 1) {
        case .refused: break
        case .missing: out.writeInteger(0)
        case .log(let log): unsafe out.writeInteger(log.count)
        }
    }

    // MARK: Writing

    @inline(__always)
    func logWrite(at place: Int, creates: Bool = false) -> LogWrite {
        let key = words[place]
        var write = unsafe LogWrite(
            storeKey(key), by: context.caller.author,
            writableOwners: store.writeAccess(to: context.table, for: context.caller)
                .writableOwners(at: key))
        write.creates = creates
        return write
    }

    /// Holds the reply back until a write is durable. False: the write was refused, and the error has
    /// replaced the reply so far.
    @inline(__always)
    func isDone(_ reply: LogReply) -> Bool {
        guard case .done = reply.status else {
            refuse(log: reply.status)
            return false
        }
        if reply.position > 0 { store.revealedWrite = reply.position }
        return true
    }

    @inline(never)
    func refuse(log status: LogReply.Status) {
        let text: StaticString
        switch status {
        case .refused(let why): return refuse(why)
        case .done, .wrongKind: text = RedisError.wrongType
        case .closed: text = "ERR the stream is closed"
        case .missingPage: text = Self.missingPage
        case .idTooSmall:
            text =
                "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        case .notOwnRetention: text = "NOPERM only the stream's owner may loosen its retention"
        case .idsExhausted:
            text = "ERR The stream has exhausted the last possible ID, unable to add more items"
        }
        out.replaceReply(from: replyStart, withError: text)
    }

    /// XADD.
    func addEntry() {
        var trimming = Trimming()
        guard let idPlace = readTrimming(&trimming) else { return }
        let count = words.count - idPlace - 1
        if count < 0 { return out.wrongArity(.xadd) }
        guard let id = newID(at: idPlace), isSound(trimming) else { return }
        guard count > 0, count % 2 == 0 else { return out.wrongArity(.xadd) }
        if case .exactly(.zero) = id {
            return out.writeError("ERR The ID specified in XADD must be greater than 0-0")
        }
        var log: Log?
        switch lookStream(at: 1) {
        case .refused: return
        case .missing: if !trimming.creates { return out.writeNull() }
        case .log(let found): unsafe log = unsafe found
        }
        var bytes = 0
        for place in (idPlace + 1)..<words.count { bytes += words[place].count }
        guard bytes <= store.limits.valueBytesMax else {
            return out.writeError("ERR the fields of an entry must total at most --max-value bytes")
        }
        let room = unsafe scratch.value.reserve(EntryFields.bytesMax(count: count, bytes: bytes))
        let fields = unsafe EntryFields.write(count: count, to: room) {
            unsafe words[idPlace + 1 + $0].unsafeBuffer
        }
        var write = logWrite(at: 1, creates: true)
        if trimming.isAsked { write.trim = unsafe trim(trimming, of: log, adding: 1) }
        let reply = unsafe store.writeLog(write, UnwrittenLogEntry(fields, kind: .fields, id: id))
        guard isDone(reply) else { return }
        note(.xadd, words[1])
        // The entry is there, so its id is the reply even if the rest of a trim fails.
        if trimming.isAsked { _ = unsafe finishTrim(write, after: reply) }
        out.bulk(reply.lastID)
    }

    private func newID(at place: Int) -> UnwrittenLogEntry.ID? {
        if isWord(place, "*") { return .automatic }
        let word = words[place]
        if word.extracting(last: 2).equals("-*"),
            let ms = ScanCursor.number(word.extracting(droppingLast: 2))
        {
            return .within(ms: ms)
        }
        return id(at: place).map { .exactly($0) }
    }

    /// XDEL.
    func deleteEntries() {
        let found = lookStreamToChange(at: 1)
        if case .missing = found { return out.writeInteger(0) }
        guard case .log = found, let ids = ids(from: 2) else { return }
        // Each id changes a page and the head. The limit keeps the admin's longer commands possible.
        guard store.hasJournalCapacity(changes: 2 * min(ids.count, 5000) + 2) else {
            return refuse(.unwritable)
        }
        var deleted = 0
        for id in ids {
            let reply = unsafe store.deleteLogEntry(id, logWrite(at: 1))
            guard isDone(reply) else { return }
            if reply.hasDeleted { deleted += 1 }
        }
        if deleted > 0 { note(.xdel, words[1]) }
        out.writeInteger(deleted)
    }

    /// XSETID.
    func setStreamID() {
        guard let lastID = id(at: 2) else { return }
        var added: Int64?
        var deleted = LogID.zero
        for place in stride(from: 3, to: words.count, by: 2) {
            if place + 1 < words.count, isWord(place, "entriesadded") {
                guard let number = integer(at: place + 1) else { return }
                guard number >= 0 else {
                    return out.writeError("ERR entries_added must be positive")
                }
                added = number
            } else if place + 1 < words.count, isWord(place, "maxdeletedid") {
                guard let id = id(at: place + 1) else { return }
                guard id <= lastID else {
                    return refuseID("smaller than the provided max_deleted_entry_id")
                }
                deleted = id
            } else {
                return out.writeError(RedisError.syntax)
            }
        }
        let found = lookStreamToChange(at: 1)
        if case .missing = found { return out.writeError("ERR no such key") }
        guard case .log(let log) = found else { return }
        // If the last entry is deleted, the write itself compares the ids.
        var cursor = unsafe seek(log, .end, bound: .max)
        let last = unsafe store.previousEntry(&cursor)
        if unsafe lastID < log.deletedIDMax {
            return refuseID("smaller than current max_deleted_entry_id")
        }
        if let last, lastID < last.id { return refuseID("smaller than the target stream top item") }
        if let added, unsafe added < log.count {
            return out.writeError(
                "ERR The entries_added specified in XSETID is smaller than the target stream length"
            )
        }
        var write = logWrite(at: 1)
        write.lastID = lastID
        if let added { write.addedCount = .init(added) }
        if deleted != .zero { write.deletedIDMax = deleted }
        guard unsafe isDone(store.writeLog(write)) else { return }
        note(.xsetid, words[1])
        out.writeOK()
    }

    private func refuseID(_ why: StaticString) {
        out.beginError("ERR The ID specified in XSETID is ")
        out.writeRaw(why)
        out.endLine()
    }

    // MARK: Trimming

    /// The options of XADD and XTRIM.
    private struct Trimming {
        var length: Int?
        var firstID: LogID?
        var isRough = false
        var limit: Int?
        var creates = true

        var isAsked: Bool { length != nil || firstID != nil }
    }

    /// The most entries that `MINID ~` looks at, whatever LIMIT says.
    private static var countedEntriesMax: Int { 100_000 }

    /// A user's command stops after so many further writes, each of about a millisecond.
    private static var trimWritesMax: Int { 32 }

    /// XTRIM.
    func trimStream() {
        var trimming = Trimming()
        guard let end = readTrimming(&trimming) else { return }
        guard end == words.count else { return out.writeError(RedisError.syntax) }
        guard isSound(trimming) else { return }
        let found = lookStreamToChange(at: 1)
        if case .missing = found { return out.writeInteger(0) }
        guard case .log(let log) = found else { return }
        var write = logWrite(at: 1)
        write.trim = unsafe trim(trimming, of: log, adding: 0)
        guard write.trim != nil else { return out.writeInteger(0) }
        let (removed, last) = unsafe finishTrim(write, after: store.writeLog(write))
        if isDone(last) { out.writeInteger(removed) }
    }

    /// One write trims a few megabytes. This makes the others, and announces the event.
    @unsafe private func finishTrim(_ write: LogWrite, after first: LogReply) -> (
        removed: Int, LogReply
    ) {
        var reply = first
        var removed = first.removed
        for _ in 0..<(context.caller.isOrdinaryUser ? Self.trimWritesMax : .max) {
            guard reply.isTrimUnfinished else { break }
            reply = unsafe store.writeLog(write)
            removed += reply.removed
            store.revealedWrite = max(store.revealedWrite, reply.position)
            scratch.hasWorkedLong = true
        }
        if removed > 0 { note(.xtrim, words[1]) }
        return (removed, reply)
    }

    /// Reads options, and returns the index of the first word that is none.
    private func readTrimming(_ trimming: inout Trimming) -> Int? {
        var place = 2
        while place < words.count, !isWord(place, "*") {
            let more = words.count - place - 1
            let isLength = isWord(place, "maxlen")
            if more > 0, isLength || isWord(place, "minid") {
                guard !trimming.isAsked else {
                    return failed(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                    )
                }
                place += 1
                trimming.isRough = more > 1 && isWord(place, "~")
                if trimming.isRough || more > 1 && isWord(place, "=") { place += 1 }
                if isLength {
                    guard let length = integer(at: place) else { return nil }
                    guard length >= 0 else {
                        return failed("ERR The MAXLEN argument must be >= 0.")
                    }
                    trimming.length = Int(length)
                } else {
                    guard let id = id(at: place) else { return nil }
                    trimming.firstID = id
                }
            } else if more > 0, isWord(place, "limit") {
                place += 1
                guard let limit = integer(at: place) else { return nil }
                guard limit >= 0 else { return failed("ERR The LIMIT argument must be >= 0.") }
                trimming.limit = Int(limit)
            } else if facts.command == .xadd, isWord(place, "nomkstream") {
                trimming.creates = false
            } else {
                break
            }
            place += 1
        }
        return place
    }

    /// Whether the options go together. If not, the error has been written.
    private func isSound(_ trimming: Trimming) -> Bool {
        if !trimming.isAsked, trimming.limit ?? 0 > 0 {
            out.writeError(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
        } else if !trimming.isAsked, facts.command == .xtrim {
            out.writeError("ERR syntax error, XTRIM must be called with a trimming strategy")
        } else if trimming.limit != nil, !trimming.isRough {
            out.writeError("ERR syntax error, LIMIT cannot be used without the special ~ option")
        } else {
            return true
        }
        return false
    }

    /// What to drop after `adding` more entries; nil: nothing. With `~`, entries go in runs of
    /// `stream-node-max-entries`, so most appends drop nothing.
    private func trim(_ trimming: Trimming, of log: Log?, adding: Int) -> LogTrim? {
        guard trimming.isRough else {
            if let length = trimming.length { return LogTrim(count: length) }
            return trimming.firstID.map { LogTrim(before: $0) }
        }
        let tuned = store.shared.streamTrimStep.load(ordering: .relaxed)
        let step = min(max(1, tuned), Self.countedEntriesMax)
        let limit = trimming.limit == 0 ? .max : trimming.limit ?? 100 * step
        let count = unsafe (log?.count ?? 0) + adding
        var excess = count - (trimming.length ?? count)
        if let firstID = trimming.firstID, let log = unsafe log {
            var cursor = unsafe seek(log, .start, bound: firstID)
            cursor.holesLeft = LogCursor.holesPerStep
            while excess < min(limit, Self.countedEntriesMax),
                let entry = unsafe store.nextEntry(&cursor),
                entry.id < firstID
            {
                excess += 1
            }
            // The deleted entries go too, so that the next command does not pass them again.
            if cursor.state == .paused { return LogTrim(count: count - excess) }
        }
        excess = min(excess, limit)
        if excess > 0, excess < count {
            let gone =
                unsafe log.map { unsafe max(0, Int(clamping: $0.addedCount) - $0.count) } ?? 0
            excess -= (gone % step + excess) % step
        }
        return excess > 0 ? LogTrim(count: count - excess) : nil
    }
}
