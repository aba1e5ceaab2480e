import Keyspace
import Pools

/// What one hook has yet to deliver of one key.
public final class PendingDelivery: Scheduled {
    public let subject: Subject
    public internal(set) var event: HookEvent
    /// It dates from before a crash or a takeover, or a `Recovery` has found it. So the note of the
    /// key's end may never come.
    public internal(set) var isRestored = false
    /// Entries of a log from before this time are not delivered.
    public internal(set) var sinceMs: Int64 = 0
    /// When it was first due. Retries are not stored, so a restart tries again at once.
    var firstDueMs: Int64
    /// Deliveries that were stored without a tenant share this one.
    var payer = Tenant.user(.max)
    /// A webhook's delivery has this place in `HookAccount.ages`.
    var age: Scheduled?
    /// Orders the deliveries of a hook by age.
    var number: UInt64 = 0
    var failures: UInt8 = 0
    /// It is in `HookAccount.due`.
    var isDue = false
    /// A `Recovery` has added it.
    var isRecovered = false
    /// The tenant of that scan.
    var scannedPayer: Tenant?
    var isSending = false
    /// When the key changed again, while a request was under way.
    var changedMs: Int64?
    var isSettled = false
    var isStored = false
    var isUnsaved = false

    init(_ subject: Subject, _ event: HookEvent, dueMs: Int64) {
        self.subject = subject
        self.event = event
        firstDueMs = dueMs
    }

    /// Its memory, and that of its places in the queue.
    var bytes: Int { 384 + subject.text.count }

    func encoded(createdMs: Int64) -> [UInt8] {
        var packer = Packer.hookRecord()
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
            packer.put(entries.closes)
        }
        packer.put(varint: payer.number)
        return packer.bytes
    }

    /// The key of a stored delivery.
    public static func subject(of encoded: [UInt8]) -> Subject {
        var read = Unpacker(hookRecord: encoded)
        return Subject(read.takeField())
    }

    /// nil also for a delivery of an earlier hook with the same name.
    convenience init?(encoded: [UInt8], createdMs: Int64) {
        var read = Unpacker(hookRecord: encoded)
        let subject = Subject(read.takeField())
        guard read.takeVarint() == createdMs else { return nil }
        let (dueMs, sinceMs): (Int64, Int64) = (read.takeVarint(), read.takeVarint())
        guard let kind = Change.Kind(rawValue: read.takeVarint()) else { return nil }
        var event = HookEvent(kind, revision: read.takeVarint(), version: read.takeVarint())
        if read.readFlag() {
            event.entries = HookEvent.Entries(
                after: read.takeOffset(), end: read.takeOffset(), count: read.takeVarint(),
                closes: read.readFlag())
        }
        let payer = read.remainingBytes == 0 ? nil : Tenant(number: read.takeVarint())
        guard read.isValid else { return nil }
        self.init(subject, event, dueMs: dueMs)
        self.sinceMs = sinceMs
        isRestored = true
        isStored = true
        if let payer { self.payer = payer }
    }
}

/// How a hook is doing. It is stored, so that every node can show it.
public struct HookStatus: Equatable, Sendable {
    public var owed = 0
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

    /// Adds the status at another node that sends. The hook shows as stopped if it is so anywhere.
    public mutating func add(_ other: HookStatus) {
        owed += other.owed
        if (other.stoppedPutMs, other.lastErrorMs) > (stoppedPutMs, lastErrorMs) {
            lastError = other.lastError
            lastErrorMs = other.lastErrorMs
            stoppedPutMs = other.stoppedPutMs
        }
    }

    func encoded(createdMs: Int64) -> [UInt8] {
        var packer = Packer.hookRecord()
        for number in [createdMs, Int64(owed), lastErrorMs, failingSinceMs, stoppedPutMs] {
            packer.put(varint: number)
        }
        packer.put(field: Array((lastError ?? "").utf8))
        if !missed.isEmpty { missed.pack(into: &packer) }
        return packer.bytes
    }

    public init?(encoded: [UInt8], of hook: Hook) {
        var read = Unpacker(hookRecord: encoded)
        guard read.takeVarint() == hook.createdMs else { return nil }
        owed = read.takeVarint()
        lastErrorMs = read.takeVarint()
        failingSinceMs = read.takeVarint()
        stoppedPutMs = read.takeVarint()
        let error = read.takeField()
        lastError = error.isEmpty ? nil : String(decoding: error, as: UTF8.self)
        if read.remainingBytes > 0 { missed = MissedChanges(from: &read) }
        guard read.isValid else { return nil }
    }
}
