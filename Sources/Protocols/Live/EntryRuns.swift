import Buffers
import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// Lets the pages of a log's readers share their bytes. It finds the runs of a shard's logs that
/// some reader still has to send, and keeps none alive.
///
/// Each reader still walks over its entries in the log, and takes a run only if that has exactly
/// these entries. So no trim or deletion has to tell the runs. A reader may begin in the middle of
/// a run, and so joins the readers that are a little behind it.
struct EntryRuns {
    private struct CachedRun {
        let name: EntryRun.Name
        let offsets: ClosedRange<LogOffset>
        /// Of a short run: the log's end when it was made.
        let logEnd: LogOffset?
        weak let bytes: SharedBytes?
    }

    /// Each request for a page searches them all.
    private static let countMax = 128
    /// Once its log has grown, a shorter run is not worth a send of its own.
    private static let shortBytesMax = 8 * 1024
    /// A reader that needs less than this part of a run gets a copy, and does not keep all of it.
    private static let copiedRunDivisor = 8

    private var runs: [CachedRun] = []

    /// Begins a page with a run, if the next entry fits one. True: the page must end after it.
    mutating func addRun(
        _ framing: EntryRun.Framing, of log: Log, for request: PageRequest,
        at cursor: inout LogCursor, to page: inout EventPage, in store: inout Store
    ) -> Bool {
        let topic = request.topic
        let name = unsafe EntryRun.Name(
            hash: topic.hash, table: topic.table, isJSON: log.holdsJSON, framing: framing)
        var ahead = cursor
        guard let first = unsafe nextEntry(at: &ahead, of: log, framing: framing, in: &store) else {
            return false
        }
        if let cached = unsafe findRun(named: name, containing: first.offset, logEnd: log.end),
            let start = unsafe skipRun(cached, from: first.offset, cursor: &cursor, in: &store)
        {
            if cached.count - start < cached.count / Self.copiedRunDivisor,
                let rest = sharedCopy(of: cached.span.extracting(start...), for: request, in: store)
            {
                page.add(run: rest, from: 0, of: topic)
            } else {
                page.add(run: cached, from: start, of: topic)
            }
        } else {
            guard let made = unsafe makeRun(name, of: log, for: request, at: &cursor, in: &store)
            else { return false }
            unsafe add(made, named: name, offsets: first.offset...cursor.offset, logEnd: log.end)
            page.add(run: made, from: 0, of: topic)
        }
        ahead = cursor
        return unsafe nextEntry(at: &ahead, of: log, framing: framing, in: &store) != nil
    }

    /// The newest run that may have the entry at `offset`.
    private func findRun(named name: EntryRun.Name, containing offset: LogOffset, logEnd: LogOffset)
        -> SharedBytes?
    {
        for index in runs.indices.reversed()
        where runs[index].name == name && runs[index].offsets.contains(offset) {
            if runs[index].logEnd ?? logEnd == logEnd, let bytes = runs[index].bytes {
                return bytes
            }
        }
        return nil
    }

    private mutating func add(
        _ bytes: SharedBytes, named name: EntryRun.Name, offsets: ClosedRange<LogOffset>,
        logEnd: LogOffset
    ) {
        if runs.count == Self.countMax {
            runs.removeAll { $0.bytes == nil }
            runs.removeFirst(max(0, runs.count - Self.countMax / 4 * 3))
        }
        let isShort = bytes.count <= Self.shortBytesMax
        runs.append(
            CachedRun(name: name, offsets: offsets, logEnd: isShort ? logEnd : nil, bytes: bytes))
    }

    /// If entries have no ids, the log's last one is in no run: it carries the stream's position.
    private func nextEntry(
        at cursor: inout LogCursor, of log: Log, framing: EntryRun.Framing, in store: inout Store
    ) -> LogEntry? {
        guard let entry = unsafe store.keyspace.nextEntry(&cursor) else { return nil }
        return unsafe framing.logName == nil && entry.offset == log.end ? nil : entry
    }

    /// Moves the cursor to the run's end, and returns where the entry at `offset` begins in its
    /// bytes. nil: the log has other entries now.
    @unsafe private func skipRun(
        _ bytes: SharedBytes, from offset: LogOffset, cursor: inout LogCursor, in store: inout Store
    ) -> Int? {
        guard let run = bytes.source as? EntryRun,
            let first = run.marks.firstIndex(where: { $0.offset == offset })
        else { return nil }
        var ahead = cursor
        for mark in run.marks[first...] {
            guard let entry = unsafe store.keyspace.nextEntry(&ahead), entry.offset == mark.offset,
                unsafe entry.bytes.count == mark.entryBytes
            else { return nil }
        }
        cursor = ahead
        return run.marks[first].start
    }

    /// Frames as many entries as fit one send. nil: memory is short, or the first entry is long, and
    /// so is shared by itself.
    private func makeRun(
        _ name: EntryRun.Name, of log: Log, for request: PageRequest, at cursor: inout LogCursor,
        in store: inout Store
    ) -> SharedBytes? {
        ByteWriter.withScratch(capacity: Pieces.batchBytesMax) { writer -> SharedBytes? in
            var marks: [EntryRun.Mark] = []
            var ahead = cursor
            var end = cursor
            while let entry = unsafe nextEntry(
                at: &ahead, of: log, framing: name.framing, in: &store)
            {
                let entryBytes = unsafe entry.bytes.count
                guard entryBytes <= ReplyMemory.inlineBytesMax else { break }
                let text = unsafe LogEventText(
                    LogEventHead(.appended, at: entry.offset), table: store.tableName(name.table),
                    key: request.topic.key.bytes.unsafeBuffer,
                    entry: store.visibleEntry(entry, in: name.table), isJSON: name.isJSON)
                let count = unsafe text.byteCount
                guard writer.hasCapacity(count + EntryRun.Framing.bytesMax) else { break }
                marks.append(
                    .init(offset: entry.offset, entryBytes: entryBytes, start: writer.count))
                unsafe name.framing.write(text, count: count, into: &writer)
                end = ahead
            }
            guard !marks.isEmpty else { return nil }
            let held = HeldBytes(countedIn: store.replyMemory.client, for: request.head.tenant)
            guard let run = EntryRun(marks, heldBy: held),
                let bytes = sharedCopy(of: writer.bytes(), for: request, in: store)
            else { return nil }
            bytes.source = run
            cursor = end
            return bytes
        }
    }

    private func sharedCopy(of bytes: RawSpan, for request: PageRequest, in store: borrowing Store)
        -> SharedBytes?
    {
        let memory = store.replyMemory.client
        return .make(bytes.count, countedIn: memory, for: request.head.tenant) { $0.write(bytes) }
    }
}

/// Describes consecutive entries of a log that are framed as streams send them. It is the `source`
/// of those bytes, which the pages of many readers share.
final class EntryRun {
    /// What a stream puts around each entry.
    struct Framing: Equatable, BitwiseCopyable {
        /// Enough for an id, and the head and tail of a chunk or message.
        static let bytesMax = LogPositions.bytesPerLog + 32

        let format: Subscriber.Format
        /// The log's name in the ids. nil: the entries have no ids.
        let logName: UInt32?

        /// Writes the same bytes as `StreamOutput` sends for an event. The text has `count` bytes.
        @unsafe func write(_ text: LogEventText, count: Int, into writer: inout ByteWriter) {
            let logName = format == .webSocket && text.logHead.hasEntryID ? nil : logName
            // The head needs the id's length.
            let start = writer.count
            writeID(text.logHead.after, in: logName, into: &writer)
            let length = writer.count - start + count
            writer.rewind(to: start)
            switch format {
            case .webSocket: WebSocketFrame.writeHead(.text, payloadCount: length, into: &writer)
            case .chunked:
                HTTPChunkWriter.writeChunkHead(length + EventStream.dataOverhead, into: &writer)
            case .bare: break
            }
            writeID(text.logHead.after, in: logName, into: &writer)
            if format == .webSocket {
                let brace = unsafe UnsafeMutableRawBufferPointer(
                    start: writer.appendUninitialized(0), count: 1)
                unsafe text.write(into: &writer)
                // The id has opened the object already.
                if logName != nil { unsafe brace[0] = UInt8(ascii: ",") }
                return
            }
            writer.write("data: ")
            unsafe text.write(into: &writer)
            writer.write("\n\n")
            if format == .chunked { HTTPChunkWriter.writeChunkEnd(into: &writer) }
        }

        private func writeID(
            _ offset: LogOffset, in logName: UInt32?, into writer: inout ByteWriter
        ) {
            guard let logName else { return }
            if format == .webSocket { writer.write("{\"id\":\"") } else { writer.write("id: ") }
            LogPositions.write(logName, offset, into: &writer)
            if format == .webSocket { writer.write("\"") } else { writer.write("\n") }
        }
    }

    /// What decides the bytes, besides the entries.
    struct Name: Equatable {
        let hash: UInt64
        let table: TableNumber
        let isJSON: Bool
        let framing: Framing
    }

    struct Mark {
        let offset: LogOffset
        /// The length of the entry in the log, and its offset in the run's bytes.
        let entryBytes: Int
        let start: Int
    }

    let marks: [Mark]
    private let held: HeldBytes

    /// nil: there is no memory for the marks.
    init?(_ marks: [Mark], heldBy held: HeldBytes) {
        guard held.tryGrow(by: marks.capacity * MemoryLayout<Mark>.stride) else { return nil }
        self.marks = marks
        self.held = held
    }
}
