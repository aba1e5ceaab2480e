import Keyspace
import Pools

/// What one hook has yet to deliver of one key.
public final class PendingDelivery: Scheduled {
    public let subject: Subject
    public internal(set) var event: HookEvent
    /// It dates from before a crash or a takeover, or a `Recovery` has found it. So the trigger of
    /// the key's end may never come.
    public internal(set) var isRestored = false
    /// Entries of a log from before this time are not delivered.
    public internal(set) var sinceMs: Int64 = 0
    /// A push service has found its last message too long, so the next one goes without its value.
    /// That holds also if the key has changed meanwhile, or a busy key would never be pushed.
    public internal(set) var wasTooLong = false
    /// When it was first due. Retries are not stored, so a restart tries again at once.
    var firstDueMs: Int64
    /// Deliveries that were stored without a tenant share this one.
    var tenant = Tenant.user(.max)
    /// A webhook's delivery has this entry in `HookState.ages`.
    var age: Scheduled?
    /// Orders the deliveries of a hook by age.
    var number: UInt64 = 0
    var failures: UInt8 = 0
    /// It is in `HookState.due`.
    var isDue = false
    /// A `Recovery` has added it.
    var isRecovered = false
    /// The tenant of that scan.
    var scannedTenant: Tenant?
    var isSending = false
    /// When the key changed again, while a request was in flight.
    var changedMs: Int64?
    /// The entries that were added meanwhile follow this offset.
    var addedAfter: LogOffset?
    var isFinished = false
    var isStored = false
    var isUnsaved = false

    init(_ subject: Subject, _ event: HookEvent, dueMs: Int64) {
        self.subject = subject
        self.event = event
        firstDueMs = dueMs
    }

    /// Its memory, and that of its entries in the queue.
    var bytes: Int { 384 + subject.text.count }

    func encoded(createdMs: Int64) -> [UInt8] {
        var packer = Packer.forHookRecord()
        packer.put(field: subject.text)
        for number in [createdMs, firstDueMs, sinceMs] { packer.put(varint: number) }
        packer.put(varint: event.kind.rawValue)
        packer.put(varint: event.revision)
        packer.put(varint: event.version)
        packer.put(event.entries != nil)
        if let entries = event.entries {
            packer.put(offset: entries.after)
            packer.put(offset: entries.end)
            packer.put(varint: entries.count)
            packer.put(
                (entries.closes ? Self.closesFlag : 0) | (entries.mayHaveMuted ? Self.mutedFlag : 0)
            )
        }
        packer.put(varint: tenant.number)
        for offset in event.entries?.skipped.offsets ?? [] { packer.put(offset: offset) }
        return packer.bytes
    }

    /// The key of a stored delivery.
    public static func subject(of encoded: [UInt8]) -> Subject {
        var reader = Unpacker(hookRecord: encoded)
        return Subject(reader.readField())
    }

    /// nil also for a delivery of an earlier hook with the same name.
    convenience init?(encoded: [UInt8], createdMs: Int64) {
        var reader = Unpacker(hookRecord: encoded)
        let subject = Subject(reader.readField())
        guard reader.readVarint() == createdMs else { return nil }
        let (dueMs, sinceMs): (Int64, Int64) = (reader.readVarint(), reader.readVarint())
        guard let kind = Change.Kind(rawValue: reader.readVarint()) else { return nil }
        var event = HookEvent(kind, revision: reader.readVarint(), version: reader.readVarint())
        if reader.readFlag() {
            let (after, end) = (reader.readOffset(), reader.readOffset())
            let count: Int = reader.readVarint()
            let flags = reader.read(UInt8.self)
            event.entries = HookEvent.Entries(
                after: after, end: end, count: count, closes: flags & Self.closesFlag != 0,
                mayHaveMuted: flags & Self.mutedFlag != 0)
        }
        let tenant = reader.remainingBytes == 0 ? nil : Tenant(number: reader.readVarint())
        var skipped: [LogOffset] = []
        while reader.isValid, reader.remainingBytes > 0 { skipped.append(reader.readOffset()) }
        event.entries?.skipped = SkippedEntries(skipped)
        guard reader.isValid else { return nil }
        self.init(subject, event, dueMs: dueMs)
        self.sinceMs = sinceMs
        isRestored = true
        isStored = true
        if let tenant { self.tenant = tenant }
    }
}

/// How a hook is doing. It is stored, so that every node can show it.
public struct HookStatus: Equatable, Sendable {
    public var pendingCount = 0
    public var lastError: String?
    public var lastErrorMs: Int64 = 0
    /// The first failure since the last success; 0: none.
    var failingSinceMs: Int64 = 0
    /// The `putMs` of the hook when it stopped, so that another PUT starts it again; 0: it runs.
    var stoppedPutMs: Int64 = 0
    /// Changes that may be neither delivered nor pending.
    var missed = MissedChanges()

    public init() {}

    public func isStopped(_ hook: Hook) -> Bool { stoppedPutMs == hook.putMs }

    /// The time of the oldest change that a scan has yet to find; `Int64.max`: there is none.
    public var missedSinceMs: Int64 { missed.sinceMs }

    /// Adds the status at another node that sends. The hook shows as stopped if it is so anywhere.
    public mutating func add(_ other: HookStatus) {
        pendingCount += other.pendingCount
        missed.add(other.missed)
        if (other.stoppedPutMs, other.lastErrorMs) > (stoppedPutMs, lastErrorMs) {
            lastError = other.lastError
            lastErrorMs = other.lastErrorMs
            stoppedPutMs = other.stoppedPutMs
        }
    }

    func encoded(createdMs: Int64) -> [UInt8] {
        var packer = Packer.forHookRecord()
        for number in [createdMs, Int64(pendingCount), lastErrorMs, failingSinceMs, stoppedPutMs] {
            packer.put(varint: number)
        }
        packer.put(field: Array((lastError ?? "").utf8))
        if !missed.isEmpty { missed.pack(into: &packer) }
        return packer.bytes
    }

    public init?(encoded: [UInt8], of hook: Hook) {
        var reader = Unpacker(hookRecord: encoded)
        guard reader.readVarint() == hook.createdMs else { return nil }
        pendingCount = reader.readVarint()
        lastErrorMs = reader.readVarint()
        failingSinceMs = reader.readVarint()
        stoppedPutMs = reader.readVarint()
        let error = reader.readField()
        lastError = error.isEmpty ? nil : String(decoding: error, as: UTF8.self)
        if reader.remainingBytes > 0 { missed = MissedChanges(from: &reader) }
        guard reader.isValid else { return nil }
    }
}

/// The flags of a log's delivery in its record.
extension PendingDelivery {
    fileprivate static var closesFlag: UInt8 { 1 }
    fileprivate static var mutedFlag: UInt8 { 2 }
}
