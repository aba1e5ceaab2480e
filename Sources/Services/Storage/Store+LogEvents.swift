import Keyspace
import Safety
import Wire

/// Records what a change has added to a log. Short entries become events, which readers that are up
/// to date get as they are. For all else, readers are woken and read on from their offsets.
///
/// An inbox also records its marks and removals, for the subscribers that want states.
extension Store {
    /// The most entries of one change that become events, and the longest of them. With all its
    /// escapes, such an event still fits a message between shards.
    private static var eventsPerChangeMax: Int { 16 }
    private static var eventEntryBytesMax: Int { 1536 }

    @unsafe @inline(never)
    mutating func recordLogEvents(
        for change: Change, hash: UInt64, interest: InterestIndex.Interest
    ) {
        ensureTableIsKnown(change.table)
        let table = unsafe tableName(change.table)
        let key = unsafe change.record.key
        if !events.deferred.isEmpty {
            _ = unsafe events.deferred.remove(hash: hash, key: key.bytes)
        }
        let log = unsafe Log(change.record)
        let before = unsafe keyspace.logState(before: change)
        let closes = unsafe log.isClosed && !before.wasClosed
        let summary = unsafe isInbox(log, in: change.table) ? log.summary : nil
        // A replacement explains one step of the revision.
        var explainedCount = before.changeCount
        var offset = before.end
        if unsafe offset != log.end, events.recent.bytes <= DeferredEvents.backlogBytesMax {
            var cursor = unsafe keyspace.seek(log, to: .after(offset))
            for _ in 0..<Self.eventsPerChangeMax {
                guard let entry = unsafe keyspace.nextEntry(&cursor),
                    unsafe entry.bytes.count <= Self.eventEntryBytesMax
                else { break }
                let text = unsafe LogEventText(
                    LogEventHead(.appended, before: offset, after: entry.offset), table: table,
                    key: key, entry: visibleEntry(entry, in: change.table), isJSON: log.holdsJSON)
                let trailer =
                    summary == nil ? InboxFields() : InboxFields(of: entry, summary: summary)
                unsafe recordLogEvent(
                    text, trailer: trailer, of: change, hash: hash, interest: interest)
                if entry.replaced != nil { explainedCount &+= 1 }
                offset = entry.offset
            }
        }
        if let summary, unsafe explainedCount != log.changeCount, unsafe offset == log.end {
            unsafe recordStateEvent(summary, at: offset, of: change, hash: hash, interest: interest)
        }
        guard unsafe offset != log.end || closes else { return }
        let logHead = unsafe LogEventHead(offset == log.end ? .closed : .wake, at: offset)
        unsafe recordLogEvent(
            unsafe LogEventText(logHead, table: table, key: key), of: change, hash: hash,
            interest: interest)
        guard logHead.kind == .wake else { return }
        unsafe events.interest.markUnrecorded(
            in: change.table, hash: hash, key: key.bytes, seq: events.recent.lastSeq)
    }

    /// Records `marked` or `removed`. For any other change of the revision, it records `following`.
    @unsafe @inline(never)
    private mutating func recordStateEvent(
        _ summary: InboxSummary, at end: LogOffset, of change: Change, hash: UInt64,
        interest: InterestIndex.Interest
    ) {
        let notice = unsafe keyspace.notice(of: change)
        let (kind, state): (LogEventHead.Kind, EntryState?) =
            switch notice {
            case .marked(let mark): (.marked, mark.state)
            case .removed: (.removed, nil)
            case nil: (.following, nil)
            }
        var text = unsafe LogEventText(
            LogEventHead(kind, at: end), table: tableName(change.table), key: change.record.key)
        text.fields = InboxFields(state: state, summary: summary)
        guard let notice else {
            return unsafe recordLogEvent(text, of: change, hash: hash, interest: interest)
        }
        let json = unsafe text.json(of: notice)
        unsafe recordLogEvent(
            text.logHead, textBytes: json.count, of: change, hash: hash, interest: interest
        ) { $0.write(json.bytes) }
    }

    @unsafe private mutating func recordLogEvent(
        _ text: LogEventText, trailer: InboxFields = InboxFields(), of change: Change, hash: UInt64,
        interest: InterestIndex.Interest
    ) {
        var logHead = text.logHead
        logHead.trailerBytes = UInt8(trailer.byteCount)
        let textBytes = unsafe text.byteCount + Int(logHead.trailerBytes)
        unsafe recordLogEvent(
            logHead, textBytes: textBytes, of: change, hash: hash, interest: interest
        ) { writer in
            unsafe text.write(into: &writer)
            trailer.write(into: &writer)
        }
    }

    @unsafe @inline(always)
    private mutating func recordLogEvent(
        _ logHead: LogEventHead, textBytes: Int, of change: Change, hash: UInt64,
        interest: InterestIndex.Interest, writeText: (inout ByteWriter) -> Void
    ) {
        let key = unsafe change.record.key
        let textCount = LogEventHead.byteCount + textBytes
        let memory = unsafe events.recent.append(
            RecentChanges.Entry(
                .updated, stamp: change.stamp, position: change.position, hash: hash,
                table: change.table, owner: change.record.owner, interest: interest.shards,
                atNs: turn.startNs, keyCount: key.count, textCount: textCount))
        var writer = unsafe ByteWriter(
            memory.assumingMemoryBound(to: UInt8.self), capacity: key.count + textCount)
        unsafe writer.write(key)
        logHead.write(into: &writer)
        writeText(&writer)
    }
}
