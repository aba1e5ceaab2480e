/// A limit that each user has alone. To meet it is no `Problem`, or anybody could turn the status
/// red. It is counted, and each limit gets at most one warning a minute.
public enum UserLimit: Int, Sendable {
    case quota, rate

    private struct RefusalCount {
        var count: UInt64 = 0
        var quietUntilMs: UInt64 = 0
    }

    private static let counts = Guarded([RefusalCount(), RefusalCount()])

    public var refusals: UInt64 { Self.counts.withLock { $0[rawValue].count } }

    /// `user` is nil for an anonymous client, who is only counted.
    public func countRefusal(_ log: Logger, user: () -> String?) {
        let nowMs = Clock.monotonicMs()
        let name = Self.counts.withLock { counts -> String? in
            counts[rawValue].count += 1
            guard nowMs >= counts[rawValue].quietUntilMs, let name = user() else { return nil }
            counts[rawValue].quietUntilMs = nowMs + Problem.recentMs
            return name
        }
        guard let name else { return }
        log.warn(self == .quota ? "user over quota" : "user over rate", ("user", name))
    }
}
