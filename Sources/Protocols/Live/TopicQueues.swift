import Keyspace
import Safety

/// The queues of the topics that have waiting events. A lone event adds, finds and removes one, so
/// the topic's number finds it, and nothing is hashed.
struct TopicQueues {
    private static let noQueue = UInt32.max

    private(set) var all: [TopicQueue] = []
    /// By the number of a topic: the index of its queue in `all`.
    private var indices: [UInt32] = []

    var count: Int { all.count }
    var isEmpty: Bool { all.isEmpty }

    subscript(topic: TopicID) -> TopicQueue? {
        let number = Int(topic.rawValue)
        guard number < indices.count, indices[number] != Self.noQueue else { return nil }
        return all[Int(indices[number])]
    }

    mutating func add(_ queue: TopicQueue) {
        let number = Int(queue.topic.rawValue)
        if number >= indices.count {
            indices += repeatElement(Self.noQueue, count: number + 1 - indices.count)
        }
        invariant(indices[number] == Self.noQueue, "a topic has two queues")
        indices[number] = UInt32(all.count)
        all.append(queue)
    }

    mutating func remove(_ queue: TopicQueue) {
        let number = Int(queue.topic.rawValue)
        let index = Int(exchange(&indices[number], with: Self.noQueue))
        invariant(index < all.count && all[index] === queue, "a queue is removed twice")
        let last = all.removeLast()
        guard index < all.count else { return }
        all[index] = last
        indices[Int(last.topic.rawValue)] = UInt32(index)
    }
}
