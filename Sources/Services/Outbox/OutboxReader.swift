import Accounts
import Glibc
public import Machine
public import Options
import Synchronization

/// The runs that a shard is to apply at the same time, and the way back for their results.
public final class OutboxRound: Sendable {
    public let runs: [CallRun]
    /// No run may begin from this time of the monotonic clock on.
    public let deadlineMs: UInt64
    fileprivate let state: Guarded<(results: [RunResult], left: Int)>
    private let waker: Waker

    fileprivate init(_ runs: [CallRun], deadlineMs: UInt64, _ waker: Waker) {
        self.runs = runs
        self.deadlineMs = deadlineMs
        self.waker = waker
        let silent = RunResult(delayReason: "The write was not confirmed in time")
        state = Guarded((Array(repeating: silent, count: runs.count), runs.count))
    }

    /// Reports the results of the runs at these indices.
    public func finishRuns(at indices: [Int], with results: [RunResult]) {
        let isLast = state.withLock { state in
            for (index, result) in zip(indices, results) { state.results[index] = result }
            state.left -= indices.count
            return state.left == 0
        }
        if isLast { waker.wake() }
    }
}

/// The thread that reads the outbox of `OUTBOX_URL`. It has one batch in memory at a time.
public final class OutboxReader: @unchecked Sendable {
    /// What the reader needs of its node. These are called on the reader's thread.
    public struct Host: Sendable {
        /// Names the node's cluster, or the single node, as the owner of the outbox.
        let lineage: String
        let isReady: @Sendable () -> Bool
        let isInCluster: @Sendable () -> Bool
        let apply: @Sendable (OutboxRound) -> Void

        public init(
            lineage: String, isReady: @escaping @Sendable () -> Bool,
            isInCluster: @escaping @Sendable () -> Bool,
            apply: @escaping @Sendable (OutboxRound) -> Void
        ) {
            self.lineage = lineage
            self.isReady = isReady
            self.isInCluster = isInCluster
            self.apply = apply
        }
    }

    /// The size of a batch. A longer value is a batch by itself.
    private static let callsMax = 1000
    private static let bytesMax = 1 << 20
    /// A batch begins no more rounds after this time, so that newer calls get their turn.
    private static let batchMs: UInt64 = 100
    private static let reconnectAfterMs: UInt64 = 500
    private static let stopMs: UInt64 = 3000
    /// The calls of a long transaction are old when it commits, and that is no problem.
    private static let lagGraceMs: UInt64 = 2000
    /// What a refusal stands for: no lease, no calls, and none of the owner's problems.
    private static let rowWithoutLease = ["0", "0", "f", "0", "f"]

    private let postgres: Postgres
    private let valueBytesMax: Int
    private let log: Logger
    private let waker: Waker
    private let isStopping = Atomic(false)
    private let hasStopped = Atomic(false)
    /// When the oldest waiting call was made, on the wall clock; 0: none waits.
    private let oldestMs = Atomic<UInt64>(0)

    // Only the thread uses these.
    private var state = ReaderState()
    private var outcome = BatchOutcome()
    private var lastDelayReason = ""
    private var lastFailure = ""
    private var isLate = false
    private var isShutOut = false
    private var isRefused = false

    /// Loads libpq, and does not connect yet.
    public init(_ url: Secret, valueBytesMax: Int, _ log: Logger) throws {
        postgres = try Postgres(url, for: .outbox)
        waker = try Waker.make()
        self.valueBytesMax = valueBytesMax
        self.log = log
    }

    /// The age of the oldest call that waits in the outbox.
    public var lagMs: UInt64 {
        let sinceMs = oldestMs.load(ordering: .relaxed)
        return sinceMs == 0 ? 0 : max(Clock.wallMs(), sinceMs) - sinceMs
    }

    public func start(nodeID: String, _ host: Host) throws(SystemError) {
        // A single node takes its own lease back at once. The last run of a member may still have
        // writes on their way to other members.
        let name = host.isInCluster() ? "\(nodeID) \(Clock.wallMs())" : nodeID
        _ = try Thread.start(name: "outbox") { self.run(as: name, host) }
    }

    /// Finishes the batch and gives up the lease. Call it while the shards still work.
    public func stop() {
        isStopping.store(true, ordering: .sequentiallyConsistent)
        waker.wake()
        let endMs = Clock.monotonicMs() + Self.stopMs
        while !hasStopped.load(ordering: .sequentiallyConsistent), Clock.monotonicMs() < endMs {
            usleep(1000)
        }
    }

    // MARK: The loop

    private func run(as name: String, _ host: Host) {
        var isLast = false
        while !isLast {
            isLast = isStopping.load(ordering: .sequentiallyConsistent)
            do throws(Postgres.Failure) {
                if postgres.socket < 0 {
                    if isLast { break }
                    try connect()
                }
                state.isInCluster = host.isInCluster()
                let mayRead = !isLast && host.isReady()
                let hasCalls = try acknowledgeAndRenewLease(
                    as: name, of: host.lineage, mayRead: mayRead)
                updateProblem(
                    isShutOut: mayRead && !state.hasLease && !state.isInCluster && !isRefused)
                if hasCalls {
                    apply(Batch(try readRows()), on: host)
                } else if !isLast {
                    try waitForNewCalls()
                }
                clearConnectionProblems()
            } catch {
                handleConnectionLoss(error)
                if !isLast { waker.wait(timeoutMs: Self.reconnectAfterMs) }
            }
        }
        postgres.disconnect()
        hasStopped.store(true, ordering: .sequentiallyConsistent)
    }

    private func connect() throws(Postgres.Failure) {
        try postgres.connect()
        try Migrations.requireLatestVersion(postgres)
        try postgres.run(
            """
            SET statement_timeout = \(Postgres.timeoutMs - 1000);
            SET default_transaction_isolation = 'read committed';
            LISTEN needletail_outbox
            """)
    }

    /// Tells the database what is finished, and keeps the lease. Returns whether calls are ready.
    private func acknowledgeAndRenewLease(as name: String, of lineage: String, mayRead: Bool)
        throws(Postgres
        .Failure) -> Bool
    {
        let requestedMs = Clock.monotonicMs()
        let hadLease = state.hasLease
        let request = state.nextLeaseRequest(at: requestedMs, mayRead: mayRead)
        _ = try postgres.consumeNotifications()
        let failures = outcome.failures.map { "\"\($0.number)\":\(Logger.quoted($0.reason))" }
        let delayed = outcome.delayed.map { Logger.quoted(String(decoding: $0, as: UTF8.self)) }
        let rows = try postgres.run(
            "SELECT * FROM needletail.outbox_advance_for($1, $2, $3, $4, $5, $6, $7, $8)",
            [
                lineage, name, "\(request.leaseMs)", "\(Self.callsMax)", "\(request.retries)",
                "{\(outcome.finished.map(String.init).joined(separator: ","))}",
                "{\(failures.joined(separator: ","))}", "[\(delayed.joined(separator: ","))]",
            ])
        updateProblem(isRefused: rows.isEmpty)
        let row = rows.first ?? Self.rowWithoutLease
        guard row.count == 5 else { throw postgres.unexpectedReply }
        outcome = BatchOutcome()
        state.recordLeaseReply(
            to: request, requestedMs: requestedMs, leaseLeftMs: UInt64(row[0]) ?? 0,
            isBehind: row[2] == "t")
        if state.hasLease != hadLease { log.info("outbox", ("reading", "\(state.hasLease)")) }
        updateProblems(lagMs: UInt64(row[3]) ?? 0, hasFailed: row[4] == "t")
        return row[1] != "0"
    }

    private func readRows() throws(Postgres.Failure) -> [OutboxRow] {
        try postgres.run(
            "SELECT * FROM needletail.outbox_read($1, $2, $3)",
            ["\(Self.callsMax)", "\(Self.bytesMax)", "\(valueBytesMax)"]
        ).map { row throws(Postgres.Failure) in
            guard row.count == 9, let number = UInt64(row[0]) else {
                throw postgres.unexpectedReply
            }
            return OutboxRow(
                number: number, verb: row[1], topic: Array(row[2].utf8), value: Array(row[3].utf8),
                ttlMs: Int64(row[4]) ?? 0, keep: Int(row[5]), id: Array(row[6].utf8),
                isQuiet: row[7] == "t", isMuted: row[8] == "f")
        }
    }

    private func apply(_ batch: consuming Batch, on host: Host) {
        let beganMs = Clock.monotonicMs()
        if state.roundDeadlineMs(at: beganMs) == nil { state.recordTimeout(at: beganMs) }
        while !batch.isFinished, let deadlineMs = state.roundDeadlineMs(at: Clock.monotonicMs()) {
            let round = OutboxRound(batch.nextRound, deadlineMs: deadlineMs, waker)
            host.apply(round)
            while round.state.withLock({ $0.left > 0 }), case let nowMs = Clock.monotonicMs(),
                nowMs < deadlineMs + ReaderState.marginMs
            {
                waker.wait(timeoutMs: deadlineMs + ReaderState.marginMs - nowMs)
            }
            batch.finishRound(round.state.withLock { $0.results })
            let nowMs = Clock.monotonicMs()
            if nowMs >= deadlineMs { state.recordTimeout(at: nowMs) }
            if nowMs >= beganMs + Self.batchMs { break }
        }
        outcome = batch.outcome
        state.recordBatchOutcome(outcome, at: Clock.monotonicMs())
        if !outcome.delayed.isEmpty, outcome.delayReason != lastDelayReason {
            lastDelayReason = outcome.delayReason
            log.warn("outbox calls wait", ("why", lastDelayReason))
        }
    }

    private func waitForNewCalls() throws(Postgres.Failure) {
        let pauseMs = state.pauseMs(at: Clock.monotonicMs())
        guard state.hasLease else { return waker.wait(timeoutMs: pauseMs) }
        // The last statement may have read a notification from the socket.
        if try !postgres.consumeNotifications() {
            waker.wait(timeoutMs: pauseMs, orUntilReadable: postgres.socket)
        }
    }

    // MARK: Problems

    /// Anybody may read a problem's message, so only the log has the database's error text.
    private func handleConnectionLoss(_ failure: Postgres.Failure) {
        postgres.disconnect()
        guard failure.description != lastFailure else { return }
        lastFailure = failure.description
        log.error("outbox unreachable", ("error", lastFailure))
        let isOther = failure.isAboutVersion
        problems.raiseOrClear(
            .outboxNotMigrated,
            isOther ? "The database of OUTBOX_URL lacks this version's functions." : nil)
        problems.raiseOrClear(
            .outboxAway, isOther ? nil : "The outbox in PostgreSQL can't be read.")
    }

    /// Only a whole turn of the loop shows that the outbox can be read again.
    private func clearConnectionProblems() {
        guard !lastFailure.isEmpty else { return }
        lastFailure = ""
        problems.clear(.outboxNotMigrated)
        problems.clear(.outboxAway)
    }

    private func updateProblem(isRefused: Bool) {
        guard isRefused != self.isRefused else { return }
        self.isRefused = isRefused
        let message = "The outbox in PostgreSQL belongs to another node or cluster."
        problems.raiseOrClear(.outboxTaken, isRefused ? message : nil, source: 1)
    }

    /// A single node never gets the calls that a former member of its cluster reads. The lease of a
    /// dead one ends by itself.
    private func updateProblem(isShutOut: Bool) {
        guard isShutOut != self.isShutOut else { return }
        self.isShutOut = isShutOut
        problems.raiseOrClear(
            .outboxTaken, isShutOut ? "Another node takes the calls from PostgreSQL." : nil,
            afterMs: 2 * ReaderState.Timing.long.leaseMs)
    }

    private func updateProblems(lagMs: UInt64, hasFailed: Bool) {
        oldestMs.store(lagMs == 0 ? 0 : Clock.wallMs() &- lagMs, ordering: .relaxed)
        if lagMs == 0 { lastDelayReason = "" }
        if isLate != (lagMs > Problem.stallMs) {
            isLate.toggle()
            problems.raiseOrClear(
                .outboxBehind, isLate ? "Calls have waited in PostgreSQL for over 30 s." : nil,
                afterMs: Self.lagGraceMs)
        }
        problems.raiseOrClear(
            .outboxFailed, hasFailed ? "Calls from PostgreSQL could not be applied." : nil)
    }
}
