import HTTPAPI
import Accounts
import Buffers
import Files
import Glibc
import HTTP2
import Keyspace
import Machine
public import Options
import RedisCommands
import Replication
import Storage
import Synchronization
import Wire

/// A whole node: finds out what the machine supports, starts a shard for each core, and shuts them
/// down in order.
public enum Node {
    /// Serves until a signal ends it. The result is the process's exit status.
    public static func run(_ configuration: Configuration) -> Int32 {
        do throws(SystemError) {
            return try serve(configuration)
        } catch {
            complain("\(error)")
            return 1
        }
    }

    /// `needletail token`. The result is the process's exit status.
    public static func printToken(_ request: TokenRequest) -> Int32 {
        TokenPrinter.run(request) { () throws(SystemError) in
            try ClusterFile.read(request.directory)?.signingKey
        }
    }

    /// `needletail migrate`. The result is the process's exit status.
    public static func migrate(_ url: Options.Secret) -> Int32 {
        do throws(Postgres.Failure) {
            print(try Migrations.run(url))
            return 0
        } catch {
            complain("\(error)")
            return 1
        }
    }

    /// Prints a line to stderr, for the person who started the node by hand.
    static func complain(_ text: String) {
        let line = Array("needletail: \(text)\n".utf8)
        _ = unsafe line.withUnsafeBytes { unsafe write(2, $0.baseAddress, $0.count) }
    }

    private static func serve(_ configuration: Configuration) throws(SystemError) -> Int32 {
        var configuration = configuration
        CrashReport.install(program: "needletail", version: OptionsText.number)
        let log = Logger(configuration)
        Memory.returnLongBlocks()
        let signals = Signals.block()
        let shardCount = configuration.shards ?? CPU.available()
        let descriptors = Descriptors.raise(shards: shardCount)
        var postgres: Postgres?
        do throws(Postgres.Failure) {
            if let url = configuration.databaseURL { postgres = try DatabaseThread.connect(url) }
        } catch {
            complain("\(error)")
            return 1
        }
        let directory = try DataDirectory.open(configuration.dir, nodeID: configuration.nodeID)
        if directory.hasFilesWithoutRecords {
            complain(
                "\(directory.path) has files but no journal that names them: bring the journal back, "
                    + "or move \(directory.path)/files away")
            return 1
        }
        let disk = FileDisk(directory: directory.fd)
        do throws(LoadFailure) {
            try RestoredOptions.apply(disk, in: directory.path, to: &configuration)
        } catch {
            complain("\(error)")
            return 1
        }
        let address = try SocketAddress.resolve(
            host: configuration.listen.host, port: configuration.listen.port)
        let listener = try Listener.listen(on: address)
        let respListener = try listen(on: configuration.respListen)
        let operationsListener = try listen(on: configuration.operationsListen)
        let ftpListener = try listen(on: configuration.ftpListen)
        var bootstrap = try ClusterBootstrap(
            configuration, nodeID: directory.nodeID, bound: listener.address,
            directory: directory.path, log: log, whyUnreadable: TokenKeys.whyUnreadable)
        let cluster = try bootstrap.enter()
        configuration = bootstrap.configuration
        // Loading needs this option. A conflict is reported later: CONFIG SET may have settled it.
        _ = configuration.takeOver(bootstrap.savedRules, of: [.eviction])
        var keyspace = try keyspaceSettings(
            configuration, shardCount: shardCount, seed: KeyspaceSeed.open(directory.path))
        if let cluster { keyspace.share(as: cluster.origin) }
        if keyspace.memoryBytesMax > 0 {
            // A cluster keeps more: a member that missed a dropped deletion brings its key back.
            keyspace.tombstoneBytesMax = keyspace.memoryBytesMax / (cluster == nil ? 16 : 4)
        }
        let choice = try chooseIO(configuration)

        let certificates: Certificates?
        do throws(CertificateFailure) {
            certificates = try Certificates.open(configuration, log: log)
        } catch {
            complain("\(error)")
            return 1
        }

        let connectionsMax = min(
            configuration.connectionsMax ?? descriptors.connectionsMax,
            descriptors.connectionsMax)
        var settings = shardSettings(configuration, connectionsMax: connectionsMax)
        settings.listenerIsLoopback = listener.address.isLoopback
        settings.respListenerIsLoopback = respListener?.address.isLoopback ?? false
        // Beside a public listener, a proxy or a tunnel usually leads to this one.
        settings.operationsListenerIsLoopback =
            settings.listenerIsLoopback && operationsListener?.address.isLoopback == true
        settings.hasOperationsListener = operationsListener != nil
        settings.logsRefusals = configuration.logLevel == .debug
        settings.hasAdmin = configuration.adminPassword != nil
        settings.isLocalMode =
            settings.listenerIsLoopback && respListener?.address.isLoopback != false
            && operationsListener?.address.isLoopback != false
            && ftpListener?.address.isLoopback != false && !settings.hasAdmin
        settings.ftp = try FTPSettings(configuration)
        var limits = StoreLimits()
        limits.valueBytesMax = configuration.valueBytesMax
        limits.memoryBytesMax = keyspace.memoryBytesMax * shardCount
        limits.isStrongByDefault = configuration.consistency == .strong
        limits.evicts = keyspace.eviction == .lru
        limits.quota = keyspace.quota
        let clientBytes = clientBytes(configuration, records: limits.memoryBytesMax)
        settings.blockPoolBytes = min(
            ShardSettings.blockPoolBytesMax, clientBytes / ShardSettings.poolsPart / shardCount)
        limits.replyBytesMax = max(limits.replyBytesMax, 2 * limits.valueBytesMax)
        settings.refusalsMax = max(1, ShardSettings.refusalsOfNodeMax / shardCount)
        let bound = listener.address.text
        let facts = NodeFacts(
            version: OptionsText.number, nodeID: directory.nodeID, driver: choice.name,
            address: configuration.advertise.map { "\($0)" } ?? bound,
            startedMs: Int64(Clock.wallMs()), directory: directory.fullPath)
        let scheme = certificates == nil ? "http" : "https"
        unsafe settings.nodeAddress = unsafe kept("\"\(scheme)://\(facts.address)\"")
        let files = FileStore(
            directory: directory.fullPath, fileBytesMax: configuration.fileBytesMax,
            quotaBytes: configuration.fileQuotaBytes, syncs: configuration.fsync != .no, log: log)
        let state = unsafe try NodeState.make(
            shardCount: shardCount, socketsMax: connectionsMax,
            clientBytesMax: clientBytes - settings.blockPoolBytes * shardCount,
            bodyBytesMax: settings.bodyBudgetBytes, facts: facts, files: files)
        let health = unsafe healthBody(nodeID: directory.nodeID)

        log.info(
            "starting", ("version", OptionsText.number), ("node", directory.nodeID),
            ("shards", shardCount), ("connections", connectionsMax),
            ("memory", "\((keyspace.memoryBytesMax * shardCount) >> 20)MiB"),
            ("client_memory", "\(clientBytes >> 20)MiB"),
            ("dir", directory.path))
        logIO(choice, log)
        warnOfNetworkSettings(configuration, listener.address, log)
        if let operationsListener { warnOfNoTLS(configuration, operationsListener.address, log) }
        if let ftpListener { warnOfNoTLS(configuration, ftpListener.address, log) }
        if let refusal = ScriptMachine.timerRefusal {
            log.warn("only the admin may run scripts", ("why", "\(refusal)"))
        }

        let registry = TableRegistry(
            seed: keyspace.seed, memoryBytes: limits.memoryBytesMax, quota: keyspace.quota?.limit)
        let options = unsafe state.pointee.options
        options.begin(with: configuration, registry)
        let origin = UInt64.random(in: .min ... .max)
        let owners = OwnerNumbers.make()
        let contentTypes = ContentTypes(seed: keyspace.seed)
        let usage = UsageCounters(shards: shardCount)
        let signingKey: [UInt8]
        if let file = cluster ?? (configuration.jwtSecret == nil ? bootstrap.alone : nil) {
            signingKey = file.signingKey
        } else {
            signingKey = try SigningKey.open(
                configured: configuration.jwtSecret, directory: directory.path)
        }
        var accounts = AccountSettings(
            configuration,
            jwtKey: signingKey)
        accounts.isLocalMode = settings.isLocalMode
        if let source = configuration.tokenKeys {
            accounts.keys = try TokenKeys.start(source, log, accounts.shared.ends)
        }
        let rates = ServedRates(configuration.rate)
        let wakers = (0..<shardCount).map { unsafe state.pointee.wakers[$0] }
        var database: DatabaseThread?
        if let postgres {
            let mirror = AccountMirror(
                postgres: postgres, credentials: accounts.shared, owners: owners,
                shardWakers: wakers, log: log)
            database = try DatabaseThread(mirror, usage: usage)
        }
        let durability = try Durability.make(
            disk, in: directory.path, configuration, wakers: wakers)
        let exchange = try ClusterExchange(
            shardWakers: wakers, cluster: cluster)
        unsafe state.pointee.redisAdmin.set(.cluster, cluster != nil)
        let hooks = HookExchange(configuration, accounts.shared, exchange, log)
        unsafe state.pointee.hooks = hooks
        let report = ShardReport(expecting: shardCount)
        let listenerFDs = [
            listener.release(), respListener?.fd, operationsListener?.fd, ftpListener?.fd,
        ]
        for number in 0..<shardCount {
            let start = unsafe ShardStart(
                number: number, settings: settings, limits: limits, state: state, choice: choice,
                slotCount: connectionsMax + state.pointee.http2Streams.countMax
                    + settings.refusalsMax, healthBody: health,
                listenerFDs: number == 0 ? listenerFDs : [], log: log,
                keyspace: keyspace, registry: registry, owners: owners,
                contentTypes: contentTypes, usage: usage, accounts: accounts, rates: rates,
                certificates: certificates, database: database?.exchange,
                durability: durability, exchange: exchange, eventOrigin: origin)
            // The thread is not joined: `report` says when it has ended.
            _ = try Thread.start(name: "shard-\(number)") { start.run(report) }
        }
        if let failure = report.waitUntilReady() { throw failure }
        let loading = Loading(
            disk: disk, directory: directory.path, policy: configuration.fsync,
            shardCount: shardCount, keyspace: keyspace,
            registry: registry, owners: owners, contentTypes: contentTypes,
            credentials: accounts.shared, signals: signals,
            stampMin: (cluster ?? bootstrap.alone)?.reserved ?? Stamp(rawValue: 0), log: log)
        let dump = DumpFile(
            path: durability.dumpPath, limits: dumpLimits(configuration))
        do throws(LoadFailure) {
            try DumpImport(disk: disk, directory: directory.path, file: dump, log: log)
                .runAtFirstStart()
            let loaded = try loading.load()
            if let conflict = configuration.takeOver(bootstrap.savedRules + loaded.rules) {
                throw LoadFailure(conflict)
            }
            options.begin(with: configuration, registry)
            unsafe try database?.load(into: &loaded.shards[0].pointee.accounts)
            let keyEvents =
                configuration.keyEvents.flatMap { KeyEventClasses($0) } ?? loaded.keyEvents
            unsafe state.pointee.stores.pointee.keyEvents.store(
                keyEvents?.rawValue ?? 0, ordering: .relaxed)
            unsafe FunctionLibraries.adopt(
                loaded.libraries, into: state.pointee.scripts,
                countedIn: state.pointee.clientMemory, log)
            for shard in 0..<shardCount {
                unsafe state.pointee.loaded[shard] = loaded.shards[shard]
            }
            try durability.handOver(
                loaded.manifest, epoch: loaded.epoch, journalBytes: loaded.journalBytes,
                snapshotBytes: loaded.snapshotBytes, startedS: facts.startedMs / 1000,
                wakers: wakers, log)
        } catch {
            complain("\(error)")
            return 1
        }
        try database?.start()
        unsafe state.pointee.wakeAll()
        try bootstrap.open(
            exchange, cluster, signingKey: accounts.jwtKey, options: { options.current },
            spreadExceptions: { [registry] in registry.spreadExceptions })
        logWhoGetsIn(settings, options, bound: bound, directory: directory.path, log)
        logWhatStrangersRead(registry, log)
        let home = homePage(at: bound, scheme: configuration.requiresTLS ? "https" : "http")
        log.info("listening", ("addr", bound), ("open", home))
        if let respListener { log.info("listening for RESP", ("addr", respListener.address.text)) }
        if let operationsListener {
            log.info("listening for operations", ("addr", operationsListener.address.text))
        }
        if let ftpListener { log.info("listening for FTP", ("addr", ftpListener.address.text)) }
        let signal = wait(signals, renewing: certificates)
        log.info("draining", ("signal", signal == SIGINT ? "SIGINT" : "SIGTERM"), ("addr", bound))
        var drainMs = UInt64(configuration.drainTimeoutMs)
        // A long drain still accepts writes. A removed member cannot replicate them, so it drains
        // briefly.
        if exchange.isRemoved.load(ordering: .sequentiallyConsistent) {
            drainMs = min(drainMs, finishingMsMax)
        }
        unsafe drain(state, report, signals, timeoutMs: drainMs, log)
        exchange.stop(withinMs: ClusterBootstrap.stopMs)
        hooks.stop()
        database?.stop()
        durability.snapshotter?.close()
        log.info("stopped", ("addr", bound))
        return exchange.isRemoved.load(ordering: .sequentiallyConsistent) ? 1 : 0
    }

    /// The URL to open in a local browser. A wildcard address is replaced by the loopback address.
    private static func homePage(at address: String, scheme: String) -> String {
        for every in ["0.0.0.0:", "[::]:"] where address.hasPrefix(every) {
            return "\(scheme)://127.0.0.1:\(address.dropFirst(every.utf8.count))"
        }
        return "\(scheme)://\(address)"
    }

    /// Waits for a signal that ends the node, and renews the certificate meanwhile.
    ///
    /// The first seconds run start-up code that is rarely needed again, such as OpenSSL's initialisation at the
    /// first login, or the first snapshot. Its memory pages are released a few times, at growing intervals, and
    /// then no more.
    private static func wait(_ signals: Signals, renewing certificates: Certificates?) -> Int32 {
        var releaseMs: UInt64? = 200
        while true {
            if releaseMs != nil { StartupPages.forget() }
            let dueMs =
                certificates == nil ? releaseMs : min(releaseMs ?? .max, Certificates.checkMs)
            let signal = signals.waitOrReload(timeoutMs: dueMs)
            if let signal, signal != SIGHUP { return signal }
            certificates?.tend(isAsked: signal == SIGHUP)
            releaseMs = releaseMs.flatMap { $0 < 60_000 ? 2 * $0 : nil }
        }
    }

    /// Opens a further listener, if it is wanted.
    private static func listen(
        on wanted: Address?
    ) throws(SystemError) -> (fd: Int32, address: SocketAddress)? {
        guard let wanted else { return nil }
        let listener = try Listener.listen(
            on: try SocketAddress.resolve(host: wanted.host, port: wanted.port))
        let address = listener.address
        return (listener.release(), address)
    }

    /// Lets the shards finish. After `timeoutMs`, or at a second signal, waits no longer.
    private static func drain(
        _ state: UnsafeMutablePointer<NodeState>, _ report: ShardReport, _ signals: Signals,
        timeoutMs: UInt64, _ log: Logger
    ) {
        if timeoutMs > finishingMsMax {
            unsafe shed(state, signals, forMs: timeoutMs - finishingMsMax)
        }
        unsafe state.pointee.enter(.draining)
        let end = Clock.monotonicMs() + min(timeoutMs, finishingMsMax)
        while !report.allEnded {
            let now = Clock.monotonicMs()
            let signal = signals.wait(timeoutMs: now < end ? min(end - now, pollMs) : 0)
            if now < end, signal == nil { continue }
            let left = unsafe state.pointee.sockets.count
            log.warn("drain cut short", ("connections", left))
            break
        }
    }

    /// The longest final phase of a drain, in which requests are finished. Streams are ended before
    /// it.
    private static let finishingMsMax: UInt64 = 10_000

    /// Waits while the shards end their streams. Another signal ends the wait.
    private static func shed(
        _ state: UnsafeMutablePointer<NodeState>, _ signals: Signals, forMs: UInt64
    ) {
        let end = Clock.monotonicMs() + forMs
        unsafe state.pointee.shedUntilMs.store(end, ordering: .sequentiallyConsistent)
        unsafe state.pointee.enter(.shedding)
        while Clock.monotonicMs() < end,
            unsafe state.pointee.shardsShed.load(ordering: .relaxed) < state.pointee.shardCount,
            signals.wait(timeoutMs: Shedding.stepMs) == nil
        {
            unsafe state.pointee.wakeAll()
        }
    }

    /// How soon the main thread notices that the last shard has drained.
    private static let pollMs: UInt64 = 10

    // MARK: What the machine supports

    private static func chooseIO(_ configuration: Configuration) throws(SystemError)
        -> IOProbe.Choice
    {
        let masked = configuration.ioMask.map(\.rawValue)
        var allowed = IOFeatures.all
        for known in IOFeatures.names where masked.contains(known.name) {
            allowed.remove(known.feature)
        }
        switch configuration.io {
        case .epoll: return .epoll(why: "--io epoll")
        case .auto: return IOProbe.choose(allowed: allowed)
        case .uring:
            if case .uring(let features) = IOProbe.choose(allowed: allowed) {
                return .uring(features)
            }
            try IOProbe.attempt(allowed)
            return .uring(allowed)
        }
    }

    private static func logIO(_ choice: IOProbe.Choice, _ log: Logger) {
        switch choice {
        case .uring(let features):
            let names = IOFeatures.names.filter { features.contains($0.feature) }.map(\.name)
            log.info("io", ("driver", "uring"), ("features", names.joined(separator: ",")))
        case .epoll(let why): log.info("io", ("driver", "epoll"), ("why", why))
        }
    }

    /// Logs one line that tells the operator how to get write access.
    private static func logWhoGetsIn(
        _ settings: ShardSettings, _ options: LiveOptions, bound: String, directory: String,
        _ log: Logger
    ) {
        switch (options.signup(isLocalMode: settings.isLocalMode), settings.hasAdmin) {
        case (.open, _):
            log.info("accounts", ("made_by", "everybody who reaches the node"))
            guard options.current.quotaBytes == nil else { break }
            log.warn(
                "open sign-up without a quota",
                ("hint", "any stranger can fill the node's memory: give --quota-bytes"))
        case (.local, _):
            log.info(
                "accounts", ("made_by", "requests from this machine"),
                ("hint", "curl --json '{\"secret\":\"…\"}' http://\(bound)/auth/NAME"))
        case (.closed, true):
            log.info(
                "accounts", ("made_by", "the admin"),
                ("hint", "POST /auth/admin with ADMIN_PASSWORD as the secret"))
        case (.closed, false):
            log.warn(
                "accounts", ("made_by", "nobody"),
                (
                    "hint",
                    "set ADMIN_PASSWORD, or print an admin's token: needletail token --admin --dir \(directory)"
                ))
        }
    }

    private static func logWhatStrangersRead(_ registry: TableRegistry, _ log: Logger) {
        let others =
            registry.inherited.read == .open
            ? "all records, except those created over RESP by the admin or without a login"
            : "nothing"
        log.info(
            "strangers can read", ("in_tables_without_a_rule", others),
            ("other_public_tables", registry.publicCount))
    }

    private static func warnOfNoTLS(
        _ configuration: Configuration, _ address: SocketAddress, _ log: Logger
    ) {
        if !address.isLoopback, configuration.tlsCertificate == nil, configuration.tlsPKCS12 == nil
        {
            log.warn(
                "no TLS", ("addr", address.text),
                (
                    "hint",
                    "passwords and records travel unencrypted: give --tls-cert and --tls-key, or put "
                        + "a proxy with TLS in front"
                ))
        }
    }

    private static func warnOfNetworkSettings(
        _ configuration: Configuration, _ address: SocketAddress, _ log: Logger
    ) {
        warnOfNoTLS(configuration, address, log)
        if configuration.listen.isUnspecified, configuration.advertise == nil {
            log.warn(
                "no address for other nodes", ("addr", address.text),
                ("hint", "give --advertise HOST:PORT"))
        }
    }

    /// Each shard has an equal share of the memory: keys are spread evenly over them.
    private static func keyspaceSettings(
        _ configuration: Configuration, shardCount: Int, seed: UInt64
    ) throws(SystemError) -> Keyspace.Settings {
        var settings = Keyspace.Settings(seed: seed)
        settings.eviction = configuration.eviction == .lru ? .lru : .none
        settings.ownTables = ReservedTable.count
        if configuration.quotaKeys != nil || configuration.quotaBytes != nil {
            settings.quota = Quota(
                Quota.Amount(
                    keys: configuration.quotaKeys ?? .max, bytes: configuration.quotaBytes ?? .max))
        }
        let memory = configuration.memoryBytesMax ?? Memory.available().map { $0 / 4 * 3 }
        guard let memory else { return settings }
        settings.memoryBytesMax = memory / shardCount
        // Reserve only a moderate surplus of address space, because that can be limited, too.
        settings.addressBytes = min(
            settings.addressBytes, max(1 << 30, 4 * settings.memoryBytesMax))
        guard settings.memoryBytesMax >= Configuration.memoryBytesOfShardMin else {
            throw SystemError(
                "--max-memory", ENOMEM,
                hint: "\(memory >> 20) MiB are too few for \(shardCount) shards: lower --shards, "
                    + "or give --max-memory at least "
                    + "\(Configuration.memoryBytesOfShardMin >> 20) MiB for each")
        }
        return settings
    }

    private static func clientBytes(_ configuration: Configuration, records: Int) -> Int {
        configuration.clientBytesMax
            ?? ClientMemory.bytes(
                available: Memory.available(), records: records,
                valueBytesMax: configuration.valueBytesMax)
    }

    private static func shardSettings(
        _ configuration: Configuration, connectionsMax: Int
    ) -> ShardSettings {
        var settings = ShardSettings()
        settings.limits.headBytesMax = configuration.headerBytesMax
        settings.http2.headBytesMax = configuration.headerBytesMax
        settings.limits.headerCountMax = configuration.headerCountMax
        settings.limits.bodyBytesMax = UInt64(
            configuration.valueBytesMax + ShardSettings.bodyBytesBeyondValue)
        settings.idleTimeoutMs = UInt64(configuration.idleTimeoutMs)
        settings.headerTimeoutMs = UInt64(configuration.headerTimeoutMs)
        settings.bodyTimeoutMs = UInt64(configuration.bodyTimeoutMs)
        settings.turnRequestsMax = Int32(clamping: configuration.turnRequestsMax)
        settings.turnBytesMax = Int32(clamping: configuration.turnBytesMax)
        settings.bodyBudgetBytes = configuration.bodyBudgetBytes
        settings.connectionsMax = connectionsMax
        settings.testRoutes = configuration.testRoutes
        settings.pipelineDepthMax = UInt32(clamping: configuration.pipelineDepthMax)
        settings.heartbeatMs = UInt64(configuration.heartbeatMs)
        settings.streamBufferBytes = configuration.streamBufferBytes
        settings.origins = CrossOrigins(configuration.corsOrigin)
        return settings
    }

    /// The body of `/health`, rendered once. Every shard sends these bytes.
    private static func healthBody(nodeID: String) -> UnsafeRawBufferPointer {
        unsafe kept("{\"status\":\"healthy\",\"node_id\":\"\(nodeID)\"}")
    }

    /// Copies text to memory that is never freed.
    private static func kept(_ text: String) -> UnsafeRawBufferPointer {
        let utf8 = Array(text.utf8)
        let bytes = UnsafeMutableRawBufferPointer.allocate(byteCount: utf8.count, alignment: 8)
        unsafe bytes.copyBytes(from: utf8)
        return UnsafeRawBufferPointer(bytes)
    }
}
