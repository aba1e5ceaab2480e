import Cluster
import Engine
import Machine
import Options
import Synchronization

/// Asks the other members whether their engines are healthy. The request goes to each node's own
/// port, because it matters only while this node's engine is sick or stopped.
final class EngineSurvey: Sendable {
    /// Shorter than the pause between stopping an engine and deleting its data. So the replies that
    /// allow the deletion were given after the stop.
    private static let validMs: UInt64 = 9000

    private let isRunning = Atomic(false)
    private let healthyUntilMs = Atomic<UInt64>(0)

    var areAllHealthy: Bool { Clock.monotonicMs() < healthyUntilMs.load(ordering: .relaxed) }

    /// Runs `areHealthy` on a thread of its own, because a member may take seconds to answer.
    func start(_ areHealthy: @escaping @Sendable () -> Bool) {
        guard !isRunning.exchange(true, ordering: .acquiring) else { return }
        let untilMs = Clock.monotonicMs() + Self.validMs
        do throws(SystemError) {
            _ = try Thread.start(name: "survey") { [self] in
                healthyUntilMs.store(areHealthy() ? untilMs : 0, ordering: .relaxed)
                isRunning.store(false, ordering: .releasing)
            }
        } catch {
            isRunning.store(false, ordering: .releasing)
        }
    }
}

/// Watches the engine, finds the cluster's leader, and helps to replace an engine whose data is
/// damaged.
final class EngineMonitor: ClusterPart {
    private static let everyMs: Int64 = 3000

    let core: MemberCore
    private let health: OwnHealth
    private let logWatch: LogWatch
    private let streams: EngineStreams
    private(set) var isHealthy = false
    private(set) var memoryBytes = 0
    /// The name of the leader's engine; empty: there is none.
    private(set) var leader = ""
    private(set) var leaderChanges: UInt64 = 0
    private var hasDiskSpace = true
    /// See `EngineSupervisor.Findings.isIncurable`.
    private var isIncurable = false
    /// The members have regrouped for this engine, and it has not been well since.
    private var hasCausedRecovery = false
    /// When the engine was last seen to be healthy, and to have stored a message of the strong log.
    private var storedMs: Int64?
    private var dueMs: Int64 = 0
    private var lastError: String?
    private var port: UInt16 = 0

    init(_ core: MemberCore, health: OwnHealth, logWatch: LogWatch, streams: EngineStreams) {
        self.core = core
        self.health = health
        self.logWatch = logWatch
        self.streams = streams
    }

    var isLeader: Bool { leader == local.membership[me]?.engineName }
    var needsRecovery: Bool { isIncurable && !hasCausedRecovery }
    /// The journals have reserved their space, so NATS may be the first to find the disk full.
    var isTooUnhealthyToRecover: Bool { health.cannotWrite || !hasDiskSpace || clock.isFar }

    /// Whether a majority could count on this node's engine.
    var isCurrent: Bool {
        guard engine.isConnected else { return false }
        guard engine.supervisor != nil else { return !logWatch.isStalled }
        return storedMs.map { nowMs - $0 <= LogWatch.stalledMsMax } ?? false
    }

    /// Unlike `isCurrent`, this gives an engine time after the node's start.
    var isStalled: Bool {
        engine.supervisor != nil
            && nowMs - max(clock.startedMs, storedMs ?? 0) > LogWatch.stalledMsMax
    }

    /// How many members' engines are current, including this one.
    var currentCount: Int {
        logWatch.reports.values.count(where: \.isEngineCurrent) + (isCurrent ? 1 : 0)
    }

    var logReport: LogReport {
        logWatch.makeReport(isUnhealthy: isTooUnhealthyToRecover, isEngineCurrent: isCurrent)
    }

    func didDestroyEngine() {
        leader = ""
        if isIncurable { hasCausedRecovery = true }
        isIncurable = false
    }

    /// Takes over what the supervisor's thread has found.
    func readStatus() {
        guard let status = engine.supervisor?.status else { return }
        isHealthy = status.findings.health.isHealthy
        storedMs = status.findings.storedMs.map(Int64.init)
        hasDiskSpace = status.findings.hasDiskSpace
        isIncurable = status.findings.isIncurable
        if isCurrent { hasCausedRecovery = false }
        memoryBytes = status.findings.health.memoryBytes
        recordLeader(status.findings.health.leader)
        if let name = status.removed { local.journal.didRemoveEngine(named: name) }
        if status.address.port != port { connect(to: status.address) }
    }

    private func connect(to address: EngineLink.Address) {
        port = address.port
        engine.connect(to: address)
    }

    /// Called once a second.
    func poll() {
        guard engine.isStarted else { return retryStart() }
        let status = engine.supervisor?.status
        if let status { connect(to: status.address) }
        guard nowMs >= dueMs else { return }
        // If the engine is not connected yet, check it again soon.
        if engine.isConnected { dueMs = nowMs + Self.everyMs }
        if let status { checkOwnEngine(status) } else { checkSharedEngines() }
    }

    /// The engine of a removed member counts for majorities until it is removed, too.
    func removeFormerEngines() {
        // Without a leader the request would hold up the supervisor for seconds.
        let names = local.file.formerEngines
        guard engine.isConnected, !leader.isEmpty, !names.contains(leader), let name = names.first
        else { return }
        engine.supervisor?.removePeerEngine(named: name)
    }

    /// The engine could not be started, as on a disk without space for its configuration.
    private func retryStart() {
        guard local.isMember, nowMs >= dueMs else { return }
        dueMs = nowMs + Self.everyMs
        engine.start()
    }

    private func checkOwnEngine(_ status: EngineThread.Status) {
        guard status.findings.health.isHealthy, !isStalled else { return surveyOtherEngines() }
        // A replaced engine has a new name, under which `CLUSTER FORGET` must remove it.
        var membership = local.membership
        if membership.renameEngine(of: me, to: status.nodeName) { engine.append(membership) }
    }

    private func surveyOtherEngines() {
        // If the engine runs but a member is silent, the cause may be a partition, not damaged
        // data.
        guard others.count >= 2, !engine.isConnected || roster.alive.count == others.count else {
            return
        }
        let members = others.map { origin in
            Address(local.address(of: origin)).map { MemberPort(member: $0, keys: host.keys) }
        }
        let purpose = "health \(local.file.clusterID)"
        engine.survey.start {
            members.allSatisfy { $0?.request("engine health", replyPurpose: purpose) == [1] }
        }
    }

    /// Shared engines do not belong to any node, so the oldest live member counts as the leader.
    private func checkSharedEngines() {
        isHealthy = engine.isConnected && streams.areProvisioned
        if !isHealthy, let error = engine.lastError, error != lastError {
            lastError = error
            log.warn("NATS", ("error", error))
        }
        let first = local.membership.members.first { roster.isAlive($0.origin) }
        recordLeader(engine.isConnected ? first?.engineName ?? "" : "")
    }

    private func recordLeader(_ name: String) {
        guard name != leader else { return }
        leader = name
        if !name.isEmpty { leaderChanges += 1 }
        let member = local.membership.members.first { $0.engineName == name }
        log.info("leader", ("addr", member?.address ?? "none"))
    }
}
