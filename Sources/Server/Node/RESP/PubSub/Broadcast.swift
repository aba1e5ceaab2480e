import Buffers

/// One message on its way to the Redis subscribers of a shard.
struct Broadcast {
    /// The copies that subscribers share: one for each version of the protocol.
    struct Copies {
        private var resp2: SharedMessage?
        private var resp3: SharedMessage?

        subscript(isRESP3 isRESP3: Bool) -> SharedMessage? {
            get { isRESP3 ? resp3 : resp2 }
            set { if isRESP3 { resp3 = newValue } else { resp2 = newValue } }
        }
    }

    private(set) var subscriberCount = 0
    /// Subscribers that read, but that the node or its link has not kept up with.
    private(set) var laggingCount = 0
    /// Whether one of those has subscribed to a pattern, and may lag for other channels too.
    private(set) var hasLaggingPattern = false

    mutating func addSubscriber(isLagging: Bool, hasPattern: Bool) {
        subscriberCount += 1
        guard isLagging else { return }
        laggingCount += 1
        if hasPattern { hasLaggingPattern = true }
    }
}
