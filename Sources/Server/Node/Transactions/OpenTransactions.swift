/// What the locks, the journal and the snapshots of one shard know about unfinished transactions.
struct OpenTransactions: ~Copyable {
    var locks = KeyLocks()
    /// The current message has already waited for its locks, so it skips the lock check.
    var passesLocks = false
    /// A loop is running the work that waited for locks. If that work releases more locks, the same
    /// loop continues, so there is no recursion.
    var isReleasing = false
    /// Keys that a transaction named, but that its user may not lock.
    var unlockedKeys: [UInt64: KeyHashes] = [:]
    /// How many writing transactions this shard coordinates that have all their locks.
    var activeWriters = 0
    /// How many of them may take long, plus the long commands that have written some of their parts.
    var longWriters = 0
    /// A snapshot must not end while a writer is in progress. First no long writer may begin, and
    /// once the last has ended on every shard, no writer at all.
    var blocksLongWriters = false
    var blocksAllWriters = false

    /// A transaction or a request for a lock has used up its time in this turn, and continues in the next.
    var continues = false
}
