import Pools

/// Bounds the requests about many groups that a shard has sent to replicas, and those that it serves.
/// Their work goes on after the client has left, so the connection limit does not bound them.
///
/// The two kinds are counted apart. A replica does not know whose request it serves, so other nodes'
/// clients would otherwise take the slots of this node's.
struct GatherSlots {
    private static var countMax: Int { 4096 }

    private var asking = Pool(.prefixRequests, capacity: countMax)
    private var servingCount = 0

    var count: Int { asking.count + servingCount }

    /// False: the tenant is refused.
    mutating func tryBeginAsking(for tenant: Tenant) -> Bool {
        // Addresses are cheap, so clients without a token must leave some slots to those with one.
        if tenant.isAddress, asking.count >= Self.countMax / 4 * 3 { return false }
        return asking.tryAcquire(1, for: tenant)
    }

    mutating func endAsking(for tenant: Tenant) { asking.release(1, from: tenant) }

    /// If not, the other node tries again or asks another replica.
    var mayServeMore: Bool { servingCount < Self.countMax }

    mutating func beginServing() { servingCount += 1 }

    mutating func endServing() { servingCount -= 1 }
}
