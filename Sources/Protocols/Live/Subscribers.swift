import Buffers
public import Keyspace
public import Pools
public import Safety
public import ShardRuntime
import Storage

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
    /// The most streams that the shard has had since the node began to send them away.
    private var leavingCount = 0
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

    subscript(id: SubscriptionID) -> TopicIndex.Subscription { streams.topics[id] }

    /// An open stream.
    public subscript(stream: SubscriberID) -> Subscriber {
        @inline(__always) _read { yield streams[stream] }
        @inline(__always) _modify { yield &streams[stream] }
    }

    /// Lets `body` add to a stream's output, which is then sent after the commit point.
    @inline(always)
    mutating func write<Result>(
        to stream: SubscriberID, via transport: inout Transport,
        _ body: (inout StreamOutput, inout Subscriber) -> Result
    ) -> Result {
        let heldBytes = self[stream].output.heldBytes
        let result = body(&output, &streams[stream])
        let queue = self[stream].output
        if queue.heldBytes > heldBytes && !self[stream].headWaits || queue.hasOverflowed {
            transport.scheduleFlush(transport.connection(self[stream].connection))
        }
        return result
    }

    /// Whether a stream takes more output.
    @inline(__always)
    func isOpen(_ stream: SubscriberID, in transport: borrowing Transport) -> Bool {
        !self[stream].hasEnded && !self[stream].output.hasOverflowed
            && transport.connection(self[stream].connection).state == .open
    }

    /// A random number below `bound`, for jitter.
    mutating func jitter(below bound: UInt64) -> UInt64 {
        random ^= random << 13
        random ^= random >> 7
        random ^= random << 17
        return bound == 0 ? 0 : random % bound
    }

    /// The rank of a new stream, for `ReconnectDelay`. No two open streams have the same ID, and the
    /// lowest IDs are in use, however many clients have come and gone.
    mutating func rank(ofNew stream: SubscriberID) -> Int {
        // After a crowd has left, its high IDs are reused first.
        return stream.rawValue < count ? Int(stream.rawValue) : Int(jitter(below: UInt64(count)))
    }

    /// The rank of a client that a leaving node sends away. Those that have gone still count.
    mutating func rankOfLeavingClient() -> Int {
        leavingCount = max(leavingCount, count)
        return Int(jitter(below: UInt64(leavingCount)))
    }

    /// The node takes streams again, so the clients that it has sent away count no more.
    mutating func forgetLeavingClients() { leavingCount = 0 }

    func topic(of subscription: SubscriptionID) -> Topic { streams.topics.topic(of: subscription) }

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
