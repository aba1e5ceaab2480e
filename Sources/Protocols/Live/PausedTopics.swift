import Keyspace

/// The topics that wait while a shard pauses for its CPU quota.
///
/// Each topic may do a little work in a pause, so a quiet one never waits. A busy one stops between
/// two subscribers, and its events gather. So each subscriber still gets many in one send.
struct PausedTopics {
    private var spent: [TopicID: Int] = [:]
    private var waiting: [TopicQueue] = []

    var isEmpty: Bool { waiting.isEmpty }

    /// The work that a topic has done in this pause.
    func workDone(by queue: TopicQueue) -> Int { spent[queue.topic] ?? 0 }

    mutating func recordWork(_ work: Int, of topic: TopicID) { spent[topic, default: 0] += work }

    mutating func add(_ queue: TopicQueue) { waiting.append(queue) }

    /// Ends the pause, and returns the topics that have waited.
    mutating func endPauseAndTakeQueues() -> [TopicQueue] {
        spent.removeAll(keepingCapacity: spent.count < 64)
        return exchange(&waiting, with: [])
    }
}
