import Cluster
import Keyspace
import Machine

/// The engines can no longer be used: their data is damaged, or `CLUSTER FORGET id FORCE` says that
/// their majority is gone for good.
///
/// The members start empty engines under a new cluster id, which keeps former members out. Each
/// sends the others all records that they may lack. Strong writes resume once a node has the records
/// of all members.
final class Regrouping: ClusterPart {
    enum Step: Equatable { case rebuild(Membership, clusterID: String), continueAlone }

    /// The plan of a cluster's members, or of its survivors, to form a new cluster.
    private struct Plan {
        let membership: Membership
        let clusterID: String
        let dueMs: Int64
        var repeatMs: Int64 = 0
        /// The sync after which no restart finds a record of the lost groups.
        var dropSync: UInt64?
    }

    /// Time for every member to learn of the regrouping, finish reading the old streams and sync.
    private static let regroupMs: Int64 = 4000
    private static let announceEveryMs: Int64 = 200

    let core: MemberCore
    private let syncs: Syncs
    private let logWatch: LogWatch
    private var plan: Plan?

    init(_ core: MemberCore, syncs: Syncs, logWatch: LogWatch) {
        self.core = core
        self.syncs = syncs
        self.logWatch = logWatch
    }

    var isPlanned: Bool { plan != nil }
    /// Whether any member may have the only copy of an acknowledged write.
    var needsAllMembers: Bool { logWatch.fault != nil || isPlanned || local.file.isRegrouping }

    func planRecovery() {
        guard !isPlanned else { return }
        var membership = local.membership
        // The new cluster id is made from this number.
        membership.number += 1
        propose(membership)
    }

    /// The operator's plan replaces one that would wait for the members that are gone.
    func planRemoval(of gone: [Origin]) {
        var membership = plan?.membership ?? local.membership
        membership.removeByForce(gone, at: wallMs)
        propose(membership)
    }

    /// Makes a plan, which the other members take over.
    private func propose(_ membership: Membership) {
        let id = ClusterID(local.file.clusterID).next(
            for: membership, tag: "\(membership.origins[0])")
        follow(membership, clusterID: id)
    }

    func follow(_ membership: Membership, clusterID: String) {
        guard local.isMember, membership[me] != nil,
            membership.number > plan?.membership.number ?? 0
        else { return }
        plan = Plan(membership: membership, clusterID: clusterID, dueMs: nowMs + Self.regroupMs)
        log.warn(
            "recovery begins", ("nodes", membership.members.count),
            ("hint", "the nodes rebuild the data of NATS from their own records: stop none"))
    }

    /// Once a turn. A step is returned again until it has succeeded.
    func advance() -> Step? {
        guard local.isMember else { return nil }
        if local.journal.next.isRegrouping { endIfComplete() }
        guard let present = plan, nowMs >= present.repeatMs else { return nil }
        plan?.repeatMs = nowMs + Self.announceEveryMs
        let isDue = nowMs >= present.dueMs && dropLostGroups(present)
        if isDue, present.membership.members.count != 1 {
            return .rebuild(present.membership, clusterID: present.clusterID)
        }
        chain.sendToOthers(.regroup(present.membership, clusterID: present.clusterID))
        return isDue ? .continueAlone : nil
    }

    func didRebuild() { plan = nil }

    private func endIfComplete() {
        // Once the replica has recovered its lost changes, every member has sent all its records.
        let reports = logWatch.reports.values
        guard local.ownReplica.hasRecoveredLostChanges, reports.count == others.count else {
            return
        }
        // No strong write may get a stamp up to which a member counts itself complete.
        // A member that has begun the new log has seen to that, and its stamp comes with the log.
        local.journal.endRegrouping(after: reports.filter { $0.position == .start }.map(\.stamp))
        logWatch.didRegroup()
        log.info("regrouped", ("nodes", others.count + 1))
    }

    /// A group that no survivor holds begins again empty. What this node has left of it got no
    /// deletes, and must not come back. False: the records are not gone yet.
    private func dropLostGroups(_ present: Plan) -> Bool {
        if let number = present.dropSync { return syncs.hasEnded(sync: number) }
        guard let inventory = local.ownReplica.inventory else { return true }
        let lost = GroupSet {
            !inventory.map.groups[$0].sources.contains(where: present.membership.origins.contains)
        }.subtracting(inventory.whole)
        if lost.isEmpty { return true }
        log.warn(
            "groups lost", ("count", lost.count),
            ("hint", "no remaining node has them, so they start empty: restore a backup"))
        // A copy that is under way would lose its first records.
        local.refuseGains()
        shards.flush()
        let walk = ClusterWalk(
            number: host.makeNumber(), after: Stamp(rawValue: 0), origin: nil, scope: .all)
        exchange.sendToAllShards(.drop(lost, walk))
        plan?.dropSync = syncs.hurry()
        return false
    }
}
