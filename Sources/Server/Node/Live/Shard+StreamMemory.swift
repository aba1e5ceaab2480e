import Accounts
import Buffers
import HookDelivery
import Keyspace
import Pools
import Safety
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
    mutating func memory(for number: UInt32) -> HeldBytes {
        let stream = unsafe live.subscribers.slots.place(number).pointee
        return HeldBytes(
            countedIn: clientMemory, keptBy: payer(of: transport.line(stream.connection)))
    }

    /// Whether a payer pays for the topics of a stream.
    mutating func isStreamCharged(_ number: UInt32, to payer: Payer) -> Bool {
        unsafe live.subscribers.slots.place(number).pointee.payer == payer
            || live.topicMemory[UInt64(number)]?.payer == payer
    }

    /// Call before a topic is added. False: client memory, or the client's share, is used up.
    mutating func reserve(_ topic: Topic, for number: UInt32, isFirst: Bool) -> Bool {
        let count = bytes(of: topic, isOnly: isFirst)
        guard count > 0 else { return true }
        let held = live.topicMemory[UInt64(number)] ?? memory(for: number)
        replyMemory.dropUnusedTexts(for: count)
        guard held.grow(by: count) else {
            if !held.isOverShare { replyMemory.callForRoom() }
            return false
        }
        live.topicMemory[UInt64(number)] = held
        return true
    }

    /// Charges a stream's topics to its new payer, if that one has room for them.
    mutating func moveTopicMemory(of number: UInt32) {
        guard let old = live.topicMemory[UInt64(number)] else { return }
        let held = memory(for: number)
        if held.grow(by: old.count) { live.topicMemory[UInt64(number)] = held }
    }

    mutating func release(_ topic: Topic, of number: UInt32, isLast: Bool) {
        guard let held = live.topicMemory[UInt64(number)] else { return }
        held.shrink(by: bytes(of: topic, isOnly: isLast))
        if isLast { live.topicMemory[UInt64(number)] = nil }
    }

    private mutating func bytes(of topic: Topic, isOnly: Bool) -> Int {
        let length = unsafe topic.bytes.count
        let text = length > Self.shortTopicBytesMax ? length : 0
        if isOnly { return text }
        return text + Self.subscriptionBytes
            + (topic.isKey ? FollowedLogs.placeBytes + length : Self.prefixBytes * store.shardCount)
    }

    /// The logs that a stream follows. The first call makes them.
    mutating func logs(of number: UInt32) -> FollowedLogs {
        let stream = unsafe live.subscribers.slots.place(number)
        if let logs = unsafe stream.pointee.logs { return logs }
        let logs = FollowedLogs(
            heldBy: HeldBytes(countedIn: clientMemory, for: unsafe stream.pointee.payer))
        unsafe stream.pointee.followed = unsafe .passRetained(logs)
        unsafe stream.pointee.flags.insert(.followsLogs)
        return logs
    }
}
