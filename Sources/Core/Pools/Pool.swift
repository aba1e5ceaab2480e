/// A limited resource that clients share. It knows how much each payer holds.
///
/// - A payer above its fair share must leave as much free as it holds, so something is left for the
///   next. The last part is only for backends.
/// - When little is free, `excess` names the largest holder, and the pool's owner takes from it.
/// - A refusal of a backend, or of a payer within its fair share, becomes a problem of the node.
public struct Pool: Sendable {
    /// What the largest holder must give back.
    public struct Excess: Equatable, Sendable {
        public let payer: Payer
        public let amount: Int
    }

    /// This part of a pool is kept for backends.
    private static let backendsPart = 32
    /// A payer with at most this part of a pool is within its share, however many there are.
    private static let smallestSharePart = 32

    public let name: PoolName
    /// It may change, even to less than `count`.
    public var capacity: Int
    public private(set) var count = 0
    private var holders: [Payer: Int] = [:]

    public init(_ name: PoolName, capacity: Int) {
        self.name = name
        self.capacity = capacity
    }

    public func held(by payer: Payer) -> Int { holders[payer] ?? 0 }

    /// False: the payer is refused. With `isIndivisible`, a payer who holds nothing may take all
    /// that is free, so that one long value or file fits.
    public mutating func take(_ amount: Int, for payer: Payer, isIndivisible: Bool = false) -> Bool
    {
        guard hasRoom(amount, for: payer, isIndivisible: isIndivisible) else {
            countRefusal(of: amount, for: payer)
            return false
        }
        hold(amount, for: payer)
        return true
    }

    /// Counts what can't be refused, even above the capacity.
    public mutating func hold(_ amount: Int, for payer: Payer) {
        guard amount > 0 else { return }
        holders[payer, default: 0] += amount
        count += amount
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
        let wanted = own + amount
        return free - amount >= (wanted <= fairShare ? wanted / 8 : wanted)
    }

    /// For an owner that refuses or delays a payer after it has asked `hasRoom`.
    public func countRefusal(of amount: Int, for payer: Payer) {
        let isWithinShare = payer == .backend || held(by: payer) + amount <= fairShare
        name.counters.countRefusal(isUnfair: isWithinShare)
    }

    /// The user or address that holds most. It looks at every payer.
    public var largestHolder: Payer? {
        holders.lazy.filter { $0.key != .backend }.max { $0.value < $1.value }?.key
    }

    /// nil: enough is free, or nobody is above the fair share.
    public var excess: Excess? {
        guard free < capacity / 8, let payer = largestHolder else { return nil }
        let amount = min(held(by: payer) - fairShare, capacity / 8 - free)
        return amount > 0 ? Excess(payer: payer, amount: amount) : nil
    }

    /// What users and addresses can still take.
    private var free: Int { capacity - capacity / Self.backendsPart - count }

    /// Half of the pool, divided among the holders and one who has yet to come.
    private var fairShare: Int {
        max(1, capacity / min(Self.smallestSharePart, 2 * (holders.count + 1)))
    }
}
