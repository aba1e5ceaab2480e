import Keyspace
import Safety

/// The queues of the topics that have waiting events, and the order of their turns. A lone event
/// adds, finds and removes one, so the topic's number finds it, and nothing is hashed.
struct TopicQueues {
    private static let noQueue = UInt32.max
    private static let sparesMax = 16
    /// The limit of `eventsMax` while client memory is used up.
    private static let queuedWhenShortMax = 1024
    private static let queuedWhenCrowdedMin = 16

    /// `Capacities.topicEvents`.
    let eventsMax: Int
    /// The queues that wait for their turn.
    var schedule = QueueSchedule()
    /// The messages in all queues.
    var messageShares: MessageShares
    /// The last event that has entered the queues of its topics.
    private(set) var order = EventOrder()
    private var all: [TopicQueue] = []
    /// By the number of a topic: the index of its queue in `all`.
    private var indices: [UInt32] = []
    /// The queues whose next round must wait for the next turn.
    private var resting: [TopicQueue] = []
    private var spares: [TopicQueue] = []

    /// `memoryBytes` is this shard's part of client memory.
    init(eventsMax: Int, memoryBytes: Int) {
        self.eventsMax = eventsMax
        // All users' shares make an eighth of client memory.
        messageShares = MessageShares(shareBytes: max(memoryBytes / 64, 4 * TopicQueue.shareBytes))
    }

    var count: Int { all.count }
    var isEmpty: Bool { all.isEmpty }
    var hasResting: Bool { !resting.isEmpty }
    var eventCount: Int { all.reduce(0) { $0 + $1.count } }

    subscript(topic: TopicID) -> TopicQueue? {
        @inline(__always) get {
            let number = Int(topic.rawValue)
            guard number < indices.count, indices[number] != Self.noQueue else { return nil }
            return all[Int(indices[number])]
        }
    }

    /// Gives a topic a queue, which waits for its turn.
    mutating func add(_ topic: TopicID, isOfKey: Bool) -> TopicQueue {
        let queue = spares.popLast() ?? TopicQueue()
        queue.begin(topic, isOfKey: isOfKey, after: order)
        let number = Int(topic.rawValue)
        if number >= indices.count {
            indices += repeatElement(Self.noQueue, count: number + 1 - indices.count)
        }
        invariant(indices[number] == Self.noQueue, "a topic has two queues")
        indices[number] = UInt32(all.count)
        all.append(queue)
        schedule.append(queue)
        return queue
    }

    /// Call when an event has entered its queues, as `order.next`. True: it is time to keep the
    /// orders of idle streams from wrapping around.
    mutating func countEvent() -> Bool {
        order = order.next
        return order.number.trailingZeroBitCount >= 30
    }

    /// Lets a queue whose round has ended wait for its next one, or removes it if it is idle.
    mutating func didEndRound(of queue: TopicQueue) {
        if queue.messageBytes > 0 {
            // A stream may get only one send in a turn. More rounds would make the fastest reader lag.
            resting.append(queue)
        } else if queue.count > 0 {
            schedule.append(queue)
        } else {
            remove(queue)
            if spares.count < Self.sparesMax, queue.events.capacity < 256 { spares.append(queue) }
        }
    }

    mutating func scheduleResting() {
        for index in resting.indices { schedule.append(resting[index]) }
        resting.removeAll(keepingCapacity: resting.count < 256)
    }

    /// The queue's events are dropped in its next turn.
    mutating func abandon(_ queue: TopicQueue) {
        queue.abandon()
        remove(queue)
    }

    /// How many events a queue may keep for later rounds. While frames crowd the shard, all topics
    /// share one topic's limit, down to a few events each.
    func backlogMax(of queue: TopicQueue, hasMemory: Bool, isCrowded: Bool) -> Int {
        let limit = min(eventsMax, hasMemory ? .max : Self.queuedWhenShortMax)
        guard isCrowded, !hasMemory || queue.messageBytes == 0 else { return limit }
        return min(limit, max(eventsMax / count, Self.queuedWhenCrowdedMin))
    }

    private mutating func remove(_ queue: TopicQueue) {
        let number = Int(queue.topic.rawValue)
        let index = Int(exchange(&indices[number], with: Self.noQueue))
        invariant(index < all.count && all[index] === queue, "a queue is removed twice")
        let last = all.removeLast()
        guard index < all.count else { return }
        all[index] = last
        indices[Int(last.topic.rawValue)] = UInt32(index)
    }
}
