import Cluster
import Engine
import Machine
import Synchronization

/// The trial engine of a single node, which a joining node must reach first. It has its own thread.
final class FounderTrialEngine: Sendable {
    /// How long the engine waits for a node that has asked to meet it.
    private static let timeoutMs: UInt64 = 20_000

    let clusterID = JoinMessages.uniqueName()
    private let failure = Guarded<String?>(nil)
    private let endMs = Atomic<UInt64>(0)
    private let running = Atomic(false)

    var isRunning: Bool { running.load(ordering: .acquiring) }

    func takeFailure() -> String? { failure.withLock { $0.take() } }
    func stop() { endMs.store(0, ordering: .relaxed) }

    /// Starts the engine, or lets it run longer.
    func startOrExtend(path: String?, settings: ClusterSettings, keys: ClusterKeys) {
        endMs.store(Clock.monotonicMs() + Self.timeoutMs, ordering: .relaxed)
        guard !running.exchange(true, ordering: .acquiring) else { return }
        do throws(SystemError) {
            _ = try Thread.start(name: "trial") { [self] in
                sendHeartbeats(path: path, settings: settings, keys: keys)
                running.store(false, ordering: .releasing)
            }
        } catch {
            failure.withLock { $0 = "\(error)" }
            running.store(false, ordering: .releasing)
        }
    }

    private func sendHeartbeats(path: String?, settings: ClusterSettings, keys: ClusterKeys) {
        do throws(EngineFailure) {
            let trial = try EngineTrial(
                path: path, directory: settings.directory, clusterID: clusterID, keys: keys,
                listen: settings.engineListen, advertise: settings.engineAddress, routes: [])
            while Clock.monotonicMs() < endMs.load(ordering: .relaxed) {
                trial.sendHeartbeat(as: 1)
                _ = trial.pollHeartbeatSenders(timeoutMs: 50)
            }
        } catch {
            failure.withLock { $0 = "\(error)" }
        }
    }
}

/// How a single node becomes a cluster, and a member becomes a single node.
final class Founding: ClusterPart {
    let core: MemberCore
    private let participation: Participation
    private let syncs: Syncs
    private let catchUp: CatchUp
    private let moves: Moves
    private let problems: ClusterProblems
    private let trial = FounderTrialEngine()
    /// The settings from before the founding, until this node has seen the second member.
    private var before: ClusterSettings?
    /// Set once the node is a single node again. A fresh `ClusterThread` goes on with them.
    private(set) var settingsAsSingleNode: ClusterSettings?

    init(
        _ core: MemberCore, participation: Participation, syncs: Syncs, catchUp: CatchUp,
        moves: Moves, problems: ClusterProblems
    ) {
        self.core = core
        self.participation = participation
        self.syncs = syncs
        self.catchUp = catchUp
        self.moves = moves
        self.problems = problems
    }

    /// Creates a cluster of two nodes for the first join. No other member exists that must agree.
    func foundCluster(with request: JoinRequest, admit: (Membership.Member) -> JoinReply)
        -> JoinReply
    {
        do throws(EngineFailure) {
            try settings.engine.requireUsableEngine(directory: settings.directory)
        } catch {
            return .refused("\(settings.address) cannot: \(error)")
        }
        let founder = settings.forFounder(at: request.call.host)
        var me = Membership.Member(
            origin: 1, nodeID: founder.nodeID, address: founder.address,
            engineAddress: founder.engineAddress, engineName: JoinMessages.uniqueName())
        if case .own(let path) = settings.engine {
            if let failure = trial.takeFailure() {
                return .refused("\(founder.address) cannot: \(failure)")
            }
            guard request.met.contains(me.engineAddress) else {
                trial.startOrExtend(path: path, settings: founder, keys: host.keys)
                return .meet(clusterID: trial.clusterID, [me])
            }
            trial.stop()
            if trial.isRunning { return .wait("the NATS servers have met") }
        }
        // The former members must still recognize this node, to learn of their removal.
        me.origin = settings.alone?.origin ?? me.origin
        var membership = settings.alone?.membership ?? Membership()
        membership.members = [me]
        membership.number += 1
        guard let new = membership.add(request.member, at: wallMs) else { return .clusterIsFull }
        let file = ClusterFile(
            founding: makeClusterID(for: membership), as: me.origin, membership: membership,
            settings)
        EngineSupervisor.wipeData(directory: settings.directory)
        before = settings
        host.becomeFounder(at: request.call.host)
        local.replaceJournal(with: file)
        catchUp.didFoundCluster()
        participation.begin()
        return admit(new)
    }

    private func makeClusterID(for membership: Membership) -> String {
        let id = JoinMessages.uniqueName()
        if let alone = settings.alone {
            return ClusterID(alone.clusterID).next(for: membership, tag: id)
        }
        guard let lineage = settings.lineage else { return id }
        return ClusterID.first(lineage: lineage, tag: id.prefix(LineageFile.digits))
    }

    /// A second member has come, so the cluster stays.
    func confirm() { before = nil }

    /// False: the founding is confirmed, or this node was not the founder.
    func undoIfUnconfirmed() -> Bool {
        guard let before else { return false }
        if let alone = before.alone {
            guard syncs.saveAndWait(alone) else { return true }
        } else {
            syncs.abandonSaves()
            ClusterFile.remove(in: settings.directory)
        }
        becomeSingleNode(with: before)
        return true
    }

    /// `CLUSTER FORGET id FORCE` has left only this node.
    func continueAsLastSurvivor() {
        let file = local.file.withoutOtherMembers(at: wallMs)
        shards.flush()
        guard syncs.saveAndWait(file) else { return }
        becomeSingleNode(with: settings.forLastSurvivor(with: file))
        log.warn("nodes removed by force", ("left", 1))
    }

    private func becomeSingleNode(with single: ClusterSettings) {
        for case .membership(_, let request?, _) in engine.requests.values {
            request.send(.wait("the cluster has ended"), through: host)
        }
        participation.endMembership()
        EngineSupervisor.wipeData(directory: settings.directory)
        problems.report(nil)
        exchange.view.withLock { $0 = nil }
        if local.file.isNew || shards.isClosed { shards.open(after: local.file.reserved) }
        if moves.mapView != nil { exchange.sendToAllShards(.placement(nil)) }
        exchange.sendToAllShards(.alone)
        exchange.sendToAllShards(.topology)
        settingsAsSingleNode = single
        log.info("single node")
    }
}
