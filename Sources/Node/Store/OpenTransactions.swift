import Keyspace

/// What the locks, the log and the snapshots of one shard know about unfinished transactions.
@safe struct OpenTransactions {
    /// How many transactions this shard has begun.
    var begunCount: UInt64 = 0
    /// The current message has already waited for its locks, so it skips the lock check.
    var passesLocks = false
    /// A loop is running the work that waited for locks. If that work releases more locks, the same
    /// loop continues, so there is no recursion.
    var isReleasing = false
    /// Transactions that have written on this shard and still hold their locks, each with the log
    /// position of its first record. In log order.
    var uncommitted: [(id: UInt64, position: CommitPosition)] = []
    /// How many writing transactions this shard coordinates at the moment.
    var activeWriters = 0
    /// No writing transaction may begin. A snapshot must not end while one is in progress.
    var isBlockedBySnapshot = false
    /// How many long commands have written some of their parts. They write on this shard alone.
    var slicedWriters = 0
    /// No long command may begin to write, because the snapshot waits only for `slicedWriters`.
    ///
    /// A long command waits with its keys locked. So it must not be blocked earlier, while the
    /// snapshot still waits for transactions: one of them may need those keys.
    var blocksSlicedWriters = false
    /// Transactions that are complete, in the order of their end records in the log. The client
    /// gets the reply once the end record is durable.
    var decided: [UnsafeMutablePointer<RESPTransaction>] = unsafe []
    /// Space reserved in this shard's log for later steps of a transaction, by transaction id.
    var keptLogBytes: [UInt64: Int] = [:]
}
