import Cluster
import Engine
import Machine

/// Who belongs to the cluster.
///
/// The members are one document in the engine's log. It is changed only with the sequence of its
/// last state, so two nodes that join at the same moment never get the same number. The methods that
/// take a new version return the members that it has removed.
final class MembershipDocument: ClusterPart {
    let core: MemberCore
    private let participation: Participation
    private let rollCalls: RollCalls
    private let streams: EngineStreams
    /// Members named by `CLUSTER FORGET` that are still in the document.
    private var forgotten: [(origin: Origin, isForced: Bool)] = []

    init(
        _ core: MemberCore, participation: Participation, rollCalls: RollCalls,
        streams: EngineStreams
    ) {
        self.core = core
        self.participation = participation
        self.rollCalls = rollCalls
        self.streams = streams
    }

    func receive(_ stored: StoredMessage) -> [Origin] {
        Membership(packed: stored.payload).map { adopt($0, sequence: stored.sequence) } ?? []
    }

    func didRead(last: StoredMessage?, isWhole: Bool) -> [Origin] {
        if let last, let membership = Membership(packed: last.payload) {
            return adopt(membership, sequence: last.sequence)
        }
        // If no document exists yet, the member with the lowest origin writes the first one.
        if isWhole, local.file.membersSequence == 0, streams.areProvisioned,
            local.membership.origins.min() == me
        {
            engine.append(local.membership)
        }
        return []
    }

    func didAppend(_ membership: Membership, _ result: Appended) -> [Origin] {
        if case .stored(let sequence) = result { return adopt(membership, sequence: sequence) }
        engine.readMembership()
        return []
    }

    private func adopt(_ membership: Membership, sequence: UInt64) -> [Origin] {
        guard local.isMember, sequence > local.file.membersSequence else { return [] }
        guard membership[me] != nil else {
            participation.leave(.removed)
            return []
        }
        let before = Set(local.membership.origins)
        let now = Set(membership.origins)
        local.journal.adopt(
            rollCalls.addKnownAddresses(to: membership), sequence: sequence,
            hasOwnEngine: engine.supervisor != nil)
        for origin in now.subtracting(before).sorted() {
            local.addMember(origin)
            roster.add(origin)
            log.info("node", ("addr", membership[origin]?.address ?? ""), ("status", "joined"))
        }
        for origin in before.subtracting(now).sorted() {
            local.forgetMember(origin)
            roster.remove(origin)
            log.info("node", ("origin", Int(origin)), ("status", "removed"))
        }
        engine.updateRoutes()
        if now != before { streams.didChangeMembers() }
        return Array(before.subtracting(now))
    }

    /// The member is gone for good.
    func forget(_ origin: Origin, isForced: Bool) {
        forgotten.removeAll { $0.origin == origin }
        forgotten.append((origin, isForced))
    }

    /// The member has joined, and never sent anything.
    func undoJoin(of origin: Origin) { forgotten.append((origin, isForced: false)) }

    /// Called repeatedly, because the engine may have no leader yet.
    func removeForgottenMembers() {
        var membership = local.membership
        forgotten.removeAll { membership[$0.origin] == nil || roster.isAlive($0.origin) }
        guard engine.isConnected, let (origin, isForced) = forgotten.first else { return }
        if isForced {
            membership.removeByForce([origin], at: wallMs)
        } else {
            membership.remove(origin, at: wallMs)
        }
        engine.append(membership)
    }
}
