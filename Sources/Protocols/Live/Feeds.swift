import Cluster
import Keyspace
import ShardRuntime

/// One shard's feeds: those that bring it the changes of groups that other nodes hold, and those
/// through which it sends its own. A shard has none of this while the cluster has no map.
final class Feeds {
    /// A subscription's catch-up request, while another node answers it.
    struct ForwardedRequest {
        var request: Message.CatchUpRequest
        let bytes: [UInt8]
        let after: [UInt8]
        /// The subscriber's shard.
        let shard: Int
        /// What the caller could read when the request was routed.
        let reach: OwnerSet
    }

    /// The replica's end of a feed.
    final class Outlet {
        let flow: Flow
        var groups: GroupSet = []
        /// The subscriptions in `topics`, by the other node's id of the topic.
        var subscriptions: [UInt64: SubscriptionID] = [:]
        /// The last change that was sent, which several topics may match.
        var seq: UInt64 = 0
        /// The bytes of events that were sent since the flow last had capacity.
        var backlogBytes = 0

        init(_ flow: Flow) { self.flow = flow }
    }

    /// The tags of a feed's messages; formats.md has their fields.
    enum Tag: UInt8 {
        case want, subscribe, unsubscribe, request
        case dropped, event, page, postponed
    }

    /// An outlet stands where a shard's number would, as the target of a page.
    static let firstOutlet = 1 << 16
    /// Marks the changes that an outlet may want, in a `ShardSet`.
    static let interestBit = ShardSet.shardsMax - 1
    /// The most topics of all other nodes at one shard: 400 MiB.
    private static let topicsMax = 1 << 22

    let router: FeedRouter<ForwardedRequest>
    var flows: [FeedSource: Flow] = [:]

    var outlets: [Int: Outlet] = [:]
    var nextOutlet = firstOutlet
    /// The outlets' topics. A subscription's `streamNumber` is its outlet.
    var topics: TopicIndex
    /// Subscriptions of closed outlets, which are removed a few in each turn.
    var endedSubscriptions: [SubscriptionID] = []

    init(shard: Int, of shards: Int, hashing: KeyHash) {
        router = FeedRouter(shard: shard, of: shards)
        topics = TopicIndex(hasher: hashing, subscriptionsMax: Self.topicsMax)
    }

}

/// Tells a subscriber's shard that some groups have another source from now on.
final class SourceChange: Sendable {
    let groups: GroupSet
    /// It concerns the tables that are spread under this map.
    let map: Placement?
    /// Or else this table, which has begun or ceased to be spread.
    let table: TableNumber?

    init(_ groups: GroupSet, map: Placement? = nil, table: TableNumber? = nil) {
        self.groups = groups
        self.map = map
        self.table = table
    }
}
