/// Divides a limited resource among client addresses, each identified by its `network`, or among
/// users.
///
/// An address may take only as much as stays free for the others. So a single address can take half
/// of the resource, two can take a third each, and something is always left for the next.
public struct FairShares {
    public let countMax: Int
    public private(set) var count = 0
    private var counts: [UInt64: Int] = [:]

    public init(countMax: Int) { self.countMax = countMax }

    /// Takes `wanted` units for an address. False: that is more than its share. With
    /// `ignoresShare`, only `countMax` limits it.
    public mutating func take(_ wanted: Int, for network: UInt64, ignoresShare: Bool = false)
        -> Bool
    {
        let own = counts[network, default: 0] + wanted
        guard (ignoresShare ? 0 : own) <= countMax - count - wanted else { return false }
        counts[network] = own
        count += wanted
        return true
    }

    public func isHeld(by network: UInt64) -> Bool { counts[network] != nil }

    public mutating func give(_ given: Int, from network: UInt64) {
        guard given > 0, let own = counts[network] else { return }
        counts[network] = own > given ? own - given : nil
        count -= min(own, given)
    }
}
