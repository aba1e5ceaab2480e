import Cluster
import Glibc
import Machine
import Synchronization

/// Begins and ends this node's part in its cluster, and restarts the other parts with it.
final class Participation: ClusterPart {
    enum Departure: String {
        case copy = "this directory is an outdated copy of a node's data"
        case removed = "removed from the cluster"
    }

    private static let lingerMs: Int64 = 2000

    let core: MemberCore
    private let syncs: Syncs
    private let leases: Leases
    private let catchUp: CatchUp
    private let strong: StrongLog
    private let serving: Serving
    private let flows: Flows
    private let streams: EngineStreams
    /// Why this node may not act as a member: it is starting, is an unconfirmed copy, or was removed.
    private(set) var block: WriteBlock?
    /// Set until the node takes part: the deadline of its first roll calls.
    private(set) var firstCallsEndMs: Int64?
    /// During shutdown, the deadline for the last changes to reach the engine.
    private var endMs: Int64?

    init(
        _ core: MemberCore, syncs: Syncs, leases: Leases, catchUp: CatchUp, strong: StrongLog,
        serving: Serving, flows: Flows, streams: EngineStreams
    ) {
        self.core = core
        self.syncs = syncs
        self.leases = leases
        self.catchUp = catchUp
        self.strong = strong
        self.serving = serving
        self.flows = flows
        self.streams = streams
    }

    /// Identifies the directory's lock file. See `ClusterFile.lock`.
    var lockIdentity: String { fileIdentity(at: settings.directory + "/lock") ?? "" }

    // MARK: Beginning

    func awaitRollCalls(untilMs: Int64) {
        block = .starting
        firstCallsEndMs = untilMs
    }

    /// The node does not take part yet. False: it waited for this reason already.
    @discardableResult
    func wait(because reason: WriteBlock) -> Bool { Swift.exchange(&block, with: reason) != reason }

    /// Starts taking part in the cluster recorded in the journal.
    func begin() {
        firstCallsEndMs = nil
        local.journal.recordLock(lockIdentity)
        block = nil
        leases.beginMembership()
        serving.beginMembership()
        flows.beginMembership()
        shards.closeIfNew()
        if shards.isClosed { streams.awaitReplicas() }
        startEpochAndEngine()
    }

    /// The operator removes members by force, perhaps while this node still waits for them. The
    /// engine may have strong writes that the shards lack, so it has to run. False: the node has
    /// no cluster.
    func prepareForcedRemoval() -> Bool {
        guard me > 0, block != .removed else { return false }
        if !local.isMember {
            begin()
            block = block ?? .unconfirmed
        }
        return true
    }

    /// Starts an empty engine under a new cluster id. See `Regrouping`.
    func rebuild(
        as membership: Membership, clusterID: String, for regrouping: Regrouping,
        monitor: EngineMonitor
    ) {
        shards.flush()
        engine.destroy()
        let removesMembers = local.membership.origins.contains { membership[$0] == nil }
        let file = local.file.regrouped(as: membership, clusterID: clusterID)
        guard syncs.saveAndWait(file) else { return }
        local.replaceJournal(with: file)
        regrouping.didRebuild()
        walks.endAll()
        exchange.sendToAllShards(.verdict(isCommitted: false))
        for case .membership(_, let join?, _) in engine.requests.values {
            join.send(.wait("the cluster is rebuilding the data of NATS"), through: host)
        }
        engine.forgetRequests()
        incomingCopy.cancel()
        streams.didDestroyEngine()
        monitor.didDestroyEngine()
        roster.keepOnly(membership.origins)
        core.updateClocks()
        clock.markStart()
        if removesMembers {
            log.warn("nodes removed by force", ("left", membership.members.count))
        }
        startEpochAndEngine()
    }

    private func startEpochAndEngine() {
        guard syncs.saveAndBeginEpoch() else { return terminateProcess() }
        shards.restart()
        strong.restart()
        roster.restart()
        leases.awaitAllChains()
        catchUp.restart()
        leases.beginGracePeriod()
        exchange.sendToAllShards(
            .share(origin: me, after: local.file.reserved, isNew: shards.isClosed))
        engine.start()
        log.info(
            "cluster", ("id", local.file.clusterID), ("origin", Int(me)),
            ("nodes", local.membership.members.map(\.address).joined(separator: ",")))
    }

    // MARK: Ending

    var isStopping: Bool { endMs != nil }

    var hasEnded: Bool {
        guard let endMs else { return false }
        return nowMs >= endMs || !engine.isConnected || local.replica?.unstored.isEmpty != false
    }

    func beginStopping() { endMs = nowMs + Self.lingerMs }

    /// The shards have already stopped, so all their changes are on the disk.
    func sayFarewell() {
        guard local.isMember else { return }
        serving.didStopPublishing()
        for origin in others {
            serving.sendReport(to: origin)
            chain.send(.farewell, to: origin)
        }
        // Let the engine forward the farewell messages before it is stopped.
        _ = engine.waitForEvents(timeoutMs: 0, alsoReadable: -1)
        usleep(50_000)
        // Remote changes since the last sync are no longer merged. The engine still stores them.
        syncs.saveAndWait(local.journal.latest.ending(at: local.ownReplica.end))
    }

    /// Stops this node for good, because no member would accept its writes.
    func leave(_ reason: Departure, member: String? = nil) {
        let living = others.first(where: roster.isAlive) ?? others.first
        let address = member ?? living.map(local.address) ?? "JOIN"
        let cure =
            "to join again, start the node with an empty --dir and another node's address: "
            + "needletail \(settings.address) \(address) --dir EMPTY"
        log.error("\(reason.rawValue)", ("hint", cure))
        syncs.saveAndWait(local.journal.latest.refusingToStart("\(reason.rawValue); \(cure)"))
        terminateProcess()
    }

    /// Ends the process with the status 1.
    func terminateProcess() {
        block = .removed
        firstCallsEndMs = nil
        exchange.isRemoved.store(true, ordering: .sequentiallyConsistent)
        kill(getpid(), SIGTERM)
        endMembership()
    }

    func endMembership() {
        syncs.forgetPendingSaves()
        local.endMembership()
        engine.stop()
    }
}
