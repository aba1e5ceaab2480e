import Keyspace
public import Pools

/// Changes for which a queue had no capacity. Their records still have them, so a scan can find
/// them.
public struct MissedChanges: Equatable, Sendable {
    /// With more tenants than this, the scan looks for the changes of all.
    private static let tenantsMax = 1024

    public private(set) var sinceMs = Int64.max
    /// nil: all.
    private var tenants: Set<Tenant>? = []

    public init() {}

    /// `tenant` is nil for the changes of all.
    public init(of tenant: Tenant?, sinceMs: Int64) {
        tenants = tenant.map { [$0] }
        self.sinceMs = sinceMs
    }

    init(from reader: inout Unpacker) {
        sinceMs = reader.readVarint()
        let stored = (0..<reader.readVarintCount()).map { _ in Tenant(number: reader.readVarint()) }
        tenants = stored.isEmpty ? nil : Set(stored)
    }

    func pack(into packer: inout Packer) {
        packer.put(varint: sinceMs)
        packer.put(varint: tenants?.count ?? 0)
        for tenant in tenants ?? [] { packer.put(varint: tenant.number) }
    }

    public var isEmpty: Bool { sinceMs == .max }

    /// Whether changes of the trigger's tenant are missing. A shard counts all of Pusher's records
    /// as their one owner's.
    public func includes(_ trigger: HookTrigger) -> Bool {
        includes(trigger.tenant) || includes(.user(trigger.owner))
    }

    func includes(_ tenant: Tenant) -> Bool { tenants?.contains(tenant) ?? true }

    func overlaps(_ other: MissedChanges) -> Bool {
        guard let tenants, let others = other.tenants else { return true }
        return !tenants.isDisjoint(with: others)
    }

    /// Each of its tenants; nil stands for all.
    var eachTenant: [Tenant?] { tenants?.map { $0 } ?? [nil] }

    public mutating func add(_ other: MissedChanges) {
        sinceMs = min(sinceMs, other.sinceMs)
        tenants?.formUnion(other.tenants ?? [])
        if other.tenants == nil || tenants?.count ?? 0 > Self.tenantsMax { tenants = nil }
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
    let tenant: Tenant?
    public private(set) var missed = MissedChanges()
    public var shard = 0
    public var cursor: UInt64 = 0
    let openedMs: Int64
    /// When the scan takes its next step.
    var dueMs: Int64
    var hasBegun = false
    /// Deliveries of logs that wait for the scan's end, because it may find earlier entries.
    var logs: [PendingDelivery] = []

    init(of hook: UInt64, for tenant: Tenant?, atMs nowMs: Int64) {
        self.hook = hook
        self.tenant = tenant
        openedMs = nowMs
        dueMs = nowMs
    }

    func add(_ more: MissedChanges, atMs nowMs: Int64) {
        missed.add(more)
        dueMs = min(nowMs + Self.pauseMs, openedMs + Self.delayMsMax)
    }
}
