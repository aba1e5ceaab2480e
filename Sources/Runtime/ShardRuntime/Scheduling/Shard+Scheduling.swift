import Buffers
import Machine
import Monitoring
public import Pools

/// Runs the shard's work as its `Scheduler` and the node's CPU quota allow.
///
/// A turn begins by serving everything in the order of arrival, and only reads the cycle counter.
/// When it has taken about a millisecond it is *busy*. From then on each step is timed and charged,
/// and a tenant without budget waits. Work for a tenant stands between `beginTimedStep` and
/// `endTimedStep`.
extension Shard {
    /// A turn becomes busy after this many ticks. They take 0.5 to 2 ms, depending on the processor.
    private static var busyTicks: UInt64 { 1 << 21 }
    /// What the kernel spends on one receive and one send. No step's time includes it.
    static var socketNs: UInt64 { 10_000 }
    /// The same for a slice of a long reply, or for a page that another step will make.
    package static var sliceNs: UInt64 { 100_000 }

    // MARK: Turns

    @inline(__always)
    mutating func beginTurnScheduling(completionCount: Int) {
        turn.startTicks = Clock.cycleCount()
        turn.isIdle = completionCount == 0
        if scheduling.isActive || nodeState.quota.isPacing {
            updateSchedulerAndQuota(completionCount: completionCount)
        }
    }

    @inline(never)
    private mutating func updateSchedulerAndQuota(completionCount: Int) {
        let quota = nodeState.quota
        let nowNs = turn.startNs
        var pause = QuotaPause()
        if quota.isPacing, !isLoading, !acceptsNoMoreRequests {
            scheduling.kernelNs &+= UInt64(completionCount) &* Self.socketNs / 2
            pause = scheduling.pause
            pause.update(atNs: nowNs, workedNs: metrics.counters.turnNs &+ scheduling.kernelNs) {
                quota.pausedUntilNs(for: isOnlyBroadcasting ? .broadcast : .other, atNs: nowNs)
            }
        }
        scheduling.pause = pause
        let hasPauseEnded = turn.isPaused && !pause.isContinued
        turn.isPaused = pause.untilNs != nil
        if hasPauseEnded { streamServer.handle(.pauseEnded, on: &self) }
        // A pause is like one turn, or a flood of requests would use the time that it saves.
        scheduling.scheduler.beginTurn(atNs: nowNs, renewsBudgets: !pause.isContinued)
        turn.isBusy = turn.isPaused || scheduling.scheduler.isActive
        scheduling.isActive = turn.isBusy
    }

    /// Between two turns of a shard that has more work: lets another shard run, if both are busy on
    /// one processor.
    @inline(never)
    mutating func yieldProcessorIfShared() {
        guard scheduling.sharing.endsSlice(afterTurn: turn.number, startedAtNs: turn.startNs),
            let processor = Thread.currentCPU
        else { return }
        let shouldYield = scheduling.sharing.shouldYield(
            shard: shardIndex, on: processor, lastShards: nodeState.lastBusyShards,
            atNs: turn.startNs)
        guard shouldYield else { return }
        // Otherwise the replies of the last turn would wait for the other shard's slice.
        transport.driver.submitQueuedSends()
        Thread.yieldProcessor()
    }

    /// Whether a few events are all the work that earlier turns have left.
    private var isOnlyBroadcasting: Bool {
        !hasPausableWork && (1...4).contains(streamServer.queuedEventCount(in: states))
    }

    /// Work besides events that waits in a pause.
    private var hasPausableWork: Bool {
        scheduling.scheduler.count > 0 || hasSnapshotWork
            || commandServer?.hasLongCommands(in: states) == true
    }

    /// In how many milliseconds the work that waits needs a turn; nil if none does.
    @inline(never)
    mutating func msUntilScheduledWork() -> UInt64? {
        let scheduler = scheduling.scheduler
        if let untilNs = scheduling.pause.untilNs {
            if scheduler.hasReadyWork(where: \.isFromNewClient) { return 0 }
            let isAwaited = hasPausableWork || streamServer.hasPausedTopics(in: states)
            return isAwaited ? Self.remainingMs(untilNs: untilNs) : nil
        }
        guard scheduler.hasReadyWork() else { return scheduler.cooldownEndNs.map(Self.remainingMs) }
        guard isOutOfCapacity else { return 0 }
        return scheduler.hasReadyWork { $0.isMail || $0.isFromNewClient } ? 0 : 1
    }

    /// Requests that are resumed would only find again that they have to wait.
    private var isOutOfCapacity: Bool { transport.pool.isExhausted || mail.awaitsMailCapacity }

    private static func remainingMs(untilNs: UInt64) -> UInt64 {
        let nowNs = Clock.monotonicNs()
        return untilNs <= nowNs ? 0 : 1 + (untilNs - nowNs) / 1_000_000
    }

    /// Whether nobody has come in this turn, and nothing waits to be sent at its end.
    var isIdle: Bool {
        turn.isIdle && transport.dirty.count == 0 && !streamServer.hasEventsToDeliver(in: states)
    }

    // MARK: Steps

    /// Steps may be nested. The time is then charged at each end.
    @inline(__always)
    package mutating func beginTimedStep() {
        if turn.stepDepth == 0, isCharging { chargeStepTime(to: nil) }
        turn.stepDepth &+= 1
    }

    @inline(__always)
    package mutating func endTimedStep(of connection: Connection, addingNs: UInt64 = 0) {
        turn.stepDepth &-= 1
        if isCharging { chargeStepTime(to: tenant(of: connection), addingNs: addingNs) }
    }

    @inline(__always)
    package mutating func endTimedStep(of tenant: Tenant?) {
        turn.stepDepth &-= 1
        if isCharging { chargeStepTime(to: tenant) }
    }

    @inline(__always)
    var isCharging: Bool { turn.isBusy || Clock.cycleCount() &- turn.startTicks > Self.busyTicks }

    /// Charges the time since the step began. `tenant` is nil for the node's own work.
    @inline(never)
    mutating func chargeStepTime(to tenant: Tenant?, addingNs: UInt64 = 0) {
        let nowNs = Clock.monotonicNs()
        var ns = nowNs &- turn.stepStartNs
        if !turn.isBusy {
            // This step has made the turn busy. It pays for the time beyond that point.
            let ticks = max(Clock.cycleCount() &- turn.startTicks, Self.busyTicks)
            let part = Double(ticks - Self.busyTicks) / Double(ticks)
            ns = UInt64(part * Double(nowNs &- turn.startNs))
            turn.isBusy = true
            scheduling.isActive = true
        }
        turn.stepStartNs = nowNs
        guard let tenant else { return }
        if ns > Scheduler.longStepNs {
            // Nobody pays for time in which the thread did not run.
            ns = min(
                ns, metrics.checks.time.minimumUsedInTurnNs(processorNs: Clock.threadCPUTimeNs()))
        }
        scheduling.scheduler.charge(ns + addingNs, to: tenant, atNs: nowNs)
    }

    /// For work that waits elsewhere than in the scheduler. False: its tenant is in a cooldown
    /// after a long step.
    @inline(__always)
    package mutating func mayRunStep(for tenant: Tenant) -> Bool {
        !turn.isBusy || scheduling.scheduler.tryEndCooldown(of: tenant, isIdle: isIdle)
    }

    // MARK: Waiting

    package mutating func scheduleWork(
        _ work: ScheduledWork, as kind: Scheduler.Kind, for tenant: Tenant
    ) {
        if !turn.isBusy { chargeStepTime(to: tenant) }
        scheduling.add(work, as: kind, for: tenant)
    }

    /// Runs `step` later, when it is the tenant's turn, and charges its time to the tenant. The caller
    /// must bound how many steps wait.
    public mutating func runInTurn(of tenant: Tenant, _ step: @escaping (inout Shard) -> Void) {
        scheduleWork(.job(step), as: .request, for: tenant)
    }

    /// Whether a connection's input has to wait for its tenant's turn. It stays unread until then.
    @inline(never)
    package mutating func postponeInputIfNeeded(
        _ input: RawSpan, of connection: Connection, isFirst: Bool = false
    ) -> Bool {
        let mustWait =
            !scheduling.scheduler.hasBudget(tenant(of: connection)) || mustWaitForSessions()
        let isSubscription =
            (mustWait || isFirst || isFromTrustedProxy(connection))
            && requestServer.beginsSubscription(input, on: connection, in: &self)
        // Each client of a crowd has a budget of its own, so a subscription waits even with one.
        guard mustWait || (isSubscription && !scheduling.scheduler.isGranting) else { return false }
        let isNewClient = isFirst && transport.hasSocket(connection)
        if isSubscription {
            postponeConnection(connection, as: isNewClient ? .firstSubscription : .subscription)
        } else if isNewClient {
            postponeConnection(connection, as: .firstRequest)
        } else {
            postponeConnection(connection, as: connection.isGreedy ? .bulk : .request)
        }
        return true
    }

    /// The same for the next slice of a reply, which also waits for the CPU quota.
    @inline(never)
    package mutating func postponeOutputIfNeeded(of connection: Connection) -> Bool {
        if !turn.isPaused, scheduling.scheduler.hasBudget(tenant(of: connection)) { return false }
        postponeConnection(connection, as: .bulk)
        return true
    }

    /// A connection that is `runnable` is resumed anyway.
    package mutating func postponeConnection(
        _ connection: Connection, as kind: Scheduler.Kind, for tenant: Tenant? = nil
    ) {
        guard connection.enterScheduler() else { return }
        let ticket = scheduling.connections.ticket(for: connection.number)
        scheduleWork(.connection(ticket), as: kind, for: tenant ?? self.tenant(of: connection))
    }

    /// A connection has closed while it was waiting.
    @inline(never)
    mutating func unscheduleConnection(_ connection: Connection) {
        connection.leaveScheduler()
        scheduling.cancel(connection: connection.number)
    }

    /// Whether a message from another shard has to wait. The later ones of its line then wait too.
    mutating func postponeMailIfNeeded(
        _ message: MessageView, from shard: Int, in line: WaitingMail.Line
    )
        -> Bool
    {
        let tenant = line.tenant
        guard scheduling.mail.contains(line) || !scheduling.scheduler.hasBudget(tenant) else {
            return false
        }
        let waiting = WaitingMail.Message(
            owned: OwnedMessage(copying: message), shard: shard, line: line)
        clientMemory.forceAcquire(message.count, for: tenant)
        scheduleWork(.mail(waiting), as: line.kind, for: tenant)
        guard scheduling.mail.add(waiting) else { return true }
        run(onShard: shard) { sender in
            sender.scheduling.scheduler.block(tenant)
            sender.scheduling.isActive = true
        }
        return true
    }

    /// Calls `then` once the other shards have run all that waits there in the tenant's ordinary
    /// line.
    package mutating func afterEarlierMail(of tenant: Tenant, then: @escaping (inout Shard) -> Void)
    {
        runOnAllShards(SingleStep { _ in true }, for: tenant) { shard, _ in then(&shard) }
    }

    // MARK: Resuming

    /// Serves the connections that can go on without new input.
    mutating func resumeRunnableConnections() {
        var turns = transport.runnable.count
        while turns > 0, let connection = transport.runnable.popFirst() {
            turns -= 1
            guard connection.state == .open else { continue }
            if turn.isBusy, connection.isGreedy {
                postponeConnection(connection, as: .bulk)
            } else {
                resumeConnection(connection)
            }
        }
    }

    /// Runs waiting work, for as long as the scheduler gives this turn.
    @inline(never)
    mutating func runScheduledWork() {
        let scheduler = scheduling.scheduler
        let isPaused = turn.isPaused
        // While new clients go on, a pause saves nothing. It would only put others' requests behind them.
        if isPaused, !scheduler.hasReadyWork(where: \.isFromNewClient) { return }
        while scheduler.count > 0, !mustWaitForSessions(),
            let (number, tenant) = scheduler.grantNext(isIdle: isIdle, isPaused: isPaused)
        {
            beginTimedStep()
            performScheduledWork(scheduling.remove(number), for: tenant)
            endTimedStep(of: tenant)
            scheduler.finishGrant()
        }
    }

    private mutating func performScheduledWork(_ work: ScheduledWork, for tenant: Tenant) {
        switch work {
        case .connection(let ticket):
            guard scheduling.connections.isValid(ticket) else { return }
            let connection = transport.connection(ticket.number)
            connection.leaveScheduler()
            if connection.state == .open { resumeConnection(connection) }
        case .mail(let message):
            for shard in scheduling.mail.remove(message) {
                run(onShard: shard) { $0.scheduling.scheduler.unblock(tenant) }
            }
            clientMemory.release(message.owned.count, from: tenant)
            turn.shareStartNs = turn.stepStartNs
            receivePostponedMessage(message.owned.view, from: message.shard)
        case .job(let step):
            step(&self)
        }
    }

    @inline(__always)
    private mutating func resumeConnection(_ connection: Connection) {
        if connection.holdsHandshake { return resumeHandshake(connection) }
        turn.shareStartNs = Clock.monotonicNs()
        if case .events(let stream) = connection.stream { streamServer.resume(stream, on: &self) }
        if isNextSendBulkOutput(of: connection) {
            scheduleFlush(connection)
            if turn.isBusy { chargeOutputSlice(of: connection) }
        }
        resumeAfterOutputDrained(connection)
    }

    private mutating func chargeOutputSlice(of connection: Connection) {
        beginTimedStep()
        endTimedStep(of: connection, addingNs: Self.sliceNs)
    }
}
