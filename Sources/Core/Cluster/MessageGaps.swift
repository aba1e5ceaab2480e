public import Keyspace

/// A number of published messages.
public struct MessageCounts: Equatable, Sendable {
    public static let zero = MessageCounts()

    /// Messages to the subscribers of a key, which include Pusher's events.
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

    func subtracting(_ other: MessageCounts) -> MessageCounts {
        MessageCounts(
            topics: topics - min(topics, other.topics),
            channels: channels - min(channels, other.channels))
    }

    /// One for each kind of message whose count is not zero. It stands for a loss of unknown size.
    var oneOfEach: MessageCounts {
        MessageCounts(topics: min(1, topics), channels: min(1, channels))
    }
}

/// Detects that published messages of other members were lost, so that subscribers can be told.
/// Such messages are not stored, and are never sent again.
///
/// Each message says how many messages its node has published before it. Each heartbeat has that
/// count too, which reveals a loss even if no message follows. NATS keeps a sender's order, so a
/// count that is higher than expected means a loss, and not a delay.
public struct MessageGaps: Sendable {
    /// What a member has published since its start.
    public struct SenderCounts: Equatable, Sendable {
        public let origin: Origin
        /// Identifies one run of the member. It changes with each start.
        let run: UInt64
        var counts = MessageCounts.zero
        /// The time since the member last published, or since its start if it has not.
        var quietMs: Int64 = 0
        /// The member is shutting down, and will publish no more.
        var isFinal = false
    }

    private var own: SenderCounts
    private let startedMs: Int64
    private var publishedMs: Int64
    /// For each member, the counts up to which its messages have arrived or were reported as
    /// missed.
    private var known: [Origin: SenderCounts] = [:]

    public init(_ me: Origin, run: UInt64, at now: Int64) {
        own = SenderCounts(origin: me, run: run)
        startedMs = now
        publishedMs = now
    }

    // MARK: Sending

    public func ownSenderCounts(at now: Int64) -> SenderCounts {
        var counts = own
        counts.quietMs = now - publishedMs
        return counts
    }

    /// Counts a message, even if it can't be sent. Returns the counts that travel with it.
    public mutating func recordPublish(_ message: MessageCounts, at now: Int64) -> SenderCounts {
        let before = ownSenderCounts(at: now)
        own.counts.add(message)
        publishedMs = now
        return before
    }

    public mutating func markOwnCountsFinal() { own.isFinal = true }

    public func senderCounts(of origin: Origin) -> SenderCounts? { known[origin] }

    // MARK: Receiving

    /// Handles the counts that a member has sent, with a message or in a heartbeat. Returns how
    /// many of its messages this node has missed.
    public mutating func detectMissed(
        _ senderCounts: SenderCounts, with message: MessageCounts = .zero, at now: Int64
    ) -> MessageCounts {
        let missed = countMissed(before: senderCounts, at: now)
        var next = senderCounts
        next.counts.add(message)
        if let last = known[senderCounts.origin], last.run == senderCounts.run {
            // Never lower the counts. A witness may already have reported later messages.
            next.counts.add(last.counts.subtracting(next.counts))
        }
        known[senderCounts.origin] = next
        return missed
    }

    /// Handles the counts of a member that this node cannot reach, which a witness has forwarded
    /// (see `ServingRule`).
    public mutating func detectMissed(relayed senderCounts: SenderCounts, at now: Int64)
        -> MessageCounts
    {
        known[senderCounts.origin]?.run == senderCounts.run
            ? detectMissed(senderCounts, at: now) : .zero
    }

    public mutating func forget(_ origin: Origin) { known[origin] = nil }

    private func countMissed(before senderCounts: SenderCounts, at now: Int64) -> MessageCounts {
        guard let last = known[senderCounts.origin] else {
            // These are the first counts from this member. Messages from before this node's start
            // are no loss, because it had no subscribers then. If there are later ones, their
            // number is unknown.
            return senderCounts.quietMs > now - startedMs ? .zero : senderCounts.counts.oneOfEach
        }
        if last.run == senderCounts.run { return senderCounts.counts.subtracting(last.counts) }
        var missed = senderCounts.counts
        // The member has restarted. If it crashed, it may have accepted messages that it never
        // sent, so assume a loss of each kind that it used to publish.
        if !last.isFinal { missed.add(last.counts.oneOfEach) }
        return missed
    }
}

extension Packer {
    public mutating func put(_ senderCounts: MessageGaps.SenderCounts) {
        put(senderCounts.origin)
        put(senderCounts.run)
        put(senderCounts.counts.topics)
        put(senderCounts.counts.channels)
        put(senderCounts.quietMs)
        put(senderCounts.isFinal)
    }
}

extension Unpacker {
    /// nil: the message is cut short.
    public mutating func readSenderCounts() -> MessageGaps.SenderCounts? {
        let senderCounts = MessageGaps.SenderCounts(
            origin: read(Origin.self), run: read(UInt64.self),
            counts: MessageCounts(topics: read(UInt64.self), channels: read(UInt64.self)),
            quietMs: read(Int64.self), isFinal: readFlag())
        return isValid ? senderCounts : nil
    }
}
