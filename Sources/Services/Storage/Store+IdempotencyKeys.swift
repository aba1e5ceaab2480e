public import Identity
import Journal
public import Keyspace
import Safety
import Wire

/// What the hidden record of an `Idempotency-Key` says about its append.
public struct RememberedAppend {
    static let lifeMs: Int64 = 5 * 60_000
    /// The record's key has the kind, the tag and the digest before the log's table.
    static let tableAt = 5 + 16
    static var keyBytesMax: Int { keyBytes(tableNameBytes: Tables.nameBytesMax) }
    static let valueBytes = 20

    /// The record's key ends with the table's space and name.
    static func keyBytes(tableNameBytes: Int) -> Int { tableAt + 8 + tableNameBytes }

    /// Tells the log from a later one at the same key.
    let logCreated: Stamp
    public let offset: LogOffset
    /// It covers the entry's options too. Only the writer could forge it, and would deceive only itself.
    let valueChecksum: UInt32

    @unsafe public func matches(_ entry: UnwrittenLogEntry, change: EntryChange) -> Bool {
        unsafe Self.checksum(of: entry, change: change) == valueChecksum
    }

    @unsafe fileprivate static func checksum(of entry: UnwrittenLogEntry, change: EntryChange)
        -> UInt32
    {
        let ofValue = unsafe Journal.checksum(of: entry.bytes.bytes)
        if change.isNone, !entry.isMuted { return ofValue }
        var packer = Packer()
        packer.put(ofValue)
        if case .replace(let name, let isQuiet, let state) = change {
            packer.put(isQuiet)
            packer.put(name?.bytes ?? [])
            if state != .unread { packer.put(state.rawValue) }
        }
        if entry.isMuted { packer.put(entry.importedMs ?? 0) }
        let packed = packer.bytes
        return Journal.checksum(of: packed.bytes)
    }
}

extension RememberedAppend {
    /// nil: the value is too short.
    fileprivate init?(stored: RawSpan) {
        guard stored.count >= Self.valueBytes else { return nil }
        logCreated = Stamp(rawValue: stored.integer(at: 0))
        offset = LogOffset(stamp: Stamp(rawValue: stored.integer(at: 8)))
        valueChecksum = stored.integer(at: 16)
    }

    fileprivate func write(into writer: inout ByteWriter) {
        writer.write(integer: logCreated.rawValue)
        writer.write(integer: offset.stamp.rawValue)
        writer.write(integer: valueChecksum)
    }
}

/// Each idempotency key is a record of its own in the slot of its log. So it is journaled,
/// replicated and moved like the log, outlives a trim of its entry, and leaves nothing behind when
/// it expires.
extension Store {
    /// Half of a SHA-256, which is the same on every node. A batch may have several entries for one
    /// log, and `number` counts them from 0.
    public mutating func digest(
        ofIdempotencyKey key: RawSpan, for log: RawSpan, number: Int = 0, by writer: RecordOwner
    ) -> Identifier {
        let id = owners.identifier(of: writer.rawValue)
        return ByteWriter.withScratch(capacity: 17 + key.count + log.count) { text in
            text.write(integer: id.high)
            text.write(integer: id.low)
            text.write(byte: UInt8(key.count))
            text.write(key)
            text.write(log)
            let first = Digest.sha256(text.bytes()).firstHalf
            return Identifier(high: first.high, low: first.low &+ UInt64(number))
        }
    }

    /// The earlier append with this idempotency key to the log, if there was one.
    public mutating func rememberedAppend(_ digest: Identifier, to log: Key) -> RememberedAppend? {
        let found = unsafe ByteWriter.withScratch(capacity: RememberedAppend.keyBytesMax) { name in
            unsafe writeIdempotencyRecordKey(for: digest, log: log, into: &name)
            return unsafe keyspace.recordOrTombstone(forPart: name.bytes())
        }
        guard let record = unsafe found, unsafe record.expiresAt > wallMs,
            let first = unsafe RememberedAppend(stored: record.value.bytes)
        else { return nil }
        guard mayLoseEntries(in: log.table) else { return first }
        guard let head = unsafe keyspace.get(log, at: wallMs), unsafe head.kind == .log,
            unsafe head.created == first.logCreated
        else { return nil }
        if unsafe first.offset <= Log(head).start { return first }
        let state = unsafe keyspace.seek(Log(head), to: .after(first.offset)).state
        return state == .gone || state == .ahead ? nil : first
    }

    /// Appends, and stores the idempotency key, as one transaction. The writer pays for the key.
    @unsafe @inline(never)
    public mutating func writeLog(
        _ write: LogWrite, _ entry: UnwrittenLogEntry, change: EntryChange,
        remembering digest: Identifier
    ) -> LogReply {
        unsafe ensureTableIsKnown(write.key.table)
        // Nothing can undo the append, so whatever could refuse the key is checked before it.
        let writer = keyspace.writer
        let keyBytes = unsafe RememberedAppend.keyBytes(
            tableNameBytes: tableName(write.key.table).count)
        let bytes = keyBytes + RememberedAppend.valueBytes + Quota.recordOverheadBytes
        var write = write
        write.otherGrowth.writersBytes = bytes
        let keptBytes = keyspace.bytesWithheld(from: writer)
        guard mayGrow(by: bytes + keptBytes) else { return unsafe LogReply(.refused(.outOfMemory)) }
        let reservedBytes = Self.journalBytesMax(changes: 1)
        guard reserveJournalSpace(reservedBytes) else {
            return unsafe LogReply(.refused(.unwritable))
        }
        let began = beginLogTransaction()
        var reply = unsafe writeLog(write, entry, change: change)
        releaseJournalSpace(reservedBytes)
        if reply.status == .done, let head = unsafe reply.record.take() {
            let append = unsafe RememberedAppend(
                logCreated: head.created, offset: reply.end,
                valueChecksum: RememberedAppend.checksum(of: entry, change: change))
            unsafe remember(append, as: digest, to: write.key, for: writer.principal)
        }
        endLogTransaction(hasBegun: began)
        if catalog.hasStrongTables, !isDrafting { unsafe holdRepliesIfStrong(write.key.table) }
        reply.position = keyspace.position
        return reply
    }

    // MARK: The outbox

    /// The number of the last call from PostgreSQL that has appended to this key lately; 0: none
    /// has. Unlike the log's side record, this outlasts the log.
    public mutating func lastOutboxCall(at log: Key) -> UInt64 {
        guard !mayLoseEntries(in: log.table) else { return 0 }
        return unsafe rememberedAppend(outboxDigest(of: log), to: log)?.offset.stamp.rawValue ?? 0
    }

    /// Call in the transaction of the append, with journal space for one change. The record is that
    /// of an idempotency key, with the call's number in place of the offset.
    public mutating func rememberOutboxCall(_ number: UInt64, at log: Key) {
        guard !mayLoseEntries(in: log.table) else { return }
        let offset = LogOffset(stamp: Stamp(rawValue: number))
        let call = RememberedAppend(
            logCreated: Stamp(rawValue: 0), offset: offset, valueChecksum: 0)
        unsafe remember(call, as: outboxDigest(of: log), to: log, for: .postgres)
    }

    private mutating func outboxDigest(of log: Key) -> Identifier {
        unsafe digest(ofIdempotencyKey: RawSpan(), for: log.bytes.bytes, by: .postgres)
    }

    /// A merge, because the memory limit does not refuse one.
    private mutating func remember(
        _ append: RememberedAppend, as digest: Identifier, to log: Key, for owner: RecordOwner
    ) {
        ByteWriter.withScratch(capacity: RememberedAppend.valueBytes + RememberedAppend.keyBytesMax)
        { text in
            append.write(into: &text)
            unsafe writeIdempotencyRecordKey(for: digest, log: log, into: &text)
            let value = unsafe text.bytes().extracting(first: RememberedAppend.valueBytes)
                .unsafeBuffer
            let name = unsafe text.bytes(from: RememberedAppend.valueBytes).unsafeBuffer
            let key = unsafe Key(LogParts.table, name, hasher: keyspace.hasher)
            guard unsafe addLogPartToDraft(key) else { return }
            var clock = keyspace.clock
            let stamp = clock.next(at: wallMs)
            let sharedCount = pendingChanges.changes.count
            let incoming = unsafe IncomingRecord(
                key, Value(.bytes, value), version: 1, stamp: stamp, created: stamp, owner: owner,
                expiresAt: wallMs + RememberedAppend.lifeMs)
            _ = unsafe keyspace.mergeRemote(incoming, at: wallMs)
            dispatchChanges()
            replicateLastChangeFirst(ifCountExceeds: sharedCount)
        }
    }

    private mutating func writeIdempotencyRecordKey(
        for digest: Identifier, log: Key, into name: inout ByteWriter
    ) {
        ensureTableIsKnown(log.table)
        let offset = tables[log.table].slotOffset &- tables[LogParts.table].slotOffset
        let tag = LogParts.tag(forCRC: unsafe Slot.forKey(log.bytes.bytes, offset: offset))
        name.write(byte: LogParts.Kind.idempotencyKey.rawValue)
        name.write("{")
        name.write(integer: tag.bigEndian)
        name.write("}")
        name.write(integer: digest.high.bigEndian)
        name.write(integer: digest.low.bigEndian)
        name.write(integer: tables[log.table].space.rawValue)
        unsafe name.write(tableName(log.table))
    }
}
