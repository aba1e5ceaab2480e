/// What the locks, the journal and the snapshots of one shard know about unfinished transactions.
@usableFromInline package struct OpenTransactions: ~Copyable {
    @usableFromInline package var locks = KeyLocks()
    /// The current message has waited for its locks, and has its turn.
    var hasWaitedInLine = false
    /// A loop is running the work that waited for locks. If that work releases more locks, the same
    /// loop continues, so there is no recursion.
    var isReleasing = false
    /// Keys that a transaction named, but that its user may not lock.
    package var unlockedKeys: [UInt64: KeyHashes] = [:]
    /// How many writing transactions this shard coordinates that have all their locks.
    package var activeWriters = 0
    /// How many of them may take long, plus the long commands that have written some of their parts.
    package var longWriters = 0
    /// A snapshot must not end while a writer is in progress. First no long writer may begin, and
    /// once the last has ended on every shard, no writer at all.
    package var blocksLongWriters = false
    package var blocksAllWriters = false

    /// A transaction or a request for a lock has used up its time in this turn, and continues in the next.
    package var hasUnfinishedWork = false

    /// Whether a request for these keys has to wait. One that has had its turn does not line up
    /// again. But it may cause work on other keys, so the locks themselves always count.
    package func mustWait(for lockSet: KeyLocks.LockSet) -> Bool {
        hasWaitedInLine ? locks.isHeldOrReserved(lockSet) : locks.mustWait(for: lockSet)
    }
}
