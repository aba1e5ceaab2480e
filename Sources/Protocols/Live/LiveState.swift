import Buffers
import Safety
public import ShardRuntime
import Storage

/// Live updates: the changes that this shard publishes, and what only some subscribers need.
struct LiveState: ~Copyable {
    let shared: SharedLiveState
    var publisher: Publisher<EventPage>
    fileprivate(set) var entryRenderer: (any EntryRenderer)?

    var presences = StreamPresences()
    /// The client memory of each stream's subscriptions, unless it has only one short topic.
    var topicMemory = SplitMap<HeldBytes>()
    /// How much memory of lingering topics and of changes for hooks is counted in `ClientMemory`.
    var countedStoreBytes = 0
    /// The messages in all topics' queues.
    var messageShares: MessageShares
    var waitingMessages: Messages.Waiting
    /// While a stream gets the events of all its topics: how much of their messages waits for the link.
    var advancedBytes = 0
    var slowed = SlowedPublishers()
    var withheldStreams = WithheldStreams()
    var endedPolls = EndedPolls()
    var runs = EntryRuns()
    var forms = StreamForms()
    private(set) var feeds: Feeds? = nil
    var shedding = Shedding()
    var lastEvents = LastEvents()
    var lossReports = LossReports()

    init(_ shared: SharedLiveState, for shard: borrowing Shard) {
        self.shared = shared
        let memoryBytes = shard.clientMemory.bytesMax / shard.shardCount
        // All users' shares make an eighth of client memory.
        messageShares = MessageShares(shareBytes: max(memoryBytes / 64, 4 * TopicQueue.shareBytes))
        waitingMessages = WaitingMessages(bytesMax: memoryBytes / 4)
        publisher = Publisher(after: shard.store.events.recent, shards: shard.shardCount)
    }

    mutating func ensureFeeds(for store: borrowing Store) -> Feeds {
        if let feeds { return feeds }
        let made = Feeds(for: store)
        feeds = made
        return made
    }
}

extension EntryRenderer {
    /// Lets this write the events of the shard's streams in the dialect `durable`.
    public func install(on shard: inout Shard) {
        invariant(shard[.live].entryRenderer == nil, "two features render entries")
        shard[.live].entryRenderer = self
    }
}

extension StateKey where State == LiveState {
    static var live: Self { unsafe Self(.live) }
}
