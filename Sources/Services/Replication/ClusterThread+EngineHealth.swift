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

/// The result of the last health check of this node's engine.
public struct EngineWatch: Sendable {
    public var isHealthy = false
    public var memoryBytes = 0
    public var leaderChanges: UInt64 = 0
    public var earlyElections: UInt64 = 0
    var hasDiskSpace = true
    /// See `EngineSupervisor.Findings.isIncurable`.
    var isIncurable = false
    /// The members have regrouped for this engine, and it has not been well since.
    var hasCausedRecovery = false
    /// When the engine was last seen to be healthy, and to have stored a message of the strong log.
    fileprivate var storedMs: Int64?
    fileprivate var dueMs: Int64 = 0
    fileprivate var lastError: String?
    fileprivate var port: UInt16 = 0
}

/// Watches the engine, finds the cluster's leader, and replaces an engine whose data is damaged.
extension ClusterThread {
    private static let watchEveryMs: Int64 = 3000

    var isLeader: Bool { leader == journal.next.membership[journal.next.origin]?.engineName }

    /// Whether a majority could count on this node's engine.
    var isEngineCurrent: Bool {
        guard isConnected else { return false }
        guard supervisor != nil else { return !isLogStalled }
        return watch.storedMs.map { nowMs - $0 <= Self.stalledMs } ?? false
    }

    /// Unlike `isEngineCurrent`, this gives an engine time after the node's start.
    var isEngineStalled: Bool {
        supervisor != nil && nowMs - max(startedMs, watch.storedMs ?? 0) > Self.stalledMs
    }

    /// Takes over what the supervisor's thread has found.
    func readEngineStatus() {
        guard let status = supervisor?.status else { return }
        watch.isHealthy = status.findings.health.isHealthy
        watch.storedMs = status.findings.storedMs.map(Int64.init)
        watch.hasDiskSpace = status.findings.hasDiskSpace
        watch.isIncurable = status.findings.isIncurable
        if isEngineCurrent { watch.hasCausedRecovery = false }
        watch.memoryBytes = status.findings.health.memoryBytes
        recordLeader(status.findings.health.leader)
        journal.next.formerEngines.removeAll { $0 == status.removed }
        if status.address.port != watch.port { connect(to: status.address) }
    }

    private func connect(to address: EngineLink.Address) {
        watch.port = address.port
        link?.setAddresses([address])
        elections?.link.setAddress(address)
    }

    /// Called once a second.
    func pollEngine() {
        guard let link else { return retryEngineStart() }
        let status = supervisor?.status
        if let status { connect(to: status.address) }
        guard nowMs >= watch.dueMs else { return }
        // If the engine is not connected yet, check it again soon.
        if isConnected { watch.dueMs = nowMs + Self.watchEveryMs }
        if let status { checkOwnEngine(status) } else { checkSharedEngines(link) }
    }

    /// The engine could not be started, as on a disk without space for its configuration.
    private func retryEngineStart() {
        guard replica != nil, nowMs >= watch.dueMs else { return }
        watch.dueMs = nowMs + Self.watchEveryMs
        startEngine()
    }

    private func checkOwnEngine(_ status: EngineThread.Status) {
        guard status.findings.health.isHealthy, !isEngineStalled else {
            return surveyOtherEngines()
        }
        // A replaced engine has a new name, under which `CLUSTER FORGET` must remove it.
        var membership = journal.next.membership
        if membership.renameEngine(of: journal.next.origin, to: status.nodeName) {
            appendMembership(membership, for: nil)
        }
    }

    private func surveyOtherEngines() {
        // If the engine runs but a member is silent, the cause may be a partition, not damaged
        // data.
        guard others.count >= 2, !isConnected || alive.count == others.count else { return }
        let members = others.map { origin in
            journal.next.membership[origin].flatMap { Address($0.address) }.map {
                MemberPort(member: $0, keys: keys)
            }
        }
        let purpose = "health \(journal.next.clusterID)"
        survey.start {
            members.allSatisfy { $0?.request("engine health", replyPurpose: purpose) == [1] }
        }
    }

    /// Shared engines do not belong to any node, so the oldest live member counts as the leader.
    private func checkSharedEngines(_ link: EngineLink) {
        watch.isHealthy = isConnected && provisionedFor > 0
        if !watch.isHealthy, let error = link.lastError, error != watch.lastError {
            watch.lastError = error
            log.warn("engine", ("error", error))
        }
        let first = journal.next.membership.members.first { members.isAlive($0.origin, at: nowMs) }
        recordLeader(isConnected ? first?.engineName ?? "" : "")
    }

    private func recordLeader(_ name: String) {
        guard name != leader else { return }
        leader = name
        if !name.isEmpty { watch.leaderChanges += 1 }
        let member = journal.next.membership.members.first { $0.engineName == name }
        log.info("leader", ("addr", member?.address ?? "none"))
    }
}
