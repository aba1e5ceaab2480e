import Safety
import Synchronization

/// Decides when a busy shard yields its processor to another busy shard.
///
/// If other programs need processors too, the kernel may put two shards on one. It then switches
/// between them only at its timer tick, which is often 4 ms. A request for the other shard's key
/// waits for up to three such switches, however short the shards' own turns are.
///
/// A shard yields only where it has just seen another busy shard. A yield to another program would
/// give that program a whole tick, and the kernel would not give the time back.
///
/// Newer kernels charge a thread that yields for the rest of its slice, which is some milliseconds
/// by default. So each shard asks for slices of `sliceNs`, or its yields would starve it on a busy
/// machine.
struct ProcessorSharing {
    /// For each processor, the shard that was last busy on it. All shards of a node share this.
    struct LastShards {
        /// Processors with higher numbers share an entry, which can only cause a needless yield.
        private static let processorsMax = 1024
        private static let nobody: Int32 = -1

        private let shards = ImmortalArray(count: processorsMax) { _ in Atomic(nobody) }

        /// Records that `shard` is busy on `processor`. True if another shard was the last one.
        fileprivate func replace(on processor: Int, with shard: Int) -> Bool {
            let entry = shards.entry(processor % Self.processorsMax)
            let last = entry.value.load(ordering: .relaxed)
            // Without a store, the cache line stays shared among the processors.
            guard last != shard else { return false }
            entry.value.store(Int32(shard), ordering: .relaxed)
            return last != Self.nobody
        }
    }

    /// How long a shard works before it yields. Three waits of this length are far below the 5 ms
    /// that we promise for a push, and a switch takes only some microseconds.
    static let sliceNs: UInt64 = 250_000
    /// How long a processor counts as shared. The kernel ignores a yield while the other shard has
    /// had more than its share, so a shard must go on trying. No kernel has a longer tick.
    static let sharedForNs: UInt64 = 10_000_000

    /// The turn that would continue the present slice.
    private var nextTurn: UInt32?
    private var sliceStartNs: UInt64 = 0
    private var sharedUntilNs: UInt64 = 0

    /// Call it after each turn that has left work for the next one. True if such turns have followed
    /// each other for a whole slice. The next turn then begins a new slice.
    mutating func endsSlice(afterTurn number: UInt32, startedAtNs startNs: UInt64) -> Bool {
        if number != nextTurn { sliceStartNs = startNs }
        let isOver = startNs &- sliceStartNs >= Self.sliceNs
        nextTurn = isOver ? nil : number &+ 1
        return isOver
    }

    /// Call it at the end of a slice.
    mutating func shouldYield(
        shard: Int, on processor: Int, lastShards: LastShards, atNs nowNs: UInt64
    ) -> Bool {
        if lastShards.replace(on: processor, with: shard) {
            sharedUntilNs = nowNs + Self.sharedForNs
        }
        return nowNs < sharedUntilNs
    }
}
