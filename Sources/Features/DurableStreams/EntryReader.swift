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
        of log: LogHead, at key: borrowing LentKey, after start: LogOffset,
        bytesMax: Int = readBytesMax, on shard: inout Shard
    ) throws(DurableReply) -> DurableBatch {
        var batch = DurableBatch(log.type, from: start)
        let separatorBytes = log.type.isJSON ? 1 : 0
        var isBeforeLargeEntry = false
        let reached = key.readEntries(after: start, on: &shard) { offset, _, entry in
            isBeforeLargeEntry = entry.count > largeEntryBytesMin && batch.count > 0
            if isBeforeLargeEntry { return false }
            batch.end = offset
            batch.count += 1
            batch.storedBytes += entry.count + separatorBytes
            return batch.storedBytes < bytesMax && batch.count < batchEntriesMax
        }
        if !isBeforeLargeEntry { batch.end = reached.offset }
        if batch.count == 0 { try reached.state.check() }
        batch.isUpToDate = batch.end == log.end
        batch.isFinal = batch.isUpToDate && log.isClosed
        return batch
    }

    /// Copies the entries of a batch, and returns the length of its text: as events, if there is a
    /// `cursor`. nil: a long text must wait for memory or for another turn.
    static func copyEntries(
        of key: borrowing LentKey, into batch: inout DurableBatch, name: SharedTexts.Name,
        cursor: UInt64?, on shard: inout Shard
    ) throws(DurableReply) -> Int? {
        let limit = shard.store.textBytesMax(isCopied: false)
        var count = batch.isLong ? shard.replyMemory.texts.length(of: name) ?? 0 : 0
        if batch.isLong, count <= limit {
            guard shard.store.hasMemory(forText: count, of: key.tenant),
                key.isDraft || !shard.replyMemory.isRenderBudgetSpent()
            else { return nil }
            shard.replyMemory.chargeRenderBudget(batch.storedBytes)
        }
        var leftCount = batch.count
        if leftCount > 0, count <= limit {
            key.readEntries(after: batch.start, on: &shard) { _, kind, entry in
                leftCount -= 1
                guard kind == .fields else {
                    batch.add(entry)
                    return leftCount > 0
                }
                let fields = EntryFields(entry)
                count = fields.jsonCount
                guard count <= limit else { return false }
                ByteWriter.withScratch(capacity: count) { writer in
                    fields.writeJSON(into: &writer)
                    batch.add(writer.bytes())
                }
                return leftCount > 0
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
        _ key: borrowing LentKey, after offset: LogOffset, cursor: UInt64, on shard: inout Shard
    ) -> RenderedEntries {
        guard let log = key.log(on: &shard), log.status == nil else { return .ended }
        guard
            var batch = try? Self.findBatch(
                of: log, at: key, after: offset, bytesMax: 8 << 10, on: &shard)
        else { return .missing }
        var text: RenderedEntries.Text?
        if batch.end != offset || batch.isFinal {
            let current = DurableBatch.nextCursor(after: 0, atMs: shard.turn.wallMs, random: 0)
            let cursor = max(cursor, current)
            let name = batch.textCacheKey(of: log, at: key, cursor: cursor, isChunked: false)
            let length: Int?
            do {
                length = try Self.copyEntries(
                    of: key, into: &batch, name: name, cursor: cursor, on: &shard)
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
    func textCacheKey(of log: LogHead, at key: borrowing LentKey, cursor: UInt64?, isChunked: Bool)
        -> SharedTexts.Name
    {
        let form: [UInt64?] = [key.hash, cursor, isChunked ? 1 : 0]
        let hash = UInt64(truncatingIfNeeded: [start, end].hashValue ^ form.hashValue)
        return .init(form: .batch, table: key.table, hash: hash, stamp: log.stamp.rawValue)
    }
}
