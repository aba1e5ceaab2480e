public import Safety
public import Synchronization

/// Tells a shard which of its mailboxes have messages, and tells the senders whether it sleeps. So
/// a turn visits no empty mailbox, and only a sleeping shard costs a system call.
///
/// **The invariant.** If a mailbox has a published message that is unread, then its sender's bit is
/// set, or the sender is about to ring, or the reader has taken the bit and is still reading.
///
/// - A sender publishes, then calls `ring`, then wakes the shard if `tryClaimWake` returns true.
/// - The reader calls `takeSenders` before it reads. If it leaves a message unread, it rings itself.
/// - The reader calls `markAsleep` before it blocks, and blocks only if `hasRung` is false then.
///
/// Both sides store before they load, with a full fence in between. So the reader sees the bit, or
/// the sender sees that it sleeps, and no wake-up is lost.
public struct Doorbell: @unchecked Sendable {
    /// Processors fetch cache lines in pairs. These unused words at each end keep other data away.
    @inlinable static var padding: Int { 16 }

    @usableFromInline let senders: ImmortalArray<Atomic<UInt64>>.Entry
    @usableFromInline let isAsleep: ImmortalArray<Atomic<UInt64>>.Entry

    /// The memory is never freed.
    public init() {
        let words = ImmortalArray(count: 2 + 2 * Self.padding) { _ in Atomic<UInt64>(0) }
        senders = words.entry(Self.padding)
        isAsleep = words.entry(Self.padding + 1)
    }

    // MARK: The sender's side

    @inlinable
    public func ring(from sender: Int) {
        senders.value.bitwiseOr(ShardMask.bit(of: sender), ordering: .releasing)
    }

    /// True for exactly one caller in each sleep. That caller must wake the shard.
    @inlinable
    public func tryClaimWake() -> Bool {
        atomicMemoryFence(ordering: .sequentiallyConsistent)
        if isAsleep.value.load(ordering: .relaxed) == 0 { return false }
        return isAsleep.value.exchange(0, ordering: .relaxed) == 1
    }

    // MARK: The reader's side

    @inlinable
    public var hasRung: Bool { senders.value.load(ordering: .relaxed) != 0 }

    /// The senders that have rung since the last call.
    @inlinable
    public func takeSenders() -> ShardMask {
        hasRung ? ShardMask(bits: senders.value.exchange(0, ordering: .acquiring)) : ShardMask()
    }

    @inlinable
    public func markAsleep() {
        isAsleep.value.store(1, ordering: .relaxed)
        atomicMemoryFence(ordering: .sequentiallyConsistent)
    }

    /// Call it when the shard wakes for any reason.
    @inlinable
    public func markAwake() { isAsleep.value.store(0, ordering: .relaxed) }
}

/// The shards that need a visit, in one word. Shards that are 64 apart share a bit, so a visit may
/// find nothing to do.
public struct ShardMask: Sendable, BitwiseCopyable {
    @usableFromInline var bits: UInt64

    @inlinable public init() { bits = 0 }

    @inlinable init(bits: UInt64) { self.bits = bits }

    @inlinable static func bit(of shard: Int) -> UInt64 { 1 &<< UInt64(truncatingIfNeeded: shard) }

    @inlinable public var isEmpty: Bool { bits == 0 }

    @inlinable public mutating func insert(_ shard: Int) { bits |= Self.bit(of: shard) }

    /// Empties the mask, and returns what it held.
    @inlinable public mutating func take() -> ShardMask { exchange(&self, with: ShardMask()) }

    /// The shards of a node that has `shardCount` of them.
    @inlinable
    public func shards(of shardCount: Int) -> Shards { Shards(bits: bits, shardCount: shardCount) }

    public struct Shards: Sequence, IteratorProtocol {
        @usableFromInline var bits: UInt64
        @usableFromInline let shardCount: Int
        /// The next shard that has the same bit as the last one.
        @usableFromInline var sharing = Int.max

        @inlinable init(bits: UInt64, shardCount: Int) {
            self.bits = bits
            self.shardCount = shardCount
        }

        @inlinable @inline(always)
        public mutating func next() -> Int? {
            var shard = sharing
            if shard >= shardCount {
                guard bits != 0 else { return nil }
                shard = bits.trailingZeroBitCount
                bits &= bits &- 1
            }
            sharing = shard &+ UInt64.bitWidth
            return shard
        }
    }
}
