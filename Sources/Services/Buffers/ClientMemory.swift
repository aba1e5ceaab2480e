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
/// Ask before allocating memory whose size a client decides, and give back the same number after
/// freeing it. The few kilobytes that every connection has are not counted. There are two kinds:
///
/// - A tenant's own memory is charged to it from `take` to `give`. `HeldBytes` does both.
/// - A **buffer** carries bytes to or from connections, and many may share it. While memory is short,
///   each shard charges its buffers to the connections that refer to them (`setBuffers`).
///
/// The last part is a reserve for backends, and for tenants within their share. It has room for
/// three of the longest values, but lies between an eighth and a quarter.
///
/// This is a handle: its copies share the counts, which live as long as the process.
public struct ClientMemory: @unchecked Sendable {
    struct Shared: ~Copyable {
        let bytesMax: Int
        let reserveBytes: Int
        let held = Atomic<Int>(0)
        /// When memory was last refused; 0: never.
        let wantedMs = Atomic<UInt64>(0)
        /// When the shards were last woken to make room.
        let calledMs = Atomic<UInt64>(0)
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

    /// Whether there is room for further bytes now, with the reserve. Counts nothing.
    public func hasRoom(_ bytes: Int) -> Bool { balanceBytes + bytes <= bytesMax }

    /// Whether a tenant may have further bytes now. If not, the caller refuses or delays it.
    public func admits(_ bytes: Int, for payer: Tenant) -> Bool {
        hasRoom(bytes + reserveBytes)
            || withPools {
                $0.admitToReserve(bytes, for: payer, freeBytes: bytesMax - balanceBytes)
            }
    }

    /// The same for bytes that have arrived, and can't wait. A few may go beyond what `admits` allows.
    /// Otherwise clients that never read would make others lose their connections.
    public func admitsInput(_ bytes: Int, for payer: Tenant) -> Bool {
        if admits(bytes, for: payer) { return true }
        if payer == .backend { return hasRoom(bytes - reserveBytes) }
        guard bytes <= Self.shortInputBytesMax else { return false }
        let holdsLittle =
            withPools { $0.all.amountHeld(by: payer) <= $0.littleBytes }
        return hasRoom(holdsLittle ? bytes - bytesMax / 16 : bytes + reserveBytes - bytesMax / 16)
    }

    /// The same for the reply to a long write. The request and its copy are about to be freed, so they
    /// don't count against its tenant.
    public func admitsReply(to bytes: Int, for payer: Tenant) -> Bool {
        let isOnlyRequest =
            payer != .backend && withPools { $0.all.amountHeld(by: payer) } < 3 * bytes
        return isOnlyRequest && hasRoom(bytes) || admits(bytes, for: payer)
    }

    // MARK: A tenant's own memory

    /// False: the tenant is refused.
    public func take(_ bytes: Int, for payer: Tenant) -> Bool {
        guard admits(bytes, for: payer), addWithinLimit(bytes) else { return false }
        charge(bytes, to: payer)
        return true
    }

    /// Counts further bytes even if there is no room, as for the reply to a write that has happened.
    public func hold(_ bytes: Int, for payer: Tenant) {
        holdBuffer(bytes)
        charge(bytes, to: payer)
    }

    public func give(_ bytes: Int, from payer: Tenant) {
        releaseBuffer(bytes)
        refund(bytes, to: payer)
    }

    /// Backends have no share, so their requests take no lock.
    func charge(_ bytes: Int, to payer: Tenant) {
        if payer != .backend { withPools { $0.all.forceAcquire(bytes, for: payer) } }
    }

    func refund(_ bytes: Int, to payer: Tenant) {
        if payer != .backend { withPools { $0.all.release(bytes, from: payer) } }
    }

    // MARK: Buffers

    /// False: the tenant is refused.
    public func takeBuffer(_ bytes: Int, for payer: Tenant) -> Bool {
        guard admits(bytes, for: payer), addWithinLimit(bytes) else { return false }
        if !hasRoom(reserveBytes) { withPools { $0.noteNewBuffer(bytes, for: payer) } }
        return true
    }

    /// Whether a listener may keep more messages. Above half of the memory, only a tenant within
    /// its share may. The claim makes the shards count who holds it.
    public func admitsBacklog(_ bytes: Int, for payer: Tenant) -> Bool {
        withPools { pools in
            guard pools.isWithinShare(payer) else { return false }
            pools.all.requestReclaim(0, for: payer)
            guard hasRoom(bytes + reserveBytes / 4) else {
                pools.all.countRefusal(of: bytes, for: payer)
                return false
            }
            pools.noteNewBuffer(bytes, for: payer)
            return true
        }
    }

    /// Counts a buffer of work that was admitted before. `PayerTests` lists the files that may call this.
    public func holdBuffer(_ bytes: Int) {
        shared.value.held.add(bytes, ordering: .relaxed)
    }

    public func releaseBuffer(_ bytes: Int) {
        shared.value.held.subtract(bytes, ordering: .relaxed)
    }

    /// Replaces what a shard has last said of its buffers.
    public func setBuffers(_ bytes: [Tenant: Int], ofShard shard: Int) {
        withPools { $0.setBuffers(bytes, ofShard: shard) }
    }

    // MARK: When memory is short

    public var excess: Pool.Excess? {
        withPools { pools in
            pools.balance(heldBytes: heldBytes)
            return pools.excess
        }
    }

    /// The user or address that holds most, if that is more than its share and than the backends hold.
    public var largestAboveShare: Tenant? {
        withPools { pools in
            pools.balance(heldBytes: heldBytes)
            guard let payer = pools.all.largestHolder, !pools.all.isWithinShare(0, for: payer)
            else { return nil }
            return pools.all.amountHeld(by: payer) > pools.all.amountHeld(by: .backend)
                ? payer : nil
        }
    }

    func withPools<Value>(_ body: (inout MemoryPools) -> Value) -> Value {
        shared.value.pools.withLock(body)
    }

    /// Two calls at the same moment may both fail where there was room for one.
    fileprivate func addWithinLimit(_ bytes: Int) -> Bool {
        if shared.value.held.add(bytes, ordering: .relaxed).newValue <= bytesMax {
            return true
        }
        releaseBuffer(bytes)
        return false
    }

    /// The limit of a queue that can be dropped and rebuilt. It gives way when memory gets short.
    public var backlogBytesMax: Int { bytesMax / (hasRoom(bytesMax / 2) ? 4 : 16) }

    /// The default of `--client-memory`: half of the memory that the records leave. The kernel's
    /// buffers, the log and the snapshot need the other half.
    ///
    /// The upper limit is the memory for records, or 256 MiB if that is more. So a node with a
    /// small `--max-memory` stays small. The lower limit is room for a few of the longest values.
    public static func bytes(available: Int?, records: Int, valueBytesMax: Int) -> Int {
        let most = max(records, 256 << 20)
        let half = available.map { max(0, $0 - records) / 2 } ?? most
        return max(min(half, most), valuesMin * valueBytesMax)
    }

    private static let valuesMin = 4
    private static let shortInputBytesMax = 256 * 1024
}

extension RESPWriter {
    /// A writer whose long output is counted as a buffer. Its client is admitted when the reply is complete.
    public init(capacity: Int, countedIn clientMemory: ClientMemory) {
        self.init(capacity: capacity) { bytes, isNeeded in
            if !isNeeded { return clientMemory.addWithinLimit(bytes) }
            clientMemory.holdBuffer(bytes)
            return true
        }
    }
}
