import Buffers
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage

/// Counts the topics of streams as client memory, in the share of their user or address.
struct StreamMemory {
    /// A subscription, and its topic in the indexes of the subscriber's shard and the key's shard.
    private static let subscriptionBytes = 192
    /// What a prefix takes on each shard.
    private static let prefixBytes = 64
    /// A first topic up to this length is part of what every connection costs.
    private static let shortTopicBytesMax = 128

    private let memory: ClientMemory
    private let shardCount: Int
    /// A stream with only one short topic has no entry.
    private var held = SplitMap<HeldBytes>()

    init(countedIn memory: ClientMemory, shardCount: Int) {
        self.memory = memory
        self.shardCount = shardCount
    }

    func payer(of stream: SubscriberID) -> Tenant? { held[stream]?.tenant }

    /// Call before a topic is added. False: client memory, or the client's share, is used up.
    mutating func reserve(
        _ topic: Topic, of stream: SubscriberID, isFirst: Bool, keptBy tenant: Tenant,
        replies: inout ReplyMemory
    ) -> Bool {
        let count = bytes(of: topic, isOnly: isFirst)
        guard count > 0 else { return true }
        let reservation = held[stream] ?? HeldBytes(countedIn: memory, keptBy: tenant)
        guard replies.tryGrow(reservation, by: count) else { return false }
        held[stream] = reservation
        return true
    }

    /// Charges a stream's topics to its new tenant, if that one has capacity for them.
    mutating func charge(_ stream: SubscriberID, to tenant: Tenant) {
        guard let old = held[stream] else { return }
        let reservation = HeldBytes(countedIn: memory, keptBy: tenant)
        if reservation.tryGrow(by: old.count) { held[stream] = reservation }
    }

    mutating func release(_ topic: Topic, of stream: SubscriberID, isLast: Bool) {
        guard let reservation = held[stream] else { return }
        reservation.shrink(by: bytes(of: topic, isOnly: isLast))
        if isLast { held[stream] = nil }
    }

    private func bytes(of topic: Topic, isOnly: Bool) -> Int {
        let length = topic.key.count
        let text = length > Self.shortTopicBytesMax ? length : 0
        if isOnly { return text }
        return text + Self.subscriptionBytes
            + (topic.isKey ? FollowedLogs.positionBytes + length : Self.prefixBytes * shardCount)
    }
}

extension SplitMap {
    subscript<Element>(id: SlotID<Element>) -> Value? {
        get { self[UInt64(id.rawValue)] }
        set { self[UInt64(id.rawValue)] = newValue }
    }
}
