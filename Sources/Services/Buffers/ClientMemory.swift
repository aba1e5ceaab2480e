public import Pools
import Safety
public import Wire
import Machine
import Synchronization

/// The memory that the node holds for its clients, counted for all shards together: requests that
/// are still arriving, replies that were not read yet, and what a connection remembers, such as its
/// subscriptions.
///
/// `--max-memory` bounds the records; this bounds the rest. Without it, clients that don't read
/// their replies could make the kernel kill a node whose records are within their limit.
///
/// Reserve before allocating memory whose size a client decides, and release the same number after
/// freeing it. The few kilobytes that every connection has are not counted. There are two kinds:
///
/// - A tenant's own memory is charged to it from `tryAcquire` to `release`. `HeldBytes` does both.
/// - A **buffer** carries bytes to or from connections, and many may share it. While memory is short,
///   each shard charges its buffers to the connections that refer to them (`reportBufferUsage`).
///
/// The last part is a reserve for backends, and for tenants within their share. It has space for
/// three of the longest values, but lies between an eighth and a quarter.
///
/// This is a handle: its copies share the counts, which live as long as the process.
public struct ClientMemory: @unchecked Sendable {
    struct Shared: ~Copyable {
        let bytesMax: Int
        let reserveBytes: Int
        let held = Atomic<Int>(0)
        /// When memory was last refused; 0: never.
        let lastRefusalMs = Atomic<UInt64>(0)
        /// When the shards were last woken to free memory.
        let lastWakeMs = Atomic<UInt64>(0)
        let pools: Guarded<MemoryPools>
    }

    let shared: Immortal<Shared>

    public init(bytesMax: Int, valueBytesMax: Int = 0, shardCount: Int = 1) {
        let pools = MemoryPools(
            bytesMax: bytesMax, valueBytesMax: valueBytesMax, shardCount: shardCount)
        shared = Immortal(
            Shared(bytesMax: bytesMax, reserveBytes: pools.all.lowWaterMark, pools: Guarded(pools)))
    }

    public var bytesMax: Int { shared.value.bytesMax }

    public var heldBytes: Int { max(0, balanceBytes) }

    /// Negative if more was released than counted, which is a bug.
    public var balanceBytes: Int { shared.value.held.load(ordering: .relaxed) }

    public var reserveBytes: Int { shared.value.reserveBytes }

    /// Whether there is capacity for further bytes now, with the reserve. Counts nothing.
    public func hasCapacity(for bytes: Int) -> Bool { balanceBytes + bytes <= bytesMax }

    /// Whether a tenant may have further bytes now. If not, the caller refuses or delays it.
    public func admits(_ bytes: Int, for tenant: Tenant) -> Bool {
        hasCapacity(for: bytes + reserveBytes)
            || withPools {
                $0.admitToReserve(bytes, for: tenant, freeBytes: bytesMax - balanceBytes)
            }
    }

    /// The same for bytes that have arrived, and can't wait. A few may go beyond what `admits` allows.
    /// Otherwise clients that never read would make others lose their connections.
    public func admitsInput(_ bytes: Int, for tenant: Tenant) -> Bool {
        if admits(bytes, for: tenant) { return true }
        if tenant == .backend { return hasCapacity(for: bytes - reserveBytes) }
        guard bytes <= Self.shortInputBytesMax else { return false }
        let holdsLittle =
            withPools { $0.all.amountHeld(by: tenant) <= $0.smallHolderBytesMax }
        return hasCapacity(
            for: holdsLittle ? bytes - bytesMax / 16 : bytes + reserveBytes - bytesMax / 16)
    }

    /// The same for the reply to a long write. The request and its copy are about to be freed, so they
    /// don't count against its tenant.
    public func admitsReply(toRequestBytes bytes: Int, for tenant: Tenant) -> Bool {
        let isOnlyRequest =
            tenant != .backend && withPools { $0.all.amountHeld(by: tenant) } < 3 * bytes
        return isOnlyRequest && hasCapacity(for: bytes) || admits(bytes, for: tenant)
    }

    // MARK: A tenant's own memory

    /// False: the tenant is refused.
    public func tryAcquire(_ bytes: Int, for tenant: Tenant) -> Bool {
        guard admits(bytes, for: tenant), tryAddWithinLimit(bytes) else { return false }
        charge(bytes, to: tenant)
        return true
    }

    /// Counts further bytes even if there is no capacity, as for the reply to a write that has
    /// happened.
    public func forceAcquire(_ bytes: Int, for tenant: Tenant) {
        holdBuffer(bytes)
        charge(bytes, to: tenant)
    }

    public func release(_ bytes: Int, from tenant: Tenant) {
        releaseBuffer(bytes)
        refund(bytes, to: tenant)
    }

    /// Backends have no share, so their requests take no lock.
    func charge(_ bytes: Int, to tenant: Tenant) {
        if tenant != .backend { withPools { $0.all.forceAcquire(bytes, for: tenant) } }
    }

    func refund(_ bytes: Int, to tenant: Tenant) {
        if tenant != .backend { withPools { $0.all.release(bytes, from: tenant) } }
    }

    // MARK: Buffers

    /// False: the tenant is refused.
    public func tryAcquireBuffer(_ bytes: Int, for tenant: Tenant) -> Bool {
        guard admits(bytes, for: tenant), tryAddWithinLimit(bytes) else { return false }
        if !hasCapacity(for: reserveBytes) { withPools { $0.recordNewBuffer(bytes, for: tenant) } }
        return true
    }

    /// Whether a subscriber may keep more messages. Above half of the memory, only a tenant within
    /// its share may. The claim makes the shards count who holds it.
    public func admitsBacklog(_ bytes: Int, for tenant: Tenant) -> Bool {
        withPools { pools in
            guard pools.isWithinShare(tenant) else { return false }
            pools.all.requestReclaim(0, for: tenant)
            guard hasCapacity(for: bytes + reserveBytes / 4) else {
                pools.all.countRefusal(of: bytes, for: tenant)
                return false
            }
            pools.recordNewBuffer(bytes, for: tenant)
            return true
        }
    }

    /// Counts a buffer of work that was admitted before. `ChargeTests` lists the files that may
    /// call this.
    public func holdBuffer(_ bytes: Int) {
        shared.value.held.add(bytes, ordering: .relaxed)
    }

    public func releaseBuffer(_ bytes: Int) {
        shared.value.held.subtract(bytes, ordering: .relaxed)
    }

    /// Replaces what a shard last reported for its buffers.
    public func reportBufferUsage(_ bytes: [Tenant: Int], ofShard shard: Int) {
        withPools { $0.reportBufferUsage(bytes, ofShard: shard) }
    }

    // MARK: When memory is short

    public var excess: Pool.Excess? {
        withPools { pools in
            pools.reconcile(heldBytes: heldBytes)
            return pools.excess
        }
    }

    /// The user or address that holds most, if that is more than its share and than the backends hold.
    public var largestAboveShare: Tenant? {
        withPools { pools in
            pools.reconcile(heldBytes: heldBytes)
            guard let tenant = pools.all.largestHolder, !pools.all.isWithinShare(0, for: tenant)
            else { return nil }
            return pools.all.amountHeld(by: tenant) > pools.all.amountHeld(by: .backend)
                ? tenant : nil
        }
    }

    func withPools<Value>(_ body: (inout MemoryPools) -> Value) -> Value {
        shared.value.pools.withLock(body)
    }

    /// Two calls at the same moment may both fail where there was capacity for one.
    fileprivate func tryAddWithinLimit(_ bytes: Int) -> Bool {
        if shared.value.held.add(bytes, ordering: .relaxed).newValue <= bytesMax {
            return true
        }
        releaseBuffer(bytes)
        return false
    }

    /// The limit of a queue that can be dropped and rebuilt. It gives way when memory gets short.
    public var backlogBytesMax: Int { bytesMax / (hasCapacity(for: bytesMax / 2) ? 4 : 16) }

    /// The default of `--client-memory`: half of the memory that the records leave. The kernel's
    /// buffers, the log and the snapshot need the other half.
    ///
    /// The upper limit is the memory for records, or 256 MiB if that is more. So a node with a
    /// small `--max-memory` stays small. The lower limit is enough for a few of the longest values.
    public static func defaultBytesMax(available: Int?, records: Int, valueBytesMax: Int) -> Int {
        let upperLimit = max(records, 256 << 20)
        let half = available.map { max(0, $0 - records) / 2 } ?? upperLimit
        return max(min(half, upperLimit), valuesMin * valueBytesMax)
    }

    private static let valuesMin = 4
    private static let shortInputBytesMax = 256 * 1024
}

extension RESPWriter {
    /// A writer whose long output is counted as a buffer. Its client is admitted when the reply is complete.
    public init(capacity: Int, countedIn clientMemory: ClientMemory) {
        self.init(capacity: capacity) { bytes, isNeeded in
            if !isNeeded { return clientMemory.tryAddWithinLimit(bytes) }
            clientMemory.holdBuffer(bytes)
            return true
        }
    }
}
