import Safety

/// A log of a backup, in the forms in which a restore writes it.
/// See docs/internals/decisions/0071.
public struct RestoredLog {
    /// The head, marked as restored. If the backup lacks a page, it begins after that page.
    public let head: [UInt8]
    /// The value of the splice that turns the backup's head into `head`; nil: they are equal.
    public let edit: [UInt8]?
    /// An empty head that owns the log's parts until `head` replaces it. It names no page, so none
    /// can be lost. It begins where `head` does, so none is obsolete. nil: the log has no parts.
    public let placeholder: (head: [UInt8], parts: LogParts)?
    /// The entries that `head` has given up.
    public let lostCount: Int
    public let expectation: LogExpectation
}

/// What a node must have of a log after a restore.
public struct LogExpectation: Sendable {
    public let key: [UInt8]
    fileprivate let created: Stamp
    fileprivate let expiresAtMs: Int64
    fileprivate let start: LogOffset
    fileprivate let end: LogOffset
    fileprivate let count: Int
    fileprivate let bytes: Int
    /// The times of the oldest entry and of the last one.
    fileprivate let oldestMs: Int64
    fileprivate let lastTimeMs: Int64
}

extension LogExpectation {
    public init(from unpacker: inout Unpacker) {
        key = unpacker.readBytes()
        created = unpacker.readStamp()
        expiresAtMs = unpacker.read(Int64.self)
        start = LogOffset(stamp: unpacker.readStamp(), ordinal: unpacker.read(UInt32.self))
        end = LogOffset(stamp: unpacker.readStamp(), ordinal: unpacker.read(UInt32.self))
        count = unpacker.read(Int.self)
        bytes = unpacker.read(Int.self)
        oldestMs = unpacker.read(Int64.self)
        lastTimeMs = unpacker.read(Int64.self)
    }

    public func pack(into packer: inout Packer) {
        packer.put(key)
        packer.put(created)
        packer.put(expiresAtMs)
        start.pack(into: &packer)
        end.pack(into: &packer)
        packer.put(count)
        packer.put(bytes)
        packer.put(oldestMs)
        packer.put(lastTimeMs)
    }

    /// Whether the log may have expired, or have been deleted by its table's `keep_for`.
    fileprivate func mayHaveEnded(tableRetention: LogRetention, at now: Int64) -> Bool {
        if expiresAtMs != 0, expiresAtMs <= now { return true }
        return tableRetention.ageMs > 0 && lastTimeMs <= now - tableRetention.ageMs
    }

    /// Whether retention explains that the log has lost its oldest entries.
    fileprivate func mayBeTrimmed(_ state: LogState, tableRetention: LogRetention, at now: Int64)
        -> Bool
    {
        let kept = state.retention.tightened(by: tableRetention)
        let hasGrown = state.end > end
        if kept.count > 0, hasGrown || count > kept.count { return true }
        if kept.bytes > 0, hasGrown || bytes > kept.bytes { return true }
        return kept.ageMs > 0 && oldestMs <= now - kept.ageMs
    }
}

/// Restoring logs.
extension Keyspace {
    /// `record` is a head in this keyspace, which was loaded from a backup.
    public func restoredLog(of record: Record, placeholderStatus: UInt64) -> RestoredLog {
        let log = unsafe Log(record)
        let old = unsafe log.state
        var state = old
        state.isRestored = true
        if !hasAllPages(old) { _ = unsafe skipMissingPages(of: log, in: &state) }
        let head = unsafe log.copyOfHead { $0 = state }
        var cursor = unsafe seek(Log(head.bytes.unsafeBuffer), to: .start)
        let oldestMs = unsafe stepForward(&cursor)?.timeMs ?? state.lastTimeMs
        let expectation = unsafe LogExpectation(
            key: Array(record.key), created: record.created, expiresAtMs: record.expiresAt,
            start: state.start, end: state.end, count: state.count, bytes: state.bytes,
            oldestMs: oldestMs, lastTimeMs: state.lastTimeMs)
        let placeholder = unsafe log.placeholder(for: state, status: placeholderStatus)
        return RestoredLog(
            head: head, edit: Self.edit(from: old, to: state), placeholder: placeholder,
            lostCount: max(0, old.count - state.count), expectation: expectation)
    }

    /// Whether this node has all pages that a head names. The head need not be stored yet.
    public func hasAllPages(ofHead head: RawSpan) -> Bool {
        unsafe head.count >= Log.fixedBytes && hasAllPages(Log(head.unsafeBuffer).state)
    }

    /// Whether the key has the real head of the log that was created at this stamp, and no placeholder.
    public func hasRestoredLog(at key: RawSpan, in table: TableNumber, created: Stamp) -> Bool {
        guard let record = unsafe get(key, in: table, at: 0) else { return false }
        return unsafe record.kind == .log && record.created == created
            && Log(record).state.wasEverRestored
    }

    /// Whether this node has a restored log with all entries that its retention and its expiry
    /// leave. They go by the clock of whichever node has applied them.
    public mutating func hasLog(
        _ expected: LogExpectation, in table: TableNumber, tableRetention: LogRetention,
        at now: Int64
    ) -> Bool {
        let latestMs = now + HybridClock.driftMaxMs
        guard let record = unsafe get(expected.key.bytes, in: table, at: now),
            unsafe record.kind == .log && record.created == expected.created
        else { return expected.mayHaveEnded(tableRetention: tableRetention, at: latestMs) }
        let state = unsafe Log(record).state
        guard state.wasEverRestored, state.end >= expected.end, hasAllPages(state) else {
            return false
        }
        return state.start <= expected.start
            || expected.mayBeTrimmed(state, tableRetention: tableRetention, at: latestMs)
    }

    private func hasAllPages(_ state: LogState) -> Bool {
        var number = state.tailPage
        var stamp = state.lastPageStamp
        while number > state.firstPage {
            number -= 1
            guard let page = page(number, stamp: stamp, of: state.parts) else { return false }
            stamp = page.previous
        }
        return true
    }

    private static func edit(from old: LogState, to new: LogState) -> [UInt8]? {
        var bytes = [UInt8](repeating: 0, count: 4 + 8 * LogState.wordCount)
        let count = unsafe bytes.withUnsafeMutableBytes {
            unsafe LogEdit.writeHead(
                from: old, to: new, notice: RawSpan(), note: nil, before: $0.baseAddress! + $0.count
            )
        }
        return count > 4 ? bytes.suffix(count) : nil
    }
}

extension Log {
    /// See `RestoredLog.placeholder`.
    fileprivate func placeholder(for restored: LogState, status: UInt64) -> ([UInt8], LogParts)? {
        guard let parts = unsafe parts else { return nil }
        var empty = LogState()
        empty.parts = parts
        empty.status = status
        empty.start = restored.start
        empty.end = restored.start
        empty.firstPage = restored.firstPage
        empty.tailPage = restored.firstPage
        var head = unsafe Array(copyOfHead { $0 = empty }.prefix(noteAt))
        unsafe head.withUnsafeMutableBytes {
            unsafe Self.writeLengths(type: contentType.count, note: 0, tail: 0, to: $0.baseAddress!)
        }
        return (head, parts)
    }
}
