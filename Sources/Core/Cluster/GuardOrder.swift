public import Keyspace

/// A `Batch`, a `FlowBatch` or a published message on its way between nodes. `guardStamp` is a
/// stamp of the strong log that covers all guards which the sender had. See `GuardOrder`.
public struct GuardedMessage: Equatable, Sendable {
    /// The first byte. The wrapped messages begin with other values, so the two can be told apart.
    private static let format: UInt8 = 2
    private static let headBytes = 9

    public var guardStamp: Stamp
    public var bytes: [UInt8]

    public init(_ bytes: [UInt8], guardStamp: Stamp) {
        self.bytes = bytes
        self.guardStamp = guardStamp
    }

    /// Also accepts a bare message, because the streams of NATS may still hold batches without a
    /// guard stamp. Such a message gets the stamp 0, and never waits.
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

/// Holds back another node's messages until this node enforces all guards that the sender had.
/// Otherwise, for example, a subscriber whose token was revoked could still receive a write that
/// was made after the revocation.
///
/// A *guard* is a record that decides who sees, gets or changes entries: a rule, a revocation, an
/// account, an API key or a hook. Guards travel in the strong log, so later entries of that log
/// cannot overtake them. Plain writes, published messages and forwarded requests take other paths,
/// and so come wrapped in a `GuardedMessage`.
///
/// The host asks `mustHold` for each such message, and passes it to `hold` if so. `release` returns
/// the message once the shards have put the guards up to its stamp into effect.
public struct GuardOrder<Message> {
    /// Guards that were sent to the shards, but may not be in effect on all of them yet.
    private struct Fence {
        var number: UInt64
        /// The stamp of the strong log just before these guards.
        var previous: Stamp
    }

    private struct Queue {
        var messages: ArraySlice<(message: Message, guardStamp: Stamp, bytes: Int)> = []
        var bytes = 0
    }

    /// If more than this is held for one sender, its next message drops all the held ones.
    public static var heldBytesMax: Int { 16 << 20 }

    private var fences: ArraySlice<Fence> = []
    /// The strong log was sent to the shards up to this stamp.
    private var sent = Stamp(rawValue: 0)
    private var held: [Origin: Queue] = [:]

    public init() {}

    /// The members whose messages wait.
    public var senders: Set<Origin> { Set(held.keys) }

    private var inEffect: Stamp { fences.first?.previous ?? sent }

    /// Records that the strong log was sent to the shards up to a stamp. If that part of the log
    /// has guards, `fence` is the number that the shards report once those are in effect.
    public mutating func didSendLog(upTo stamp: Stamp, fence: UInt64?) {
        if let fence { fences.append(Fence(number: fence, previous: sent)) }
        sent = stamp
    }

    /// Whether a message must be passed to `hold`. That is also so while an earlier message of its
    /// sender is held, so that a sender's messages keep their order.
    public func mustHold(from sender: Origin, guardStamp: Stamp) -> Bool {
        guardStamp > inEffect || held[sender] != nil
    }

    /// Holds a message. Returns the sender's earlier messages if they were dropped to make room.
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

    /// Call when all shards have passed the fence with this number. Returns the messages that may
    /// be handled now.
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

    /// Drops and returns all held messages. Call it when NATS restarts, because they may belong to
    /// streams that no longer exist.
    public mutating func dropHeldMessages() -> [Message] {
        defer { held = [:] }
        return held.values.flatMap { $0.messages.map(\.message) }
    }
}
