public import Buffers
import HookDelivery
import Keyspace
import Pools
public import Safety
import Storage

/// Counts what a stream keeps as client memory, in the share of its user or address.
extension Shard {
    /// A subscription, and its topic in the indexes of the subscriber's shard and the key's shard.
    private static let subscriptionBytes = 192
    /// What a prefix takes on each shard.
    private static let prefixBytes = 64
    /// A first topic up to this length is part of what every connection costs.
    private static let shortTopicBytesMax = 128

    /// The client memory that outlives clients: lingering topics and holds, and that of hooks.
    var lastingClientBytes: Int {
        mutating get {
            live.countedStoreBytes + store.events.presences.bytes
                + (number == 0 ? hooks.service.heldBytes : 0)
        }
    }

    /// An empty reservation in the share of a stream's client.
    public mutating func memory(for stream: SubscriberID) -> HeldBytes {
        let subscriber = subscribers[stream]
        return HeldBytes(
            countedIn: clientMemory, keptBy: payer(of: transport.connection(subscriber.connection)))
    }

    /// Whether a payer pays for the topics of a stream.
    mutating func isStreamCharged(_ stream: SubscriberID, to payer: Payer) -> Bool {
        subscribers[stream].payer == payer || live.topicMemory[stream]?.payer == payer
    }

    /// Call before a topic is added. False: client memory, or the client's share, is used up.
    mutating func reserve(_ topic: Topic, for stream: SubscriberID, isFirst: Bool) -> Bool {
        let count = bytes(of: topic, isOnly: isFirst)
        guard count > 0 else { return true }
        let held = live.topicMemory[stream] ?? memory(for: stream)
        replyMemory.dropUnusedTexts(for: count)
        guard held.grow(by: count) else {
            if !held.isOverShare { replyMemory.callForRoom() }
            return false
        }
        live.topicMemory[stream] = held
        return true
    }

    /// Charges a stream's topics to its new payer, if that one has room for them.
    public mutating func moveTopicMemory(of stream: SubscriberID) {
        guard let old = live.topicMemory[stream] else { return }
        let held = memory(for: stream)
        if held.grow(by: old.count) { live.topicMemory[stream] = held }
    }

    mutating func release(_ topic: Topic, of stream: SubscriberID, isLast: Bool) {
        guard let held = live.topicMemory[stream] else { return }
        held.shrink(by: bytes(of: topic, isOnly: isLast))
        if isLast { live.topicMemory[stream] = nil }
    }

    private mutating func bytes(of topic: Topic, isOnly: Bool) -> Int {
        let length = topic.key.count
        let text = length > Self.shortTopicBytesMax ? length : 0
        if isOnly { return text }
        return text + Self.subscriptionBytes
            + (topic.isKey ? FollowedLogs.placeBytes + length : Self.prefixBytes * store.shardCount)
    }

    /// The logs that a stream follows. The first call makes them.
    mutating func logs(of stream: SubscriberID) -> FollowedLogs {
        if let logs = subscribers[stream].logs { return logs }
        let logs = FollowedLogs(
            heldBy: HeldBytes(countedIn: clientMemory, for: subscribers[stream].payer))
        subscribers[stream].logs = logs
        subscribers[stream].flags.insert(.followsLogs)
        return logs
    }
}
