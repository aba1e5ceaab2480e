import Cluster
import Engine
import Glibc
import Keyspace
import Machine
import Synchronization

/// The trial engine of a single node, which a joining node must reach first. It has its own thread.
final class FounderTrialEngine: Sendable {
    /// How long the engine waits for a node that has asked to meet it.
    private static let timeoutMs: UInt64 = 20_000

    let clusterID = JoinMessages.uniqueName()
    let failure = Guarded<String?>(nil)
    private let endMs = Atomic<UInt64>(0)
    private let running = Atomic(false)

    var isRunning: Bool { running.load(ordering: .acquiring) }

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

/// The state of joins through this node, and of its return to a single node.
struct Admissions {
    let trial = FounderTrialEngine()
    /// New members that have sent nothing yet, each with its deadline.
    var awaited: [Origin: Int64] = [:]
    /// The settings from before the founding, until this node has seen the second member.
    var before: ClusterSettings?
    /// `CLUSTER FORGET id FORCE` has left only this node.
    var isLastSurvivor = false
    /// The node is a single node again. A fresh `ClusterThread` replaces this one.
    var isOver = false
}

/// How a single node becomes a cluster, and a member becomes a single node.
extension ClusterThread {
    static let firstMessageTimeoutMs: Int64 = 30_000

    /// Creates a cluster of two nodes for the first join. No other member exists that must agree.
    func foundCluster(with request: JoinRequest) {
        do throws(EngineFailure) {
            try settings.engine.requireUsableEngine(directory: settings.directory)
        } catch {
            return sendJoinReply(to: request, .refused("\(settings.address) cannot: \(error)"))
        }
        var founder = settings
        founder.address = ClusterBootstrap.replacingWildcard(
            in: settings.address, with: request.call.host)
        founder.engineAddress = ClusterBootstrap.replacingWildcard(
            in: settings.engineAddress, with: request.call.host)
        var me = Membership.Member(
            origin: 1, nodeID: founder.nodeID, address: founder.address,
            engineAddress: founder.engineAddress, engineName: JoinMessages.uniqueName())
        if case .own(let path) = settings.engine {
            let trial = admissions.trial
            if let failure = trial.failure.withLock({ $0.take() }) {
                return sendJoinReply(to: request, .refused("\(founder.address) cannot: \(failure)"))
            }
            guard request.met.contains(me.engineAddress) else {
                trial.startOrExtend(path: path, settings: founder, keys: keys)
                return sendJoinReply(to: request, .meet(clusterID: trial.clusterID, [me]))
            }
            trial.stop()
            if trial.isRunning { return sendJoinReply(to: request, .wait("the engines have met")) }
        }
        var file = ClusterFile()
        file.signingKey = settings.signingKey
        file.rules = settings.rules()
        if let alone = settings.alone {
            // The former members must still recognize this node, to learn of their removal.
            me.origin = alone.origin
            file.membership = alone.membership
            file.reserved = alone.reserved
        }
        file.origin = me.origin
        file.membership.members = [me]
        file.membership.number += 1
        guard let new = file.membership.add(request.member, at: wallMs) else {
            return sendJoinReply(
                to: request, .refused("the cluster has reached its limit of 255 nodes"))
        }
        let id = JoinMessages.uniqueName()
        if let alone = settings.alone {
            file.clusterID = ClusterID(alone.clusterID).next(for: file.membership, tag: id)
        } else if let lineage = settings.lineage {
            file.clusterID = ClusterID.first(lineage: lineage, tag: id.prefix(LineageFile.digits))
        } else {
            file.clusterID = id
        }
        EngineSupervisor.wipeData(directory: settings.directory)
        admissions.before = settings
        settings = founder
        settings.alone = nil
        journal = ReplicaJournal(file, shards: exchange.shardCount)
        catchUp = .done
        beginParticipating()
        admit(new, for: request)
    }

    /// Called at the end of a turn, because the turn must not go on once the node is alone.
    func pollAdmissions() {
        if admissions.isLastSurvivor { return continueAsLastSurvivor() }
        guard replica != nil else { return }
        for (origin, dueMs) in admissions.awaited {
            guard lastSeen[origin] == nil, let member = journal.next.membership[origin] else {
                admissions.awaited[origin] = nil
                admissions.before = nil
                continue
            }
            guard nowMs >= dueMs else { continue }
            admissions.awaited[origin] = nil
            log.warn(
                "join undone", ("addr", member.address),
                ("hint", "its NATS server at \(member.engineAddress) never answered"))
            if let before = admissions.before { return undoFounding(before) }
            forgotten.append((origin, isForced: false))
        }
    }

    private func undoFounding(_ before: ClusterSettings) {
        if let alone = before.alone {
            guard saveAndWait(alone) else { return }
        } else {
            abandonSaves()
            _ = unsafe unlink(settings.directory + "/" + ClusterFile.name)
        }
        settings = before
        becomeSingleNode()
    }

    private func continueAsLastSurvivor() {
        admissions.isLastSurvivor = false
        var file = journal.next
        for origin in others { file.membership.remove(origin, at: wallMs) }
        file.clusterID = ClusterID(file.clusterID).next(for: file.membership, tag: "\(file.origin)")
        file.cursors = [:]
        file.isAlone = true
        file.inventory = nil
        flushToShards()
        guard saveAndWait(file) else { return }
        settings.alone = file
        becomeSingleNode()
        log.warn("members removed by force", ("left", 1))
    }

    private func becomeSingleNode() {
        for case .membership(_, let request?, _) in engineRequests.values {
            sendJoinReply(to: request, .wait("the cluster has ended"))
        }
        stopEngine()
        EngineSupervisor.wipeData(directory: settings.directory)
        reportProblems(nil)
        exchange.view.withLock { $0 = nil }
        if journal.next.isNew || isClosed {
            exchange.sendToAllShards(.open(after: journal.next.reserved))
        }
        if moves.mapView != nil { exchange.sendToAllShards(.placement(nil)) }
        exchange.sendToAllShards(.alone)
        membershipBlock = nil
        exchange.sendToAllShards(.topology)
        admissions.isOver = true
        log.info("single node")
    }
}
