import Safety
public import Keyspace
public import Storage
import Wire

/// One shard's part in a command that several shards execute together.
extension Call {
    /// Executes a step that a coordinator asks for, other than a whole command.
    public func runStep() {
        switch context.step {
        case .stamp:
            guard let stamp = store.stamp(words[1], context.table, for: context.caller) else {
                return out.writeError(RedisError.noPermission)
            }
            out.writeBulk("\(stamp)")
        case .check where facts.readsStreams: checkStreamRead()
        case .check, .allow:
            for place in stride(from: 1, to: words.count, by: Int(facts.keyStep)) {
                if facts.command == .msetnx, isThere(words[place]) {
                    return out.writeInteger(0)
                }
                if let status = refusal(ofReplacing: place) { return refuse(status) }
            }
            if context.step == .allow { return out.writeOK() }
            var bytes = Store.journalBytesMax(changes: (words.count - 1) / Int(facts.keyStep))
            for place in 1..<words.count { bytes += words[place].count }
            guard store.reserveJournalSpace(bytes, for: context.transaction) else {
                return refuse(.unwritable)
            }
            out.writeOK()
        case .lend: lend()
        case .dump:
            let found = look(words[1])
            if case .refused = found { return }
            guard case .record(let record) = found else { return out.writeNull() }
            guard unsafe mayLeaveKey(record) else { return }
            if facts.command != .copy {
                guard mayOverwrite(words[1]) else {
                    return out.writeError(RedisError.noPermission)
                }
                guard
                    store.reserveJournalSpace(
                        Store.journalBytesMax(changes: 1), for: context.transaction)
                else {
                    return refuse(.unwritable)
                }
            }
            unsafe writeBlock(record)
        case .restore:
            if words[3][0] == UInt8(ascii: "0"), isThere(words[1]) {
                return out.writeInteger(0)
            }
            let block = words[2]
            let (value, expiresAt) = unsafe RecordBlock.read(block.unsafeBuffer)
            let expiry: Expiry = expiresAt == 0 ? .never : .at(expiresAt)
            let event: KeyEvent =
                switch facts.command {
                case .copy: .copyTo
                case .move: .moveTo
                default: .renameTo
                }
            if unsafe writeCopy(value, to: words[1], expiry, event) { out.writeInteger(1) }
        default: invariant(false, "a step that needs the shard was given to a call")
        }
    }

    /// Replies with the record of each key as a block, or with null for a missing key.
    private func lend() {
        var bytes = 0
        out.beginArray(words.count - 1)
        for place in 1..<words.count {
            let before = out.count
            switch look(words[place]) {
            case .refused:
                // Drop the earlier output, so that the reply is only the error.
                return out.remove(from: replyStart, to: before)
            case .missing: out.writeNull()
            case .record(let record):
                bytes += unsafe record.usedValue.count
                guard ensureRoomToCopy(bytes) else { return }
                unsafe writeBlock(record)
            }
        }
    }

    private func writeBlock(_ record: Record) {
        let count = unsafe RecordBlock.headBytes + record.usedValue.count
        out.beginBulk(count)
        if let room = unsafe out.appendUninitialized(count) {
            unsafe RecordBlock.write(record, to: room)
        }
        out.endLine()
    }
}

extension Store {
    /// The number that WATCH compares. It is different after every change of the key, even after
    /// the key was created and deleted again. 0: the key does not exist. nil: the client may not
    /// read it.
    public mutating func stamp(_ key: RawSpan, _ table: TableNumber, for caller: Caller)
        -> UInt64?
    {
        let access = readAccess(to: table, for: caller)
        guard unsafe access.mayDiscover(key) else { return nil }
        guard
            let trace = unsafe keyspace.keyState(
                of: Key(table, key.unsafeBuffer, hasher: keyspace.hasher), at: wallMs)
        else { return 0 }
        if unsafe access.permits(key, ownedBy: trace.owner) { return trace.revision }
        // For a client that could not read a deleted record, the record never existed.
        return trace.exists ? nil : 0
    }
}

/// The format of a record that one shard sends to another: kind, content type, expiry, value.
public enum RecordBlock {
    static let headBytes = 11

    static func write(_ record: Record, to room: UnsafeMutableRawBufferPointer) {
        unsafe room.storeBytes(of: record.kind.rawValue, as: UInt8.self)
        unsafe room.storeBytes(of: record.contentType, toByteOffset: 1, as: UInt16.self)
        unsafe room.storeBytes(of: record.expiresAt, toByteOffset: 3, as: Int64.self)
        unsafe UnsafeMutableRawBufferPointer(rebasing: room[headBytes...])
            .copyMemory(from: record.usedValue)
    }

    public static func read(_ block: UnsafeRawBufferPointer) -> (Value, expiresAt: Int64) {
        let bytes = unsafe block.bytes
        let kind = ValueKind(rawValue: bytes[0]) ?? .bytes
        let type = bytes.integer(at: 1, as: UInt16.self)
        let expiresAt = bytes.integer(at: 3, as: Int64.self)
        let value = bytes.extracting(headBytes...)
        return unsafe (Value(kind, value.unsafeBuffer, contentType: type), expiresAt)
    }
}
