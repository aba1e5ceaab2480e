import Cluster
import Engine
import Machine

/// Answers the sealed calls at this node's own port, and decides who may join.
final class Admissions: ClusterPart {
    private static let hellosMax = 64
    private static let helloMs: Int64 = 30_000

    let core: MemberCore
    private let founding: Founding
    private let participation: Participation
    private let rollCalls: RollCalls
    private let regrouping: Regrouping
    private let streams: EngineStreams
    private let monitor: EngineMonitor
    private let moves: Moves
    private var hellos: [(nonce: [UInt8], sinceMs: Int64)] = []

    init(
        _ core: MemberCore, founding: Founding, participation: Participation, rollCalls: RollCalls,
        regrouping: Regrouping, streams: EngineStreams, monitor: EngineMonitor, moves: Moves
    ) {
        self.core = core
        self.founding = founding
        self.participation = participation
        self.rollCalls = rollCalls
        self.regrouping = regrouping
        self.streams = streams
        self.monitor = monitor
        self.moves = moves
    }

    // MARK: The handshake

    func receive(_ call: JoinCall, body: [UInt8]) {
        let keys = host.keys
        func refuse(status: UInt16, why reason: String) {
            exchange.send(
                .refusal(ticket: call.ticket, status: status, reason: reason), to: call.shard)
        }
        func reply(_ text: [UInt8], for purpose: String, nonce: [UInt8]) {
            let body = JoinMessages.replyBody(text, for: purpose, nonce: nonce, keys: keys)
            exchange.send(.reply(ticket: call.ticket, body: body), to: call.shard)
        }
        guard let sealed = JoinMessages.parseSealedBytes(in: body) else {
            return refuse(status: 400, why: "The body looks like {\"sealed\":\"…\"}")
        }
        hellos.removeAll { nowMs - $0.sinceMs > Self.helloMs }
        if let hello = keys.open(sealed, for: "join hello") {
            let nonce = Randomness.bytes(JoinMessages.nonceBytes)
            if hellos.count >= Self.hellosMax { hellos.removeFirst() }
            hellos.append((nonce, nowMs))
            return reply(nonce, for: "hello", nonce: Array(hello.dropFirst()))
        }
        if let nonce = keys.open(sealed, for: "engine health") {
            let isHealthy = monitor.isHealthy && monitor.isCurrent
            return reply([isHealthy ? 1 : 0], for: "health \(local.file.clusterID)", nonce: nonce)
        }
        let rollCall = keys.open(sealed, for: "roll call")
        if let text = rollCall ?? keys.open(sealed, for: "member search"),
            let request = RollCall(packed: Array(text.dropFirst(JoinMessages.nonceBytes)))
        {
            guard
                let own = rollCalls.makeReply(
                    to: request, at: call.host, isExpected: rollCall != nil)
            else { return refuse(status: 409, why: "This node belongs to no cluster") }
            return reply(
                own.packed, for: "roll call", nonce: Array(text[..<JoinMessages.nonceBytes]))
        }
        if let nonce = keys.open(sealed, for: Introduction.requestName) {
            let own = Introduction(isMember: me > 0)
            return reply(own.packed, for: Introduction.requestName, nonce: nonce)
        }
        if let nonce = keys.open(sealed, for: "rules") {
            return reply(JoinMessages.packed(rules: settings.rules()), for: "rules", nonce: nonce)
        }
        guard let text = keys.open(sealed, for: "join request"),
            let request = JoinRequest(packed: text, from: call),
            let index = hellos.firstIndex(where: { $0.nonce == request.nonce })
        else { return refuse(status: 403, why: "CLUSTER_SECRET is different here") }
        hellos.remove(at: index)
        if let reply = answer(request) { request.send(reply, through: host) }
    }

    // MARK: Joining

    /// nil: the reply follows once the engine has stored the new membership document.
    private func answer(_ request: JoinRequest) -> JoinReply? {
        let drift = abs(request.nowMs - wallMs)
        guard drift <= JoinMessages.clockDriftMaxMs else {
            return .refused(
                "the clocks of the two machines differ by \(drift / 1000) s: synchronize them")
        }
        // The options are not named, because the URL of `--token-keys` may hold a password.
        guard settings.rules().allSatisfy(request.rules.contains) else {
            return .wait("the cluster's options have changed, or this node needs an update")
        }
        if participation.firstCallsEndMs != nil {
            return .wait("\(settings.address) waits for the other nodes")
        }
        guard local.isMember else {
            if me > 0 { return .refused("\(settings.address) was removed from its cluster") }
            return founding.foundCluster(with: request, admit: admit)
        }
        var membership = local.membership
        // The reply to an earlier attempt may have been lost.
        for member in membership.members where member.engineName == request.member.engineName {
            return admit(member)
        }
        guard roster.hasMajority else { return .wait(reasonToWait(for: request)) }
        guard engine.isConnected, streams.areProvisioned || local.file.membersSequence > 0 else {
            return .wait("NATS has no leader yet")
        }
        guard !regrouping.needsAllMembers else {
            return .wait(
                "the cluster must first rebuild the data of NATS, which takes all of its nodes: "
                    + "if one is gone for good, send CLUSTER FORGET with FORCE")
        }
        // Remove a dead engine before the new one joins. If both counted and the new one failed,
        // the group could lose its majority for good.
        let former = membership.members.first { $0.address == request.member.address }
        if let objection = former.flatMap(objection(toReplacing:)) { return objection }
        let alive = membership.members.filter { roster.isAlive($0.origin) }
        let hasOwnEngine = engine.supervisor != nil
        if hasOwnEngine, !alive.allSatisfy({ request.met.contains($0.engineAddress) }) {
            return .meet(clusterID: local.file.clusterID, alive)
        }
        if let former {
            membership.remove(former.origin, at: wallMs)
            engine.append(membership)
        }
        if former != nil || (hasOwnEngine && !local.file.formerEngines.isEmpty) {
            return .wait("the cluster is still removing a former node")
        }
        guard membership.add(request.member, at: wallMs) != nil else { return .clusterIsFull }
        engine.append(membership, for: request)
        return nil
    }

    private func objection(toReplacing former: Membership.Member) -> JoinReply? {
        if roster.isAlive(former.origin) {
            return .wait("a live node has the address \(former.address)")
        }
        let copies = moves.countCopies(currentEngines: monitor.currentCount)
        let loss = copies.loss(without: [former.origin])
        if let lost = loss.text {
            let reason =
                "the node at \(former.address) may have the last copy of \(lost): start it "
                + "with its own --dir, or send CLUSTER FORGET \(former.nodeID) FORCE to accept the loss"
            return loss.isFinal ? .refused(reason) : .wait(reason)
        }
        return loss.isCounted ? nil : .wait("the nodes are counting their files")
    }

    /// Call after the document has got the result.
    func didAppend(_ membership: Membership, for request: JoinRequest, _ result: Appended) {
        guard case .stored = result else {
            return request.send(.wait(reasonToWait(for: request)), through: host)
        }
        if let new = membership.members.last { request.send(admit(new), through: host) }
    }

    private func admit(_ member: Membership.Member) -> JoinReply {
        roster.awaitFirstMessage(of: member.origin)
        log.info("node joins", ("addr", member.address), ("origin", Int(member.origin)))
        let file = local.file
        return .joined(
            ClusterFile(
                joining: file.clusterID, as: member.origin, signingKey: file.signingKey,
                membership: file.membership, sequence: file.membersSequence))
    }

    private func reasonToWait(for request: JoinRequest) -> String {
        if roster.hasMajority { return "NATS is electing a leader, or another node is joining" }
        let dead = Set(others).subtracting(roster.living).sorted().compactMap {
            local.membership[$0]
        }
        let force = "send CLUSTER FORGET \(dead.first?.nodeID ?? "id") FORCE to \(settings.address)"
        // The member whose address the new node has will not start again.
        let away = dead.map(\.address).filter { $0 != request.member.address }
        if away.isEmpty { return "a join needs a majority: to replace the dead node, \(force)" }
        return "a join needs a majority: start \(away.joined(separator: ", ")) again; if the "
            + "unreachable nodes are gone for good, \(force)"
    }

    /// Removes the new members that have sent nothing in time. Called at the end of a turn, because
    /// the turn must not go on once the node is alone.
    func undoOverdueJoins(in document: MembershipDocument) {
        while local.isMember, let join = roster.takeSettledJoin() {
            guard case .overdue(let member) = join else {
                founding.confirm()
                continue
            }
            log.warn(
                "join undone", ("addr", member.address),
                ("hint", "its NATS server at \(member.engineAddress) never answered"))
            if founding.undoIfUnconfirmed() { return }
            document.undoJoin(of: member.origin)
        }
    }
}

extension JoinRequest {
    func send(_ reply: JoinReply, through host: ClusterHost) {
        let sealed = host.keys.seal(
            reply.packed, for: JoinMessages.encryptionPurpose("answer", nonce: nonce))
        host.exchange.send(
            .reply(ticket: call.ticket, body: JoinMessages.body(sealed: sealed)), to: call.shard)
    }
}
