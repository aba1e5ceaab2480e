import Keyspace
/// Requests that wait until there is memory for their replies.
struct MemoryWaitQueue {
    struct Subscription: Hashable {
        let shard: Int
        let number: SubscriptionID
    }

    var waiters: [Shard.MemoryWaiter] = []
    /// The hashes of the keys that a waiting request will write.
    var waitingWrites = Set<UInt64>()
    /// Subscriptions that have ended since the last retry, with the number of waiters at that time.
    /// A later waiter belongs to a new subscription with the same number.
    var ended: [Subscription: Int] = [:]
    /// Set while a waiting request is tried again: the time since when it has waited.
    var resumedSinceMs: UInt64? = nil
}
