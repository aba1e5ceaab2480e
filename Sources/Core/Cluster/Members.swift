/// A failure detector: it tracks when each member was last heard from, and so which ones are alive.
///
/// Nodes may disagree for a moment about who is alive. No guarantee depends on their agreement,
/// because eventual tables use `WriteLease`, and strong tables use conditional appends.
public struct Members: Sendable {
    public let me: Origin
    /// A member counts as dead after this time without a message.
    public let silenceMaxMs: Int64
    private var lastReceivedMs: [Origin: Int64] = [:]

    public init(_ me: Origin, silenceMaxMs: Int64) {
        self.me = me
        self.silenceMaxMs = silenceMaxMs
    }

    /// Adds a member as last seen at `now`. With nil, it counts as dead until its first message.
    public mutating func add(_ origin: Origin, at now: Int64?) {
        if origin != me { lastReceivedMs[origin] = now ?? .min / 2 }
    }

    public mutating func remove(_ origin: Origin) { lastReceivedMs[origin] = nil }

    /// Records a message from a member. A removed member stays removed.
    public mutating func markAlive(_ origin: Origin, at now: Int64) {
        if let last = lastReceivedMs[origin] { lastReceivedMs[origin] = max(last, now) }
    }

    public func isAlive(_ origin: Origin, at now: Int64) -> Bool {
        wasSeen(origin, since: now - silenceMaxMs)
    }

    public func wasSeen(_ origin: Origin, since time: Int64) -> Bool {
        origin == me || lastReceivedMs[origin].map { $0 >= time } ?? false
    }
}
