import Buffers
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// Lets the pages of a log's readers share their bytes.
///
/// Each reader still walks over its entries in the log, and takes a run only if that has exactly
/// these entries. So no trim or deletion has to tell the runs. A reader may begin in the middle of
/// a run, and so joins the readers that are a little behind it.
enum EntryRuns {
    /// A reader that needs less than this part of a run gets a copy, and does not keep all of it.
    private static let copiedRunDivisor = 8

    /// Begins a page with a run, if the next entry fits one. True: the page must end after it.
    static func addRun(
        _ framing: EntryRun.Framing, of log: Log, topic: Topic, cursor: inout LogCursor,
        to page: inout EventPage, on shard: inout Shard
    ) -> Bool {
        let name = unsafe EntryRun.Name(
            hash: topic.hash, table: topic.table, isJSON: log.holdsJSON, framing: framing)
        var ahead = cursor
        guard let first = unsafe nextRunEntry(at: &ahead, of: log, framing: framing, on: &shard)
        else {
            return false
        }
        if let cached = unsafe shard[.live].runs.findRun(
            named: name, containing: first.offset, logEnd: log.end),
            let start = unsafe skipRun(cached, from: first.offset, cursor: &cursor, on: &shard)
        {
            if cached.count - start < cached.count / copiedRunDivisor,
                let rest = sharedCopy(of: cached.span.extracting(start...), on: &shard)
            {
                page.add(run: rest, from: 0, of: topic)
            } else {
                page.add(run: cached, from: start, of: topic)
            }
        } else {
            guard
                let made = unsafe makeRun(name, of: log, topic: topic, cursor: &cursor, on: &shard)
            else {
                return false
            }
            unsafe shard[.live].runs.add(
                made, named: name, offsets: first.offset...cursor.offset, logEnd: log.end)
            page.add(run: made, from: 0, of: topic)
        }
        ahead = cursor
        return unsafe nextRunEntry(at: &ahead, of: log, framing: framing, on: &shard) != nil
    }

    /// If entries have no ids, the log's last one is in no run: it carries the stream's position.
    private static func nextRunEntry(
        at cursor: inout LogCursor, of log: Log, framing: EntryRun.Framing, on shard: inout Shard
    ) -> LogEntry? {
        guard let entry = unsafe shard.store.keyspace.nextEntry(&cursor) else { return nil }
        return unsafe framing.logName == nil && entry.offset == log.end ? nil : entry
    }

    /// Moves the cursor to the run's end, and returns where the entry at `offset` begins in its
    /// bytes. nil: the log has other entries now.
    @unsafe private static func skipRun(
        _ bytes: SharedBytes, from offset: LogOffset, cursor: inout LogCursor,
        on shard: inout Shard
    ) -> Int? {
        guard let run = bytes.source as? EntryRun,
            let first = run.marks.firstIndex(where: { $0.offset == offset })
        else { return nil }
        var ahead = cursor
        for mark in run.marks[first...] {
            guard let entry = unsafe shard.store.keyspace.nextEntry(&ahead),
                entry.offset == mark.offset,
                unsafe entry.bytes.count == mark.entryBytes
            else { return nil }
        }
        cursor = ahead
        return run.marks[first].start
    }

    /// Frames as many entries as fit one send. nil: memory is short, or the first entry is long, and
    /// so is shared by itself.
    private static func makeRun(
        _ name: EntryRun.Name, of log: Log, topic: Topic, cursor: inout LogCursor,
        on shard: inout Shard
    ) -> SharedBytes? {
        ByteWriter.withScratch(capacity: StreamOutput.batchBytesMax) { writer -> SharedBytes? in
            var marks: [EntryRun.Mark] = []
            var ahead = cursor
            var end = cursor
            while let entry = unsafe nextRunEntry(
                at: &ahead, of: log, framing: name.framing, on: &shard)
            {
                let entryBytes = unsafe entry.bytes.count
                guard entryBytes <= ReplyMemory.inlineBytesMax else { break }
                let text = unsafe LogEventText(
                    LogEventHead(.appended, at: entry.offset),
                    table: shard.store.tableName(topic.table),
                    key: topic.key.bytes.unsafeBuffer, entry: entry, isJSON: name.isJSON)
                let count = unsafe text.byteCount
                guard writer.hasCapacity(count + EntryRun.Framing.bytesMax) else { break }
                marks.append(
                    EntryRun.Mark(offset: entry.offset, entryBytes: entryBytes, start: writer.count)
                )
                unsafe name.framing.write(text, count: count, into: &writer)
                end = ahead
            }
            guard !marks.isEmpty else { return nil }
            let held = HeldBytes(countedIn: shard.clientMemory, for: shard.replyMemory.tenant)
            guard let run = EntryRun(marks, heldBy: held),
                let bytes = sharedCopy(of: writer.bytes(), on: &shard)
            else { return nil }
            bytes.source = run
            cursor = end
            return bytes
        }
    }

    private static func sharedCopy(of bytes: RawSpan, on shard: inout Shard) -> SharedBytes? {
        SharedBytes.make(bytes.count, countedIn: shard.clientMemory, for: shard.replyMemory.tenant)
        {
            $0.write(bytes)
        }
    }
}
