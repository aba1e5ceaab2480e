import Machine

/// The sizes of a shard's pools and queues that no option sets.
package struct Capacities {
    /// The most that all short output and split input may take.
    package var blockPoolBytes = 64 << 20
    /// Parts of output that are sent from shared memory.
    var longParts = 1 << 18
    /// Requests that are in flight on other threads.
    var pendingReplies = 16 * 1024
    /// A mailbox with more unread bytes is full.
    package internal(set) var mailboxBytes = Mailbox.capacityDefault
    var receiveBuffers = DriverLimits.receiveBuffersDefault
    /// The parts of events that all streams have yet to send.
    package internal(set) var eventPieces = 1 << 20
    /// If a topic has more events after conflation, its subscribers begin again with the present state.
    package internal(set) var topicEvents = 64 * 1024
    /// Subscriptions beyond each stream's first. At a hundred bytes each they take 25 MiB.
    package internal(set) var subscriptions = 262_144
    /// Requests that count or delete by prefix.
    package internal(set) var prefixRequests = 256
    /// The most client memory, unless `--client-memory` is given.
    package internal(set) var clientBytes = Int.max

    package static let standard = Capacities()

    /// For `--test-scarcity`. A few clients fill these, so the branches for a full pool run often.
    package static func scarce(shardCount: Int, valueBytesMax: Int) -> Capacities {
        let blockPoolBytes = 16 * BlockPool.blockBytes
        return Capacities(
            blockPoolBytes: blockPoolBytes, longParts: 2048,
            pendingReplies: max(64, 8 * shardCount), mailboxBytes: 1024, receiveBuffers: 4,
            eventPieces: 1024, topicEvents: 256, subscriptions: 256, prefixRequests: 4,
            clientBytes: max(8 << 20, 4 * valueBytesMax) + shardCount * blockPoolBytes)
    }
}
