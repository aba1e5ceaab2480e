import Accounts
import Buffers
public import Files
import HookDelivery
import Identity
import Keyspace
public import Machine
public import Monitoring
public import Options
import Pools
import Replication
public import Safety
public import Storage
import Synchronization
public import Wire

/// One thread of the node, with its own driver, connections and records.
///
/// A shard is created inside its thread and never leaves it. Shards share `NodeState` and a few
/// registries. In each turn of its loop a shard waits for a batch of completions and handles each,
/// resumes work that has waited for its turn, checks the timers, and sends the output that was
/// gathered.
///
/// It is safe because the memory behind its pointers is never freed.
@safe public struct Shard: ~Copyable {
    /// Its index among the node's shards.
    public let shardIndex: Int
    /// How many shards the node has.
    @usableFromInline package let shardCount: Int
    /// The limits and timeouts that were fixed at the start.
    public let settings: ShardSettings
    /// The state that all shards share.
    @usableFromInline let sharedState: Immortal<NodeState>
    /// The clock of this turn.
    public package(set) var turn: Turn
    /// Work that waits for its tenant's turn, or for the CPU quota.
    package internal(set) var scheduling = Scheduling()
    /// Sockets, their input and their output.
    public var transport: Transport
    /// The records, the journal, and the commit point. `&shard.storage.store` lends them beside other
    /// parts of the shard, which `&shard.store` cannot.
    public var storage: ShardStorage
    /// Locked keys, and the transactions that hold them.
    @usableFromInline package var transactions = OpenTransactions()
    /// This shard's side of the cluster.
    @usableFromInline package var peers: Peers
    /// The last turn found a snapshot or a dump to work on.
    var hasSnapshotWork = false
    /// Messages between this shard and the others, and the replies that are pending.
    @usableFromInline package var mail: Mail
    /// Identifies who sends a request, and limits how many requests they may send.
    public package(set) var accounts: ShardAccounts
    /// The state of the modules above this one. `shard.states[key]` lends one beside other parts of
    /// the shard, which `shard[key]` cannot.
    @usableFromInline package var states = ModuleStates()
    /// The memory of `requestScratch`.
    let requestScratchMemory = UnsafeMutablePointer<UInt8>.allocate(
        capacity: requestScratchBytes)
    /// The hashes of the keys whose records are being prefetched.
    @usableFromInline package let prefetchHashes = ImmortalArray<UInt64>(count: prefetchedKeysMax) {
        _ in
        0
    }
    /// The responses that features are producing. Each belongs to a connection.
    var producers = Slab<any ResponseProducer>(countMax: Int(Int32.max))
    /// The handler of each connection that a feature serves.
    package var handlers = Slab<HandlerSlot>(countMax: Int(Int32.max))
    package var metrics: Metrics
    /// The handlers of the features.
    public var extensions = ExtensionPoints()
    /// The three servers. Each sets itself when it is attached.
    package var requestServer: (any RequestServer.Type)!
    package var streamServer: (any StreamServer.Type)!
    package var commandServer: (any CommandServer.Type)?
    /// Other threads hand steps to this shard through it.
    public let inbox: ShardInbox

    @inlinable package var nodeState: NodeState {
        @inline(__always) _read { yield sharedState.value }
    }
    /// Short for `storage.store`.
    @inlinable public var store: Store {
        unsafeAddress { unsafe UnsafePointer(storage.box.address) }
        unsafeMutableAddress { unsafe storage.box.address }
    }

    /// A buffer to decode a request's target. Each writer begins at the start, and overwrites what
    /// the last one wrote.
    public var requestScratch: ByteWriter {
        @_lifetime(immortal) get {
            unsafe ByteWriter(requestScratchMemory, capacity: Self.requestScratchBytes)
        }
    }

    /// Overwrites that buffer after a secret was decoded into it.
    public func wipeRequestScratch() {
        unsafe wipe(requestScratchMemory, count: Self.requestScratchBytes)
    }

    /// The size of that memory. A target is never longer than a head.
    static var requestScratchBytes: Int { HTTPLimits.headBytesCeiling }

    /// The node's log.
    public var log: Logger { store.log }

    /// What this shard counts for `/metrics`.
    public var counters: ShardCounters {
        _read { yield metrics.counters }
        _modify { yield &metrics.counters }
    }

    /// A copy of the node's options, as they are now.
    public var configuration: Configuration { nodeState.options.current }

    /// The bytes of the node's files.
    public var fileStore: FileStore { nodeState.files }

    /// Lets another thread wake this shard: see `observeWakeUps`.
    public var waker: Waker { nodeState.wakers[shardIndex] }

    /// An idle shard pauses for this long before it goes on with postponed work.
    private static let postponedMs: UInt64 = 1

    /// The pause before accepting again when the kernel had no descriptors or memory left.
    static let acceptRetryAfterMs: UInt64 = 100
    private static let releaseAfterMs: UInt64 = 1000
    /// Buffers and blocks released to the kernel in one turn: a system call and a few pages each.
    private static let releasedPerTurnMax = 64
    /// Connections that a drain visits in one turn. Each goodbye holds memory until it is sent.
    private static let drainedPerTurnMax = 1024
    /// How soon a shard tries again when its block pool is exhausted.
    static let exhaustedRetryMs: UInt64 = 10

    static func make(_ start: ShardStart, driver: Driver) throws(SystemError) -> Shard {
        let turn = Turn(nowMs: Clock.monotonicMs())
        var transport = try Transport.make(
            driver: driver, slotCount: start.slotCount,
            capacities: start.settings.capacities,
            certificates: start.certificates, nowMs: turn.nowMs)
        if let bandwidth = start.state.value.bandwidth {
            transport.pacer = Pacer(bandwidth, shardCount: start.state.value.shardCount)
        }
        let mail = try Mail.make(start)
        let keyspace: Keyspace
        do throws(ReservationRefused) {
            keyspace = try Keyspace.make(start.keyspace)
        } catch {
            throw SystemError("reserve memory", error.errno, hint: error.description)
        }
        let state = start.state
        let store = Immortal(
            Store(
                keyspace, seed: start.keyspace.seed, shard: start.shardIndex,
                wakers: (0..<state.value.shardCount).map { state.value.wakers[$0] },
                shared: state.value.stores, limits: start.limits, registry: start.registry,
                owners: start.owners, contentTypes: start.contentTypes,
                grants: start.accounts.shared.grants, durability: start.durability,
                pendingChanges: PendingChanges(
                    origin: start.exchange.startsAs, newestStamp: start.exchange.newestStamp),
                clientMemory: state.value.clientMemory, log: start.log))
        return Shard(start, turn: turn, transport: transport, mail: mail, store: store)
    }

    private init(
        _ start: ShardStart, turn: Turn, transport: consuming Transport, mail: consuming Mail,
        store: Immortal<Store>
    ) {
        shardIndex = start.shardIndex
        shardCount = start.state.value.shardCount
        settings = start.settings
        sharedState = start.state
        self.turn = turn
        self.transport = transport
        self.mail = mail
        storage = ShardStorage(box: store)
        peers = Peers(start.exchange, countedIn: start.state.value.clientMemory)
        accounts = ShardAccounts(start)
        metrics = Metrics(published: start.state.value.metrics[start.shardIndex])
        inbox = start.state.value.inboxes[start.shardIndex]
        if let ns = start.settings.testTurnNs { metrics.checks.time.turnNsMax = ns }
        for feature in start.state.value.features { feature.attach(to: &self) }
        invariant(
            requestServer != nil && streamServer != nil, "the list of features lacks HTTP or Live")
    }

    // MARK: The loop

    mutating func startAccepting(_ fd: Int32, listener: UInt32) {
        transport.listenerFDs[Int(listener)] = fd
        transport.driver.startAccepting(listener: listener, fd: fd)
    }

    /// Serves until the node has drained.
    mutating func runEventLoop() {
        updateKeyspaceMetrics()
        while !pollShutdownIsDone() {
            let sleepMs = prepareToSleep()
            metrics.checks.longestSleepMs = max(metrics.checks.longestSleepMs, sleepMs ?? .max)
            let completions = unsafe transport.driver.waitForCompletions(timeoutMs: sleepMs)
            let batch = unsafe completions.span
            mail.doorbell.markAwake()
            beginTurn(isIdle: batch.isEmpty)
            if store.keyspace.nextTaskMs <= turn.wallMs { runDueKeyspaceTasks() }
            prefetchRecords(for: batch)
            if store.isSyncing {
                for index in 0..<batch.count {
                    store.startNextSyncIfNeeded()
                    handleCompletion(batch[index])
                }
            } else {
                for index in 0..<batch.count { handleCompletion(batch[index]) }
            }
            readMailboxes()
            collectSignatureChecks()
            if transport.runnable.count > 0 { resumeRunnableConnections() }
            if turn.isBusy, !awaitsShedMemory { runScheduledWork() }
            replyMemory.tenant = .backend
            if mail.waits.hasRetries { queueDueRetries() }
            runPostponedWorkIfAny()
            if mail.waits.dueMs <= turn.nowMs { runTimers() }
            if !transport.memoryQueue.waiters.isEmpty { resumeMemoryWaiters() }
            commandServer?.continueCommands(on: &self)
            checkConnectionTimeouts()
            unsafe accounts.service?.unsafeValue.logFailureSummaryIfNeeded(nowMs: turn.nowMs)
            saveUsageIfDue()
            if store.runUpkeep() { updateKeyspaceMetrics() }
            pollCluster()
            store.continueClearing()
            hasSnapshotWork = store.hasSnapshotOrDumpWork
            if hasSnapshotWork, !pausesSnapshots { continueSnapshots() }
            announceKeyChangesIfAny()
            // The commit point: no reply that reveals a write leaves before this line.
            commitTurn()
            if store.pendingChanges.isReplicating { replicateChanges() }
            commandServer?.didCommit(on: &self)
            streamServer.didCommit(on: &self)
            if transport.isPaced { distributeBandwidth() }
            publishMailboxes()
            flushDirtyConnections()
            if transport.awaitingFrames.count > 0 { flushPendingFrames() }
            if transport.isPaced { chargeBandwidth() }
            commandServer?.endTurn(on: &self)
            if peers.hasQueued {
                transport.driver.submitQueuedSends()
                wakeClusterThread()
            }
            releaseUnusedMemory(hasSpareFrames: streamServer.endTurn(on: &self))
            publishMetrics()
        }
        store.finishJournal()
    }

    /// How long the driver may wait. Checks the doorbell once more after it has announced that the
    /// shard sleeps, so that no message is missed.
    private mutating func prepareToSleep() -> UInt64? {
        if transport.dirty.count > 0 || hasUnpublishedMail() || transport.awaitingFrames.count > 0 {
            return 0
        }
        // Do not spin while a mailbox is full: the shard that must empty it may need this processor.
        let hasInput = transport.runnable.count > 0
        if hasInput, !transport.pool.isExhausted, !mail.awaitsMailCapacity { return 0 }
        let serverMs = min(
            streamServer.nextWorkDueMs(on: &self), commandServer?.nextWorkDueMs(on: &self) ?? .max)
        if serverMs == 0 || store.hasChangedKeys { return 0 }
        if store.hasUpkeep || (hasSnapshotWork && hasRunnableSnapshotWork) { return 0 }
        var wakeMs = earlier(transportDueMs, store.nextDueMs)
        if !mail.postponed.isEmpty { wakeMs = earlier(wakeMs, turn.nowMs + Self.postponedMs) }
        wakeMs = earlier(wakeMs, clusterDueMs)
        if hasMailBacklog() || mail.awaitsMailCapacity { requestRetryTurn() }
        if mail.waits.hasRetries { detectRetryEvents() }
        let stepMs = min(serverMs, mail.waits.dueMs)
        if stepMs != .max { wakeMs = earlier(wakeMs, stepMs) }
        wakeMs = earlier(wakeMs, earlier(accounts.nextDueMs, metrics.checks.wakeMs))
        var timeout = wakeMs.map { $0 > turn.nowMs ? $0 - turn.nowMs : 0 }
        if scheduling.isActive { timeout = earlier(timeout, msUntilScheduledWork()) }
        guard shardCount > 1 else { return timeout }
        mail.doorbell.markAsleep()
        return mail.doorbell.hasRung ? 0 : timeout
    }

    private mutating func beginTurn(isIdle: Bool) {
        turn.startNs = Clock.monotonicNs()
        turn.shareStartNs = turn.startNs
        turn.nowMs = turn.startNs / 1_000_000
        turn.number &+= 1
        beginTurnScheduling(isIdle: isIdle)
        mail.awaitsMailCapacity = false
        turn.wallMs = Int64(Clock.wallMs())
        if store.isInCluster { adjustTurnToClusterClock() }
        store.beginTurn(startNs: turn.startNs, nowMs: turn.nowMs, wallMs: turn.wallMs)
        if isLoading { installLoadedRecords() }
        beginTurnChecks()
        applyNewGuards()
        let second = turn.wallMs / 1000
        if second != turn.dateSecond {
            commandServer?.secondDidBegin(second, afterS: second - turn.dateSecond, on: &self)
            turn.dateSecond = second
            store.isMeasured = false
            if shardIndex == 0, !isLoading, accounts.keyRing.hasUnsaved.load(ordering: .relaxed) {
                saveAPIKeyLastUseTimes()
            }
            turn.date = HTTPDate(epochSeconds: second)
            requestServer.dateDidChange(on: &self)
        }
        if let retry = transport.acceptRetryMs, retry <= turn.nowMs {
            transport.acceptRetryMs = nil
            for listener in 0..<Transport.listenersMax where transport.isAccepting {
                let fd = transport.listenerFDs[listener]
                if fd >= 0 { transport.driver.startAccepting(listener: UInt32(listener), fd: fd) }
            }
        }
        if transport.claims.arePending { evictForPoolClaims() }
        if transport.pool.isExhausted || replyMemory.hasMemoryPressure || replySlots.isNearlyFull
            || areLongPartsShort
        {
            closeMostStalledConnection()
        }
    }

    /// Ends the streams and sessions that new rules or revocations exclude.
    @inline(__always)
    mutating func applyNewGuards() {
        applyNewTableRules()
        guard accounts.authenticator.hasNewRevocations else { return }
        streamServer.loginsWereRevoked(on: &self)
        deleteObsoleteRevocations()
        if shardIndex == 0, hooks.isInUse { hooks.wakeService() }
    }

    /// Applies table settings that an admin has changed. Also called before messages of another
    /// shard are read, so that a request that was sent after the change is answered by the new
    /// rule.
    @inline(__always)
    mutating func applyNewTableRules() {
        guard store.registry.generation != store.registryGeneration else { return }
        let formerGeneration = store.registryGeneration
        store.registryGeneration = store.registry.generation
        store.registry.refreshCopy(&store.tables)
        streamServer.rulesDidChange(after: formerGeneration, on: &self)
        commandServer?.rulesDidChange(after: formerGeneration, on: &self)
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
            if !transport.restart.held.isEmpty { resumeHeldSockets() }
            sendReadyLoginReplies()
            receiveDatabaseResults()
            store.collectDiskJobs()
            if !mail.wakeWatchers.isEmpty { runWakeUpObservers() }
            if !inbox.isEmpty { inbox.runPendingSteps(on: &self) }
            commandServer?.didWake(on: &self)
        }
    }

    /// Releases memory to the kernel that was not used for a second, as after a burst of
    /// connections.
    private mutating func releaseUnusedMemory(hasSpareFrames: Bool) {
        if !replyMemory.texts.isEmpty, turn.nowMs >= replyMemory.texts.dueMs {
            replyMemory.texts.dropUnused(nowMs: turn.nowMs)
        }
        guard let due = transport.releaseDueMs else {
            if hasSpareFrames || hasReleasableMemory {
                transport.releaseDueMs = turn.nowMs + Self.releaseAfterMs
            }
            return
        }
        guard turn.nowMs >= due else { return }
        let buffersLeft = transport.driver.releaseUnusedMemory(limit: Self.releasedPerTurnMax)
        let blocksLeft = transport.pool.releaseUnusedMemory(limit: Self.releasedPerTurnMax)
        let framesLeft = streamServer.releaseSpareFrames(
            limit: Self.releasedPerTurnMax * 4, on: &self)
        if buffersLeft || blocksLeft || framesLeft {
            transport.releaseDueMs = turn.nowMs + 1
            return
        }
        // The next turn may be far away, so the next check is scheduled now.
        let hasMore = hasReleasableMemory || streamServer.hasSpareMemory(on: &self)
        transport.releaseDueMs = hasMore ? turn.nowMs + Self.releaseAfterMs : nil
        guard transport.freedFrames > 0 else { return }
        transport.freedFrames = 0
        Memory.trimHeap()
    }

    private var hasReleasableMemory: Bool {
        transport.driver.hasUnusedMemory || transport.pool.hasUnusedMemory

    }

    // MARK: Ending

    private mutating func pollShutdownIsDone() -> Bool {
        switch nodeState.stage.load(ordering: .relaxed) {
        case .serving: return false
        case .shedding:
            streamServer.shedStreams(on: &self)
            return false
        case .closing:
            awaitFirstRequestsBeforeDrain()
            return false
        case .draining:
            if !transport.isDraining {
                guard streamServer.hasReceivedFinalEvents(on: &self) else { return false }
                beginDraining()
            }
            if !transport.undrained.isEmpty { drainConnections() }
            // Another shard may still assign a connection to this one, and its clients may need
            // keys of this one. So all shards end together, when none accepts connections and none
            // has any.
            return !nodeState.isAccepting.load(ordering: .sequentiallyConsistent)
                && nodeState.hasNoConnections && pollLeakCheckIsDone()
                && !awaitsSnapshot
                && !store.durability.signals.isDumping && accounts.usage.isClosed
        }
    }

    /// Stops accepting connections, and ends those on which nothing is in progress.
    private mutating func beginDraining() {
        transport.isDraining = true
        announceShutdownToPeers()
        flushUsageAtShutdown()
        requestShutdownSnapshot()
        stopAccepting()
        transport.undrained = transport.connectionNumbers
    }

    mutating func stopAccepting() {
        guard transport.isAccepting else { return }
        transport.isAccepting = false
        if transport.acceptRetryMs != nil {
            // Accepting is paused, so the driver has nothing to stop and would not report an end.
            transport.acceptRetryMs = nil
            for listener in 0..<Transport.listenersMax { closeListener(UInt32(listener)) }
        } else {
            for listener in 0..<Transport.listenersMax where transport.listenerFDs[listener] >= 0 {
                transport.driver.stopAccepting(listener: UInt32(listener))
            }
        }
    }

    private mutating func drainConnections() {
        for number in transport.undrained.prefix(Self.drainedPerTurnMax) {
            transport.undrained.removeFirst()
            let connection = transport.connection(number)
            if connection.state == .open { drainSession(connection) }
        }
        if !transport.undrained.isEmpty { nodeState.wakers[shardIndex].wake() }
    }

    /// Whether the shard drains: it finishes what is in progress, and begins nothing.
    public var acceptsNoMoreRequests: Bool { transport.isDraining }
}
