import Keyspace
import ShardRuntime

/// The topics that wait while a shard pauses for its CPU quota.
///
/// Each topic may do a little work in a pause, so a quiet one never waits. A busy one stops between
/// two subscribers, and its events gather. So each subscriber still gets many in one send.
struct PausedTopics {
    /// So many lone events of a topic are sent during a pause.
    private static let sendsMax = 32

    private var spent: [TopicID: Int] = [:]
    private var waiting: [TopicQueue] = []

    var isEmpty: Bool { waiting.isEmpty }

    /// The work that a topic may still do in this pause. nil: it waits here for the pause's end.
    mutating func admit(_ queue: TopicQueue) -> Int? {
        let left = Self.sendsMax * FanOut.cost(events: 1) - spent[queue.topic, default: 0]
        if left > 0 { return left }
        waiting.append(queue)
        return nil
    }

    mutating func recordWork(_ work: Int, of topic: TopicID) { spent[topic, default: 0] += work }

    /// Ends the pause, and returns the topics that have waited.
    mutating func endPauseAndTakeQueues() -> [TopicQueue] {
        spent.removeAll(keepingCapacity: spent.count < 64)
        return exchange(&waiting, with: [])
    }
}

extension TopicQueue {
    /// Lets a quiet topic go on while bulk work waits for the CPU quota. Returns the cost.
    @inline(never)
    func takeTurnInPause(share: Int, on shard: inout Shard) -> Int {
        guard let left = shard[.subscribers].paused.admit(self) else { return 1 }
        let work = takeTurn(share: min(share, left), on: &shard)
        shard[.subscribers].paused.recordWork(work, of: topic)
        return work
    }
}
