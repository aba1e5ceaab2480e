import Safety
public import Synchronization

/// What the shards have got from the cluster and not applied yet. Any thread may use it.
public struct MergeBacklog: ~Copyable {
    /// Remote messages are skipped while more bytes than this wait to be merged, parked ones included.
    /// The node later detects the gap and reads them from the engine.
    static let bytesMax = 64 << 20

    /// Bytes of records and published messages that wait for the shards. The sender adds a
    /// message's bytes, and the shard subtracts them when it has handled the message.
    public let mergingBytes = Atomic(0)
    /// The memory of the changes that wait for the locks of their keys.
    public let parkedBytes = Atomic(0)
    /// The memory of the records that are applied, as shard 0 estimates it from its own. A copy of
    /// the node would have to merge as much.
    public let appliedBytes = Atomic(0)
    /// A shard has no table number for a record of another node. This lasts until the next start.
    public let hasTooManyTables = Atomic(false)
    /// Since when locks have held up each shard, by the monotonic clock, or 0.
    private let lockStallsSinceMs: ImmortalArray<Atomic<UInt64>>
    private let shardCount: Int

    init(shardCount: Int) {
        self.shardCount = shardCount
        lockStallsSinceMs = ImmortalArray(count: shardCount) { _ in Atomic(0) }
    }

    public var isFull: Bool {
        let bytes = mergingBytes.load(ordering: .relaxed) + parkedBytes.load(ordering: .relaxed)
        return bytes > Self.bytesMax
    }

    /// Whether the holders of locks should end soon, because parked changes take half of the backlog.
    public var isCrowdedByLocks: Bool { parkedBytes.load(ordering: .relaxed) > Self.bytesMax / 2 }

    /// Since when locks have kept a shard from applying any changes; nil: they hold up no shard.
    public var lockStallSinceMs: UInt64? {
        var earliestMs: UInt64?
        for shard in 0..<shardCount {
            let sinceMs = lockStallsSinceMs[shard].load(ordering: .relaxed)
            if sinceMs != 0 { earliestMs = min(sinceMs, earliestMs ?? .max) }
        }
        return earliestMs
    }

    public func recordLockStall(_ isStalled: Bool, of shard: Int, atMs nowMs: UInt64) {
        let wasStalled = lockStallsSinceMs[shard].load(ordering: .relaxed) != 0
        guard isStalled != wasStalled else { return }
        lockStallsSinceMs[shard].store(isStalled ? nowMs : 0, ordering: .relaxed)
    }
}
