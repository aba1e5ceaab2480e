/// Decides whether a forwarded request is sent to a replica again after an attempt has failed.
/// Every forwarded request goes through this rule. A read can always be repeated, but a write only
/// if it is known not to have run, so that no write runs twice.
public struct Retry: Sendable {
    public enum Verdict: Sendable {
        /// Send it after `pauseMs`, to the node that `MapView.chooseReplica` names for `attempts`.
        case again
        /// The time is up, and the request has changed nothing.
        case noReplica
        /// The write may have run, so it is not sent again.
        case unconfirmed
    }

    /// How many attempts have failed.
    public private(set) var attempts = 0
    private let untilMs: UInt64

    /// The default timeout is longer than it takes to notice a dead replica.
    public init(at nowMs: UInt64, timeoutMs: UInt64 = 8000) { untilMs = nowMs + timeoutMs }

    public var pauseMs: UInt64 { Self.pauseMs(after: attempts) }

    /// The pause doubles with each attempt, up to 128 ms. It starts short, because a new map
    /// reaches all nodes within milliseconds.
    static func pauseMs(after attempts: Int) -> UInt64 { 1 << UInt64(min(attempts, 7)) }

    /// Records a failed attempt. `mayHaveRun` is true unless the replica has said that the request
    /// did not run.
    public mutating func recordFailure(
        isWrite: Bool, mayHaveRun: Bool, at nowMs: UInt64, flaw: Flaw? = nil
    ) -> Verdict {
        attempts += 1
        if isWrite, mayHaveRun, flaw != .writeForwardedTwice { return .unconfirmed }
        return nowMs < untilMs ? .again : .noReplica
    }
}
