import Cluster
import Engine
import Keyspace
import Machine

/// The plan of a cluster's members, or of its survivors, to form a new cluster.
struct RegroupPlan {
    var membership: Membership
    var clusterID: String
    var dueMs: Int64
    var repeatMs: Int64 = 0
    /// The sync after which no restart finds a record of the lost groups.
    var dropSync: UInt64?
}

/// The engines can no longer be used: their data is damaged, or `CLUSTER FORGET id FORCE` says that
/// their majority is gone for good.
///
/// The members start empty engines under a new cluster id, which keeps former members out. Each
/// sends the others all records that they may lack. Strong writes resume once a node has the records
/// of all members.
extension ClusterThread {
    /// Time for every member to learn of the regrouping, finish reading the old streams and sync.
    private static let regroupMs: Int64 = 4000
    private static let announceEveryMs: Int64 = 200

    /// Whether any member may have the only copy of an acknowledged write.
    var needsAllMembers: Bool {
        logWatch.monitor.fault != nil || regroupPlan != nil || journal.next.isRegrouping
    }

    func regroup(without gone: [Origin]) {
        guard journal.next.origin > 0, membershipBlock != .removed else { return }
        if replica == nil {
            // The engine may have strong writes that the shards lack.
            beginParticipating()
            membershipBlock = membershipBlock ?? .unconfirmed
        }
        // The operator's plan replaces one that would wait for the members that are gone.
        var membership = regroupPlan?.membership ?? journal.next.membership
        membership.removeByForce(gone, at: wallMs)
        planRegrouping(as: membership)
    }

    /// Makes a plan, which the other members take over.
    func planRegrouping(as membership: Membership) {
        let id = ClusterID(journal.next.clusterID).next(
            for: membership, tag: "\(membership.origins[0])")
        planRegrouping(as: membership, clusterID: id)
    }

    func planRegrouping(as membership: Membership, clusterID: String) {
        guard replica != nil, membership[journal.next.origin] != nil,
            membership.number > regroupPlan?.membership.number ?? 0
        else { return }
        regroupPlan = RegroupPlan(
            membership: membership, clusterID: clusterID, dueMs: nowMs + Self.regroupMs)
        log.warn(
            "recovery begins", ("members", membership.members.count),
            ("hint", "the nodes rebuild the data of NATS from their own records: stop none"))
    }

    func advanceRegrouping() {
        if journal.next.isRegrouping { endRegroupingIfComplete() }
        guard let plan = regroupPlan, nowMs >= plan.repeatMs else { return }
        regroupPlan?.repeatMs = nowMs + Self.announceEveryMs
        if nowMs >= plan.dueMs, dropLostGroups(plan) {
            guard plan.membership.members.count == 1 else { return rebuildCluster(plan) }
            admissions.isLastSurvivor = true
        }
        for origin in others {
            send(.regroup(plan.membership, clusterID: plan.clusterID), to: origin)
        }
    }

    private func endRegroupingIfComplete() {
        // Once the replica has recovered its lost changes, every member has sent all its records.
        let reports = logReports
        guard replica?.hasRecoveredLostChanges == true, reports.count == others.count else {
            return
        }
        journal.next.isRegrouping = false
        // No strong write may get a stamp up to which a member counts itself complete.
        // A member that has begun the new log has seen to that, and its stamp comes with the log.
        for report in reports.values where report.position == .start {
            journal.next.committedStamp = max(journal.next.committedStamp, report.stamp)
        }
        journal.guardStamp = journal.next.committedStamp
        logWatch.progressMs = nowMs
        log.info("regrouped", ("members", others.count + 1))
    }

    /// A group that no survivor holds begins again empty. What this node has left of it got no
    /// deletes, and must not come back. False: the records are not gone yet.
    private func dropLostGroups(_ plan: RegroupPlan) -> Bool {
        if let number = plan.dropSync { return syncing?.number ?? lastSync + 1 > number }
        guard let inventory = ownReplica.inventory else { return true }
        let lost = GroupSet {
            !inventory.map.groups[$0].sources.contains(where: plan.membership.origins.contains)
        }.subtracting(inventory.whole)
        if lost.isEmpty { return true }
        log.warn(
            "groups lost", ("count", lost.count),
            ("hint", "no remaining node has them, so they start empty: restore a backup"))
        // A copy that is under way would lose its first records.
        ownReplica.refuseGains(at: nowMs)
        flushToShards()
        lastTicket += 1
        exchange.sendToAllShards(
            .drop(lost, ClusterWalk(number: lastTicket, after: Stamp(rawValue: 0))))
        regroupPlan?.dropSync = lastSync + 1
        nextSyncMs = 0
        return false
    }

    private func rebuildCluster(_ plan: RegroupPlan) {
        let membership = plan.membership
        flushToShards()
        link = nil
        isConnected = false
        supervisor?.stop(isGraceful: false)
        EngineSupervisor.wipeData(directory: settings.directory)
        let removesMembers = journal.next.membership.origins.contains { membership[$0] == nil }
        let file = journal.next.regrouped(as: membership, clusterID: plan.clusterID)
        guard saveAndWait(file) else { return }
        journal = ReplicaJournal(file, shards: exchange.shardCount)
        regroupPlan = nil
        for number in walks.keys { exchange.sendToAllShards(.endWalk(number: number)) }
        exchange.sendToAllShards(.verdict(isCommitted: false))
        walks = [:]
        engineRequests = [:]
        copying = nil
        provisionedFor = 0
        leader = ""
        if watch.isIncurable { watch.hasCausedRecovery = true }
        watch.isIncurable = false
        alive.formIntersection(membership.origins)
        updateClocks()
        startedMs = nowMs
        if removesMembers {
            log.warn("members removed by force", ("left", membership.members.count))
        }
        startEpochAndEngine()
    }
}

extension ClusterFile {
    /// Returns the cluster file with its positions in the old streams reset.
    fileprivate func regrouped(as membership: Membership, clusterID: String) -> ClusterFile {
        var file = self
        file.clusterID = clusterID
        file.membership = membership
        file.membersSequence = 0
        file.formerEngines = []
        file.stored = Mark(0, 0)
        file.storedSequence = 0
        file.cursors = [:]
        file.hasPendingRelay = true
        file.committed = .start
        file.isRegrouping = true
        file.inventory = inventory?.regrouped
        return file
    }
}
