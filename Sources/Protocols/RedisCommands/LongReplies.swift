import Buffers
public import Keyspace
import Pools
import Safety
public import Storage
public import Wire

/// Long replies: values are sent by reference, and the writer counts all other text. If client
/// memory is full, only the current command fails, with `-OOM`.
extension Call {
    /// Writes list elements to a reply whose head is written. They are copied in their stored form,
    /// and become text as the client reads them. False: client memory is full, and the reply is an
    /// error.
    @unsafe func replyWithLongListRange(_ list: ListEncoding, offsets: Range<Int>, from start: Int)
        -> Bool
    {
        store.replyMemory.dropUnusedTexts(for: offsets.count)
        let elements = SharedBytes.make(
            offsets.count, form: .elements, countedIn: store.replyMemory.client,
            for: Tenant(context.caller)
        ) {
            unsafe list.copy(
                offsets,
                to: UnsafeMutableRawBufferPointer(
                    start: $0.appendUninitialized(offsets.count), count: offsets.count))
        }
        guard let elements else {
            store.replyMemory.signalMemoryPressure()
            out.replaceReply(from: start, withError: RedisError.outOfClientMemory)
            return false
        }
        out.insertReference(to: elements, range: 0..<elements.count)
        return true
    }

    /// Checks client memory before a command takes several members out of the store, or copies them
    /// outside its reply. One value of `--max-value` is always allowed. False: the reply is now an error.
    func ensureMemoryToCopy(_ bytes: Int) -> Bool {
        guard bytes > store.limits.valueBytesMax + ReplyMemory.copiedBytesMax else { return true }
        if store.replyMemory.admits(bytes, for: Tenant(context.caller)) { return true }
        out.replaceReply(from: replyStart, withError: RedisError.outOfClientMemory)
        return false
    }

    /// The same check for the names of the members in `ranks`.
    @unsafe func ensureMemoryToCopy(_ ranks: Range<Int>, of members: Members) -> Bool {
        guard ranks.count > 1, members.bytes > store.limits.valueBytesMax else { return true }
        var bytes = 0
        unsafe members.forEach(ranks) { bytes += $0.name.count }
        return ensureMemoryToCopy(bytes)
    }
}

extension CommandScratch {
    /// How many values the collected replies may refer to. Further values are copied.
    private static var insertsMax: Int { 1024 }

    /// Writes a long value as the reply. False: client memory is full, and the error has been
    /// written.
    @usableFromInline
    mutating func replyWithLongValue(
        _ record: Record, of store: inout Store, for caller: Caller, to out: inout RESPWriter
    )
        -> Bool
    {
        guard out.inserts.count < Self.insertsMax else {
            guard unsafe store.replyMemory.admits(record.valueCount, for: Tenant(caller)) else {
                out.writeError(RedisError.outOfClientMemory)
                return false
            }
            unsafe out.writeBulk(stringValue(of: record))
            return true
        }
        let name = unsafe SharedTexts.Name(
            form: .bulk, table: record.table,
            hash: store.keyspace.hasher.hash(record.table, record.key.bytes),
            stamp: record.stamp.rawValue)
        var value = store.replyMemory.texts.find(name)
        if value == nil {
            let text = unsafe stringValue(of: record)
            value = store.replyMemory.sharedText(name, count: text.count + 2, for: Tenant(caller)) {
                writer in
                unsafe writer.write(text)
                writer.writeLineEnd()
            }
        }
        guard let value else {
            out.writeError(RedisError.outOfClientMemory)
            return false
        }
        out.beginBulk(value.count - 2)
        out.insertReference(to: value, range: 0..<value.count)
        return true
    }
}
