import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// A reply that is too long for a message between shards.
final class LongReply {
    let text: LongText

    init(_ text: LongText) { self.text = text }

}

/// Counts long RESP replies as client memory, and drops those that do not fit.
enum LongReplies {
    private static var replyDropped: StaticString {
        "OOM the command was executed, but its reply does not fit in --client-memory"
    }
    private static var replyTooLong: StaticString {
        "ERR the reply would exceed both 64 MiB and twice --max-value: ask for it in parts"
    }

    /// Moves the output from `start` on to counted client memory, so that the writer can go on.
    /// False: client memory is full, and nothing has changed.
    @discardableResult @inline(never)
    static func moveToClientMemory(
        _ out: inout RESPWriter, from start: Int, isNeeded: Bool, for tenant: Tenant,
        in store: inout Store
    ) -> Bool {
        // One byte stays in the writer, and the moved text is inserted after it.
        let first = start + 1
        let count = out.count - first
        let text: SharedBytes
        let inserts: [RESPWriter.Insert]
        var from = 0
        if count > max(first, RESPWriter.keptBytesMax) {
            // The writer has counted the text already. A copy would need as much memory again.
            guard isNeeded || store.replyMemory.admits(0, for: tenant) else { return false }
            let detached = unsafe out.takeBuffer(keeping: first)
            text = unsafe SharedBytes(taking: detached.0, countedIn: store.replyMemory.client)
            inserts = unsafe detached.1
            from = first
        } else {
            let isHeld = store.replyMemory.tryAcquire(count, for: tenant)
            guard isHeld || isNeeded else { return false }
            let bytes = unsafe UnsafeRawBufferPointer(rebasing: out.written[first...])
            text = SharedBytes(count, countedIn: store.replyMemory.client, isCounted: isHeld) {
                unsafe $0.write(bytes)
            }
            inserts = out.takeInserts(after: first)
        }
        let shift = from - first
        for insert in inserts {
            let at = insert.at + shift
            if at > from { out.insertReference(to: text, range: from..<at) }
            out.insertReference(to: insert.value, range: insert.range)
            from = at
        }
        if from < text.count { out.insertReference(to: text, range: from..<text.count) }
        return true
    }

    /// Lets the writer refuse the reply of a command that runs in one step, until `countMax` is
    /// 0 again. A full writer then needs `accountForLongReply`.
    @inline(__always)
    static func limitReplySize(
        _ metadata: CommandMetadata, context: RESPContext, into out: inout RESPWriter,
        in store: borrowing Store
    ) {
        if metadata.returnsRemovedValues { return }
        out.countMax = context.caller.isOrdinaryUser ? store.limits.replyBytesMax : .max
    }

    /// Moves a long reply to counted client memory. An error replaces a reply that does not fit.
    @inline(never)
    static func accountForLongReply(
        _ metadata: CommandMetadata, from start: Int, in out: inout RESPWriter,
        for caller: Caller, _ store: inout Store
    ) {
        if !out.isFull,
            moveToClientMemory(
                &out, from: start, isNeeded: metadata.returnsRemovedValues, for: Tenant(caller),
                in: &store)
        {
            return
        }
        let isTooLong = out.isFull && out.isTooLong
        if !isTooLong { store.replyMemory.signalMemoryPressure() }
        out.dropReply(from: start)
        let mayHaveWritten = metadata.flags.contains(.write) || metadata.command.mayWriteByScript
        if mayHaveWritten { return out.writeError(replyDropped) }
        out.writeError(isTooLong ? replyTooLong : RedisError.outOfClientMemory)
    }

    /// The values that the output refers to, from position `start` on.
    static func referencedParts(of out: borrowing RESPWriter, from start: Int = 0) -> [LongText
        .Part]
    {
        if out.inserts.isEmpty { return [] }
        return out.inserts.filter { start == 0 || $0.at > start }.map {
            LongText.Part(
                at: $0.at - start,
                part: unsafe LongPart(
                    unsafeDowncast($0.value, to: SharedBytes.self), $0.range))
        }
    }
}

extension LongText {
    /// The whole text in one piece, as a RESP reply. nil: client memory is full.
    func flattened(heldBy held: HeldBytes, isNeeded: Bool) -> [UInt8]? {
        var size = text.count
        // The RESP text of an element is rarely longer than three times its stored form.
        for one in parts {
            size += one.part.range.count * (one.part.bytes.form == .elements ? 3 : 1)
        }
        // Counts three copies, because a reply is split, joined and sent.
        guard held.tryGrow(by: 3 * size, isNeeded: isNeeded) else { return nil }
        var all: [UInt8] = []
        all.reserveCapacity(size)
        var from = 0
        for one in parts {
            all += text[from..<one.at]
            from = one.at
            guard one.part.bytes.form == .elements else {
                unsafe all.append(contentsOf: one.part.raw)
                continue
            }
            let list = unsafe ListEncoding(elements: one.part.bytes.bytes)
            var offset = one.part.range.lowerBound
            while offset < one.part.range.upperBound {
                let (bytes, next) = unsafe list.element(at: offset)
                all += "$\(bytes.count)\r\n".utf8
                unsafe all.append(contentsOf: bytes)
                all += "\r\n".utf8
                offset = next
            }
        }
        all += text[from...]
        return all
    }
}
