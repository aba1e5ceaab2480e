/// Tracks the cluster's members, which of them are alive, and each group's home node.
///
/// Nodes may disagree for a moment about who is alive, and then about a home too. No promise
/// depends on it: eventual tables use `WriteLease`, and strong tables use conditional appends.
public struct Members: Sendable {
    public let me: Origin
    /// A member counts as dead after this time without a message.
    public let silenceMaxMs: Int64
    private var lastReceivedMs: [Origin: Int64] = [:]

    public init(_ me: Origin, silenceMaxMs: Int64) {
        self.me = me
        self.silenceMaxMs = silenceMaxMs
    }

    /// `now` is nil for a member that counts as dead until it is heard.
    public mutating func add(_ origin: Origin, at now: Int64?) {
        if origin != me { lastReceivedMs[origin] = now ?? .min / 2 }
    }

    public mutating func remove(_ origin: Origin) { lastReceivedMs[origin] = nil }

    /// Records a message from a member. A removed member stays removed.
    public mutating func noteAlive(_ origin: Origin, at now: Int64) {
        if let last = lastReceivedMs[origin] { lastReceivedMs[origin] = max(last, now) }
    }

    public func isAlive(_ origin: Origin, at now: Int64) -> Bool {
        origin == me || lastReceivedMs[origin].map { now - $0 <= silenceMaxMs } ?? false
    }

    /// The living member with the highest score for this group. When one dies its groups go to
    /// others, and no other group moves.
    public func home(ofGroup group: UInt8, at now: Int64) -> Origin {
        var best = me
        for origin in lastReceivedMs.keys where isAlive(origin, at: now) {
            if Members.score(group, origin) > Members.score(group, best) { best = origin }
        }
        return best
    }

    /// Unique for each pair of group and origin, because every mixing step is invertible.
    private static func score(_ group: UInt8, _ origin: Origin) -> UInt64 {
        var mixed = UInt64(group) << 8 | UInt64(origin)
        mixed = (mixed ^ mixed >> 30) &* 0xBF58_476D_1CE4_E5B9
        mixed = (mixed ^ mixed >> 27) &* 0x94D0_49BB_1331_11EB
        return mixed ^ mixed >> 31
    }
}
