/// What the locks, the journal and the snapshots of one shard know about unfinished transactions.
@usableFromInline package struct OpenTransactions: ~Copyable {
    @usableFromInline package var locks = KeyLocks()
    /// The current message has already waited for its locks, so it skips the lock check.
    package internal(set) var skipsLockCheck = false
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
}
