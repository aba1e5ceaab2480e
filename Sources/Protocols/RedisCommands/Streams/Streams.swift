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
    func lookUpStream(at index: Int) -> FoundStream {
        switch lookUp(arguments[index]) {
        case .refused: return .refused
        case .missing: return .missing
        case .record(let record):
            if unsafe record.kind == .log { return unsafe .log(Log(record)) }
            out.writeError(RedisError.wrongType)
            return .refused
        }
    }

    /// The same for a command that may write. It is refused even where it would change nothing.
    func lookUpStreamForWrite(at index: Int) -> FoundStream {
        guard mayOverwrite(arguments[index]) else {
            out.writeError(RedisError.noPermission)
            return .refused
        }
        return lookUpStream(at: index)
    }

    static var missingPage: StaticString {
        "TRYAGAIN a part of the stream has not reached this node yet"
    }

    /// The most deleted entries that a user's command skips in one search. Its streams share them.
    private static var holesMax: Int { 1_000_000 }

    /// A cursor for a reader that wants no entry beyond `bound`.
    func makeCursor(_ log: Log, at position: LogSeekTarget, bound: LogID? = nil) -> LogCursor {
        var cursor = unsafe store.keyspace.seek(log, to: position)
        cursor.boundID = bound
        if context.caller.isOrdinaryUser {
            cursor.holesLeft =
                Self.holesMax / (metadata.readsStreams ? max(1, arguments.count / 2 - 3) : 1)
        }
        return cursor
    }

    static func refusal(of cursor: LogCursor) -> StaticString {
        cursor.state == .paused
            ? "ERR too many deleted entries to skip: read from a later id, or use XTRIM"
            : missingPage
    }

    /// Whether a cursor found all that it looked for. If not, the reply is now an error.
    func checkCursorComplete(_ cursor: LogCursor) -> Bool {
        if cursor.state == .ready { return true }
        out.replaceReply(from: replyStart, withError: Self.refusal(of: cursor))
        return false
    }

    /// The first or the last entry, if any. nil: the error has been written.
    func firstOrLastEntry(of log: Log, isLast: Bool) -> LogEntry?? {
        var cursor = unsafe makeCursor(log, at: isLast ? .end : .start)
        let entry =
            unsafe isLast
            ? store.keyspace.previousEntry(&cursor) : store.keyspace.nextEntry(&cursor)
        return checkCursorComplete(cursor) ? .some(entry) : .none
    }

    /// The entry with an id, if any. nil: the error has been written.
    ///
    /// A search walks through a page, which may have a thousand entries. So for rising ids it
    /// continues where `lastSearch` ended.
    func findEntry(_ id: LogID, of log: Log, lastSearch: inout LogCursor?) -> LogEntry?? {
        if let lastID = lastSearch?.boundID, id < lastID { lastSearch = nil }
        var cursor = unsafe lastSearch?.advancedWithinPage(to: id) ?? makeCursor(log, at: .from(id))
        cursor.boundID = id
        lastSearch = cursor
        let entry = unsafe store.keyspace.nextEntry(&cursor)
        return checkCursorComplete(cursor) ? .some(entry?.id == id ? entry : nil) : .none
    }

    /// nil: the error has been written.
    func streamCounts(of log: Log) -> StreamCounts? {
        guard let first = unsafe firstOrLastEntry(of: log, isLast: false) else { return nil }
        return unsafe StreamCounts(
            length: Int64(log.count), added: Int64(clamping: log.addedCount),
            firstID: first?.id ?? .zero, lastID: log.lastID, deletedIDMax: log.deletedIDMax)
    }

    func replyWithStreamLength() {
        switch lookUpStream(at: 1) {
        case .refused: break
        case .missing: out.writeInteger(0)
        case .log(let log): unsafe out.writeInteger(log.count)
        }
    }

    // MARK: Writing

    @inline(__always)
    func makeLogWrite(keyAt index: Int, creates: Bool = false) -> LogWrite {
        let key = arguments[index]
        var write = unsafe LogWrite(
            makeStoreKey(key), by: context.caller.author,
            writableOwners: store.writeAccess(to: context.table, for: context.caller)
                .writableOwners(at: key))
        write.creates = creates
        return write
    }

    /// Holds the reply back until a write is durable. False: the write was refused, and the error has
    /// replaced the reply so far.
    @inline(__always)
    func checkLogWrite(_ reply: LogReply) -> Bool {
        guard case .done = reply.status else {
            refuseLogWrite(reply.status)
            return false
        }
        if reply.position > 0 { store.commitPoint.reveal(upTo: reply.position) }
        return true
    }

    @inline(never)
    func refuseLogWrite(_ status: LogReply.Status) {
        let text: StaticString
        switch status {
        case .refused(let reason): return refuseWrite(reason)
        case .done, .wrongKind, .notAnInbox, .inboxInDatabase: text = RedisError.wrongType
        case .tooLargeToRewrite:
            text =
                "ERR the stream has keep and over 2 MiB, so it can't free deleted entries: trim it"
        case .rewritePostponed:
            text = "TRYAGAIN the stream must first free its deleted entries: repeat this command"
        case .closed: text = "ERR the stream is closed"
        case .missingPage: text = Self.missingPage
        case .idTooSmall, .timeTooEarly, .timeInFuture:
            text =
                "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        case .notOwnRetention: text = "NOPERM only the stream's owner may loosen its retention"
        case .idsExhausted:
            text = "ERR The stream has exhausted the last possible ID, unable to add more items"
        }
        out.replaceReply(from: replyStart, withError: text)
    }

    /// XADD.
    func addStreamEntry() {
        var options = TrimOptions()
        guard let idIndex = parseTrimOptions(&options) else { return }
        let count = arguments.count - idIndex - 1
        if count < 0 { return out.writeWrongArityError(.xadd) }
        guard let id = parseNewEntryID(at: idIndex), validateTrimOptions(options) else { return }
        guard count > 0, count % 2 == 0 else { return out.writeWrongArityError(.xadd) }
        if case .exactly(.zero) = id {
            return out.writeError("ERR The ID specified in XADD must be greater than 0-0")
        }
        var log: Log?
        switch lookUpStream(at: 1) {
        case .refused: return
        case .missing: if !options.creates { return out.writeNull() }
        case .log(let found): unsafe log = unsafe found
        }
        var bytes = 0
        for index in (idIndex + 1)..<arguments.count { bytes += arguments[index].count }
        guard bytes <= store.limits.valueBytesMax else {
            return out.writeError("ERR the fields of an entry must total at most --max-value bytes")
        }
        let buffer = unsafe scratch.value.reserve(EntryFields.bytesMax(count: count, bytes: bytes))
        let fields = unsafe EntryFields.write(count: count, to: buffer) {
            unsafe arguments[idIndex + 1 + $0].unsafeBuffer
        }
        var write = makeLogWrite(keyAt: 1, creates: true)
        if options.isRequested { write.trim = unsafe makeLogTrim(options, of: log, adding: 1) }
        let reply = unsafe store.writeLog(write, UnwrittenLogEntry(fields, kind: .fields, id: id))
        guard checkLogWrite(reply) else { return }
        emitEvent(.xadd, key: arguments[1])
        // The entry is there, so its id is the reply even if the rest of a trim fails.
        if options.isRequested { _ = unsafe finishTrim(write, after: reply) }
        out.writeBulk(reply.lastID)
    }

    private func parseNewEntryID(at index: Int) -> UnwrittenLogEntry.ID? {
        if isOption(at: index, "*") { return .automatic }
        let argument = arguments[index]
        if argument.extracting(last: 2).equals("-*"),
            let ms = ScanCursor.parseUnsigned(argument.extracting(droppingLast: 2))
        {
            return .within(ms: ms)
        }
        return parseStreamID(at: index).map { .exactly($0) }
    }

    /// XDEL.
    func deleteStreamEntries() {
        let found = lookUpStreamForWrite(at: 1)
        if case .missing = found { return out.writeInteger(0) }
        guard case .log = found, let ids = parseStreamIDs(from: 2) else { return }
        // Each id changes a page and the head. The limit keeps the admin's longer commands possible.
        guard store.hasJournalCapacity(changes: 2 * min(ids.count, 5000) + 2) else {
            return refuseWrite(.unwritable)
        }
        var deleted = 0
        for id in ids {
            let reply = unsafe store.deleteLogEntry(id, makeLogWrite(keyAt: 1))
            guard checkLogWrite(reply) else { return }
            if reply.hasDeleted { deleted += 1 }
        }
        if deleted > 0 { emitEvent(.xdel, key: arguments[1]) }
        out.writeInteger(deleted)
    }

    /// XSETID.
    func setLastStreamID() {
        guard let lastID = parseStreamID(at: 2) else { return }
        var added: Int64?
        var deleted = LogID.zero
        for index in stride(from: 3, to: arguments.count, by: 2) {
            if index + 1 < arguments.count, isOption(at: index, "entriesadded") {
                guard let number = parseInteger(at: index + 1) else { return }
                guard number >= 0 else {
                    return out.writeError("ERR entries_added must be positive")
                }
                added = number
            } else if index + 1 < arguments.count, isOption(at: index, "maxdeletedid") {
                guard let id = parseStreamID(at: index + 1) else { return }
                guard id <= lastID else {
                    return refuseSetID("smaller than the provided max_deleted_entry_id")
                }
                deleted = id
            } else {
                return out.writeError(RedisError.syntax)
            }
        }
        let found = lookUpStreamForWrite(at: 1)
        if case .missing = found { return out.writeError("ERR no such key") }
        guard case .log(let log) = found else { return }
        // If the last entry is deleted, the write itself compares the ids.
        var cursor = unsafe makeCursor(log, at: .end, bound: .max)
        let last = unsafe store.keyspace.previousEntry(&cursor)
        if unsafe lastID < log.deletedIDMax {
            return refuseSetID("smaller than current max_deleted_entry_id")
        }
        if let last, lastID < last.id {
            return refuseSetID("smaller than the target stream top item")
        }
        if let added, unsafe added < log.count {
            return out.writeError(
                "ERR The entries_added specified in XSETID is smaller than the target stream length"
            )
        }
        var write = makeLogWrite(keyAt: 1)
        write.lastID = lastID
        if let added { write.addedCount = .init(added) }
        if deleted != .zero { write.deletedIDMax = deleted }
        guard unsafe checkLogWrite(store.writeLog(write)) else { return }
        emitEvent(.xsetid, key: arguments[1])
        out.writeOK()
    }

    private func refuseSetID(_ reason: StaticString) {
        out.beginError("ERR The ID specified in XSETID is ")
        out.writeRaw(reason)
        out.endLine()
    }

    // MARK: Trimming

    /// The options of XADD and XTRIM.
    private struct TrimOptions {
        var length: Int?
        var firstID: LogID?
        var isApproximate = false
        var limit: Int?
        var creates = true

        var isRequested: Bool { length != nil || firstID != nil }
    }

    /// The most entries that `MINID ~` looks at, whatever LIMIT says.
    private static var countedEntriesMax: Int { 100_000 }

    /// A user's command stops after so many further writes, each of about a millisecond.
    private static var trimWritesMax: Int { 32 }

    /// XTRIM.
    func trimStream() {
        var options = TrimOptions()
        guard let end = parseTrimOptions(&options) else { return }
        guard end == arguments.count else { return out.writeError(RedisError.syntax) }
        guard validateTrimOptions(options) else { return }
        let found = lookUpStreamForWrite(at: 1)
        if case .missing = found { return out.writeInteger(0) }
        guard case .log(let log) = found else { return }
        var write = makeLogWrite(keyAt: 1)
        write.trim = unsafe makeLogTrim(options, of: log, adding: 0)
        guard write.trim != nil else { return out.writeInteger(0) }
        let (removed, last) = unsafe finishTrim(write, after: store.writeLog(write))
        if checkLogWrite(last) { out.writeInteger(removed) }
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
            store.commitPoint.reveal(upTo: max(store.commitPoint.revealed, reply.position))
            scratch.hasWorkedLong = true
        }
        if removed > 0 { emitEvent(.xtrim, key: arguments[1]) }
        return (removed, reply)
    }

    /// Parses the options, and returns the index of the first argument that is not an option.
    private func parseTrimOptions(_ options: inout TrimOptions) -> Int? {
        var index = 2
        while index < arguments.count, !isOption(at: index, "*") {
            let more = arguments.count - index - 1
            let isLength = isOption(at: index, "maxlen")
            if more > 0, isLength || isOption(at: index, "minid") {
                guard !options.isRequested else {
                    return fail(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
                    )
                }
                index += 1
                options.isApproximate = more > 1 && isOption(at: index, "~")
                if options.isApproximate || more > 1 && isOption(at: index, "=") { index += 1 }
                if isLength {
                    guard let length = parseInteger(at: index) else { return nil }
                    guard length >= 0 else {
                        return fail("ERR The MAXLEN argument must be >= 0.")
                    }
                    options.length = Int(length)
                } else {
                    guard let id = parseStreamID(at: index) else { return nil }
                    options.firstID = id
                }
            } else if more > 0, isOption(at: index, "limit") {
                index += 1
                guard let limit = parseInteger(at: index) else { return nil }
                guard limit >= 0 else { return fail("ERR The LIMIT argument must be >= 0.") }
                options.limit = Int(limit)
            } else if metadata.command == .xadd, isOption(at: index, "nomkstream") {
                options.creates = false
            } else {
                break
            }
            index += 1
        }
        return index
    }

    /// Whether the options go together. If not, the error has been written.
    private func validateTrimOptions(_ options: TrimOptions) -> Bool {
        if !options.isRequested, options.limit ?? 0 > 0 {
            out.writeError(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
        } else if !options.isRequested, metadata.command == .xtrim {
            out.writeError("ERR syntax error, XTRIM must be called with a trimming strategy")
        } else if options.limit != nil, !options.isApproximate {
            out.writeError("ERR syntax error, LIMIT cannot be used without the special ~ option")
        } else {
            return true
        }
        return false
    }

    /// What to drop after `adding` more entries; nil: nothing. With `~`, entries go in runs of
    /// `stream-node-max-entries`, so most appends drop nothing.
    private func makeLogTrim(_ options: TrimOptions, of log: Log?, adding: Int) -> LogTrim? {
        guard options.isApproximate else {
            if let length = options.length { return LogTrim(count: length) }
            return options.firstID.map { LogTrim(before: $0) }
        }
        let tuned = store.shared.streamTrimStep.load(ordering: .relaxed)
        let step = min(max(1, tuned), Self.countedEntriesMax)
        let limit = options.limit == 0 ? .max : options.limit ?? 100 * step
        let count = unsafe (log?.count ?? 0) + adding
        var excess = count - (options.length ?? count)
        if let firstID = options.firstID, let log = unsafe log {
            var cursor = unsafe makeCursor(log, at: .start, bound: firstID)
            cursor.holesLeft = LogCursor.holesPerStep
            while excess < min(limit, Self.countedEntriesMax),
                let entry = unsafe store.keyspace.nextEntry(&cursor),
                entry.id < firstID
            {
                excess += 1
            }
            // The deleted entries go too, so that the next command does not skip them again.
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
