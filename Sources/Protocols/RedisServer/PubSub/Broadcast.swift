import Buffers
import Pools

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

    var subscriberCount = 0
    /// Whether a lagging subscriber has a pattern, and so may lag for other channels too.
    private(set) var hasLaggingPattern = false
    /// Each tenant's subscribers that read, but that the node or its link has not kept up with.
    private var lagging: [Tenant: Int] = [:]

    var laggingCount: Int { lagging.values.reduce(0, +) }

    mutating func addLaggingSubscriber(of tenant: Tenant, hasPattern: Bool) {
        lagging[tenant, default: 0] += 1
        if hasPattern { hasLaggingPattern = true }
    }

    /// Any user may subscribe to a channel. So another user counts once, however many connections
    /// it opens to slow the publisher.
    func laggingSubscriberCount(forPublisher publisher: Tenant) -> Int {
        lagging.reduce(0) { sum, entry in
            let isTrusted = entry.key == .backend || entry.key == publisher
            return sum + (isTrusted ? entry.value : 1)
        }
    }
}
