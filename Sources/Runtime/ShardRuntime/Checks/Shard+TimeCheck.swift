import Accounts
public import Identity
public import Keyspace
public import Machine
public import Monitoring
import Pools
import Storage
import Synchronization
package import Wire

/// Feeds `TimeCheck`, and logs slow turns with the request that caused them.
///
/// Code that works for a request reads `Clock.cycleCount()` before, and calls `chargeTime`
/// afterwards if `tookLong`. Such pairs may be nested: the inner one takes its time from the outer
/// one.
extension Shard {
    @inline(__always)
    package var turnNsMax: UInt64 { metrics.checks.time.turnNsMax }

    @inline(__always)
    mutating func beginTurnChecks() {
        if turn.startNs &- metrics.checks.time.last.ns > TimeCheck.readingAgeNsMax {
            metrics.checks.time.last = Self.clockReading(atNs: turn.startNs)
        }
        metrics.checks.time.beginTurn(startNs: turn.startNs)
        if turn.nowMs >= metrics.checks.dueMs { runPeriodicChecks() }
        turn.mayRefuseRequests =
            turn.nowMs < nodeState.checks.restrictedUntilMs.load(ordering: .relaxed)
            || peers.status.isNotReady
    }

    @inline(never)
    private mutating func runPeriodicChecks() {
        if turn.nowMs >= metrics.checks.accountsDueMs {
            problems.scheduleCheck()
            refreshBufferCharges()
            metrics.checks.accountsDueMs = sampleMemoryIfDue()
        }
        closeSessionsOverLimit()
        shedLoadIfMemoryIsLow(nowMs: turn.nowMs)
        // Only a busy turn lets requests wait.
        if awaitsSessionMemory { chargeStepTime(to: nil) }
        let waitsWakeMs = checkWaitsIfDue()
        metrics.checks.dueMs = min(
            metrics.checks.accountsDueMs, metrics.checks.gaugeDueMs, metrics.checks.waitsDueMs)
        // Even an idle node must notice that a leak lasts, or that a shortage is over.
        let isUrgent = isSheddingLoad || nodeState.checks.memory.withLock { $0.isOverMargin }
        metrics.checks.wakeMs = earlier(isUrgent ? metrics.checks.accountsDueMs : nil, waitsWakeMs)
    }

    private static func clockReading(atNs ns: UInt64) -> TimeCheck.Reading {
        TimeCheck.Reading(ticks: Clock.cycleCount(), ns: ns, processorNs: Clock.threadCPUTimeNs())
    }

    /// The longest sleep that the shard has planned since the last call. For tests.
    package mutating func takeLongestSleepMs() -> UInt64 {
        Swift.exchange(&metrics.checks.longestSleepMs, with: 0)
    }

    // MARK: Charging

    @inlinable @inline(__always)
    package func tookLong(sinceTicks start: UInt64) -> Bool {
        Clock.cycleCount() &- start > TimeCheck.longTicksMin
    }

    /// If an operation of a connection has taken long since the cycle count `start`, charges it to
    /// its caller and to the connection's share of the turn.
    public mutating func chargeTimeIfLong(
        _ operation: @autoclosure () -> String, of connection: Connection, since start: UInt64,
        to caller: Caller, at address: IPAddress
    ) {
        guard tookLong(sinceTicks: start) else { return }
        chargeTime(to: caller, since: start, for: operation(), at: address)
        endShareIfTimeIsUp(connection)
    }

    /// The processor time since `start`; nil: too little to count.
    private mutating func cpuTimeRangeNs(since start: UInt64) -> ClosedRange<UInt64>? {
        let nowNs = Clock.monotonicNs()
        guard nowNs &- turn.startNs > turnNsMax / 100 else { return nil }
        return metrics.checks.time.takeProcessorTimeRange(
            since: start, now: Self.clockReading(atNs: nowNs))
    }

    /// Keeps a delivery to subscribers out of the cost of the request that is being served.
    @inline(__always)
    package mutating func excludeTimeFromCharges(since start: UInt64) {
        if tookLong(sinceTicks: start) { _ = cpuTimeRangeNs(since: start) }
    }

    /// `client` is needed only for an anonymous caller.
    @inline(never)
    package mutating func chargeTime(
        to caller: Caller, since start: UInt64, for request: @autoclosure () -> String,
        at client: IPAddress? = nil
    ) {
        guard let ns = cpuTimeRangeNs(since: start) else { return }
        turn.isClockDue = true
        guard !caller.isTrusted else {
            metrics.checks.time.chargeAdmin(ns.upperBound, request: request(), turn: turn.number)
            return
        }
        let address = caller.isSignedIn ? IPAddress(high: 0, low: 0) : client
        let name = caller.isSignedIn ? principalName(caller) : address?.text ?? "-"
        metrics.checks.time.charge(
            ns.lowerBound,
            to: caller.isBackend ? nil : address.map { Tenant(caller, network: $0.network).number },
            principal: name,
            request: request(), turn: turn.number)
    }

    @inline(__always)
    package mutating func chargeTime(
        to caller: Caller, since start: UInt64, for command: RESPCommand
    ) {
        if tookLong(sinceTicks: start) {
            chargeTime(to: caller, since: start, for: command.rawValue.uppercased())
        }
    }

    /// For work on a key that came in a message.
    @inline(never)
    mutating func chargeTime(for work: TableWork, since start: UInt64) {
        let key = unsafe LoggedRequest.printable(Array(work.key))
        chargeTime(to: work.caller, since: start, for: "\(work.kind) \(key)")
    }

    @inline(never)
    mutating func reportSlowTurn() {
        guard !isLoading, !acceptsNoMoreRequests else { return }
        switch metrics.checks.time.endTurn(turn.number, processorNs: Clock.threadCPUTimeNs()) {
        case .fast: break
        case .admin(let ns, let request):
            log.info("slow turn of the admin", ("ms", ns / 1_000_000), ("request", request))
        case .slow(let ns, let costliest):
            metrics.counters.slowTurns &+= 1
            log.warn(
                "slow turn", ("ms", ns / 1_000_000), ("request", costliest?.request ?? "-"),
                ("principal", costliest?.principal ?? "-"),
                ("request_ms", (costliest?.ns ?? 0) / 1_000_000))
            problems.raise(
                .slowTurn, "A shard was busy for \(ns / 1_000_000) ms while clients waited.",
                forMs: Problem.recentMs)
        }
    }
}
