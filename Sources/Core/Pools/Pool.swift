/// A limited resource that clients share. It knows how much each tenant holds.
///
/// - A tenant above its fair share must leave a margin free, as large as what it holds. So something
///   is left for the next. The last part is only for backends.
/// - When a tenant within its share finds little free, it has a claim: `excess` names the largest
///   holder, and the pool's owner takes from that one.
/// - A refusal of a backend, or of a tenant within its share, becomes a problem of the node.
public struct Pool: Sendable {
    /// What the largest holder must give back.
    public struct Excess: Equatable, Sendable {
        public let tenant: Tenant
        public let amount: Int
        /// All that the tenant holds.
        public let held: Int
    }

    /// This part of a pool is kept for backends.
    private static let backendReserveDivisor = 32
    /// A tenant with at most this part of a pool is within its share, however many there are.
    private static let smallestShareDivisor = 32

    public let name: PoolName
    /// It may change, even to less than `count`.
    public var capacity: Int
    public private(set) var count = 0
    /// The largest single thing that a tenant may need, such as the longest value. As far as the
    /// pool allows, that is within every share, and a few of them fit.
    private let itemMax: Int
    private let marginMax: Int?
    private var holders: [Tenant: Int] = [:]
    /// The largest holder when the pool last grew. Finding the true one needs a scan of all
    /// holders.
    private var leader: Tenant?
    /// The last tenant with a claim, and how much it was refused.
    private var claim: (tenant: Tenant, amount: Int)?

    /// With `marginMax`, one tenant may take all but that much, and no part is kept for backends.
    /// That suits connections: a proxy needs nearly all, and a new one does not say whose it is.
    public init(_ name: PoolName, capacity: Int, itemMax: Int = 0, marginMax: Int? = nil) {
        self.itemMax = itemMax
        self.name = name
        self.capacity = capacity
        self.marginMax = marginMax
    }

    public func amountHeld(by tenant: Tenant) -> Int { holders[tenant] ?? 0 }

    /// False: the tenant is refused. With `isIndivisible`, a tenant who holds nothing may take all
    /// that is free, so that one long value or file fits.
    public mutating func tryAcquire(_ amount: Int, for tenant: Tenant, isIndivisible: Bool = false)
        -> Bool
    {
        guard hasCapacity(amount, for: tenant, isIndivisible: isIndivisible) else {
            countRefusal(of: amount, for: tenant)
            requestReclaim(amount, for: tenant)
            return false
        }
        forceAcquire(amount, for: tenant)
        if free < lowWaterMark { requestReclaim(0, for: tenant) }
        return true
    }

    /// Counts what can't be refused, even above the capacity.
    public mutating func forceAcquire(_ amount: Int, for tenant: Tenant) {
        guard amount > 0 else { return }
        let own = amountHeld(by: tenant) + amount
        holders[tenant] = own
        count += amount
        if tenant != .backend, tenant != leader, own > heldByLeader { leader = tenant }
    }

    public mutating func release(_ amount: Int, from tenant: Tenant) {
        guard amount > 0, let own = holders[tenant] else { return }
        holders[tenant] = own > amount ? own - amount : nil
        count -= min(own, amount)
    }

    /// Whether `tryAcquire` would succeed. It counts nothing.
    public func hasCapacity(_ amount: Int, for tenant: Tenant, isIndivisible: Bool = false) -> Bool
    {
        if tenant == .backend { return count + amount <= capacity }
        let own = amountHeld(by: tenant)
        if own == 0, isIndivisible { return amount <= free }
        let margin = min(own + amount, marginMax ?? .max)
        return free - amount >= margin
            || (isWithinShare(amount, for: tenant) && free - amount >= margin / 8)
    }

    /// For an owner that refuses or delays a tenant after it has asked `hasCapacity`.
    public func countRefusal(of amount: Int, for tenant: Tenant) {
        name.counters.countRefusal(isUnfair: isWithinShare(amount, for: tenant))
    }

    /// Asks the pool's owner to reclaim `excess`, if the tenant is within its share.
    public mutating func requestReclaim(_ amount: Int, for tenant: Tenant) {
        guard isWithinShare(amount, for: tenant) else { return }
        claim = (tenant, amount)
        name.counters.countReclaimRequest()
    }

    /// Whether a tenant is within its fair share with `amount` more. A backend always is.
    public func isWithinShare(_ amount: Int, for tenant: Tenant) -> Bool {
        tenant == .backend || amountHeld(by: tenant) + amount <= fairShare
    }

    /// So much is within a tenant's share beside any others.
    public var smallestShare: Int {
        max(capacity / Self.smallestShareDivisor, min(itemMax, capacity / 8))
    }

    /// With less free than this, the largest holder must release some.
    public var lowWaterMark: Int {
        if let marginMax { return marginMax - marginMax / 4 }
        return max(capacity / 8, min(3 * itemMax, capacity / 4))
    }

    /// The user or address that holds most. It scans every tenant.
    public var largestHolder: Tenant? {
        holders.lazy.filter { $0.key != .backend }.max { $0.value < $1.value }?.key
    }

    /// nil: enough is free, or nobody else is above the fair share.
    public var excess: Excess? {
        let missing = lowWaterMark + (claim?.amount ?? 0) - free
        guard missing > 0, let tenant = largestHolder, tenant != claim?.tenant else { return nil }
        // A little more than is missing, so that the next few tenants need no claim.
        let amount = min(amountHeld(by: tenant) - fairShare, missing + lowWaterMark / 8)
        return amount > 0
            ? Excess(tenant: tenant, amount: amount, held: amountHeld(by: tenant)) : nil
    }

    /// What must be taken back at once, because a tenant within its share would be refused.
    public func excessToReclaim(blocking amount: Int, for tenant: Tenant) -> Excess? {
        guard !hasCapacity(amount, for: tenant), isWithinShare(amount, for: tenant),
            heldByLeader > fairShare
        else { return nil }
        return excess
    }

    /// What users and addresses can still take.
    private var free: Int {
        capacity - count - (marginMax == nil ? capacity / Self.backendReserveDivisor : 0)
    }

    private var heldByLeader: Int { leader.map(amountHeld(by:)) ?? 0 }

    /// Half of the pool, divided among the holders and one who has yet to come. But no tenant is
    /// above its share while another holds four times as much.
    private var fairShare: Int {
        max(1, smallestShare, capacity / 2 / (holders.count + 1), min(heldByLeader, capacity) / 4)
    }
}
