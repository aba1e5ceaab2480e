/// Memory for long replies: texts that several replies share, and requests that wait until there is
/// memory for their replies.
struct ReplyRoom: ~Copyable {
    struct Subscription: Hashable {
        let shard: Int
        let number: UInt32
    }

    var texts = SharedTexts()
    /// The turn in which `bytesMade` bytes of text were made.
    var turn: UInt32 = 0
    var bytesMade = 0
    /// The time of the last refused allocation for which this shard has tried to free memory.
    var servedMs: UInt64 = 0
    var waiters: [Shard.RoomWaiter] = []
    /// The hashes of the keys that a waiting request will write.
    var waitingWrites = Set<UInt64>()
    /// Subscriptions that have ended since the last retry, with the number of waiters at that time.
    /// A later waiter belongs to a new subscription with the same number.
    var ended: [Subscription: Int] = [:]
    /// When the waiting requests are tried again.
    var retryMs: UInt64 = 0
    /// Set while a waiting request is tried again: the time since when it has waited.
    var resumedSinceMs: UInt64? = nil
}
