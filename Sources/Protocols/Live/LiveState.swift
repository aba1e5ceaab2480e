import Buffers
import Safety
public import ShardRuntime
import Storage

/// Live updates: the changes that this shard publishes, and who is present.
struct LiveState: ~Copyable {
    let shared: SharedLiveState
    var publisher: Publisher<EventPage>
    fileprivate(set) var entryRenderer: (any EntryRenderer)?

    var presences = StreamPresences()
    /// The memory of lingering topics and of changes for hooks.
    var countedStoreBytes = CountedBytes()
    var waitingMessages: Messages.Waiting
    var slowed = SlowedPublishers()
    var runs = EntryRuns()
    private(set) var feeds: Feeds? = nil
    var shedding = Shedding()
    var lastEvents = LastEvents()
    var lossReports = LossReports()

    init(_ shared: SharedLiveState, for shard: borrowing Shard) {
        self.shared = shared
        let memoryBytes = shard.clientMemory.bytesMax / shard.shardCount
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
