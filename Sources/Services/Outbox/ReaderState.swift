/// When a reader may write, and what it asks of the database. Times are on the monotonic clock.
///
/// Every write has a deadline inside the lease, which the key's shard checks. The reader goes on
/// only when a write is answered or its deadline has passed. So no write overtakes a later one,
/// even that of a reader which was frozen and replaced.
struct ReaderState {
    struct Timing: Equatable {
        /// The database renews the lease when a fifth of it is used.
        let leaseMs: UInt64
        /// How long a write may take to begin. It bounds how long one key delays the others.
        let roundMs: UInt64

        /// Another member takes over within 3 s.
        static let short = Timing(leaseMs: 2500, roundMs: 1200)
        /// For a single node, and for a member whose database or writes are too slow for `short`.
        static let long = Timing(leaseMs: 5000, roundMs: 2000)
    }

    /// After a deadline: for the reply's way back, and for another node whose clock is behind.
    static let marginMs: UInt64 = 500
    /// Without a notification, a change arrives within 0.2 s.
    static let pollMs: UInt64 = 150
    private static let standbyPollMs: UInt64 = 200
    /// How long a reader that has given up its lease leaves it to the others.
    private static let cooldownMs: UInt64 = 1000
    private static let retryMs: ClosedRange<UInt64> = 25...2000
    /// How long a backlog may keep delayed keys waiting, and how long a member reads in vain before
    /// it lets another try.
    private static let stallTimeoutMs: UInt64 = 10_000

    struct LeaseRequest: Equatable {
        /// 0 gives the lease up.
        var leaseMs: UInt64
        /// The delayed keys are tried again.
        var retries: Bool
    }

    var isInCluster = false
    private var slowUntilMs: UInt64 = 0
    private var leaseEndMs: UInt64 = 0
    /// An earlier run of this node may have left delayed keys.
    private var retryAtMs: UInt64? = 0
    private var retryPauseMs = retryMs.lowerBound
    private var hasRetried = false
    private var isBehind = false
    private var stuckSinceMs: UInt64?
    private var cooldownUntilMs: UInt64 = 0

    var hasLease: Bool { leaseEndMs > 0 }

    private func leaseTiming(at nowMs: UInt64) -> Timing {
        isInCluster && nowMs >= slowUntilMs ? .short : .long
    }

    /// A batch could not begin within the lease, or a round has lasted until its deadline.
    mutating func recordTimeout(at nowMs: UInt64) { slowUntilMs = nowMs + Self.stallTimeoutMs }

    /// `mayRead`: the node is ready, and is not stopping.
    func nextLeaseRequest(at nowMs: UInt64, mayRead: Bool) -> LeaseRequest {
        // Delayed calls are the oldest, so each retry would start the backlog from the beginning.
        let dueMs = retryAtMs.map { isBehind ? $0 + Self.stallTimeoutMs : $0 }
        return LeaseRequest(
            leaseMs: mayRead && nowMs >= cooldownUntilMs ? leaseTiming(at: nowMs).leaseMs : 0,
            retries: nowMs >= dueMs ?? .max)
    }

    /// The database has answered a request that was made at `requestedMs`.
    mutating func recordLeaseReply(
        to request: LeaseRequest, requestedMs: UInt64, leaseLeftMs: UInt64, isBehind: Bool
    ) {
        leaseEndMs = leaseLeftMs > 0 ? requestedMs + leaseLeftMs : 0
        self.isBehind = isBehind
        hasRetried = request.retries
        if request.retries { retryAtMs = nil }
        if retryAtMs == nil, !request.retries || !hasLease { stuckSinceMs = nil }
    }

    /// The deadline of a round that begins now; nil if too little of the lease is left.
    func roundDeadlineMs(at nowMs: UInt64) -> UInt64? {
        let deadlineMs = nowMs + leaseTiming(at: nowMs).roundMs
        return deadlineMs + Self.marginMs < leaseEndMs ? deadlineMs : nil
    }

    mutating func recordBatchOutcome(_ outcome: BatchOutcome, at nowMs: UInt64) {
        let hasProgress = !outcome.finished.isEmpty
        if hasProgress { stuckSinceMs = nil }
        if hasRetried, hasProgress || outcome.delayed.isEmpty {
            retryPauseMs = Self.retryMs.lowerBound
        }
        guard !outcome.delayed.isEmpty else { return }
        if retryAtMs == nil {
            retryAtMs = nowMs + retryPauseMs
            retryPauseMs = min(2 * retryPauseMs, Self.retryMs.upperBound)
        }
        guard isInCluster, !hasProgress else { return }
        stuckSinceMs = stuckSinceMs ?? nowMs
        if nowMs >= (stuckSinceMs ?? nowMs) + Self.stallTimeoutMs {
            cooldownUntilMs = nowMs + Self.cooldownMs
            stuckSinceMs = nil
        }
    }

    /// How long to wait when there is nothing to apply.
    func pauseMs(at nowMs: UInt64) -> UInt64 {
        guard hasLease else { return Self.standbyPollMs }
        return min(Self.pollMs, max(retryAtMs ?? .max, nowMs) - nowMs)
    }
}
