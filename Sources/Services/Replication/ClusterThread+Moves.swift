import Cluster
import Engine
import Keyspace
import Machine
import Options

/// What the cluster's thread knows for planning the map and for moving groups.
struct Moves {
    /// What the shards were last told.
    var mapView: MapView?
    /// The zone of each member that can work with a map, and when it last said so.
    var announced: [Origin: (zone: String, atMs: Int64)] = [:]
    var reports: [Origin: Report] = [:]
    var reportDueMs: Int64 = 0
    var silentSinceMs: [Origin: Int64] = [:]

    var planDueMs: Int64 = 0
    var pace = MapPace()
    /// The last step of the planner, and the number of the map that it was made for.
    var plan: (planner: Planner, number: UInt64?, next: Placement?)?
    /// This node has a map to propose.
    var wantsRound = false
    /// Weights from `CLUSTER RESHARD` that the map does not have yet.
    var weights: [Origin: Int] = [:]
    /// The members that were dead at `CLUSTER RESHARD`, until they return or have lost their groups.
    var givenUp: Set<Origin> = []
    /// When tables that should no longer be spread were found empty.
    var emptyMs: [[UInt8]: Int64] = [:]
    var emptyDueMs: Int64 = 0
    var repeatDueMs: Int64 = 0
    var copiedBytes: UInt64 = 0
    /// What the list of problems was last made from. `progress` is nil unless this node watches a move.
    var counted: (copies: CopyCount?, progress: [UInt64]?)

    mutating func forget(_ origin: Origin) {
        announced[origin] = nil
        reports[origin] = nil
        silentSinceMs[origin] = nil
        weights[origin] = nil
        givenUp.remove(origin)
    }
}

/// Hosts the rules of spread tables: `Planner` makes maps, the strong log agrees on them, and
/// `Replica` says what this node has to copy and to sweep.
extension ClusterThread {
    private static let planEveryMs: Int64 = 100
    private static let announceEveryMs: Int64 = 1000
    /// How long a member's announcement counts.
    private static let announcementMs: Int64 = 5000
    /// How long a table counts as empty after it was found so.
    private static let emptyForMs: Int64 = 1000

    /// Once a turn.
    func advanceMoves() {
        if journal.hasLeftovers { ownReplica.markLeftovers() }
        journal.hasLeftovers = false
        if ownReplica.map != nil {
            if !health.fullShards.isEmpty { refuseGains() }
            let steps = ownReplica.advanceMoves(
                at: nowMs, living: living, reports: moves.reports, sequence: journal.sequence,
                &journal)
            for step in steps { execute(step) }
            publishMapView()
        }
        guard nowMs >= moves.planDueMs else { return }
        moves.planDueMs = nowMs + Self.planEveryMs
        let needsMap = needsMap(members: others.count + 1)
        let files = exchange.files.withLock { $0 }
        if files?.lacksSpace == true, let mapView = moves.mapView,
            ownReplica.report?.isFull == false,
            mapView.map.groups.contains(where: { $0.roles[mapView.me] == .gains })
        {
            reportOutOfSpace()
        }
        var report = leavingCount > 0 ? moves.reports[ownReplica.origin] : ownReplica.report
        report?.files = files?.counts
        // The last count may be from the time when this node was away.
        if readiness.isReturning { report?.files?.reachable = nil }
        sendMapStatus(report)
        moves.wantsRound = false
        guard needsMap else { return }
        updateSilentMembers()
        checkTablesToStopSpreading()
        moves.wantsRound = planNextMap() != nil || mustRepeatMap
    }

    private func execute(_ move: Move) {
        switch move {
        case .copy(let request, let origin): requestCopy(from: origin, request: request)
        case .sweep(let groups, let stamp):
            flushToShards()
            publishMapView()
            let number = startWalk(
                for: .sweep(isClean: true), after: Stamp(rawValue: 0), origin: nil)
            walks[number]!.request.scope = .sweep(groups, upTo: stamp)
        case .sync: nextSyncMs = 0
        }
    }

    /// The node has no space for the groups that it is copying.
    func refuseGains() {
        if copying?.isGain == true { reportOutOfSpace() }
    }

    private func reportOutOfSpace() {
        if copying?.isGain == true { copying = nil }
        replica?.refuseGains(at: nowMs)
        log.warn(
            "no room for more groups",
            ("hint", "raise --max-memory, free disk space, or add a node"))
    }

    // MARK: The map

    func needsMap(members count: Int) -> Bool {
        replica?.map != nil || settings.options().replicas.replicaCount(forMembers: count) < count
    }

    /// Gives the replica the maps that the strong log has brought.
    func adoptPendingMaps() {
        guard !journal.maps.isEmpty else { return }
        let maps = journal.maps
        journal.maps = []
        let old = ownReplica.map
        for map in maps { ownReplica.adoptMap(map, &journal) }
        // A node that catches up reads old maps.
        if !readiness.wasAway, let old, let map = ownReplica.map, map.number > old.number {
            moves.pace.recordChange(to: map, from: old, at: nowMs)
        }
        moves.planDueMs = 0
        moves.wantsRound = false
        publishMapView()
    }

    /// Tells the shards of a new map, or that a member has died, returned or changed its readiness.
    func publishMapView() {
        guard let map = replica?.map else { return }
        let before = moves.mapView
        let reachable = readiness.reachable
        let notReady = reachable.subtracting(readiness.well).union(
            isReady ? [] : [journal.next.origin])
        guard
            map.number != before?.map.number || reachable != before?.living
                || notReady != before?.notReady
        else { return }
        let mapView = MapView(map, me: journal.next.origin, living: reachable, notReady: notReady)
        moves.mapView = mapView
        flushToShards()
        exchange.view.withLock { $0?.mapView = mapView }
        exchange.sendToAllShards(.placement(mapView))
        guard map.number != before?.map.number else { return }
        log.info(
            "map", ("number", Int(map.number)), ("held", mapView.served.count),
            ("moving", map.unsettled)
        )
    }

    // MARK: Reports

    /// The first map waits until every member has announced itself.
    private var awaitsMembers: Bool {
        replica?.map == nil
            && others.contains {
                nowMs - (moves.announced[$0]?.atMs ?? .min / 2) > Self.announcementMs
            }
    }

    var copyCount: CopyCount {
        var count = CopyCount()
        let me = journal.next.origin
        count.map = moves.mapView?.map
        count.needsMajority = needsMajority
        count.members = Set(journal.next.membership.origins)
        count.living = count.members.filter { members.isAlive($0, at: nowMs) }
        let current = logReports.values.count(where: \.isEngineCurrent) + (isEngineCurrent ? 1 : 0)
        count.staleEngines = max(0, count.living.count - current)
        // This node's last report may be old: it waits for the engine.
        var own = Report(number: count.map?.number ?? 0, whole: [])
        let files = exchange.files.withLock { $0 }
        own.isNew = isClosed
        own.files = files?.counts
        count.totals = files?.totals ?? []
        count.reports = moves.reports
        count.reports[me] = own
        return count
    }

    private func sendMapStatus(_ report: Report?) {
        let me = journal.next.origin
        guard isConnected, report != moves.reports[me] || nowMs >= moves.reportDueMs else { return }
        let zone = settings.options().zone ?? ""
        moves.announced[me] = (zone, nowMs)
        moves.reports[me] = report
        let isForPlanner = report != nil && needsMap(members: others.count + 1)
        moves.reportDueMs = nowMs + (isForPlanner ? settings.heartbeatMs : Self.announceEveryMs)
        for origin in others { send(.mapStatus(zone: zone, report), to: origin) }
        // The trial engine of a joining node listens here, where no batch goes under a map.
        if replica?.map != nil { link?.publish("l.\(me)", []) }
    }

    func recordMapStatus(of origin: Origin, zone: String, report: Report?) {
        if moves.announced.updateValue((zone, nowMs), forKey: origin) == nil {
            moves.reportDueMs = 0
            viewDueMs = 0
        }
        moves.reports[origin] = report
    }

    // MARK: Planning

    var ballot: Ballot {
        var ballot = Ballot(
            of: journal.next.origin, isReady: isReady && hasMajority, reachable: readiness.ballots)
        ballot.givenUp = moves.givenUp
        return ballot
    }

    /// A member that has just returned has no ballot yet, so its readiness is not known.
    private var isPlanner: Bool {
        readiness.reachable.allSatisfy { readiness.ballots[$0] != nil }
            && ballot.electsAsPlanner(
                journal.next.origin, reachable: readiness.ballots, members: others.count + 1)
    }

    func requestReshard(weights: [Origin: Int]) {
        moves.weights.merge(weights) { $1 }
        moves.givenUp.formUnion(others.filter { !alive.contains($0) })
        moves.planDueMs = 0
    }

    private func updateSilentMembers() {
        for origin in others {
            let sinceMs = moves.silentSinceMs[origin] ?? nowMs
            moves.silentSinceMs[origin] = alive.contains(origin) ? nil : sinceMs
        }
        guard let map = replica?.map else { return }
        moves.givenUp = moves.givenUp.filter {
            !alive.contains($0) && !map.groups(keptBy: $0).isEmpty
        }
        moves.weights = moves.weights.filter {
            Int(map.weights[$0.key] ?? Placement.defaultWeight) != $0.value
        }
    }

    private var planner: Planner {
        let options = settings.options()
        let ballots = readiness.ballots.merging([journal.next.origin: ballot]) { $1 }
        var planner = Planner(
            replicas: options.replicas.replicaCount(forMembers: others.count + 1),
            exceptions: settings.spreadExceptions())
        for origin in journal.next.membership.origins {
            let silentMs = nowMs - (moves.silentSinceMs[origin] ?? nowMs)
            let isGivenUp = ballots.values.contains { $0.givenUp.contains(origin) }
            let isLost = silentMs >= options.healAfterMs || isGivenUp
            let isLiving = origin == journal.next.origin || readiness.reachable.contains(origin)
            planner.members[origin] = Planner.Member(
                state: isLiving ? .living : isLost ? .lost : .silent,
                zone: moves.announced[origin]?.zone ?? "", report: moves.reports[origin])
            planner.members[origin]?.isReady = ballots[origin]?.isReady == true
        }
        planner.weights = moves.weights
        planner.emptyTables = Set(moves.emptyMs.keys)
        return planner
    }

    private func planNextMap() -> Placement? {
        // Until the node has caught up, its options and its rules of tables may be old.
        guard catchUp == .done, hasMajority, !awaitsMembers, moves.pace.allowsNewMap(at: nowMs)
        else { return nil }
        // After a regrouping, another member may have maps that this node never saw.
        let number = replica?.map?.number
        guard alive.allSatisfy({ moves.reports[$0]?.number ?? 0 <= number ?? 0 }) else {
            return nil
        }
        guard isPlanner else {
            return moves.weights.isEmpty ? nil : planner.reweightedMap(after: replica?.map)
        }
        let planner = planner
        if moves.plan?.planner != planner || moves.plan?.number != number {
            moves.plan = (planner, number, planner.nextMap(after: replica?.map))
        }
        return moves.plan?.next
    }

    /// After a regrouping the strong log is empty, and a member may lack the last map.
    private var mustRepeatMap: Bool {
        guard let number = replica?.map?.number, nowMs >= moves.repeatDueMs,
            ClusterID(journal.next.clusterID).generation > 0
        else { return false }
        return alive.contains { moves.reports[$0].map { !$0.isNew && $0.number < number } ?? false }
    }

    /// The map for a proposal on the present sequence of the strong log.
    func mapToPropose() -> Placement? {
        guard moves.wantsRound else { return nil }
        if let map = planNextMap() { return map }
        moves.wantsRound = false
        guard mustRepeatMap else { return nil }
        moves.repeatDueMs = nowMs + Self.announcementMs
        return replica?.map
    }

    /// A table stops being spread only if it is still empty.
    private func checkTablesToStopSpreading() {
        moves.emptyMs = moves.emptyMs.filter { nowMs - $0.value < Self.emptyForMs }
        guard nowMs >= moves.emptyDueMs, isPlanner, let map = replica?.map else { return }
        for table in planner.tablesToStopSpreading(map) {
            moves.emptyDueMs = nowMs + Self.emptyForMs
            exchange.send(.checkEmpty(table: table), to: 0)
        }
    }
}
