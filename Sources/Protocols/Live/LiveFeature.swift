import Machine
package import ShardRuntime

/// Live updates: streams of events, presence, and messages that are not stored.
package struct LiveFeature: ShardModule {
    private let shared: SharedLiveState
    /// Identifies the node and this run of it in event ids.
    private let origin = UInt64.random(in: .min ... .max)

    /// Makes what the shards share.
    package init(shardCount: Int) {
        shared = SharedLiveState(shardCount: shardCount)
    }

    /// Makes this the shard's `StreamServer`.
    package func attach(to shard: inout Shard) {
        shard.installState(LiveState(shared, for: shard), as: .live)
        shard.installState(Subscribers(origin: origin, for: shard), as: .subscribers)
        shard.streamServer = LiveStreams.self
        shard.extensions.acceptFlows(of: .feed) { flow, _, target in
            FeedOutlets.acceptFeed(flow, on: &target)
        }
        shard.extensions.acceptFlows(of: .presence, with: ForeignPresence.acceptPresenceCall)
    }
}

/// What the shards of a node share about live updates.
struct SharedLiveState: Sendable {
    let fullTopics = FullTopics()
    let subscriptionsInFlight: SubscriptionsInFlight
    /// With `--bandwidth`: the numbers of owners who have published a message as a backend.
    let publishingBackends = Guarded(Set<UInt32>())

    init(shardCount: Int) { subscriptionsInFlight = SubscriptionsInFlight(shardCount: shardCount) }
}
