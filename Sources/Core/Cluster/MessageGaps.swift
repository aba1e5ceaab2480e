public import Keyspace

/// A number of published messages.
public struct MessageCounts: Equatable, Sendable {
    public static let zero = MessageCounts()

    /// Messages to the listeners of a key, which include Pusher's events.
    public var topics: UInt64
    /// Messages to Redis channels.
    public var channels: UInt64

    public init(topics: UInt64 = 0, channels: UInt64 = 0) {
        self.topics = topics
        self.channels = channels
    }

    public mutating func add(_ more: MessageCounts) {
        topics &+= more.topics
        channels &+= more.channels
    }

    func beyond(_ other: MessageCounts) -> MessageCounts {
        MessageCounts(
            topics: topics - min(topics, other.topics),
            channels: channels - min(channels, other.channels))
    }

    /// Stands for an unknown number of messages of the kinds that are counted here.
    var oneOfEach: MessageCounts {
        MessageCounts(topics: min(1, topics), channels: min(1, channels))
    }
}

/// Finds the published messages of other members that have not arrived.
///
/// Each message says how many its node has published before. Each heartbeat says so too, which
/// reveals the loss of the last ones. NATS keeps a sender's order, so a late message is no gap.
public struct MessageGaps: Sendable {
    /// What a member has published since its start.
    public struct SenderCounts: Equatable, Sendable {
        public let origin: Origin
        /// Differs with each start.
        let run: UInt64
        var counts = MessageCounts.zero
        /// The age of the last of these messages.
        var quietMs: Int64 = 0
        /// The member stops, and publishes no more.
        var isFinal = false
    }

    private var own: SenderCounts
    private let startedMs: Int64
    private var publishedMs: Int64
    /// The messages up to these have arrived, or were reported as missed.
    private var known: [Origin: SenderCounts] = [:]

    public init(_ me: Origin, run: UInt64, at now: Int64) {
        own = SenderCounts(origin: me, run: run)
        startedMs = now
        publishedMs = now
    }

    // MARK: Sending

    public func ownSenderCounts(at now: Int64) -> SenderCounts {
        var tally = own
        tally.quietMs = now - publishedMs
        return tally
    }

    /// Counts a message, even if it can't be sent. Returns the tally that travels with it.
    public mutating func publish(_ message: MessageCounts, at now: Int64) -> SenderCounts {
        let before = ownSenderCounts(at: now)
        own.counts.add(message)
        publishedMs = now
        return before
    }

    public mutating func finish() { own.isFinal = true }

    public func tally(of origin: Origin) -> SenderCounts? { known[origin] }

    // MARK: Receiving

    /// Takes a member's own tally, and the message that it came with. Returns what was missed.
    public mutating func receive(
        _ tally: SenderCounts, with message: MessageCounts = .zero, at now: Int64
    ) -> MessageCounts {
        let missed = missed(before: tally, at: now)
        var next = tally
        next.counts.add(message)
        if let last = known[tally.origin], last.run == tally.run {
            // A witness may have told of later messages.
            next.counts.add(last.counts.beyond(next.counts))
        }
        known[tally.origin] = next
        return missed
    }

    /// Takes a witness's tally of a member that this node does not hear.
    public mutating func receive(relayed tally: SenderCounts, at now: Int64) -> MessageCounts {
        known[tally.origin]?.run == tally.run ? receive(tally, at: now) : .zero
    }

    public mutating func forget(_ origin: Origin) { known[origin] = nil }

    private func missed(before tally: SenderCounts, at now: Int64) -> MessageCounts {
        guard let last = known[tally.origin] else {
            // Nobody listened here before this node's start.
            return tally.quietMs > now - startedMs ? .zero : tally.counts.oneOfEach
        }
        if last.run == tally.run { return tally.counts.beyond(last.counts) }
        var missed = tally.counts
        // Nobody knows what a publishing member had accepted just before it crashed.
        if !last.isFinal { missed.add(last.counts.oneOfEach) }
        return missed
    }
}

extension Packer {
    public mutating func put(_ tally: MessageGaps.SenderCounts) {
        put(tally.origin)
        put(tally.run)
        put(tally.counts.topics)
        put(tally.counts.channels)
        put(tally.quietMs)
        put(tally.isFinal)
    }
}

extension Unpacker {
    /// nil: the message is cut short.
    public mutating func takeSenderCounts() -> MessageGaps.SenderCounts? {
        let tally = MessageGaps.SenderCounts(
            origin: read(Origin.self), run: read(UInt64.self),
            counts: MessageCounts(topics: read(UInt64.self), channels: read(UInt64.self)),
            quietMs: read(Int64.self), isFinal: readFlag())
        return isValid ? tally : nil
    }
}
