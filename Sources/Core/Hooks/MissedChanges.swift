import Keyspace
public import Pools

/// Changes for which a queue had no room. Their records still have them, so a scan can find them.
public struct MissedChanges: Equatable, Sendable {
    /// With more tenants than this, the scan looks for the changes of all.
    private static let payersMax = 1024

    public private(set) var sinceMs = Int64.max
    /// nil: all.
    private var payers: Set<Tenant>? = []

    public init() {}

    /// `tenant` is nil for the changes of all.
    public init(of payer: Tenant?, sinceMs: Int64) {
        payers = payer.map { [$0] }
        self.sinceMs = sinceMs
    }

    init(from read: inout Unpacker) {
        sinceMs = read.takeVarint()
        let stored = (0..<read.takeVarintCount()).map { _ in Tenant(number: read.takeVarint()) }
        payers = stored.isEmpty ? nil : Set(stored)
    }

    func pack(into packer: inout Packer) {
        packer.put(varint: sinceMs)
        packer.put(varint: payers?.count ?? 0)
        for payer in payers ?? [] { packer.put(varint: payer.number) }
    }

    public var isEmpty: Bool { sinceMs == .max }

    /// Whether changes of the note's tenant are missing. A shard counts all of Pusher's records as
    /// their one owner's.
    public func includes(_ note: HookNote) -> Bool {
        includes(note.payer) || includes(.user(note.owner))
    }

    func includes(_ payer: Tenant) -> Bool { payers?.contains(payer) ?? true }

    func overlaps(_ other: MissedChanges) -> Bool {
        guard let payers, let others = other.payers else { return true }
        return !payers.isDisjoint(with: others)
    }

    /// Each of its tenants; nil stands for all.
    var eachPayer: [Tenant?] { payers?.map { $0 } ?? [nil] }

    public mutating func add(_ other: MissedChanges) {
        sinceMs = min(sinceMs, other.sinceMs)
        payers?.formUnion(other.payers ?? [])
        if other.payers == nil || payers?.count ?? 0 > Self.payersMax { payers = nil }
    }
}

/// What one webhook has missed, and how far the scan for it has come.
public final class Recovery {
    /// The scan begins when the burst has paused, or else after `delayMsMax`. What is missed during
    /// a scan needs another, and may be sent twice.
    private static let pauseMs: Int64 = 500
    private static let delayMsMax: Int64 = 5000

    public let hook: UInt64
    /// The one tenant that it is for; nil: it is for several.
    let payer: Tenant?
    public private(set) var missed = MissedChanges()
    public var shard = 0
    public var cursor: UInt64 = 0
    let openedMs: Int64
    /// When the scan takes its next step.
    var dueMs: Int64
    var hasBegun = false
    /// Deliveries of logs that wait for the scan's end, because it may find earlier entries.
    var logs: [PendingDelivery] = []

    init(of hook: UInt64, for payer: Tenant?, atMs nowMs: Int64) {
        self.hook = hook
        self.payer = payer
        openedMs = nowMs
        dueMs = nowMs
    }

    func add(_ more: MissedChanges, atMs nowMs: Int64) {
        missed.add(more)
        dueMs = min(nowMs + Self.pauseMs, openedMs + Self.delayMsMax)
    }
}
