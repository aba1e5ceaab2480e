import Accounts
import Buffers
import Glibc
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Options
import Pusher
import Replication
import ShardRuntime
import Storage
import Wire

/// What a start decides from the options, the directory and the machine, before any shard runs.
struct Setup {
    /// With the options that a restore has left, and those of the cluster.
    let configuration: Configuration
    let log: Logger
    let shardCount: Int
    let connectionsMax: Int
    /// The most memory that the node holds for clients.
    let clientBytes: Int
    private let capacities: Capacities
    /// The directory as `--dir` names it.
    let path: String
    let disk: FileDisk
    let listeners: Listeners
    let bootstrap: ClusterBootstrap
    let cluster: ClusterFile?
    let keyspace: Keyspace.Settings
    let choice: IOProbe.Choice
    let certificates: Certificates?
    let info: NodeInfo

    init(
        _ initial: Configuration, ports: [(name: String, address: Address)],
        directory: borrowing DataDirectory,
        shardCount: Int,
        descriptors: Descriptors, log: Logger
    ) throws {
        self.shardCount = shardCount
        self.log = log
        path = directory.path
        disk = directory.disk
        if directory.hasFilesWithoutRecords {
            throw LoadFailure(
                "\(path) has uploaded files but no journal: restore the journal, or move "
                    + "\(path)/files away")
        }
        var configuration = initial
        try RestoredOptions.apply(disk, in: path, to: &configuration)
        listeners = try Listeners(configuration, ports: ports)
        // Before the wait for other nodes, so that a mistake fails the start at once.
        choice = try Self.chooseIOBackend(configuration)
        certificates = try Certificates.open(configuration, log: log)
        var bootstrap = try ClusterBootstrap(
            configuration, nodeID: directory.nodeID, listener: listeners.main.fd,
            bound: listeners.main.address, directory: path, log: log,
            pusherApp: PusherApp(configuration)?.fingerprint,
            loadFailureReason: TokenKeys.loadFailureReason)
        cluster = try bootstrap.enterCluster()
        self.bootstrap = bootstrap
        configuration = bootstrap.configuration
        // Loading needs this option. A conflict is reported later: CONFIG SET may have settled it.
        _ = configuration.applyClusterRules(bootstrap.savedRules, of: [.eviction])
        self.configuration = configuration
        var keyspace = try Self.keyspaceSettings(
            configuration, shardCount: shardCount, seed: KeyspaceSeed.loadOrCreate(in: path))
        if let cluster {
            keyspace.enableClusterMode(
                origin: cluster.origin, agreedTimeMs: cluster.committedStamp.milliseconds)
        }
        if keyspace.memoryBytesMax > 0 {
            // A cluster keeps more: a member that missed a dropped deletion brings its key back.
            keyspace.tombstoneBytesMax = keyspace.memoryBytesMax / (cluster == nil ? 16 : 4)
        }
        self.keyspace = keyspace
        connectionsMax = min(configuration.connectionsMax ?? .max, descriptors.connectionsMax)
        let recordBytes = keyspace.memoryBytesMax * shardCount
        capacities =
            configuration.testScarcity
            ? .scarce(shardCount: shardCount, valueBytesMax: configuration.valueBytesMax)
            : .standard
        let affordableBytes = ClientMemory.defaultBytesMax(
            available: ShardMemory.bytesLeftOnMachine(shards: shardCount), records: recordBytes,
            valueBytesMax: configuration.valueBytesMax)
        let defaultBytes = min(affordableBytes, capacities.clientBytes)
        clientBytes = configuration.clientBytesMax ?? defaultBytes
        let bound = listeners.main.address.text
        info = NodeInfo(
            version: OptionsText.versionNumber, nodeID: directory.nodeID, driver: choice.name,
            address: configuration.advertise.map { "\($0)" } ?? bound,
            startedMs: Int64(Clock.wallMs()), directory: directory.fullPath)
    }

    var limits: StoreLimits {
        var limits = StoreLimits()
        limits.valueBytesMax = configuration.valueBytesMax
        limits.memoryBytesMax = keyspace.memoryBytesMax * shardCount
        limits.isStrongByDefault = configuration.consistency == .strong
        limits.evicts = keyspace.eviction == .lru
        limits.quota = keyspace.quota
        limits.replyBytesMax = max(limits.replyBytesMax, 2 * limits.valueBytesMax)
        return limits
    }

    private static func move(_ limit: TestLimit, to value: Int, in settings: inout ShardSettings) {
        switch limit {
        case .idleTimeout: settings.idleTimeoutMs = UInt64(value)
        case .headerTimeout: settings.headerTimeoutMs = UInt64(value)
        case .bodyTimeout: settings.bodyTimeoutMs = UInt64(value)
        case .bodyBudget: settings.bodyBudgetBytes = value
        case .pipelineDepth: settings.pipelineDepthMax = UInt32(clamping: value)
        case .turnRequests: settings.turnRequestsMax = Int32(clamping: value)
        case .turnBytes: settings.turnBytesMax = Int32(clamping: value)
        // `Durability` reads this one.
        case .snapshotAfter: break
        // `OwnerNumbers` gets this one.
        case .forgetAfter: break
        }
    }

    func makeShardSettings() throws -> ShardSettings {
        var settings = ShardSettings()
        settings.limits.bodyBytesMax = UInt64(
            configuration.valueBytesMax + ShardSettings.bodyBytesBeyondValue)
        // One user's unfinished requests may take half of the budget.
        settings.bodyBudgetBytes = max(settings.bodyBudgetBytes, 2 * configuration.valueBytesMax)
        for (limit, value) in configuration.testLimits {
            Self.move(limit, to: value, in: &settings)
        }
        settings.connectionsMax = connectionsMax
        settings.testRoutes = configuration.testRoutes
        settings.testTurnNs = configuration.testTurnMs.map { UInt64($0) * 1_000_000 }
        settings.heartbeatMs = UInt64(configuration.heartbeatMs)
        settings.streamBufferBytes = configuration.streamBufferBytes
        settings.origins = CrossOrigins(configuration.corsOrigin)
        settings.listenerIsLoopback = listeners.main.address.isLoopback
        settings.respListenerIsLoopback = listeners.resp?.address.isLoopback ?? false
        // Beside a public listener, a proxy or a tunnel usually leads to this one.
        settings.operationsListenerIsLoopback =
            settings.listenerIsLoopback && listeners.operations?.address.isLoopback == true
        settings.hasOperationsListener = listeners.operations != nil
        settings.listenerPorts = listeners.ports
        settings.hasAdmin = configuration.adminPassword != nil
        settings.isLocalMode = listeners.areLoopback && !settings.hasAdmin
        settings.capacities = capacities
        settings.capacities.blockPoolBytes = min(
            capacities.blockPoolBytes, clientBytes / ShardSettings.poolsDivisor / shardCount)
        settings.refusalsMax = max(1, ShardSettings.refusalsOfNodeMax / shardCount)
        let scheme = certificates == nil ? "http" : "https"
        unsafe settings.nodeAddress = Self.makeImmortalCopy(of: "\"\(scheme)://\(info.address)\"")
        return settings
    }

    /// Also starts to read `--token-keys`.
    func makeAccountSettings(isLocalMode: Bool) throws -> AccountSettings {
        let file = cluster ?? (configuration.jwtSecret == nil ? bootstrap.alone : nil)
        let key =
            try file?.signingKey
            ?? SigningKey.load(configured: configuration.jwtSecret, directory: path)
        var accounts = AccountSettings(configuration, jwtKey: key)
        accounts.isLocalMode = isLocalMode
        if let source = configuration.tokenKeys {
            accounts.keys = try TokenKeys.start(
                source: source, log: log, revocations: accounts.shared.revocations)
        }
        return accounts
    }

    private static func chooseIOBackend(_ configuration: Configuration) throws(SystemError)
        -> IOProbe.Choice
    {
        let masked = configuration.ioMask.map(\.rawValue)
        var allowed = IOFeatures.all
        for known in IOFeatures.names where masked.contains(known.name) {
            allowed.remove(known.feature)
        }
        switch configuration.io {
        case .epoll: return .epoll(reason: "--io epoll")
        case .auto: return IOProbe.chooseDriver(allowed: allowed)
        case .uring:
            if case .uring(let features) = IOProbe.chooseDriver(allowed: allowed) {
                return .uring(features)
            }
            return .uring(try IOProbe.testUring(allowed))
        }
    }

    /// Each shard has an equal share of the memory: keys are spread evenly over them.
    private static func keyspaceSettings(
        _ configuration: Configuration, shardCount: Int, seed: UInt64
    ) throws(SystemError) -> Keyspace.Settings {
        var settings = Keyspace.Settings(seed: seed)
        settings.eviction = configuration.eviction == .lru ? .lru : .none
        settings.internalTables = ReservedTable.count
        if configuration.quotaKeys != nil || configuration.quotaBytes != nil {
            settings.quota = Quota(
                Quota.Amount(
                    keys: configuration.quotaKeys ?? .max, bytes: configuration.quotaBytes ?? .max))
        }
        let memory =
            configuration.memoryBytesMax
            ?? ShardMemory.bytesLeftOnMachine(shards: shardCount).map { $0 / 4 * 3 }
        guard let memory else { return settings }
        settings.memoryBytesMax = memory / shardCount
        // Reserve only a moderate surplus of address space, because that can be limited, too.
        settings.addressBytes = min(
            settings.addressBytes, max(1 << 30, 4 * settings.memoryBytesMax))
        guard settings.memoryBytesMax >= Configuration.memoryBytesOfShardMin else {
            throw SystemError(
                "--max-memory", ENOMEM,
                hint: "\(memory >> 20) MiB is too little for \(shardCount) shards: lower "
                    + "--shards, or give --max-memory at least "
                    + "\(Configuration.memoryBytesOfShardMin >> 20) MiB for each")
        }
        return settings
    }

    /// Copies text to memory that is never freed.
    private static func makeImmortalCopy(of text: String) -> UnsafeRawBufferPointer {
        let utf8 = Array(text.utf8)
        let bytes = UnsafeMutableRawBufferPointer.allocate(byteCount: utf8.count, alignment: 8)
        unsafe bytes.copyBytes(from: utf8)
        return UnsafeRawBufferPointer(bytes)
    }
}
