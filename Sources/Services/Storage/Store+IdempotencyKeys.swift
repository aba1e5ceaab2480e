import Cluster
public import Identity
import Journal
public import Keyspace
import Safety

/// What the hidden record of an `Idempotency-Key` says about its append.
public struct RememberedAppend {
    static let lifeMs: Int64 = 5 * 60_000
    /// The record's key has the kind, the tag and the digest before the log's table.
    static let tableAt = 5 + 16
    static let valueBytes = 20

    /// Tells the log from a later one at the same key.
    let logCreated: Stamp
    public let offset: LogOffset
    /// Only the writer could forge it, and would deceive only itself.
    let valueChecksum: UInt32

    @unsafe public func matches(_ entry: UnwrittenLogEntry) -> Bool {
        unsafe checksum(of: entry.bytes.bytes) == valueChecksum
    }
}

extension RememberedAppend {
    fileprivate init(packed: [UInt8]) {
        var unpacker = Unpacker(packed)
        logCreated = unpacker.readStamp()
        offset = LogOffset(stamp: unpacker.readStamp())
        valueChecksum = unpacker.read(UInt32.self)
    }

    fileprivate var packed: [UInt8] {
        var packer = Packer(capacity: Self.valueBytes)
        packer.put(logCreated)
        packer.put(offset.stamp)
        packer.put(valueChecksum)
        return packer.bytes
    }
}

/// Each idempotency key is a record of its own in the slot of its log. So it is journaled,
/// replicated and moved like the log, outlives a trim of its entry, and leaves nothing behind when
/// it expires.
extension Store {
    /// Half of a SHA-256, which is the same on every node.
    public mutating func digest(
        ofIdempotencyKey key: some Collection<UInt8>, for log: some Collection<UInt8>,
        by writer: RecordOwner
    ) -> Identifier {
        let id = owners.identifier(of: writer.rawValue)
        var packer = Packer(capacity: 17 + key.count + log.count)
        packer.put(id.high)
        packer.put(id.low)
        packer.put(UInt8(key.count))
        packer.bytes += key
        packer.bytes += log
        let text = packer.bytes
        var digest: [UInt8] = []
        Digest.sha256(text.bytes).append(to: &digest)
        let integer = { (bytes: ArraySlice<UInt8>) in
            bytes.reduce(UInt64(0)) { $0 << 8 | UInt64($1) }
        }
        return Identifier(high: integer(digest[..<8]), low: integer(digest[8..<16]))
    }

    /// The earlier append with this idempotency key to the log, if there was one.
    public mutating func rememberedAppend(_ digest: Identifier, to log: Key) -> RememberedAppend? {
        let name = unsafe idempotencyRecordKey(for: digest, log: log)
        guard let record = unsafe keyspace.recordOrTombstone(forPart: name.bytes),
            unsafe record.expiresAt > wallMs
        else { return nil }
        let first = RememberedAppend(packed: unsafe Array(record.value))
        guard isInCluster, !isStrong(log.table), !hasStrongLogs(log.table) else { return first }
        // An eventual log may have lost the entry in a failover.
        guard let head = unsafe keyspace.get(log, at: wallMs), unsafe head.kind == .log,
            unsafe head.created == first.logCreated
        else { return nil }
        if unsafe first.offset <= Log(head).start { return first }
        let state = unsafe seek(Log(head), to: .after(first.offset)).state
        return state == .gone || state == .ahead ? nil : first
    }

    /// Appends, and stores the idempotency key, as one transaction. The writer pays for the key.
    @unsafe @inline(never)
    public mutating func writeLog(
        _ write: LogWrite, _ entry: UnwrittenLogEntry, remembering digest: Identifier
    ) -> LogReply {
        // Nothing can undo the append, so whatever could refuse the key is checked before it.
        let name = unsafe idempotencyRecordKey(for: digest, log: write.key)
        let writer = keyspace.writer
        let bytes = name.count + RememberedAppend.valueBytes + Quota.recordOverheadBytes
        guard fitsQuota(keys: 0, bytes: bytes, caller: writer) else {
            return unsafe LogReply(.refused(.overQuota))
        }
        let keptBytes = keyspace.bytesWithheld(from: writer)
        guard mayGrow(by: bytes + keptBytes) else { return unsafe LogReply(.refused(.outOfMemory)) }
        let reservedBytes = Self.journalBytesMax(changes: 1)
        guard reserveJournalSpace(reservedBytes) else {
            return unsafe LogReply(.refused(.unwritable))
        }
        let began = beginLogTransaction()
        var reply = unsafe writeLog(write, entry)
        releaseJournalSpace(reservedBytes)
        if reply.status == .done, let head = unsafe reply.record.take() {
            let append = unsafe RememberedAppend(
                logCreated: head.created, offset: reply.end,
                valueChecksum: checksum(of: entry.bytes.bytes))
            storeIdempotencyRecord(append, as: name, for: writer.principal)
        }
        endLogTransaction(hasBegun: began)
        if hasStrongTables, !isDrafting { unsafe holdRepliesIfStrong(write.key.table) }
        reply.position = keyspace.position
        return reply
    }

    /// A merge, because the memory limit does not refuse one.
    private mutating func storeIdempotencyRecord(
        _ append: RememberedAppend, as name: [UInt8], for owner: RecordOwner
    ) {
        unsafe name.withUnsafeBytes { name in
            let key = unsafe Key(LogParts.table, name, hasher: keyspace.hasher)
            guard unsafe addLogPartToDraft(key) else { return }
            var clock = keyspace.clock
            let stamp = clock.next(at: wallMs)
            let sharedCount = pendingChanges.changes.count
            unsafe append.packed.withUnsafeBytes { value in
                let incoming = unsafe IncomingRecord(
                    key, Value(.bytes, value), version: 1, stamp: stamp, created: stamp,
                    owner: owner,
                    expiresAt: wallMs + RememberedAppend.lifeMs)
                _ = unsafe keyspace.mergeRemote(incoming, at: wallMs)
                dispatchChanges()
            }
            replicateLastChangeFirst(ifCountExceeds: sharedCount)
        }
    }

    private mutating func idempotencyRecordKey(for digest: Identifier, log: Key) -> [UInt8] {
        ensureTableIsKnown(log.table)
        let offset = tables[log.table].slotOffset &- tables[LogParts.table].slotOffset
        let tag = LogParts.tag(forCRC: unsafe Slot.forKey(log.bytes.bytes, offset: offset))
        var packer = Packer(capacity: RememberedAppend.tableAt + 8 + Tables.nameBytesMax)
        packer.put(LogParts.Kind.idempotencyKey.rawValue)
        packer.put(UInt8(ascii: "{"))
        packer.put(tag.bigEndian)
        packer.put(UInt8(ascii: "}"))
        packer.put(digest.high.bigEndian)
        packer.put(digest.low.bigEndian)
        packer.put(tables[log.table].space.rawValue)
        unsafe packer.bytes += tableName(log.table)
        return packer.bytes
    }
}
