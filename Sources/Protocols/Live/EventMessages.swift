import Cluster
import Keyspace
import Pools
import ShardRuntime

extension Message {
    /// A topic gets or loses a subscription on the sending shard. The topic's bytes follow.
    struct SubscriptionChange: MessageHead {
        static var kind: Kind { .subscribe }
        let kind = Self.kind
        var subscription: SubscriptionID
        var begins: Bool
        /// The shard has no other subscription of the topic.
        var isLast: Bool
        var isKey: Bool
        var table: TableNumber
        var byteCount: UInt32
        var hash: UInt64
    }

    /// Requests the data that a subscription needs to catch up. The topic's bytes follow, then the
    /// key after which a list continues.
    struct CatchUpRequest: MessageHead {
        static var kind: Kind { .subscriptionRequest }
        let kind = Self.kind
        var connection: UInt32
        var stream: UInt32
        var subscription: SubscriptionID
        var serial: UInt32
        var missing: SubscriptionState.Missing
        var caller: Caller
        var isKey: Bool
        /// The request is for a single key of a multi-key subscription.
        var isKeyUnderPrefix: Bool
        var table: TableNumber
        var byteCount: UInt32
        var afterCount: UInt32
        var hash: UInt64
        /// For a replay: the last change that the client has received.
        var seq: UInt64
        var tenant: Tenant
        var log: LogRequest?
        /// For a prefix of a spread table. The page lists the current groups.
        var listPosition: ListPosition? = nil
        /// In the request of another node: what its rules let the caller read.
        var reach = OwnerSet.nothing
        /// When the request first needed another node; 0 if it has not.
        var routedMs: UInt64 = 0
        /// When the caller's token expires.
        var endsAtMs = Int64.max

        /// A request may wait for memory or another node for longer than its token lasts.
        mutating func dropCallerIfExpired(atMs nowMs: Int64) {
            if nowMs >= endsAtMs { caller = .nobody }
        }
    }

    /// A change. Its key follows, then its text.
    struct Event: MessageHead {
        static var kind: Kind { .event }
        let kind = Self.kind
        let change: RecentChanges.Entry
    }

    /// The receiver was too far behind: it has lost changes of the sending shard.
    struct EventsLost: MessageHead {
        static var kind: Kind { .lost }
        let kind = Self.kind
    }
}
