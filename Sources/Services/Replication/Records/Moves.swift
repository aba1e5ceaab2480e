import Cluster
import Machine
import Options

/// Hosts the rules of spread tables: `Planner` makes maps, the strong log agrees on them, and
/// `Replica` says what this node has to copy and to sweep.
final class Moves: ClusterPart {
    private static let planEveryMs: Int64 = 100
    private static let announceEveryMs: Int64 = 1000
    /// How long a member's announcement counts.
    private static let announcementMs: Int64 = 5000
    /// How long a table counts as empty after it was found so.
    private static let emptyForMs: Int64 = 1000

    let core: MemberCore
    private let health: OwnHealth
    private let leases: Leases
    private let catchUp: CatchUp

    /// What the shards were last told.
    private(set) var mapView: MapView?
    /// The zone of each member that can work with a map, and when it last said so.
    private(set) var announced: [Origin: (zone: String, atMs: Int64)] = [:]
    private var reports: [Origin: Report] = [:]
    private var reportDueMs: Int64 = 0
    private var silentSinceMs: [Origin: Int64] = [:]

    private var planDueMs: Int64 = 0
    private(set) var pace = MapPace()
    /// The last step of the planner, and the number of the map that it was made for.
    private var plan: (planner: Planner, number: UInt64?, next: Placement?)?
    /// This node has a map to propose.
    private(set) var wantsRound = false
    /// Weights from `CLUSTER RESHARD` that the map does not have yet.
    private var weights: [Origin: Int] = [:]
    /// The members that were dead at `CLUSTER RESHARD`, until they return or have lost their groups.
    private var givenUp: Set<Origin> = []
    /// When tables that should no longer be spread were found empty.
    private var emptyMs: [[UInt8]: Int64] = [:]
    private var emptyDueMs: Int64 = 0
    private var repeatDueMs: Int64 = 0

    init(_ core: MemberCore, health: OwnHealth, leases: Leases, catchUp: CatchUp) {
        self.core = core
        self.health = health
        self.leases = leases
        self.catchUp = catchUp
        mapView = core.exchange.view.withLock { $0?.mapView }
    }

    /// Once a turn.
    func advance() {
        local.collectLeftovers()
        if local.map != nil {
            if health.isDiskFull { refuseGains() }
            for move in local.advanceMoves(living: roster.living, reports: reports) {
                execute(move)
            }
            publishMapView()
        }
        guard nowMs >= planDueMs else { return }
        planDueMs = nowMs + Self.planEveryMs
        let files = exchange.files.withLock { $0 }
        if files?.lacksSpace == true, let mapView, local.ownReplica.report?.isFull == false,
            mapView.map.groups.contains(where: { $0.roles[mapView.me] == .gains })
        {
            reportOutOfSpace()
        }
        var report = leases.isLeavingGroups ? reports[me] : local.ownReplica.report
        report?.files = files?.counts
        // The last count may be from the time when this node was away.
        if catchUp.isReturning { report?.files?.reachable = nil }
        sendStatus(report)
        wantsRound = false
        guard needsMap else { return }
        updateSilentMembers()
        checkTablesToStopSpreading()
        wantsRound = planNextMap() != nil || mustRepeatMap
    }

    private func execute(_ move: Move) {
        switch move {
        case .copy(let request, let origin): incomingCopy.request(request, from: origin)
        case .sweep(let groups, let stamp):
            shards.flush()
            publishMapView()
            walks.start(.sweep(isClean: true), scope: .sweep(groups, upTo: stamp))
        case .sync: clock.hurry(.sync)
        }
    }

    /// The node has no space for the groups that it is copying.
    func refuseGains() { if incomingCopy.isGain { reportOutOfSpace() } }

    private func reportOutOfSpace() {
        if incomingCopy.isGain { incomingCopy.cancel() }
        local.refuseGains()
        log.warn(
            "no room for more groups",
            ("hint", "raise --max-memory, free disk space, or add a node"))
    }

    func forget(_ origin: Origin) {
        announced[origin] = nil
        reports[origin] = nil
        silentSinceMs[origin] = nil
        weights[origin] = nil
        givenUp.remove(origin)
    }

    // MARK: The map

    private var needsMap: Bool {
        let count = others.count + 1
        return local.map != nil
            || settings.options().replicas.replicaCount(forMembers: count) < count
    }

    /// Gives the replica the maps that the strong log has brought.
    func adoptPendingMaps() {
        let maps = local.journal.takeMaps()
        guard !maps.isEmpty else { return }
        let old = local.map
        for map in maps { local.adopt(map) }
        // A node that catches up reads old maps.
        if !catchUp.wasAway, let old, let map = local.map, map.number > old.number {
            pace.recordChange(to: map, from: old, at: nowMs)
        }
        planDueMs = 0
        wantsRound = false
        publishMapView()
    }

    /// Tells the shards of a new map, or that a member has died, returned or changed its readiness.
    func publishMapView() {
        guard let map = local.map else { return }
        let isNew = map.number != mapView?.map.number
        let (reachable, notReady) = (catchUp.reachable, catchUp.notReady)
        guard isNew || reachable != mapView?.living || notReady != mapView?.notReady else { return }
        let view = MapView(map, me: me, living: reachable, notReady: notReady)
        mapView = view
        shards.flush()
        exchange.view.withLock { $0?.show(view) }
        exchange.sendToAllShards(.placement(view))
        guard isNew else { return }
        log.info(
            "map", ("number", Int(map.number)), ("held", view.served.count),
            ("moving", map.unsettled))
    }

    // MARK: Reports

    /// The first map waits until every member has announced itself.
    private var awaitsMembers: Bool {
        local.map == nil
            && others.contains { nowMs - (announced[$0]?.atMs ?? .min / 2) > Self.announcementMs }
    }

    func countCopies(currentEngines: Int) -> CopyCount {
        var count = CopyCount()
        count.map = mapView?.map
        count.needsMajority = roster.needsMajority
        count.members = Set(local.membership.origins)
        count.living = count.members.filter(roster.isAlive)
        count.staleEngines = max(0, count.living.count - currentEngines)
        // This node's last report may be old: it waits for the engine.
        var own = Report(number: count.map?.number ?? 0, whole: [])
        let files = exchange.files.withLock { $0 }
        own.isNew = shards.isClosed
        own.files = files?.counts
        count.totals = files?.totals ?? []
        count.reports = reports
        count.reports[me] = own
        return count
    }

    private func sendStatus(_ report: Report?) {
        guard engine.isConnected, report != reports[me] || nowMs >= reportDueMs else { return }
        let zone = settings.options().zone ?? ""
        announced[me] = (zone, nowMs)
        reports[me] = report
        let isForPlanner = report != nil && needsMap
        reportDueMs = nowMs + (isForPlanner ? settings.heartbeatMs : Self.announceEveryMs)
        chain.sendToOthers(.mapStatus(zone: zone, report))
        // The trial engine of a joining node listens here, where no batch goes under a map.
        if local.map != nil { engine.publish("l.\(me)", []) }
    }

    func recordStatus(of origin: Origin, zone: String, report: Report?) {
        if announced.updateValue((zone, nowMs), forKey: origin) == nil {
            reportDueMs = 0
            clock.hurry(.view)
        }
        reports[origin] = report
    }

    // MARK: Planning

    var ballot: Ballot {
        var ballot = Ballot(
            of: me, isReady: catchUp.isReady && roster.hasMajority, reachable: catchUp.ballots)
        ballot.givenUp = givenUp
        return ballot
    }

    /// A member that has just returned has no ballot yet, so its readiness is not known.
    private var isPlanner: Bool {
        catchUp.reachable.allSatisfy { catchUp.ballots[$0] != nil }
            && ballot.electsAsPlanner(me, reachable: catchUp.ballots, members: others.count + 1)
    }

    func requestReshard(weights wanted: [Origin: Int]) {
        weights.merge(wanted) { $1 }
        givenUp.formUnion(others.filter { !roster.alive.contains($0) })
        planDueMs = 0
    }

    func didFindEmpty(_ table: [UInt8]) { emptyMs[table] = nowMs }

    private func updateSilentMembers() {
        for origin in others {
            let sinceMs = silentSinceMs[origin] ?? nowMs
            silentSinceMs[origin] = roster.alive.contains(origin) ? nil : sinceMs
        }
        guard let map = local.map else { return }
        givenUp = givenUp.filter { !roster.alive.contains($0) && !map.groups(keptBy: $0).isEmpty }
        weights = weights.filter { Int(map.weights[$0.key] ?? Placement.defaultWeight) != $0.value }
    }

    private var planner: Planner {
        let options = settings.options()
        let ballots = catchUp.ballots.merging([me: ballot]) { $1 }
        var planner = Planner(
            replicas: options.replicas.replicaCount(forMembers: others.count + 1),
            exceptions: settings.spreadExceptions())
        for origin in local.membership.origins {
            let silentMs = nowMs - (silentSinceMs[origin] ?? nowMs)
            let isGivenUp = ballots.values.contains { $0.givenUp.contains(origin) }
            let isLost = silentMs >= options.healAfterMs || isGivenUp
            let isLiving = origin == me || catchUp.reachable.contains(origin)
            planner.members[origin] = Planner.Member(
                state: isLiving ? .living : isLost ? .lost : .silent,
                zone: announced[origin]?.zone ?? "", report: reports[origin])
            planner.members[origin]?.isReady = ballots[origin]?.isReady == true
        }
        planner.weights = weights
        planner.emptyTables = Set(emptyMs.keys)
        return planner
    }

    private func planNextMap() -> Placement? {
        // Until the node has caught up, its options and its rules of tables may be old.
        guard catchUp.isDone, roster.hasMajority, !awaitsMembers, pace.allowsNewMap(at: nowMs)
        else { return nil }
        // After a regrouping, another member may have maps that this node never saw.
        let number = local.map?.number
        if roster.alive.contains(where: { reports[$0]?.number ?? 0 > number ?? 0 }) { return nil }
        guard isPlanner else {
            return weights.isEmpty ? nil : planner.reweightedMap(after: local.map)
        }
        let planner = planner
        if plan?.planner != planner || plan?.number != number {
            plan = (planner, number, planner.nextMap(after: local.map))
        }
        return plan?.next
    }

    /// After a regrouping the strong log is empty, and a member may lack the last map.
    private var mustRepeatMap: Bool {
        guard let number = local.map?.number, nowMs >= repeatDueMs,
            ClusterID(local.file.clusterID).generation > 0
        else { return false }
        return roster.alive.contains {
            reports[$0].map { !$0.isNew && $0.number < number } ?? false
        }
    }

    /// The map for a proposal on the present sequence of the strong log.
    func mapToPropose() -> Placement? {
        guard wantsRound else { return nil }
        if let map = planNextMap() { return map }
        wantsRound = false
        guard mustRepeatMap else { return nil }
        repeatDueMs = nowMs + Self.announcementMs
        return local.map
    }

    /// A table stops being spread only if it is still empty.
    private func checkTablesToStopSpreading() {
        emptyMs = emptyMs.filter { nowMs - $0.value < Self.emptyForMs }
        guard nowMs >= emptyDueMs, isPlanner, let map = local.map else { return }
        for table in planner.tablesToStopSpreading(map) {
            emptyDueMs = nowMs + Self.emptyForMs
            exchange.send(.checkEmpty(table: table), to: 0)
        }
    }
}
