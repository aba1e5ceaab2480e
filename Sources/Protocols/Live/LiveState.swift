import Buffers
import Cluster
import ShardRuntime
import Storage

/// Live updates: the changes that this shard publishes, and what only some subscribers need.
struct LiveState: ~Copyable {
    let shared: SharedLiveState
    var publisher: Publisher
    var entryRenderer: (any EntryRenderer)?

    /// The keys that each stream holds.
    var presences = SplitMap<[StreamPresence]>()
    /// The client memory of each stream's subscriptions, unless it has only one short topic.
    var topicMemory = SplitMap<HeldBytes>()
    /// How much memory of lingering topics and of changes for hooks is counted in `ClientMemory`.
    var countedStoreBytes = 0
    /// The messages in all topics' queues.
    var messageShares: MessageShares
    var waitingMessages: WaitingMessages
    /// While a stream gets the events of all its topics: how much of their messages waits for the link.
    var advancedBytes = 0
    var slowedUntilNs: [SlowedPublisher: UInt64] = [:]
    var withheldStreams = WithheldStreams()
    var endedPolls = EndedPolls()
    var runs = RecentRuns()
    var forms = StreamForms()
    var feeds: Feeds? = nil
    var shedding: Shedding? = nil
    var lastEvents: LastEvents? = nil
    /// Counts further lost messages while the shard reports a gap. nil: it reports none.
    var laterMissed: MessageCounts? = nil

    init(_ shared: SharedLiveState, for shard: borrowing Shard) {
        self.shared = shared
        let memoryBytes = shard.clientMemory.bytesMax / shard.shardCount
        // All users' shares make an eighth of client memory.
        messageShares = MessageShares(shareBytes: max(memoryBytes / 64, 4 * TopicQueue.shareBytes))
        waitingMessages = WaitingMessages(bytesMax: memoryBytes / 4)

        publisher = Publisher(shard.store.events, shards: shard.shardCount)
    }
}

extension StateKey where State == LiveState {
    static var live: Self { unsafe Self(.live) }
}
