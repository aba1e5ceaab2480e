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

    mutating func keep(_ bytes: Int, for payer: Tenant, isIndivisible: Bool) -> Bool {
        if payer.isAddress,
            !keptByAddresses.tryAcquire(bytes, for: payer, isIndivisible: isIndivisible)
        {
            return false
        }
        if kept.tryAcquire(bytes, for: payer, isIndivisible: isIndivisible) { return true }
        keptByAddresses.release(bytes, from: payer)
        return false
    }

    mutating func giveKept(_ bytes: Int, from payer: Tenant) {
        kept.release(bytes, from: payer)
        keptByAddresses.release(bytes, from: payer)
    }

    /// Makes `all` agree with the bytes that are in use.
    mutating func balance(heldBytes: Int) {
        all.release(all.amountHeld(by: .backend), from: .backend)
        all.forceAcquire(heldBytes - all.count, for: .backend)
    }

    /// Whether a tenant gets bytes of the reserve, of which `freeBytes` are left. If it is within
    /// its share, the largest holder has to give way.
    mutating func admitToReserve(_ bytes: Int, for payer: Tenant, freeBytes: Int) -> Bool {
        guard isWithinShare(payer) else {
            all.name.counters.countRefusal(isUnfair: false)
            return false
        }
        let wanted = estimateHeld(by: payer) + bytes
        // Several large holders, each within its share, must not use up the reserve together.
        let usersHoldMost = all.count - all.amountHeld(by: .backend) > all.capacity / 2
        let leavesHalf = payer != .backend && wanted > littleBytes && usersHoldMost
        let isAdmitted = bytes + (leavesHalf ? all.lowWaterMark / 2 : 0) <= freeBytes
        if !isAdmitted {
            all.name.counters.countRefusal(
                isUnfair: payer == .backend || wanted <= all.smallestShare)
        }
        all.requestReclaim(isAdmitted ? 0 : bytes, for: payer)
        return isAdmitted
    }

    /// One shard makes a reply, and another may hold it. While that one is late with its count, the
    /// tenant must not pass for a small holder.
    private func estimateHeld(by payer: Tenant) -> Int {
        uncountedBuffers.reduce(all.amountHeld(by: payer)) { max($0, $1[payer] ?? 0) }
    }

    var littleBytes: Int { all.capacity / 32 }

    /// A burst may have filled memory before any shard has counted its buffers.
    func isWithinShare(_ payer: Tenant) -> Bool {
        payer == .backend
            || newBuffers[payer] ?? 0 <= littleBytes && all.isWithinShare(0, for: payer)
    }

    mutating func noteNewBuffer(_ bytes: Int, for payer: Tenant) {
        newBuffers[payer, default: 0] += bytes
        for shard in uncountedBuffers.indices {
            uncountedBuffers[shard][payer, default: 0] += bytes
        }
        all.forceAcquire(bytes, for: payer)
    }

    mutating func setBuffers(_ counted: [Tenant: Int], ofShard shard: Int) {
        for (payer, bytes) in newBuffers { all.release(bytes, from: payer) }
        newBuffers = [:]
        uncountedBuffers[shard] = [:]
        for (payer, bytes) in buffers[shard] ?? [:] { all.release(bytes, from: payer) }
        for (payer, bytes) in counted { all.forceAcquire(bytes, for: payer) }
        buffers[shard] = counted
    }
}
