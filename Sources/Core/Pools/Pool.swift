/// A limited resource that clients share. It knows how much each payer holds.
///
/// - A payer above its fair share must leave a margin free, as large as what it holds. So something
///   is left for the next. The last part is only for backends.
/// - When a payer within its share finds little free, it has a claim: `excess` names the largest
///   holder, and the pool's owner takes from that one.
/// - A refusal of a backend, or of a payer within its share, becomes a problem of the node.
public struct Pool: Sendable {
    /// What the largest holder must give back.
    public struct Excess: Equatable, Sendable {
        public let payer: Payer
        public let amount: Int
        /// All that the payer holds.
        public let held: Int
    }

    /// This part of a pool is kept for backends.
    private static let backendsPart = 32
    /// A payer with at most this part of a pool is within its share, however many there are.
    private static let smallestSharePart = 32

    public let name: PoolName
    /// It may change, even to less than `count`.
    public var capacity: Int
    public private(set) var count = 0
    /// The largest single thing that a payer may need, such as the longest value. As far as the pool
    /// allows, that is within every share, and there is room for a few.
    private let itemMax: Int
    private let marginMax: Int?
    private var holders: [Payer: Int] = [:]
    /// The largest holder when the pool last grew. Finding the true one takes a look at all.
    private var leader: Payer?
    /// The last payer with a claim, and how much it was refused.
    private var claim: (payer: Payer, amount: Int)?

    /// With `marginMax`, one payer may take all but that much, and no part is kept for backends. That
    /// suits connections: a proxy needs nearly all, and a new one does not say whose it is.
    public init(_ name: PoolName, capacity: Int, itemMax: Int = 0, marginMax: Int? = nil) {
        self.itemMax = itemMax
        self.name = name
        self.capacity = capacity
        self.marginMax = marginMax
    }

    public func held(by payer: Payer) -> Int { holders[payer] ?? 0 }

    /// False: the payer is refused. With `isIndivisible`, a payer who holds nothing may take all
    /// that is free, so that one long value or file fits.
    public mutating func take(_ amount: Int, for payer: Payer, isIndivisible: Bool = false) -> Bool
    {
        guard hasRoom(amount, for: payer, isIndivisible: isIndivisible) else {
            countRefusal(of: amount, for: payer)
            claimRoom(amount, for: payer)
            return false
        }
        hold(amount, for: payer)
        if free < lowMark { claimRoom(0, for: payer) }
        return true
    }

    /// Counts what can't be refused, even above the capacity.
    public mutating func hold(_ amount: Int, for payer: Payer) {
        guard amount > 0 else { return }
        let own = held(by: payer) + amount
        holders[payer] = own
        count += amount
        if payer != .backend, payer != leader, own > heldByLeader { leader = payer }
    }

    public mutating func give(_ amount: Int, from payer: Payer) {
        guard amount > 0, let own = holders[payer] else { return }
        holders[payer] = own > amount ? own - amount : nil
        count -= min(own, amount)
    }

    /// Whether `take` would succeed. It counts nothing.
    public func hasRoom(_ amount: Int, for payer: Payer, isIndivisible: Bool = false) -> Bool {
        if payer == .backend { return count + amount <= capacity }
        let own = held(by: payer)
        if own == 0, isIndivisible { return amount <= free }
        let margin = min(own + amount, marginMax ?? .max)
        return free - amount >= margin
            || (isWithinShare(amount, for: payer) && free - amount >= margin / 8)
    }

    /// For an owner that refuses or delays a payer after it has asked `hasRoom`.
    public func countRefusal(of amount: Int, for payer: Payer) {
        name.counters.countRefusal(isUnfair: isWithinShare(amount, for: payer))
    }

    /// Asks the pool's owner to look at `excess`, if the payer is within its share.
    public mutating func claimRoom(_ amount: Int, for payer: Payer) {
        guard isWithinShare(amount, for: payer) else { return }
        claim = (payer, amount)
        name.counters.countClaim()
    }

    /// Whether a payer is within its fair share with `amount` more. A backend always is.
    public func isWithinShare(_ amount: Int, for payer: Payer) -> Bool {
        payer == .backend || held(by: payer) + amount <= fairShare
    }

    /// So much is within a payer's share beside any others.
    public var smallestShare: Int {
        max(capacity / Self.smallestSharePart, min(itemMax, capacity / 8))
    }

    /// With less free than this, the largest holder gives way.
    public var lowMark: Int {
        if let marginMax { return marginMax - marginMax / 4 }
        return max(capacity / 8, min(3 * itemMax, capacity / 4))
    }

    /// The user or address that holds most. It looks at every payer.
    public var largestHolder: Payer? {
        holders.lazy.filter { $0.key != .backend }.max { $0.value < $1.value }?.key
    }

    /// nil: enough is free, or nobody else is above the fair share.
    public var excess: Excess? {
        let missing = lowMark + (claim?.amount ?? 0) - free
        guard missing > 0, let payer = largestHolder, payer != claim?.payer else { return nil }
        // A little more than is missing, so that the next few payers need no claim.
        let amount = min(held(by: payer) - fairShare, missing + lowMark / 8)
        return amount > 0 ? Excess(payer: payer, amount: amount, held: held(by: payer)) : nil
    }

    /// What must be taken back at once, because a payer within its share would be refused.
    public func excess(inWayOf amount: Int, for payer: Payer) -> Excess? {
        guard !hasRoom(amount, for: payer), isWithinShare(amount, for: payer),
            heldByLeader > fairShare
        else { return nil }
        return excess
    }

    /// What users and addresses can still take.
    private var free: Int {
        capacity - count - (marginMax == nil ? capacity / Self.backendsPart : 0)
    }

    private var heldByLeader: Int { leader.map(held(by:)) ?? 0 }

    /// Half of the pool, divided among the holders and one who has yet to come. But no payer is above
    /// its share while another holds four times as much.
    private var fairShare: Int {
        max(1, smallestShare, capacity / 2 / (holders.count + 1), min(heldByLeader, capacity) / 4)
    }
}
