import Buffers
import HTTPAPI
import Keyspace
import Live
import Safety
import ShardRuntime
import Storage
import Wire

/// Reads a batch of entries on the shard of their log, for a reply or for the events of a stream.
struct EntryReader: EntryRenderer {
    /// A read stops after the entry with which it has this much. So it is a short step for its shard.
    private static var readBytesMax: Int { 256 << 10 }
    private static var batchEntriesMax: Int { 8192 }
    /// A longer entry is read alone, so that only itself is refused if its text is too long.
    private static var largeEntryBytesMin: Int { 1 << 20 }

    /// Finds the entries of a read, and copies none of them.
    static func findBatch(
        of log: Log, from position: DurableRequest.Position, bytesMax: Int = readBytesMax,
        on shard: inout Shard
    ) throws(DurableReply) -> DurableBatch {
        var cursor =
            switch position {
            case .start: unsafe shard.store.seek(log, to: .start)
            case .now: unsafe shard.store.seek(log, to: .end)
            case .after(let offset): unsafe shard.store.seek(log, to: .after(offset))
            }
        cursor.holesLeft = LogCursor.holesPerStep
        var batch = unsafe DurableBatch(log.type, from: cursor.offset)
        while batch.storedBytes < bytesMax, batch.count < batchEntriesMax {
            let entry = unsafe shard.store.nextEntry(&cursor)
            let count = unsafe entry?.bytes.count ?? 0
            if count > largeEntryBytesMin, batch.count > 0 { break }
            batch.end = cursor.offset
            guard let entry else { break }
            batch.entries.append(entry)
            batch.storedBytes += count + (batch.type.isJSON ? 1 : 0)
        }
        if batch.count == 0 { try LogAccess.checkState(of: cursor) }
        batch.isUpToDate = unsafe batch.end == log.end
        batch.isFinal = unsafe batch.isUpToDate && log.isClosed
        return batch
    }

    /// Copies the entries of a batch, and returns the length of its text: as events, if there is a
    /// `cursor`. nil: a long text must wait for memory or for another turn.
    @unsafe static func copyEntries(
        into batch: inout DurableBatch, name: SharedTexts.Name, cursor: UInt64?, mayWait: Bool,
        on shard: inout Shard
    ) throws(DurableReply) -> Int? {
        let limit = shard.store.textBytesMax(isCopied: false)
        var count = batch.isLong ? shard.replyMemory.texts.length(of: name) ?? 0 : 0
        if batch.isLong, count <= limit {
            guard shard.store.hasMemory(forText: count),
                !mayWait || !shard.replyMemory.isRenderBudgetSpent()
            else { return nil }
            shard.replyMemory.chargeRenderBudget(batch.storedBytes)
        }
        for entry in batch.entries where count <= limit {
            guard entry.kind == .fields else {
                unsafe batch.add(entry.bytes.bytes)
                continue
            }
            let fields = unsafe EntryFields(RawSpan(unsafeBuffer: entry.bytes))
            count = fields.jsonCount
            guard count <= limit else { break }
            ByteWriter.withScratch(capacity: count) { writer in
                fields.writeJSON(into: &writer)
                batch.add(writer.bytes())
            }
        }
        if count <= limit { count = cursor.map(batch.eventsByteCount) ?? batch.bytes.count }
        if batch.isLong { shard.replyMemory.texts.record(length: count, of: name) }
        if count <= limit { return count }
        let reason: ErrorText =
            "The next entry is too large for this format: skip it, or use XRANGE"
        throw DurableReply.error(.contentTooLarge, reason).withNextOffset(
            batch.end, isClosed: false)
    }

    /// Renders a reader's next events. An error ends the stream, and the next request gets it.
    func render(
        _ record: Record, at key: Key, after offset: LogOffset, cursor: UInt64,
        on shard: inout Shard
    ) -> RenderedEntries {
        guard unsafe Log(record).durableStatus == nil else { return .ended }
        guard
            var batch = try? unsafe Self.findBatch(
                of: Log(record), from: .after(offset), bytesMax: 8 << 10, on: &shard)
        else { return .missing }
        var text: RenderedEntries.Text?
        if batch.end != offset || batch.isFinal {
            let current = DurableBatch.nextCursor(after: 0, atMs: shard.turn.wallMs, random: 0)
            let cursor = max(cursor, current)
            let name = unsafe batch.textCacheKey(record, key, cursor: cursor, isChunked: false)
            let length: Int?
            do {
                length = try unsafe Self.copyEntries(
                    into: &batch, name: name, cursor: cursor, mayWait: true, on: &shard)
            } catch {
                return .ended
            }
            guard let length else { return .outOfMemory }
            text = (length, { [batch] in batch.writeEvents(cursor: cursor, into: &$0) })
        }
        return .page(text, end: batch.end, isUpToDate: batch.isUpToDate, isFinal: batch.isFinal)
    }
}

extension DurableBatch {
    var isLong: Bool { storedBytes > ReplyMemory.inlineBytesMax }

    /// Reads with the same text have the same name. `cursor` is nil unless the text is events.
    func textCacheKey(_ record: Record, _ key: Key, cursor: UInt64?, isChunked: Bool)
        -> SharedTexts.Name
    {
        let form: [UInt64?] = [key.hash, cursor, isChunked ? 1 : 0]
        let hash = UInt64(truncatingIfNeeded: [start, end].hashValue ^ form.hashValue)
        return unsafe .init(
            form: .batch, table: key.table, hash: hash, stamp: record.stamp.rawValue)
    }
}
