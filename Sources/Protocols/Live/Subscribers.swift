import Keyspace
import Pools
import Safety
package import ShardRuntime
import Storage
import Wire

/// This shard's subscribers, and the events on their way to them.
package struct Subscribers: ~Copyable {
    /// The `SO_SNDBUF` of a stream's socket. The kernel doubles this value, and charges the
    /// buffered bytes to the node.
    static let sendBufferBytes: Int32 = 32 * 1024
    /// The `TCP_NOTSENT_LOWAT` of an HTTP/2 socket with subscribers: one record of TLS.
    static let unsentBytesMax: Int32 = 16 * 1024

    var topics: TopicIndex
    private var slots: Slab<Subscriber>
    /// The progress of the subscriptions that become live in several steps.
    var catchUps = SplitMap<CatchUp>()
    /// For each stream that spans shards, a row with the last change received from each shard.
    private var positions: [UInt64] = []
    private var freeRows: [Int] = []
    private let shardCount: Int
    var extraTopics: Pool
    var pieces: Slab<Piece>
    let frames = Immortal(FramePool())
    /// How much memory of the frames is counted in `ClientMemory`.
    var countedFrameBytes = 0
    var queue = FanOutQueue()
    /// The last event that has left `queue` for the queues of its topics.
    var order = EventOrder()
    /// It is empty between two events, and keeps its memory.
    var matchedTopics: [TopicID] = []
    var queues = TopicQueues()
    /// The queues whose next round must wait for the next turn.
    var resting: [TopicQueue] = []
    var spareQueues: [TopicQueue] = []
    var paused = PausedTopics()
    /// The queues that wait for their turn.
    private var firstScheduled: TopicQueue?
    private var lastScheduled: TopicQueue?
    private(set) var scheduledCount = 0
    /// The node and its epoch, as event ids contain them.
    let origin: UInt64
    private var streamSerial: UInt32 = 0
    private var requestSerial: UInt32 = 0
    private var random: UInt64

    /// The SSE comment that serves as a heartbeat. All streams share it.
    let heartbeat: Chunk
    /// The empty line that ends a message if no id followed it.
    let messageEnd: Chunk

    init(origin: UInt64, for shard: borrowing Shard) {
        let capacities = shard.settings.capacities
        let slotCount = shard.transport.slotCount
        extraTopics = Pool(.subscriptions, capacity: capacities.subscriptions)
        pieces = Slab(countMax: capacities.eventPieces)
        topics = TopicIndex(
            hasher: shard.store.keyspace.hasher,
            subscriptionsMax: slotCount + capacities.subscriptions)
        slots = Slab(countMax: slotCount)
        shardCount = shard.shardCount
        self.origin = origin
        random = UInt64.random(in: 1 ... .max)
        heartbeat = Chunk(in: frames, capacity: 16) { $0.write(EventStream.heartbeat) }
        messageEnd = Chunk(in: frames, capacity: 16) { $0.write("\n") }
        // These two belong to no client.
        countedFrameBytes = frames.value.bytesInUse
    }

    // MARK: Streams

    var count: Int { slots.count }

    package subscript(stream: SubscriberID) -> Subscriber {
        @inline(__always) _read { yield slots[SlotID(rawValue: stream.rawValue)] }
        @inline(__always) _modify { yield &slots[SlotID(rawValue: stream.rawValue)] }
    }

    /// nil: there are too many.
    mutating func insert(_ subscriber: Subscriber) -> SubscriberID? {
        guard let slot = slots.insert(subscriber) else { return nil }
        let stream = SubscriberID(rawValue: slot.rawValue)
        guard subscriber.spansShards else { return stream }
        let row = freeRows.popLast() ?? positions.count
        if row == positions.count { positions += repeatElement(0, count: shardCount) }
        self[stream].seq = UInt64(row)
        return stream
    }

    mutating func remove(_ stream: SubscriberID) {
        let removed = slots.remove(SlotID(rawValue: stream.rawValue))
        invariant(removed.subscriptionCount == 0, "a stream ends before its subscriptions")
        invariant(removed.firstPiece == .null, "a stream ends with output in its queue")
        guard removed.spansShards else { return }
        let row = Int(removed.seq)
        for shard in 0..<shardCount { positions[row + shard] = 0 }
        freeRows.append(row)
    }

    /// The last change of a shard that a stream has received.
    func position(of stream: SubscriberID, on shard: Int) -> UInt64 {
        let seq = self[stream].seq
        return self[stream].spansShards ? positions[Int(seq) + shard] : seq
    }

    /// Writes the part of an event's id that says how far the stream has come on each of its shards.
    func writePositions(of stream: SubscriberID, into writer: inout ByteWriter) {
        let seq = self[stream].seq
        let shard = Int(self[stream].shard)
        EventID.write(origin: origin, into: &writer)
        guard self[stream].spansShards else {
            return EventID.writePosition(shard: shard, seq: seq, isFirst: true, into: &writer)
        }
        for index in 0..<shardCount {
            EventID.writePosition(
                shard: index, seq: positions[Int(seq) + index], isFirst: index == 0, into: &writer)
        }
    }

    /// Records that a stream has received a shard's changes up to `seq`. False: it had them already.
    @discardableResult
    mutating func advancePosition(of stream: SubscriberID, to seq: UInt64, on shard: Int) -> Bool {
        guard seq > position(of: stream, on: shard) else { return false }
        if self[stream].spansShards {
            positions[Int(self[stream].seq) + shard] = seq
        } else {
            self[stream].seq = seq
        }
        return true
    }

    /// A stream's subscriptions, in the order in which they were made.
    func subscriptions(of stream: SubscriberID) -> [SubscriptionID] {
        var all: [SubscriptionID] = []
        all.reserveCapacity(Int(self[stream].subscriptionCount))
        var next = self[stream].firstSubscription
        while next != .null {
            invariant(topics[next].stream == stream, "a stream lists another's subscription")
            all.append(next)
            next = topics[next].nextOfStream
        }
        return all
    }

    // MARK: Queues of topics

    /// A topic's queue. A new one waits for its turn.
    mutating func findOrAddQueue(of topic: TopicID) -> TopicQueue {
        if let queue = queues[topic] { return queue }
        let queue = spareQueues.popLast() ?? TopicQueue()
        (queue.topic, queue.seen) = (topic, order)
        queue.isOfKey = topics.isSingleKey(topics.firstSubscription(ofTopic: topic))
        queues.add(queue)
        schedule(queue)
        return queue
    }

    func topic(of queue: TopicQueue) -> Topic {
        topics.topic(of: topics.firstSubscription(ofTopic: queue.topic))
    }

    /// The queue's events are dropped in its next turn.
    mutating func abandon(_ queue: TopicQueue) {
        queue.isAbandoned = true
        queue.nextSubscription = .null
        queues.remove(queue)
    }

    mutating func schedule(_ queue: TopicQueue) {
        if let lastScheduled { lastScheduled.nextScheduled = queue } else { firstScheduled = queue }
        lastScheduled = queue
        scheduledCount += 1
    }

    mutating func scheduleRestingQueues() {
        for index in resting.indices { schedule(resting[index]) }
        resting.removeAll(keepingCapacity: resting.count < 256)
    }

    mutating func popScheduledQueue() -> TopicQueue? {
        guard let queue = firstScheduled else { return nil }
        firstScheduled = queue.nextScheduled.take()
        scheduledCount -= 1
        if scheduledCount == 0 { lastScheduled = nil }
        return queue
    }

    mutating func nextStreamSerial() -> UInt32 {
        streamSerial &+= 1
        return streamSerial
    }

    /// The serial number of the next catch-up request: 24 bits, never 0.
    mutating func nextRequestSerial() -> UInt32 {
        requestSerial = requestSerial >= 0xFF_FFFF ? 1 : requestSerial + 1
        return requestSerial
    }

    /// Visits the first `limit` topics of a stream.
    func forEachTopic(of stream: SubscriberID, limit: Int = .max, _ visit: (Topic) -> Void) {
        for subscription in subscriptions(of: stream).prefix(limit) {
            visit(topics.topic(of: subscription))
        }
    }

    /// A random number below `bound`, for jitter.
    package mutating func jitter(below bound: UInt64) -> UInt64 {
        random ^= random << 13
        random ^= random >> 7
        random ^= random << 17
        return bound == 0 ? 0 : random % bound
    }
}

extension SplitMap {
    subscript<Element>(id: SlotID<Element>) -> Value? {
        get { self[UInt64(id.rawValue)] }
        set { self[UInt64(id.rawValue)] = newValue }
    }
}

/// What has arrived for a shard's subscribers, in order: events, catch-up pages, and notices of lost
/// events.
struct FanOutQueue {
    enum Item {
        case event(EventFrame)
        indirect case page(EventPage)
        case lost(from: Int)
    }

    /// The oldest items, in reverse order.
    private var front: [Item] = []
    private var back: [Item] = []
    private(set) var count = 0

    mutating func append(_ item: consuming Item) {
        back.append(item)
        count += 1
    }

    mutating func popFirst() -> Item? {
        guard count > 0 else { return nil }
        if front.isEmpty {
            swap(&front, &back)
            front.reverse()
        }
        count -= 1
        return front.removeLast()
    }

    /// Undoes the last `popFirst`.
    mutating func putBack(_ item: Item) {
        front.append(item)
        count += 1
    }
}

extension StateKey where State == Subscribers {
    package static var subscribers: Self { unsafe Self(.subscribers) }
}
