import Keyspace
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
            target.states[.live].ensureFeeds(for: target.storage.store).outlets.accept(flow)
        }
        shard.extensions.acceptFlows(of: .presence, with: PresenceCall.accept)
    }
}

/// What the shards of a node share about live updates.
struct SharedLiveState: Sendable {
    let fullTopics = FullTopics()
    let subscriptionsInFlight: SubscriptionsInFlight
    /// With `--bandwidth`: the owners who have published a message as a backend.
    private let publishingBackends = Guarded(Set<Principal>())

    init(shardCount: Int) { subscriptionsInFlight = SubscriptionsInFlight(shardCount: shardCount) }

    func recordPublishingBackend(_ owner: Principal) {
        _ = publishingBackends.withLock { $0.insert(owner) }
    }

    func isPublishingBackend(_ owner: Principal) -> Bool {
        publishingBackends.withLock { $0.contains(owner) }
    }
}
