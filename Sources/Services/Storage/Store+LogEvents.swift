import Keyspace
import Wire

/// Records what a change has added to a log. Short entries become events, which readers that are up
/// to date get as they are. For all else, readers are woken and read on from their offsets.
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
        var offset = before.end
        if unsafe offset != log.end, events.recent.bytes <= DeferredEvents.backlogBytesMax {
            var cursor = unsafe seek(log, to: .after(offset))
            for _ in 0..<Self.eventsPerChangeMax {
                guard let entry = unsafe nextEntry(&cursor),
                    unsafe entry.bytes.count <= Self.eventEntryBytesMax
                else { break }
                let text = unsafe LogEventText(
                    LogEventHead(.appended, before: offset, after: entry.offset), table: table,
                    key: key,
                    entry: entry, isJSON: log.holdsJSON)
                unsafe recordLogEvent(text, of: change, hash: hash, interest: interest)
                offset = entry.offset
            }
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

    @unsafe private mutating func recordLogEvent(
        _ text: LogEventText, of change: Change, hash: UInt64, interest: InterestIndex.Interest
    ) {
        let key = unsafe change.record.key
        let textCount = unsafe LogEventHead.byteCount + text.byteCount
        let memory = unsafe events.recent.append(
            RecentChanges.Entry(
                .updated, stamp: change.stamp, position: change.position, hash: hash,
                table: change.table, owner: change.record.owner, interest: interest.shards,
                atNs: turnStartNs, keyCount: key.count, textCount: textCount))
        var writer = unsafe ByteWriter(
            memory.assumingMemoryBound(to: UInt8.self), capacity: key.count + textCount)
        unsafe writer.write(key)
        text.logHead.write(into: &writer)
        unsafe text.write(into: &writer)
    }
}
