/// How many of a shard's slots for pending replies each kind of work may fill.
///
/// A transaction that holds its locks must never wait for a slot that is taken by a request for
/// those keys: that would be a deadlock. So the last slots are kept for transactions.
struct SlotLimits {
    let deepPipelines: Int
    /// For requests that may wait for seconds.
    let lastingRequests: Int
    let requests: Int
    let lockRequests: Int
    /// For transactions that hold their locks.
    let capacity: Int

    init(capacity: Int, shardCount: Int) {
        // A step of a transaction may ask every shard at once.
        let kept = max(capacity / 32, shardCount)
        deepPipelines = capacity / 2
        lastingRequests = capacity / 4 * 3
        requests = capacity - 2 * kept
        lockRequests = capacity - kept
        self.capacity = capacity
    }
}
