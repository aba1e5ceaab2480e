public import Accounts
import Buffers
public import Keyspace
public import Pools
public import Safety
public import ShardRuntime
import Storage
import Wire

/// This shard's subscribers, and the events on their way to them.
///
/// It lists the owners of that state. Its methods keep nothing: they lend several owners to one step.
public struct Subscribers: ~Copyable {
    /// `--stream-buffer`.
    let bufferBytes: Int
    var streams: StreamTable
    var output: StreamOutput
    var arrivals = Arrivals()
    var queues: TopicQueues
    var paused = PausedTopics()
    var withheld = WithheldStreams()
    var endedPolls = EndedPolls()
    private var random = UInt64.random(in: 1 ... .max)

    init(origin: UInt64, for shard: borrowing Shard) {
        let capacities = shard.settings.capacities
        let memory = shard.clientMemory
        bufferBytes = shard.settings.streamBufferBytes
        streams = StreamTable(
            streamsMax: shard.transport.slotCount, extraTopicsMax: capacities.subscriptions,
            shardCount: shard.shardCount, hasher: shard.store.keyspace.hasher, countedIn: memory)
        output = StreamOutput(
            positions: StreamPositions(origin: origin, shardCount: shard.shardCount),
            piecesMax: capacities.eventPieces, countedIn: memory)
        queues = TopicQueues(
            eventsMax: capacities.topicEvents, memoryBytes: memory.bytesMax / shard.shardCount)
    }

    var count: Int { streams.count }

    package subscript(stream: SubscriberID) -> Subscriber {
        @inline(__always) _read { yield streams[stream] }
        @inline(__always) _modify { yield &streams[stream] }
    }

    /// Whether a stream takes more output.
    @inline(__always)
    func isOpen(_ stream: SubscriberID, in transport: borrowing Transport) -> Bool {
        !self[stream].hasEnded && !self[stream].output.hasOverflowed
            && transport.connection(self[stream].connection).state == .open
    }

    /// A random number below `bound`, for jitter.
    package mutating func jitter(below bound: UInt64) -> UInt64 {
        random ^= random << 13
        random ^= random >> 7
        random ^= random << 17
        return bound == 0 ? 0 : random % bound
    }

    // MARK: For features

    /// How many topics a stream has.
    public func subscriptionCount(of stream: SubscriberID) -> Int {
        Int(self[stream].subscriptionCount)
    }

    /// When the stream's client must be asked for a new token, or when the token expires. nil: the
    /// connection has no stream that needs a token.
    public func tokenDeadlineMs(of connection: Connection) -> Int64? {
        connection.subscriber.flatMap { self[$0].tokenDeadlineMs }
    }

    /// From now on the stream gets only events that this credential may read.
    public mutating func renewCredential(of stream: SubscriberID, with credential: Credential) {
        self[stream].renewCredential(credential)
    }

    /// Charges a stream's topics to its new tenant, if that one has capacity for them.
    public mutating func chargeTopics(of stream: SubscriberID, to tenant: Tenant) {
        streams.topicMemory.charge(stream, to: tenant)
    }

    /// How many of this shard's streams and WebSockets subscribe to anything in each table.
    public func countByTable(in transport: borrowing Transport) -> [TableNumber: Int] {
        var counts: [TableNumber: Int] = [:]
        for index in transport.connectionNumbers where transport.connection(index).state == .open {
            guard let stream = transport.connection(index).subscriber else { continue }
            let tables = streams.subscriptions(of: stream).map { streams.topics.table(of: $0) }
            for table in Set(tables) { counts[table, default: 0] += 1 }
        }
        return counts
    }
}

extension StateKey where State == Subscribers {
    /// The state of this shard's streams.
    public static var subscribers: Self { unsafe Self(.subscribers) }
}
