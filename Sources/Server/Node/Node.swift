import Accounts
public import FeatureKit
import Files
import Glibc
import HTTPAPI
import HookDelivery
import Hooks
import Journal
import Keyspace
public import Machine
import Monitoring
public import Options
import Pusher
import Replication
import Safety
import ShardRuntime
import Storage
import Synchronization

/// A whole node: finds out what the machine supports, starts a shard for each core, and shuts them
/// down in order.
public struct Node {
    private let setup: Setup
    private let features: Declarations
    /// What the shards are given.
    let shardStart: ShardStart
    private let database: DatabaseThread?
    private let adminPassword: AdminPassword
    private let latch: ShardLatch

    private var log: Logger { setup.log }
    private var state: Immortal<NodeState> { shardStart.state }

    /// Serves until a signal ends it. The result is the process's exit status.
    public static func run(
        _ configuration: Configuration, features: Declarations, log: Logger
    ) throws -> Int32 {
        CrashReport.install(program: "needletail", version: OptionsText.versionNumber)
        Clock.advanceForTest(ms: UInt64(configuration.testClockMs))
        problems.startLogging(to: log)
        Memory.releaseLargeBlocksOnFree()
        let signals = Signals.block()
        do {
            return try startAndServe(
                configuration, features: features, signals: signals, log: log)
        } catch {
            // systemd may retry for hours. Meanwhile clients must be refused, and not hang.
            for fd in Systemd.storedListeners { Systemd.shutDown(listener: fd) }
            throw error
        }
    }

    private static func startAndServe(
        _ configuration: Configuration, features: Declarations, signals: Signals,
        log: Logger
    ) throws -> Int32 {
        let shardCount = try ShardMemory.shardCount(configuration)
        let descriptors = Descriptors.raiseLimit(shards: shardCount)
        let postgres = try configuration.databaseURL.map { try DatabaseThread.connect($0) }
        try RestoreTarget.requireNoUnfinishedRestore(in: configuration.dir)
        let directory = try DataDirectory.open(configuration.dir, nodeID: configuration.nodeID)
        let setup = try Setup(
            configuration, ports: features.openPorts, directory: directory, shardCount: shardCount,
            descriptors: descriptors,
            log: log)
        let node = try Node(
            setup, features: features, postgres: postgres, disk: setup.disk,
            workers: .start(shardCount: shardCount))
        try node.startShards()
        try node.loadStoredData(signals)
        try node.openToCluster()
        try node.startFeatures()
        node.waitUntilShardsHaveRecords()
        node.notifySystemd()
        let signal = node.releaseHeldClients(signals) ?? node.waitForStopSignal(signals)
        return node.stop(after: signal, signals: signals)
    }

    /// Makes what the shards share. `disk` gets their journals and snapshots.
    init(
        _ setup: Setup, features: Declarations, postgres: Postgres?, disk: any Disk,
        workers: DiskWorkers
    ) throws {
        let configuration = setup.configuration
        let keyspace = setup.keyspace
        let log = setup.log
        let shardCount = setup.shardCount
        let limits = setup.limits
        let settings = try setup.makeShardSettings()
        let modules = try features.makeModules(configuration, shardCount: shardCount, log: log)
        let files = FileStore(
            directory: setup.disk.directory, path: setup.info.directory,
            fileBytesMax: configuration.fileBytesMax,
            quotaBytes: configuration.fileQuotaBytes, syncs: configuration.fsync != .no, log: log)
        let state = try NodeState.make(
            shardCount: shardCount, socketsMax: setup.connectionsMax,
            clientBytesMax: setup.clientBytes - settings.capacities.blockPoolBytes * shardCount,
            mailboxBytes: settings.capacities.mailboxBytes,
            bodyBytesMax: settings.bodyBudgetBytes, valueBytesMax: limits.valueBytesMax,
            info: setup.info, files: files,
            limitBytes: limits.memoryBytesMax + setup.clientBytes,
            hashBytes: AccountSettings.hashBytes(configuration))
        setup.logStartupSettings()

        let registry = TableRegistry(
            seed: keyspace.seed, memoryBytes: limits.memoryBytesMax, quota: keyspace.quota?.limit)
        state.value.options.initialize(with: configuration, registry: registry)
        unsafe state.unsafeValue.bandwidth = configuration.bandwidthBitsPerS.map {
            Bandwidth(
                bitsPerS: $0,
                drainMs: min(UInt64(configuration.drainTimeoutMs), Self.finishingMsMax))
        }
        // Also without an app: the table may hold private events from an earlier start, and nobody
        // may put false members into it for a later one.
        registry.addChannelsTable(named: ChannelKey.table)
        let owners = OwnerNumbers.make(
            arrivalsPerRoundMin: configuration.testLimits[.forgetAfter]
                ?? OwnerNumbers.arrivalsPerRoundMin)
        let usage = UsageCounters(shards: shardCount)
        let accounts = try setup.makeAccountSettings(isLocalMode: settings.isLocalMode)
        adminPassword = try AdminPassword(accounts, directory: setup.path, log: log)
        let wakers = (0..<shardCount).map { state.value.wakers[$0] }
        let database = try postgres.map {
            let mirror = AccountMirror(
                postgres: $0, credentials: accounts.shared, owners: owners, shardWakers: wakers,
                log: log)
            return try DatabaseThread(mirror, usage: usage)
        }
        let durability = Durability.make(
            disk, in: setup.path, workers: workers, configuration: configuration, wakers: wakers)
        let exchange = try ClusterExchange(shardWakers: wakers, cluster: setup.cluster)
        let clientMemory = state.value.clientMemory
        unsafe state.unsafeValue.hooks = try HookExchange(
            configuration, credentials: accounts.shared, cluster: exchange,
            clientMemory: clientMemory, log: log)
        unsafe state.unsafeValue.problemCheck = ProblemCheck(
            state, durability: durability, exchange: exchange,
            memoryBytesMax: limits.memoryBytesMax)
        unsafe state.unsafeValue.features = modules
        unsafe state.unsafeValue.declaredMetrics = features.metrics
        durability.lastBackup.loadLastBackupTime()

        self.setup = setup
        self.features = features
        self.database = database
        latch = ShardLatch(expecting: shardCount)
        shardStart = ShardStart(
            settings: settings, limits: limits, state: state, choice: setup.choice,
            slotCount: setup.connectionsMax + state.value.http2StreamsMax
                + settings.refusalsMax, log: log,
            keyspace: keyspace, registry: registry, owners: owners,
            contentTypes: ContentTypes(seed: keyspace.seed), usage: usage, accounts: accounts,
            rates: ServedRates(configuration.rate), certificates: setup.certificates,
            database: database?.exchange, durability: durability, exchange: exchange)
    }

    /// From here on the node answers, at first only that it is loading. See also
    /// `releaseHeldClients`.
    private func startShards() throws(SystemError) {
        state.value.holdsClients.store(setup.listeners.areInherited, ordering: .relaxed)
        for number in 0..<setup.shardCount {
            var start = shardStart
            start.shardIndex = number
            if number == 0 { start.listenerFDs = setup.listeners.fds }
            // The thread is not joined: `latch` says when it has ended.
            _ = try Thread.start(name: "shard-\(number)") { [start, latch] in
                start.runShard(reportingTo: latch)
            }
        }
        if let failure = latch.waitUntilReady() { throw failure }
    }

    /// Reads what earlier runs have left, and hands it to the shards.
    func loadStoredData(_ signals: Signals?) throws {
        var configuration = setup.configuration
        let dump = DumpFile(
            path: shardStart.durability.dumpPath, valueBytesMax: configuration.valueBytesMax)
        try DumpImport(disk: setup.disk, directory: setup.path, file: dump, log: log)
            .runAtFirstStart()
        var loading = Loading(
            shardStart.durability.disk, in: setup.path, shardCount: setup.shardCount,
            keyspace: setup.keyspace, registry: shardStart.registry, owners: shardStart.owners,
            contentTypes: shardStart.contentTypes, parseSettings: TableSettingsBody.readStored,
            isAdminHook: Hook.isOfAdmin(encoded:), log: log)
        loading.signals = signals
        loading.memberEnds = setup.cluster?.journalEnds
        let loaded = try loading.load(
            policy: configuration.fsync,
            stampMin: (setup.cluster ?? setup.bootstrap.alone)?.reserved ?? Stamp(rawValue: 0))
        shardStart.accounts.shared.restore(from: loaded)
        if adminPassword.revokeLoginsIfChanged(nowS: Clock.wallMs() / 1000) {
            let store = state.value.inboxes[0].makeCallback {
                (shard, revocation: AdminRevocation) in
                revocation.persist(on: &shard)
            }
            store(AdminRevocation(password: adminPassword))
        }
        if let conflict = configuration.applyClusterRules(
            setup.bootstrap.savedRules + loaded.found.rules)
        {
            throw LoadFailure(conflict)
        }
        state.value.options.initialize(with: configuration, registry: shardStart.registry)
        try database?.load(into: &loaded.shards[0].value.accounts)
        let keyEvents =
            configuration.keyEvents.flatMap { KeyEventClasses($0) } ?? loaded.found.keyEvents
        state.value.stores.value.keyEvents.store(keyEvents?.rawValue ?? 0, ordering: .relaxed)
        for feature in state.value.features {
            feature.didLoad(loaded.found, memory: state.value.clientMemory)
        }
        state.value.loaded.withLock { $0 = loaded.shards }
        shardStart.durability.publishLoadedFiles(
            loaded, startedS: setup.info.startedMs / 1000,
            wakers: (0..<setup.shardCount).map { state.value.wakers[$0] }, log: log)
        try database?.start()
        state.value.wakeAllShards()
    }

    /// Opens the node to the other members, and logs that it is ready.
    private func openToCluster() throws {
        let options = state.value.options
        let registry = shardStart.registry
        try setup.bootstrap.prepareThread(
            shardStart.exchange, cluster: setup.cluster, signingKey: shardStart.accounts.jwtKey,
            turnNsMax: shardStart.settings.testTurnNs ?? TimeCheck.usualTurnNsMax,
            journalEpoch: { [files = shardStart.durability.runFiles] in files?.existingEpoch },
            options: { options.current }, spreadExceptions: { registry.spreadExceptions })
        setup.logSignupPolicy(shardStart.settings, options: options)
        setup.logAnonymousReadAccess(registry)
        setup.logListeners()
    }

    private func startFeatures() throws {
        let check: ProblemCheck = state.value.problemCheck
        let exchange = shardStart.exchange
        let wasMember = setup.cluster != nil
        let node = RunningNode(
            id: setup.info.nodeID, lineage: setup.bootstrap.lineage,
            isReady: { check.notReadyError == nil },
            isInCluster: { wasMember || exchange.view.withLock { $0 != nil } },
            inbox: state.value.inboxes[0])
        try features.startThreads(on: node)
    }

    /// Each shard takes its records over in its next turn. Until then /ready answers 503.
    private func waitUntilShardsHaveRecords() {
        while !shardStart.durability.isReady { usleep(200) }
    }

    private func notifySystemd() {
        guard Systemd.isSupervising else { return }
        for case let fd? in setup.listeners.fds { Systemd.addToFDStore(listener: fd, log: log) }
        Systemd.notifyReady(status: "Listening on \(setup.listeners.main.address.text)", log: log)
    }

    /// After a restart under systemd, clients have waited instead of getting 503. A member lets them
    /// wait a little longer, while it catches up. Returns a signal that has ended the wait.
    private func releaseHeldClients(_ signals: Signals) -> Int32? {
        guard setup.listeners.areInherited else { return nil }
        let check: ProblemCheck = state.value.problemCheck
        let signal = waitForSignal(signals, atMostMs: Self.catchingUpMsMax) {
            // Without a journal a member cannot catch up.
            check.notReadyError == nil
                || (shardStart.durability.isReady && shardStart.durability.runFiles?.exist == false)
        }
        state.value.holdsClients.store(false, ordering: .sequentiallyConsistent)
        state.value.wakeAllShards()
        return signal
    }

    /// Returns a signal that has ended the wait.
    private func waitForSignal(_ signals: Signals, atMostMs: UInt64, until isOver: () -> Bool)
        -> Int32?
    {
        let endMs = Clock.monotonicMs() + atMostMs
        while !isOver(), Clock.monotonicMs() < endMs {
            if let signal = signals.wait(timeoutMs: Self.pollMs) { return signal }
        }
        return nil
    }

    /// Drains the shards and ends the other threads. The result is the process's exit status.
    private func stop(after signal: Int32, signals: Signals) -> Int32 {
        let bound = setup.listeners.main.address.text
        let exchange = shardStart.exchange
        log.info("draining", ("signal", signal == SIGINT ? "SIGINT" : "SIGTERM"), ("addr", bound))
        var drainMs = UInt64(setup.configuration.drainTimeoutMs)
        // A long drain still accepts writes. A removed member cannot replicate them, so it drains
        // briefly.
        if exchange.isRemoved.load(ordering: .sequentiallyConsistent) {
            drainMs = min(drainMs, Self.finishingMsMax)
        }
        features.stopThreads()
        drainShards(signals, timeoutMs: drainMs)
        exchange.stopThread(withinMs: ClusterBootstrap.stopMs)
        state.value.hooks.stopSender()
        database?.stop()
        shardStart.durability.snapshotter?.closeJournals()
        state.value.backendAddresses.saveIfChanged(log)
        log.info("stopped", ("addr", bound))
        return exchange.isRemoved.load(ordering: .sequentiallyConsistent) ? 1 : 0
    }

    /// Waits for a signal that ends the node, and meanwhile renews the certificate and looks for problems.
    ///
    /// The first seconds run start-up code that is rarely needed again, such as OpenSSL's initialisation at the
    /// first login, or the first snapshot. Its memory pages are released a few times, at growing intervals, and
    /// then no more.
    private func waitForStopSignal(_ signals: Signals) -> Int32 {
        let certificates = setup.certificates
        var releaseMs: UInt64? = 200
        while true {
            if releaseMs != nil { StartupPages.release() }
            let pauseMs =
                certificates == nil ? releaseMs : min(releaseMs ?? .max, Certificates.checkMs)
            let endMs = pauseMs.map { Clock.monotonicMs() + $0 } ?? .max
            var signal: Int32?
            repeat {
                let dueMs = problems.processDue(latestMs: endMs)
                let nowMs = Clock.monotonicMs()
                signal = signals.waitIncludingReloadAndWake(
                    timeoutMs: dueMs == .max ? nil : max(dueMs, nowMs) - nowMs)
                if let signal, signal != SIGHUP, signal != SIGALRM { return signal }
                state.value.quota.reloadCgroupQuota()
                state.value.problemCheck.checkForProblems()
                state.value.sampleMetricsHistory()
            } while signal != SIGHUP && Clock.monotonicMs() < endMs
            certificates?.refresh(isForced: signal == SIGHUP)
            releaseMs = releaseMs.flatMap { $0 < 60_000 ? 2 * $0 : nil }
        }
    }

    /// Lets the shards finish. After `timeoutMs`, or at a second signal, waits no longer.
    private func drainShards(_ signals: Signals, timeoutMs: UInt64) {
        if timeoutMs > Self.finishingMsMax {
            shedStreams(signals, forMs: timeoutMs - Self.finishingMsMax)
        }
        let end = Clock.monotonicMs() + min(timeoutMs, Self.finishingMsMax)
        if Systemd.isSupervising {
            closeListeners(signals, withinMs: min(timeoutMs / 2, Self.closingMsMax))
        }
        state.value.enterStage(.draining)
        while !latch.allEnded {
            let now = Clock.monotonicMs()
            let signal = signals.wait(timeoutMs: now < end ? min(end - now, Self.pollMs) : 0)
            if now < end, signal == nil { continue }
            let left = state.value.socketCount
            log.warn("drain cut short", ("connections", left))
            break
        }
    }

    /// Leaves new clients to the next process, and waits for the first requests of those that this
    /// one has accepted. Another signal ends the wait.
    private func closeListeners(_ signals: Signals, withinMs: UInt64) {
        state.value.enterStage(.closing)
        _ = waitForSignal(signals, atMostMs: withinMs) {
            state.value.wakeAllShards()
            return state.value.shardsClosed.load(ordering: .relaxed) == setup.shardCount
        }
    }

    private static let closingMsMax: UInt64 = 2000
    /// More than a member's first calls to the others can take.
    private static let catchingUpMsMax: UInt64 = 4000

    /// The longest final phase of a drain, in which requests are finished. Streams are ended before
    /// it.
    private static let finishingMsMax: UInt64 = 10_000

    /// Waits while the shards end their streams. Another signal ends the wait.
    private func shedStreams(_ signals: Signals, forMs: UInt64) {
        let end = Clock.monotonicMs() + forMs
        state.value.shedUntilMs.store(end, ordering: .sequentiallyConsistent)
        state.value.enterStage(.shedding)
        while Clock.monotonicMs() < end,
            state.value.shardsShed.load(ordering: .relaxed) < state.value.shardCount,
            signals.wait(timeoutMs: ShardSettings.sheddingStepMs) == nil
        {
            state.value.wakeAllShards()
        }
    }

    /// How soon the main thread notices that the last shard has drained.
    private static let pollMs: UInt64 = 10
}
