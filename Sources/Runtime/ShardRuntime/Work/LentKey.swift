public import HTTPAPI
public import Keyspace
public import Pools
import Safety
public import Storage

/// The key of a `KeyStep`, while the step runs on its shard.
///
/// It is safe because it can only be borrowed, so it ends with the call that owns its bytes. Each
/// operation looks the record up again, and returns copies.
@safe public struct LentKey: ~Copyable {
    enum Rights { case read, ofCaller, all }

    let key: Key
    private let valueBytes: UnsafeRawBufferPointer
    let caller: Caller
    let rights: Rights
    /// The step is a draft of a strong operation, so it can't wait.
    public let isDraft: Bool
    /// Who pays for the memory of the step's result.
    public let tenant: Tenant

    init(_ key: Key, for work: TableWork, of tenant: Tenant, checksRules: Bool) {
        unsafe self.key = key
        unsafe valueBytes = work.value
        caller = work.caller
        rights = work.kind == .get ? .read : checksRules ? .ofCaller : .all
        isDraft = work.isDraft
        self.tenant = tenant
    }

    /// For a reader whose rights are checked.
    package init(reading key: Key, for tenant: Tenant) {
        unsafe self.init(key, for: TableWork(kind: .get), of: tenant, checksRules: true)
    }

    /// The number of the key's table.
    public var table: TableNumber { unsafe key.table }
    /// The hash of the table and the key.
    public var hash: UInt64 { unsafe key.hash }

    /// The bytes that were submitted with the step.
    public var value: RawSpan {
        @_lifetime(borrow self) get { unsafe RawSpan(unsafeBuffer: valueBytes) }
    }

    /// Whether the key holds nothing.
    public func isFree(on shard: inout Shard) -> Bool { unsafe record(on: &shard) == nil }

    /// nil: the key holds nothing, or another kind of value.
    public func log(on shard: inout Shard) -> LogHead? {
        guard let record = unsafe record(on: &shard), unsafe record.kind == .log else { return nil }
        return unsafe LogHead(record, on: &shard)
    }

    /// Whether a reader can begin after an offset.
    public func state(after offset: LogOffset, on shard: inout Shard) -> LogCursor.State {
        cursor(after: offset, on: &shard)?.state ?? .gone
    }

    /// Lends the entries after an offset to `visit`, until it returns false. Returns where the
    /// reader then stands. It pauses after `LogCursor.holesPerStep` deleted entries.
    @discardableResult
    public func readEntries(
        after offset: LogOffset, on shard: inout Shard,
        _ visit: (LogOffset, LogEntry.Kind, RawSpan) -> Bool
    ) -> (offset: LogOffset, state: LogCursor.State) {
        guard var cursor = cursor(after: offset, on: &shard) else { return (offset, .gone) }
        cursor.holesLeft = LogCursor.holesPerStep
        while let entry = unsafe shard.store.keyspace.nextEntry(&cursor) {
            guard unsafe visit(entry.offset, entry.kind, entry.bytes.bytes) else { break }
        }
        return (cursor.offset, cursor.state)
    }

    /// Copies entries in the form that `LogUpdate.copiesValue` takes, and returns where the reader
    /// then stands.
    public func copyEntries(
        after offset: LogOffset, through last: LogOffset, bytesMax: Int, on shard: inout Shard
    ) -> (bytes: [UInt8], offset: LogOffset, state: LogCursor.State) {
        guard var cursor = cursor(after: offset, on: &shard) else { return ([], offset, .gone) }
        let bytes = unsafe shard.store.copyLog(&cursor, through: last, bytesMax: bytesMax)
        return (bytes, cursor.offset, cursor.state)
    }

    /// The value of one of the log's side records.
    public func side(named name: [UInt8], on shard: inout Shard) -> [UInt8]? {
        unsafe sideRecord(named: name, on: &shard).map { unsafe Array($0.value) }
    }

    /// The append that a side record of the log remembers.
    public func lastAppend(inSide name: [UInt8], on shard: inout Shard) -> LastAppend? {
        guard var last = side(named: name, on: &shard).flatMap(LastAppend.init(stored:)),
            let log = unsafe storedLog(on: &shard)
        else { return nil }
        last.isLost = unsafe last.closes && !log.isClosed
        if unsafe last.end != log.end && last.end > log.start {
            let found = state(after: last.end, on: &shard)
            if found == .ahead || found == .gone { last.isLost = true }
        }
        return last
    }

    /// See `Store.lastOutboxCall`.
    public func lastOutboxCall(on shard: inout Shard) -> UInt64 {
        unsafe shard.store.lastOutboxCall(at: key)
    }

    func record(on shard: inout Shard) -> Record? {
        unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
    }

    func sideRecord(named name: [UInt8], on shard: inout Shard) -> Record? {
        guard let log = unsafe storedLog(on: &shard) else { return nil }
        return unsafe shard.store.keyspace.sideRecord(named: name, of: log)
    }

    private func storedLog(on shard: inout Shard) -> Log? {
        unsafe record(on: &shard).flatMap { unsafe $0.kind == .log ? Log($0) : nil }
    }

    private func cursor(after offset: LogOffset, on shard: inout Shard) -> LogCursor? {
        guard let log = unsafe storedLog(on: &shard) else { return nil }
        return unsafe shard.store.keyspace.seek(log, to: .after(offset))
    }
}

/// A copy of what a log says about itself.
public struct LogHead {
    /// Who has made the log.
    public let owner: Principal
    /// The stamps of its first write and of its last.
    public let created, stamp: Stamp
    /// When it expires, and how much later after each use; 0 is never.
    public let expiresAt, idleMs: Int64
    /// A read should renew the sliding expiry.
    public let needsExpiryRenewal: Bool
    /// The content type of the entries.
    public let type: MediaType
    /// The offsets before the oldest entry and after the newest.
    public let start, end: LogOffset
    /// See `Log`.
    public let holdsJSON, isClosed, hasGaps: Bool
    /// nil for an ordinary log.
    public let status: DurableStatus?
    /// The log's own limits, without those of its table.
    public let retention: LogRetention
    /// It belongs to the protocol that made the log.
    public let note: [UInt8]
    /// Reading the log needs no token.
    public let isPublic: Bool

    fileprivate init(_ record: Record, on shard: inout Shard) {
        let log = unsafe Log(record)
        (owner, created, stamp) = unsafe (record.owner, record.created, record.stamp)
        (expiresAt, idleMs) = unsafe (record.expiresAt, log.idleMs)
        needsExpiryRenewal = unsafe log.needsExpiryRenewal(expiresAt, at: shard.turn.wallMs)
        (type, holdsJSON) = unsafe (MediaType(Array(log.contentType)), log.holdsJSON)
        (start, end, isClosed, hasGaps) = unsafe (log.start, log.end, log.isClosed, log.hasGaps)
        (status, retention, note) = unsafe (log.durableStatus, log.retention, Array(log.note))
        isPublic = unsafe shard.store.isVisible(record, to: .nobody)
    }
}
