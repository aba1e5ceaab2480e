/// Decides whether a request goes to a replica again after an attempt has failed. Every request
/// that is forwarded to another node asks here, so a write never runs twice.
public struct Retry: Sendable {
    public enum Verdict: Sendable {
        /// Send it after `pauseMs`, to the node that `MapView.chooseReplica` names for `attempts`.
        case again
        /// The time is up, and the request has changed nothing.
        case noReplica
        /// The write may have run.
        case unconfirmed
    }

    /// How many attempts have failed.
    public private(set) var attempts = 0
    private let untilMs: UInt64

    /// The usual timeout is longer than it takes to notice a dead replica.
    public init(at nowMs: UInt64, timeoutMs: UInt64 = 8000) { untilMs = nowMs + timeoutMs }

    public var pauseMs: UInt64 { Self.pauseMs(after: attempts) }

    /// The first pause is short, because a map spreads in milliseconds.
    static func pauseMs(after attempts: Int) -> UInt64 { 1 << UInt64(min(attempts, 7)) }

    /// `mayHaveRun`: the replica has not said that the request did not run.
    public mutating func recordFailure(
        isWrite: Bool, mayHaveRun: Bool, at nowMs: UInt64, flaw: Flaw? = nil
    ) -> Verdict {
        attempts += 1
        if isWrite, mayHaveRun, flaw != .writeForwardedTwice { return .unconfirmed }
        return nowMs < untilMs ? .again : .noReplica
    }
}
