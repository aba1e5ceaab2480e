internal import CMachine
internal import Glibc
internal import Machine

/// Starts `nats-server` as a child of this process, watches it, and starts it again when it ends.
///
/// The child lives as long as the thread that called `start` or `supervise`, so all calls come from one
/// thread that lives as long as the node. The engine's files are in the folder `engine` of the
/// node's `--dir`.
public final class EngineSupervisor {
    public struct Settings: Sendable {
        public var binary: EngineBinary
        /// The node's `--dir`.
        public var directory: String
        /// The engine's permanent name in its cluster. A node with a new disk needs a new name.
        public var nodeName: String
        public var clusterID: String
        public var keys: ClusterKeys
        /// Where the other nodes' engines connect, `host:port`: the listen address and the
        /// advertised address.
        public var listen: String
        public var advertise: String
        /// The other engines, `host:port` as they advertise it.
        public var routes: [String]
        /// The engine's memory target: a goal for Go's garbage collector, not a limit.
        public var memoryBytes = 64 << 20
        /// At this size of its streams the engine refuses appends.
        public var storedBytesMax = 4 << 30
        /// The engine has no streams. See ``EngineTrial``.
        var isTrial = false

        public init(
            binary: EngineBinary, directory: String, nodeName: String, clusterID: String,
            keys: ClusterKeys, listen: String, advertise: String, routes: [String]
        ) {
            self.binary = binary
            self.directory = directory
            self.nodeName = nodeName
            self.clusterID = clusterID
            self.keys = keys
            self.listen = listen
            self.advertise = advertise
            self.routes = routes
        }
    }

    public struct Health: Equatable, Sendable {
        /// The engine answers, knows a leader, and its streams are up to date.
        public var isHealthy = false
        var hasReplied = false
        /// The reason if the engine is unhealthy.
        public var reason = ""
        /// The `nodeName` of the cluster's leader; empty while there is none.
        public var leader = ""
        public var memoryBytes = 0
        /// The last sequence in the engine's own copy of each stream.
        public var sequences: [String: UInt64] = [:]
        /// The engine has not stored a message of the strong log for `idleMs`.
        public var isIdle = false

        fileprivate static let filesGone = "its files were deleted"

        /// NATS has met a write that failed, or has lost its files, and only a restart helps.
        var hasGivenUp: Bool {
            ["JetStream not enabled", "write error", "no space left", Self.filesGone].contains {
                reason.contains($0)
            }
        }
    }

    /// What `supervise` has last found.
    public struct Findings: Sendable {
        public var health = Health()
        /// When the engine was last found healthy, with a new message of the strong log.
        public var storedMs: UInt64?
        public var hasDiskSpace = true
        /// Only empty engines on all members can help.
        public var isIncurable = false

        public init() {}
    }

    /// The strong log gets a message every second.
    public static let idleMs: UInt64 = 5000

    /// An engine that does not end by itself within this time is killed.
    private static let stopWaitMs = 8_000
    /// With less, NATS would soon give up again.
    private static let freeBytesMin: UInt = 1 << 20
    private static let restartMsMin: UInt64 = 500
    private static let restartMsMax: UInt64 = 30_000

    private var settings: Settings
    private var folder: String { settings.directory + "/engine" }
    private var child: Int32 = 0
    /// The signal that ended the last child; 0 if it exited by itself.
    private var fatalSignal: Int32 = 0
    private var startedMs: UInt64 = 0
    private var restartMs = restartMsMin
    private var admin: EngineAdminClient?
    private var repair: EngineRepair
    private var strongSequence: UInt64?

    public private(set) var findings = Findings()
    /// Names that this engine had before it was recreated. The other engines still count them as
    /// members.
    private var formerNames: [String] = []

    /// Where this node's ``EngineLink`` connects. It changes when the engine could not have its
    /// port and `supervise` gave it another.
    public private(set) var address: EngineLink.Address

    public init(_ settings: Settings) {
        self.settings = settings
        // A recreated engine keeps its new name. The file has that name in its first line, and the
        // former names after it.
        let lines = (try? FileBytes.read(settings.directory + "/engine/names")) ?? []
        var names = String(decoding: lines, as: UTF8.self).split(separator: "\n").map(String.init)
        if !names.isEmpty {
            self.settings.nodeName = names.removeFirst()
            formerNames = names
        }
        repair = EngineRepair(wasRecreated: !formerNames.isEmpty)
        address = EngineLink.Address(
            host: "127.0.0.1", port: 0, user: EngineConfiguration.user,
            password: settings.keys.accountPassword)
    }

    // MARK: Start and stop

    /// Returns as soon as the process runs; the link connects once it listens.
    public func start() throws(EngineFailure) {
        guard child == 0 else { return }
        makeFolders()
        terminateLeftoverProcess()
        do throws(SystemError) {
            // The port is released before the engine binds it. If another process takes it first,
            // the engine exits and `supervise` tries another port.
            let free = try Listener.listen(on: .resolve(host: "127.0.0.1", port: 0))
            address.port = free.address.port
        } catch {
            throw EngineFailure("there is no free loopback port for NATS", hint: error.description)
        }
        try writeConfiguration()
        try spawnProcess()
    }

    private func makeFolders() {
        for path in [settings.directory, folder] { _ = unsafe mkdir(path, 0o700) }
    }

    private func writeConfiguration() throws(EngineFailure) {
        let own: (certificate: [UInt8], key: [UInt8])
        own = try settings.keys.makeCertificate(
            names: EngineConfiguration.certificateNames(of: settings))
        try write(own.certificate, to: "node.pem")
        try write(own.key, to: "node.key")
        try write(settings.keys.authorityPEM, to: "authority.pem")
        let text = EngineConfiguration.render(settings, folder: folder, clientPort: address.port)
        try write(Array(text.utf8), to: "engine.conf")
    }

    private func spawnProcess() throws(EngineFailure) {
        let log = unsafe open(
            folder + "/engine.log", O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0o600)
        defer { close(log) }
        let environment = [
            "GOMEMLIMIT=\(settings.memoryBytes)", "GOGC=50", "GOMAXPROCS=\(processors)", "HOME=/",
        ]
        let id = EngineBinary.spawn(
            settings.binary.path, arguments: ["-c", folder + "/engine.conf"],
            environment: environment, output: log)
        guard id > 0 else {
            throw EngineFailure(
                "\(settings.binary.path) does not start: \(SystemError.message(for: errno))",
                hint: "give the path of nats-server with --engine")
        }
        child = id
        CPUQuota.trackChildCPUTime(pid: id)
        startedMs = Clock.monotonicMs()
        try write(Array("\(id)\n".utf8), to: "engine.pid")
    }

    /// One processor is enough for thousands of messages a second, and leaves the others to the
    /// shards.
    private var processors: Int { machine_allowed_cpus() >= 8 ? 2 : 1 }

    /// Ends the engine, and waits for it to exit. In a graceful stop it hands over its leaderships,
    /// which can take seconds.
    public func stop(isGraceful: Bool = true) {
        admin = nil
        startedMs = 0
        guard child > 0 else { return }
        if !isGraceful { kill(child, SIGKILL) }
        terminate(process: child) { isRunning == false }
        if child > 0 {
            var status: Int32 = 0
            unsafe waitpid(child, &status, 0)
            child = 0
        }
        _ = unsafe unlink(folder + "/engine.pid")
    }

    /// Asks a process to end, waits, and finally kills it.
    private func terminate(process id: Int32, isOver: () -> Bool) {
        kill(id, settings.isTrial ? SIGKILL : SIGTERM)
        for _ in 0..<(Self.stopWaitMs / 10) {
            if isOver() { return }
            usleep(10_000)
        }
        kill(id, SIGKILL)
    }

    /// Ends an engine left over from a killed node. It may still hold the port and the files.
    private func terminateLeftoverProcess() {
        guard let text = try? FileBytes.read(folder + "/engine.pid"),
            let id = Int32(String(decoding: text.prefix { $0 != 10 }, as: UTF8.self)), id > 1,
            isEngine(process: id)
        else { return }
        terminate(process: id) { !isEngine(process: id) }
        // A killed process holds its files until the kernel has finished cleaning it up.
        for _ in 0..<200 where isEngine(process: id) { usleep(10_000) }
    }

    /// Whether a process is our own engine, and not another that has reused its process id since.
    private func isEngine(process id: Int32) -> Bool {
        let line = (try? FileBytes.read("/proc/\(id)/cmdline")) ?? []
        let ours = Array((folder + "/engine.conf").utf8)
        return line.split(separator: 0).contains { Array($0) == ours }
    }

    /// The path of the engine's configuration, if the last start wrote it with other keys.
    public static func pathOfConfiguration(
        in directory: String, withOtherKeysThan keys: ClusterKeys
    ) -> String? {
        let path = directory + "/engine/engine.conf"
        return EngineConfiguration.hasOtherKeys((try? FileBytes.read(path)) ?? [], than: keys)
            ? path : nil
    }

    // MARK: Supervision

    public var isRunning: Bool {
        guard child > 0 else { return false }
        var status: Int32 = 0
        guard unsafe waitpid(child, &status, WNOHANG) != 0 else { return true }
        fatalSignal = status & 0x7f
        child = 0
        return false
    }

    /// Whether all former names of this engine have been removed from the cluster.
    var hasOneName: Bool { formerNames.isEmpty }

    /// The engine's name in the cluster. It differs from the configured name once the engine has
    /// been recreated.
    public var nodeName: String { settings.nodeName }

    /// Call about once a second. Restarts the engine if it has exited, and recreates it if its data
    /// is damaged. Returns a line for the log.
    ///
    /// - Parameter areOthersHealthy: there are at least two other members, and all report healthy
    ///   engines.
    public func supervise(areOthersHealthy: Bool = false) -> String? {
        let nowMs = Clock.monotonicMs()
        let hasDiskSpace = DiskUsage(of: settings.directory)?.freeBytes ?? .max >= Self.freeBytesMin
        // The failures on a full disk must not delay the next start.
        if hasDiskSpace, !findings.hasDiskSpace { restartMs = Self.restartMsMin }
        findings.hasDiskSpace = hasDiskSpace
        if startedMs > 0 || repair.isStopped,
            let line = checkAndRepair(areOthersHealthy: areOthersHealthy, nowMs: nowMs)
        {
            return line
        }
        guard startedMs > 0, !isRunning else { return nil }
        guard nowMs >= startedMs + restartMs else { return nil }
        // An engine that ran for a long time resets the restart backoff.
        restartMs =
            nowMs - startedMs > 2 * Self.restartMsMax
            ? Self.restartMsMin : min(2 * restartMs, Self.restartMsMax)
        let reason = exitReason
        do throws(EngineFailure) {
            try start()
            return "NATS exited and was restarted: \(reason)"
        } catch {
            startedMs = nowMs
            return "NATS exited and cannot be restarted: \(error)"
        }
    }

    private func checkAndRepair(areOthersHealthy: Bool, nowMs: UInt64) -> String? {
        var health = repair.isStopped ? Health() : queryHealth()
        recordStorageProgress(health, at: nowMs)
        health.isIdle = findings.storedMs.map { nowMs > $0 + Self.idleMs } ?? true
        findings.health = health
        if health.isHealthy, let former = formerNames.last,
            (try? removePeerEngine(named: former)) != nil
        {
            formerNames.removeLast()
            saveEngineNames()
        }
        let verdict = repair.chooseAction(
            health, areOthersHealthy: areOthersHealthy, hasDiskSpace: findings.hasDiskSpace,
            at: nowMs)
        findings.isIncurable = verdict == .incurable
        switch verdict {
        case .doNothing, .incurable: return nil
        case .restart:
            stop()
            return restart(logging: "NATS had stopped storing and was restarted: \(health.reason)")
        case .stop:
            stop()
            let reason = health.isHealthy ? "it stores nothing" : health.reason
            return "NATS is not healthy and was stopped: \(reason)"
        case .recreate:
            let base = nodeName.prefix { $0 != "+" }
            wipeData(newName: "\(base)+\(String(UInt32.random(in: 0 ... .max), radix: 36))")
            return restart(logging: "NATS gets its data from the other nodes, as \(nodeName)")
        case .resume: return restart(logging: "NATS was restarted: the other nodes need it")
        }
    }

    private func recordStorageProgress(_ health: Health, at nowMs: UInt64) {
        let sequence = health.sequences[StreamName.qualified("S", prefix: settings.clusterID + ".")]
        let hasGrown = sequence ?? 0 > strongSequence ?? .max
        strongSequence = sequence ?? strongSequence
        // In a large cluster, only some engines have a copy.
        let needsNoCopy = sequence == nil && settings.routes.count >= EngineLink.replicasMax
        if health.isHealthy, hasGrown || needsNoCopy { findings.storedMs = nowMs }
    }

    private func restart(logging line: String) -> String {
        findings.health = Health()
        // What it stored may be gone, so it counts as a copy only once it stores again.
        findings.storedMs = nil
        do throws(EngineFailure) {
            try start()
            return line
        } catch {
            startedMs = Clock.monotonicMs()
            return "NATS cannot be restarted: \(error)"
        }
    }

    /// The signal that killed the engine, or else its last logged error without the timestamp and
    /// the process id.
    private var exitReason: String {
        if fatalSignal == SIGKILL { return "it was killed by SIGKILL, perhaps for lack of memory" }
        if fatalSignal != 0 { return "it was killed by signal \(fatalSignal)" }
        let text = String(
            decoding: ((try? FileBytes.read(folder + "/engine.log")) ?? []).suffix(16_384),
            as: UTF8.self)
        let lines = text.split(separator: "\n")
        let line = lines.last { $0.contains("[FTL]") || $0.contains("[ERR]") } ?? lines.last ?? ""
        return String(line.split(separator: "] ").last ?? "no reason in \(folder)/engine.log")
    }

    /// Sets the addresses of the other members' engines. A running engine connects to them at once.
    /// `advertise` is this engine's own address.
    public func setRoutes(_ routes: [String], advertise: String) {
        guard routes != settings.routes || advertise != settings.advertise else { return }
        settings.advertise = advertise
        settings.routes = routes
        guard isRunning, (try? writeConfiguration()) != nil else { return }
        kill(child, SIGHUP)
    }

    /// Asks the engine for its health over loopback. This usually takes a millisecond, and at most
    /// a third of a second.
    public func queryHealth() -> Health {
        var health = Health()
        guard isRunning else {
            health.reason = "it is not running"
            return health
        }
        let memory = (try? FileBytes.read("/proc/\(child)/statm")).flatMap {
            Int(String(decoding: $0, as: UTF8.self).split(separator: " ").dropFirst().first ?? "")
        }
        health.memoryBytes = (memory ?? 0) * Int(getpagesize())
        do throws(EngineFailure) {
            let admin = try ensureAdminClient()
            try admin.readHealth(into: &health)
            health.hasReplied = true
            // NATS would go on writing to the files that it has open.
            if !health.sequences.isEmpty, !FileBytes.exists(folder + "/streams/jetstream") {
                (health.isHealthy, health.reason) = (false, Health.filesGone)
            }
        } catch {
            self.admin = nil
            health.isHealthy = false
            health.reason = error.description
        }
        return health
    }

    private func ensureAdminClient() throws(EngineFailure) -> EngineAdminClient {
        if let admin { return admin }
        var own = address
        own.user = EngineConfiguration.systemUser
        own.password = settings.keys.systemPassword
        let opened = try EngineAdminClient(own)
        admin = opened
        return opened
    }

    /// Removes an engine that is gone for good, so that it no longer counts for majorities. The
    /// call may need a retry: the engine refuses while it has no leader, or while it considers the
    /// other engine alive.
    public func removePeerEngine(named nodeName: String) throws(EngineFailure) {
        do throws(EngineFailure) {
            try ensureAdminClient().removeServer(named: nodeName)
        } catch {
            admin = nil
            throw error
        }
    }

    /// Deletes all of the engine's data. Call after `stop`, when the data is damaged.
    /// To rejoin the same cluster, the engine needs a new name, because the others
    /// still rely on promises made under the old one. `supervise` removes the old name.
    public func wipeData(newName: String) {
        guard !isRunning else { return }
        // Save the new name first. After a power cut, the engine must not vote under the old one.
        formerNames.append(nodeName)
        settings.nodeName = newName
        makeFolders()
        guard saveEngineNames() else {
            settings.nodeName = formerNames.removeLast()
            return
        }
        FileBytes.removeAll(below: folder + "/streams")
    }

    /// Deletes the files of an engine that does not run.
    public static func wipeData(directory: String) {
        FileBytes.removeAll(below: directory + "/engine")
    }

    /// Saves the engine's current and former names. False: they may not be on the disk.
    @discardableResult
    private func saveEngineNames() -> Bool {
        let lines = ([nodeName] + formerNames).joined(separator: "\n")
        return (try? FileBytes.replace(folder + "/names", with: Array(lines.utf8))) != nil
    }

    private func write(_ bytes: [UInt8], to name: String) throws(EngineFailure) {
        let path = "\(folder)/\(name)"
        do throws(SystemError) { try FileBytes.replace(path, with: bytes, syncs: false) } catch {
            throw EngineFailure("cannot write \(path)", hint: SystemError.message(for: error.code))
        }
    }
}
