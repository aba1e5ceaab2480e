import Accounts
import Buffers
import HookDelivery
import Keyspace
import Machine
import Monitoring
import Safety
import Storage
import Synchronization
import Wire

/// The loop of a shard. Everything that may write comes before the commit point, and everything that
/// may reveal a write comes after it.
///
/// The phases are inlined, because a client that waits for each reply pays for a whole turn.
extension Shard {
    /// Serves until the node has drained.
    mutating func runEventLoop() {
        updateKeyspaceMetrics()
        while !pollShutdownIsDone() {
            let sleepMs = prepareToSleep()
            if sleepMs == 0, shardCount > 1 { yieldProcessorIfShared() }
            let completions = unsafe transport.driver.waitForCompletions(timeoutMs: sleepMs)
            runTurn(unsafe completions.span)
        }
        store.finishJournal()
    }

    /// One turn, with what the driver has reported since the last one.
    @inline(always)
    mutating func runTurn(_ batch: Span<Completion>) {
        beginTurn(completionCount: batch.count)
        serveInput(batch)
        resumeWaitingWork()
        runUpkeep()
        // The commit point: no reply that reveals a write leaves before this line.
        commitTurn()
        sendOutput()
        endTurn()
    }

    // MARK: The phases

    /// Reads the clock, and puts into effect what every request of the turn must see: loaded records,
    /// new rules and revocations, and expiry.
    @inline(always)
    private mutating func beginTurn(completionCount: Int) {
        mail.doorbell.markAwake()
        readClock(completionCount: completionCount)
        if isLoading { installLoadedRecords() }
        beginTurnChecks()
        applyNewGuards()
        if turn.wallMs / 1000 != turn.dateSecond { beginSecond(turn.wallMs / 1000) }
        if transport.listeners.isRetryDue(atMs: turn.nowMs) { resumeAccepting() }
        relieveFullPools()
        if store.keyspace.nextTaskMs <= turn.wallMs { runDueKeyspaceTasks() }
    }

    /// Handles what has arrived from the kernel, from other shards and from other threads.
    @inline(always)
    private mutating func serveInput(_ batch: Span<Completion>) {
        prefetchRecords(for: batch)
        if store.commitPoint.isSyncing {
            for index in 0..<batch.count {
                store.startNextSyncIfNeeded()
                handleCompletion(batch[index])
            }
        } else {
            for index in 0..<batch.count { handleCompletion(batch[index]) }
        }
        readMailboxes()
        collectSignatureChecks()
    }

    /// Continues work that has waited for its share, for a time, for memory or for a lock.
    @inline(always)
    private mutating func resumeWaitingWork() {
        if transport.runnable.count > 0 { resumeRunnableConnections() }
        if turn.isBusy, !awaitsShedMemory { runScheduledWork() }
        if mail.waits.hasRetries { queueDueRetries() }
        runPostponedWorkIfAny()
        if mail.waits.dueMs <= turn.nowMs { runTimers() }
        if !transport.memoryQueue.isEmpty { resumeMemoryWaiters() }
        commandServer?.continueCommands(on: &self)
    }

    /// Does a slice of the node's own work: timeouts, eviction, other nodes' changes and snapshots.
    @inline(always)
    private mutating func runUpkeep() {
        checkConnectionTimeouts()
        unsafe accounts.service?.unsafeValue.logFailureSummaryIfNeeded(nowMs: turn.nowMs)
        saveUsageIfDue()
        if let dueMs = accounts.roundDueMs, turn.nowMs >= dueMs { requestTimedRound() }
        if store.owners.isRoundDue { beginForgettingUsers() }
        if store.runUpkeep() { updateKeyspaceMetrics() }
        pollCluster()
        store.continueClearing()
        hasSnapshotWork = store.hasSnapshotOrDumpWork
        if hasSnapshotWork, !pausesSnapshots { continueSnapshots() }
        announceKeyChangesIfAny()
    }

    /// Reveals the turn's writes to other nodes, to subscribers, to other shards and to clients.
    @inline(always)
    private mutating func sendOutput() {
        if store.pendingChanges.isReplicating { replicateChanges() }
        commandServer?.didCommit(on: &self)
        streamServer.didCommit(on: &self)
        if transport.isPaced { distributeBandwidth() }
        publishMailboxes()
        flushDirtyConnections()
        if transport.awaitingFrames.count > 0 { flushPendingFrames() }
        if transport.isPaced { chargeBandwidth() }
    }

    /// Does what no client waits for.
    @inline(always)
    private mutating func endTurn() {
        commandServer?.endTurn(on: &self)
        if peers.transfers.mustWakeThread {
            transport.driver.submitQueuedSends()
            wakeClusterThread()
        }
        releaseUnusedMemory(hasSpareFrames: streamServer.endTurn(on: &self))
        publishMetrics()
    }

    // MARK: Their steps

    @inline(always)
    private mutating func readClock(completionCount: Int) {
        turn.startNs = Clock.monotonicNs()
        turn.shareStartNs = turn.startNs
        turn.nowMs = turn.startNs / 1_000_000
        turn.number &+= 1
        beginTurnScheduling(completionCount: completionCount)
        mail.awaitsMailCapacity = false
        turn.wallMs = Int64(Clock.wallMs())
        if store.isInCluster { adjustTurnToClusterClock() }
        store.beginTurn(startNs: turn.startNs, nowMs: turn.nowMs, wallMs: turn.wallMs)
    }

    private mutating func beginSecond(_ second: Int64) {
        commandServer?.handle(.secondBegan(second, elapsedS: second - turn.dateSecond), on: &self)
        turn.dateSecond = second
        store.invalidateMetrics()
        if shardIndex == 0, !isLoading, accounts.keyRing.hasUnsaved.load(ordering: .relaxed) {
            saveAPIKeyLastUseTimes()
        }
        turn.date = HTTPDate(epochSeconds: second)
        requestServer.dateDidChange(on: &self)
    }

    @inline(always)
    private mutating func relieveFullPools() {
        if transport.claims.arePending { evictForPoolClaims() }
        if transport.pool.isExhausted || replyMemory.hasMemoryPressure || replySlots.isNearlyFull
            || areLongPartsShort
        {
            closeMostStalledConnection()
        }
    }

    /// Puts new rules and revocations into effect, and ends the streams and sessions that they exclude.
    /// Also called before the messages of another shard or node are read, so that a request which was
    /// sent after such a change is judged by it.
    @inline(__always)
    mutating func applyNewGuards() {
        applyNewTableRules()
        if store.hasNewRevocations { applyNewRevocations() }
    }

    @inline(never)
    private mutating func applyNewRevocations() {
        store.applyNewRevocations()
        streamServer.handle(.loginsRevoked, on: &self)
        refuseLoginsOfRevokedAuthors()
        deleteObsoleteRevocations()
        if shardIndex == 0, hooks.isInUse { hooks.wakeService() }
    }

    @inline(__always)
    private mutating func applyNewTableRules() {
        guard store.catalog.hasNewSettings else { return }
        let formerGeneration = store.catalog.applyNewSettings()
        streamServer.handle(.rulesChanged(afterGeneration: formerGeneration), on: &self)
        commandServer?.handle(.rulesChanged(afterGeneration: formerGeneration), on: &self)
        updateTableConsistency()
        store.scheduleRetentionScan()
    }

    @inline(always)
    private mutating func handleCompletion(_ completion: Completion) {
        switch completion.kind {
        case .received:
            metrics.counters.receivedBytes &+= UInt64(truncatingIfNeeded: completion.result)
            didReceive(
                transport.connection(completion.index), buffer: completion.buffer,
                count: Int(completion.result))
        case .sent:
            let connection = transport.connection(completion.index)
            if let layer = connection.layer {
                completeSecureSend(connection, layer: layer, result: completion.result)
            } else {
                didSend(on: connection, result: completion.result)
            }
        case .accepted: didAcceptSocket(completion.result, listener: completion.index)
        case .acceptStopped:
            handleAcceptStopped(listener: completion.index, result: completion.result)
        case .ended:
            handleSocketEnd(transport.connection(completion.index), result: completion.result)
        case .closed: releaseClosedConnection(transport.connection(completion.index))
        case .woken:
            if !transport.heldSockets.isEmpty { resumeHeldSockets() }
            sendReadyLoginReplies()
            receiveDatabaseResults()
            store.collectDiskJobs()
            if !mail.wakeUpObservers.isEmpty { runWakeUpObservers() }
            if !inbox.isEmpty { inbox.runPendingSteps(on: &self) }
            commandServer?.didWake(on: &self)
        }
    }
}
