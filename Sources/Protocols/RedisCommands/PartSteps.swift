import Safety
public import Keyspace
public import Storage
import Wire

/// One shard's part in a command that several shards execute together.
extension Call {
    /// Executes a step that a coordinator asks for, other than a whole command.
    public func executeCoordinatorStep() {
        switch context.step {
        case .stamp:
            guard
                let stamp = store.watchStamp(
                    of: arguments[1], in: context.table, for: context.caller)
            else {
                return out.writeError(RedisError.noPermission)
            }
            out.writeBulk("\(stamp)")
        case .check where metadata.readsStreams: replyWithResolvedReadID()
        case .check, .allow:
            for index in stride(from: 1, to: arguments.count, by: Int(metadata.keyStep)) {
                if metadata.command == .msetnx, writableKeyExists(arguments[index]) {
                    return out.writeInteger(0)
                }
                if let status = refusalToReplaceKey(at: index) { return refuseWrite(status) }
            }
            if context.step == .allow { return out.writeOK() }
            var bytes = Store.journalBytesMax(
                changes: (arguments.count - 1) / Int(metadata.keyStep))
            for index in 1..<arguments.count { bytes += arguments[index].count }
            guard store.reserveJournalSpace(bytes, for: context.transaction) else {
                return refuseWrite(.unwritable)
            }
            out.writeOK()
        case .lend: replyWithRecordBlocks()
        case .dump:
            let found = lookUp(arguments[1])
            if case .refused = found { return }
            guard case .record(let record) = found else { return out.writeNull() }
            guard unsafe mayCopyToOtherKey(record) else { return }
            if metadata.command != .copy {
                guard mayOverwrite(arguments[1]) else {
                    return out.writeError(RedisError.noPermission)
                }
                guard
                    store.reserveJournalSpace(
                        Store.journalBytesMax(changes: 1), for: context.transaction)
                else {
                    return refuseWrite(.unwritable)
                }
            }
            unsafe writeRecordBlock(record)
        case .restore:
            if arguments[3][0] == UInt8(ascii: "0"), writableKeyExists(arguments[1]) {
                return out.writeInteger(0)
            }
            let block = arguments[2]
            let (value, expiresAt) = unsafe RecordBlock.read(block.unsafeBuffer)
            let expiry: Expiry = expiresAt == 0 ? .never : .at(expiresAt)
            let event: KeyEvent =
                switch metadata.command {
                case .copy: .copyTo
                case .move: .moveTo
                default: .renameTo
                }
            if unsafe writeCopy(value, to: arguments[1], expiry: expiry, event: event) {
                out.writeInteger(1)
            }
        default: invariant(false, "a step that needs the shard was given to a call")
        }
    }

    /// Replies with the record of each key as a block, or with null for a missing key.
    private func replyWithRecordBlocks() {
        var bytes = 0
        out.beginArray(arguments.count - 1)
        for index in 1..<arguments.count {
            let before = out.count
            switch lookUp(arguments[index]) {
            case .refused:
                // Drop the earlier output, so that the reply is only the error.
                return out.remove(from: replyStart, to: before)
            case .missing: out.writeNull()
            case .record(let record):
                bytes += unsafe record.usedValue.count
                guard ensureMemoryToCopy(bytes) else { return }
                unsafe writeRecordBlock(record)
            }
        }
    }

    private func writeRecordBlock(_ record: Record) {
        let count = unsafe RecordBlock.headBytes + record.usedValue.count
        out.beginBulk(count)
        if let buffer = unsafe out.appendUninitialized(count) {
            unsafe RecordBlock.write(record, to: buffer)
        }
        out.endLine()
    }
}

extension Store {
    /// The number that WATCH compares. It is different after every change of the key, even after
    /// the key was created and deleted again. 0: the key does not exist. nil: the client may not
    /// read it.
    public mutating func watchStamp(of key: RawSpan, in table: TableNumber, for caller: Caller)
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

    static func write(_ record: Record, to buffer: UnsafeMutableRawBufferPointer) {
        unsafe buffer.storeBytes(of: record.kind.rawValue, as: UInt8.self)
        unsafe buffer.storeBytes(of: record.contentType, toByteOffset: 1, as: UInt16.self)
        unsafe buffer.storeBytes(of: record.expiresAt, toByteOffset: 3, as: Int64.self)
        unsafe UnsafeMutableRawBufferPointer(rebasing: buffer[headBytes...])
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
