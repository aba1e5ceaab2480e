import Pools

/// Who holds how much of `ClientMemory`.
struct MemoryPools {
    /// All of it. What no user or address is charged for counts as the backends'.
    var all: Pool
    /// What clients keep may take half, so that the rest stays for requests and replies.
    private var kept: Pool
    /// Addresses are cheap, so all of them together may keep half of that.
    private var keptByAddresses: Pool
    /// The buffers that each shard's connections referred to at its last count.
    private var buffers: [Int: [Tenant: Int]] = [:]
    /// The buffers that were taken from the reserve since the last count of any shard.
    private var newBuffers: [Tenant: Int] = [:]
    /// For each shard, those that were taken since its own last count.
    private var uncountedBuffers: [[Tenant: Int]]

    init(bytesMax: Int, valueBytesMax: Int, shardCount: Int) {
        uncountedBuffers = Array(repeating: [:], count: shardCount)
        all = Pool(.clientMemory, capacity: bytesMax, itemMax: valueBytesMax)
        kept = Pool(.clientMemory, capacity: bytesMax / 2)
        keptByAddresses = Pool(.clientMemory, capacity: bytesMax / 4)
    }

    var excess: Pool.Excess? { all.excess ?? kept.excess ?? keptByAddresses.excess }

    mutating func tryAcquireKept(_ bytes: Int, for tenant: Tenant, isIndivisible: Bool) -> Bool {
        if tenant.isAddress,
            !keptByAddresses.tryAcquire(bytes, for: tenant, isIndivisible: isIndivisible)
        {
            return false
        }
        if kept.tryAcquire(bytes, for: tenant, isIndivisible: isIndivisible) { return true }
        keptByAddresses.release(bytes, from: tenant)
        return false
    }

    mutating func releaseKept(_ bytes: Int, from tenant: Tenant) {
        kept.release(bytes, from: tenant)
        keptByAddresses.release(bytes, from: tenant)
    }

    /// Makes `all` agree with the bytes that are in use.
    mutating func reconcile(heldBytes: Int) {
        all.release(all.amountHeld(by: .backend), from: .backend)
        all.forceAcquire(heldBytes - all.count, for: .backend)
    }

    /// Whether a tenant gets bytes of the reserve, of which `freeBytes` are left. If it is within
    /// its share, the largest holder has to give way.
    mutating func admitToReserve(_ bytes: Int, for tenant: Tenant, freeBytes: Int) -> Bool {
        guard isWithinShare(tenant) else {
            all.name.counters.countRefusal(isUnfair: false)
            return false
        }
        let wanted = estimatedBytesHeld(by: tenant) + bytes
        // Several large holders, each within its share, must not use up the reserve together.
        let usersHoldMost = all.count - all.amountHeld(by: .backend) > all.capacity / 2
        let leavesHalf = tenant != .backend && wanted > smallHolderBytesMax && usersHoldMost
        let isAdmitted = bytes + (leavesHalf ? all.lowWaterMark / 2 : 0) <= freeBytes
        if !isAdmitted {
            all.name.counters.countRefusal(
                isUnfair: tenant == .backend || wanted <= all.smallestShare)
        }
        all.requestReclaim(isAdmitted ? 0 : bytes, for: tenant)
        return isAdmitted
    }

    /// One shard makes a reply, and another may hold it. While that one is late with its count, the
    /// tenant must not look like a small holder.
    private func estimatedBytesHeld(by tenant: Tenant) -> Int {
        uncountedBuffers.reduce(all.amountHeld(by: tenant)) { max($0, $1[tenant] ?? 0) }
    }

    var smallHolderBytesMax: Int { all.capacity / 32 }

    /// A burst may have filled memory before any shard has counted its buffers.
    func isWithinShare(_ tenant: Tenant) -> Bool {
        tenant == .backend
            || newBuffers[tenant] ?? 0 <= smallHolderBytesMax && all.isWithinShare(0, for: tenant)
    }

    mutating func recordNewBuffer(_ bytes: Int, for tenant: Tenant) {
        newBuffers[tenant, default: 0] += bytes
        for shard in uncountedBuffers.indices {
            uncountedBuffers[shard][tenant, default: 0] += bytes
        }
        all.forceAcquire(bytes, for: tenant)
    }

    mutating func reportBufferUsage(_ counted: [Tenant: Int], ofShard shard: Int) {
        for (tenant, bytes) in newBuffers { all.release(bytes, from: tenant) }
        newBuffers = [:]
        uncountedBuffers[shard] = [:]
        for (tenant, bytes) in buffers[shard] ?? [:] { all.release(bytes, from: tenant) }
        for (tenant, bytes) in counted { all.forceAcquire(bytes, for: tenant) }
        buffers[shard] = counted
    }
}
