public import Keyspace

/// A `Batch`, a `FlowBatch` or a published message as it travels, with a stamp of the strong log that
/// covers all guards of its sender.
public struct GuardedMessage: Equatable, Sendable {
    /// The messages inside begin with another number.
    private static let format: UInt8 = 2
    private static let headBytes = 9

    public var guardStamp: Stamp
    public var bytes: [UInt8]

    public init(_ bytes: [UInt8], guardStamp: Stamp) {
        self.bytes = bytes
        self.guardStamp = guardStamp
    }

    /// The engine's streams may still have batches without a stamp. Those wait for nothing.
    public init(packed: [UInt8]) {
        var from = Unpacker(Array(packed.prefix(Self.headBytes)))
        guard from.read(UInt8.self) == Self.format else {
            self.init(packed, guardStamp: Stamp(rawValue: 0))
            return
        }
        self.init(Array(packed.dropFirst(Self.headBytes)), guardStamp: from.readStamp())
    }

    public var packed: [UInt8] {
        var packer = Packer()
        packer.put(Self.format)
        packer.put(guardStamp)
        return packer.bytes + bytes
    }
}

/// Keeps the data of other nodes behind the guards that those nodes had.
///
/// A guard is a record that decides who sees, gets or changes entries: a rule, a revocation, an
/// account, an API key or a hook. Guards travel in the strong log, and so come before later agreed
/// entries by themselves. Plain writes, published messages and forwarded requests take other ways, in
/// a `GuardedMessage`. That waits here until the shards have put the log's guards into effect up to
/// its stamp.
public struct GuardOrder<Message> {
    /// Guards that the shards have got, and may not have put into effect yet.
    private struct Fence {
        var number: UInt64
        /// The log's stamp before these guards.
        var previous: Stamp
    }

    private struct Queue {
        var messages: ArraySlice<(message: Message, guardStamp: Stamp, bytes: Int)> = []
        var bytes = 0
    }

    /// Beyond this, a sender's messages are dropped.
    public static var heldBytesMax: Int { 16 << 20 }

    private var fences: ArraySlice<Fence> = []
    /// The shards have got the log up to this stamp.
    private var sent = Stamp(rawValue: 0)
    private var held: [Origin: Queue] = [:]

    public init() {}

    /// The members whose messages wait.
    public var senders: Set<Origin> { Set(held.keys) }

    private var inEffect: Stamp { fences.first?.previous ?? sent }

    /// Records that the shards have got the log up to a stamp. `fence` numbers the guards in that
    /// part, if it has any.
    public mutating func didSendLog(upTo stamp: Stamp, fence: UInt64?) {
        if let fence { fences.append(Fence(number: fence, previous: sent)) }
        sent = stamp
    }

    /// Whether a message has to go to `hold`. A sender's messages keep their order.
    public func mustHold(from sender: Origin, guardStamp: Stamp) -> Bool {
        guardStamp > inEffect || held[sender] != nil
    }

    /// Returns the messages that were dropped to make room.
    public mutating func hold(
        _ message: Message, bytes: Int, from sender: Origin, guardStamp: Stamp
    ) -> [Message] {
        var queue = held.removeValue(forKey: sender) ?? Queue()
        var dropped: [Message] = []
        if queue.bytes > Self.heldBytesMax {
            dropped = queue.messages.map(\.message)
            queue = Queue()
        }
        queue.messages.append((message, guardStamp, bytes))
        queue.bytes += bytes
        held[sender] = queue
        return dropped
    }

    /// The messages that may be handled, now that the shards have passed this fence.
    public mutating func release(afterFence passed: UInt64) -> [Message] {
        fences = fences.drop { $0.number <= passed }
        guard !held.isEmpty else { return [] }
        var released: [Message] = []
        for sender in held.keys.sorted() {
            guard var queue = held.removeValue(forKey: sender) else { continue }
            while let first = queue.messages.first, first.guardStamp <= inEffect {
                queue.messages.removeFirst()
                queue.bytes -= first.bytes
                released.append(first.message)
            }
            if !queue.messages.isEmpty { held[sender] = queue }
        }
        return released
    }

    /// Drops and returns the messages that wait, because the streams that they belong to are gone.
    public mutating func dropHeldMessages() -> [Message] {
        defer { held = [:] }
        return held.values.flatMap { $0.messages.map(\.message) }
    }
}
