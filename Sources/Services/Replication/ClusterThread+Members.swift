import Cluster
import Engine
import Keyspace
import Machine
import Options
import Synchronization

/// Who belongs to the cluster, and who may join it.
///
/// The members are one document in the engine's log. It is changed only with the sequence of its
/// last state, so two nodes that join at the same moment never get the same number.
extension ClusterThread {
    private static let hellosMax = 64
    private static let helloMs: Int64 = 30_000
    /// How long a new member waits for its replicas. A dead member can block them for ever.
    static let replicasTimeoutMs: Int64 = 60_000

    // MARK: The handshake

    func receiveJoinCall(_ call: JoinCall, body: [UInt8]) {
        let shard = call.shard
        let ticket = call.ticket
        func refuse(status: UInt16, why reason: String) {
            exchange.send(.refusal(ticket: ticket, status: status, reason: reason), to: shard)
        }
        func sendReply(_ text: [UInt8], for purpose: String, nonce: [UInt8]) {
            let body = JoinMessages.replyBody(text, for: purpose, nonce: nonce, keys: keys)
            exchange.send(.reply(ticket: ticket, body: body), to: shard)
        }
        guard let sealed = JoinMessages.parseSealedBytes(in: body) else {
            return refuse(status: 400, why: "The body looks like {\"sealed\":\"…\"}")
        }
        if let hello = keys.open(sealed, for: "join hello") {
            let nonce = Randomness.bytes(JoinMessages.nonceBytes)
            hellos.removeAll { nowMs - $0.sinceMs > Self.helloMs }
            if hellos.count >= Self.hellosMax { hellos.removeFirst() }
            hellos.append((nonce, nowMs))
            return sendReply(nonce, for: "hello", nonce: Array(hello.dropFirst()))
        }
        if let nonce = keys.open(sealed, for: "engine health") {
            let isHealthy = watch.isHealthy && isEngineCurrent
            return sendReply(
                [isHealthy ? 1 : 0], for: "health \(journal.next.clusterID)", nonce: nonce)
        }
        let rollCall = keys.open(sealed, for: "roll call")
        if let text = rollCall ?? keys.open(sealed, for: "member search"),
            let request = RollCall(packed: Array(text.dropFirst(JoinMessages.nonceBytes)))
        {
            guard let result = makeReply(to: request, at: call.host, isExpected: rollCall != nil)
            else {
                return refuse(status: 409, why: "This node belongs to no cluster")
            }
            return sendReply(
                result.packed, for: "roll call", nonce: Array(text[..<JoinMessages.nonceBytes]))
        }
        if let nonce = keys.open(sealed, for: Introduction.requestName) {
            let own = Introduction(isMember: journal.next.origin > 0)
            return sendReply(own.packed, for: Introduction.requestName, nonce: nonce)
        }
        if let nonce = keys.open(sealed, for: "rules") {
            return sendReply(
                JoinMessages.packed(rules: settings.rules()), for: "rules", nonce: nonce)
        }
        guard let text = keys.open(sealed, for: "join request"),
            var request = JoinRequest(packed: text),
            let index = hellos.firstIndex(where: { $0.nonce == request.nonce })
        else {
            return refuse(status: 403, why: "CLUSTER_SECRET is different here")
        }
        hellos.remove(at: index)
        request.call = call
        let drift = abs(request.nowMs - wallMs)
        guard drift <= JoinMessages.clockDriftMaxMs else {
            return sendJoinReply(
                to: request,
                .refused(
                    "the clocks of the two machines differ by \(drift / 1000) s: synchronize them"))
        }
        // The options are not named, because the URL of `--token-keys` may hold a password.
        guard settings.rules().allSatisfy(request.rules.contains) else {
            return sendJoinReply(
                to: request,
                .wait("the cluster's options have changed, or this node needs an update"))
        }
        handleJoinRequest(request)
    }

    func sendJoinReply(to request: JoinRequest, _ reply: JoinReply) {
        let sealed = keys.seal(
            reply.packed, for: JoinMessages.encryptionPurpose("answer", nonce: request.nonce))
        exchange.send(
            .reply(ticket: request.call.ticket, body: JoinMessages.body(sealed: sealed)),
            to: request.call.shard)
    }

    // MARK: Joining

    private func handleJoinRequest(_ request: JoinRequest) {
        if calls.startMs != nil {
            return sendJoinReply(
                to: request, .wait("\(settings.address) waits for the other nodes"))
        }
        if replica == nil, journal.next.origin > 0 {
            return sendJoinReply(
                to: request, .refused("\(settings.address) was removed from its cluster"))
        }
        guard replica != nil else { return foundCluster(with: request) }
        // The reply to an earlier attempt may have been lost.
        for member in journal.next.membership.members
        where member.engineName == request.member.engineName {
            return admit(member, for: request)
        }
        guard hasMajority else {
            return sendJoinReply(to: request, .wait(membershipChangeBlocker(for: request)))
        }
        guard isConnected, provisionedFor > 0 || journal.next.membersSequence > 0 else {
            return sendJoinReply(to: request, .wait("NATS has no leader yet"))
        }
        guard !needsAllMembers else {
            return sendJoinReply(
                to: request,
                .wait(
                    "the cluster must first rebuild the data of NATS, which takes all of its nodes: "
                        + "if one is gone for good, send CLUSTER FORGET with FORCE"))
        }
        var membership = journal.next.membership
        // Remove a dead engine before the new one joins. If both counted and the new one failed,
        // the group could lose its majority for good.
        let former = membership.members.first { $0.address == request.member.address }
        if let former, members.isAlive(former.origin, at: nowMs) {
            return sendJoinReply(
                to: request, .wait("a live node has the address \(former.address)"))
        }
        if let former {
            let loss = copyCount.loss(without: [former.origin])
            if let lost = loss.text {
                let reason =
                    "the node at \(former.address) may have the last copy of \(lost): start it "
                    + "with its own --dir, or send CLUSTER FORGET \(former.nodeID) FORCE to "
                    + "accept the loss"
                return sendJoinReply(to: request, loss.isFinal ? .refused(reason) : .wait(reason))
            }
            if !loss.isCounted {
                return sendJoinReply(
                    to: request,
                    .wait("the nodes are counting their files")
                )
            }
        }
        let alive = membership.members.filter { members.isAlive($0.origin, at: nowMs) }
        if supervisor != nil, !alive.allSatisfy({ request.met.contains($0.engineAddress) }) {
            return sendJoinReply(to: request, .meet(clusterID: journal.next.clusterID, alive))
        }
        if former != nil || (supervisor != nil && !journal.next.formerEngines.isEmpty) {
            if let former {
                membership.remove(former.origin, at: wallMs)
                appendMembership(membership, for: nil)
            }
            return sendJoinReply(to: request, .wait("the cluster is still removing a former node"))
        }
        guard membership.add(request.member, at: wallMs) != nil else {
            return sendJoinReply(
                to: request, .refused("the cluster has reached its limit of 255 nodes"))
        }
        appendMembership(membership, for: request)
    }

    func admit(_ member: Membership.Member, for request: JoinRequest) {
        var file = ClusterFile()
        file.clusterID = journal.next.clusterID
        file.origin = member.origin
        file.signingKey = journal.next.signingKey
        file.membership = journal.next.membership
        file.membersSequence = journal.next.membersSequence
        lastSeen[member.origin] = nil
        admissions.awaited[member.origin] = nowMs + Self.firstMessageTimeoutMs
        log.info("member joins", ("addr", member.address), ("origin", Int(member.origin)))
        sendJoinReply(to: request, .joined(file))
    }

    // MARK: The document

    func requestMembership() {
        link?.requestMessages(
            "s.members", after: journal.next.membersSequence, ticket: makeTicket(for: .members))
    }

    func appendMembership(_ membership: Membership, for request: JoinRequest?) {
        let expected = journal.next.membersSequence
        link?.append(
            "s.members", membership.packed, expecting: expected,
            ticket: makeTicket(for: .membership(membership, request, expected: expected)))
    }

    func didReadMembership(last: StoredMessage?, isWhole: Bool) {
        if let last, let membership = Membership(packed: last.payload) {
            return adopt(membership, sequence: last.sequence)
        }
        // If no membership document exists yet, the member with the lowest origin writes the first
        // one.
        let file = journal.next
        if isWhole, file.membersSequence == 0, provisionedFor > 0,
            file.membership.origins.min() == file.origin
        {
            appendMembership(file.membership, for: nil)
        }
    }

    func didAppendMembership(_ membership: Membership, for request: JoinRequest?, result: Appended)
    {
        switch result {
        case .stored(let sequence):
            adopt(membership, sequence: sequence)
            guard let request else { return }
            if let new = membership.members.last { admit(new, for: request) }
        case .refused, .unknown:
            requestMembership()
            if let request {
                sendJoinReply(to: request, .wait(membershipChangeBlocker(for: request)))
            }
        }
    }

    private func membershipChangeBlocker(for request: JoinRequest) -> String {
        if hasMajority {
            return "NATS is electing a leader, or another node is joining"
        }
        let dead = Set(others).subtracting(living).sorted().compactMap {
            journal.next.membership[$0]
        }
        let force = "send CLUSTER FORGET \(dead.first?.nodeID ?? "id") FORCE to \(settings.address)"
        // The member whose address the new node has will not start again.
        let away = dead.map(\.address).filter { $0 != request.member.address }
        if away.isEmpty { return "a join needs a majority: to replace the dead node, \(force)" }
        return "a join needs a majority: start \(away.joined(separator: ", ")) again; if the "
            + "unreachable nodes are gone for good, \(force)"
    }

    /// Removes a member that is gone for good. Called repeatedly, because the engine may have no
    /// leader yet.
    func removeForgottenMembers() {
        var membership = journal.next.membership
        forgotten.removeAll {
            membership[$0.origin] == nil || members.isAlive($0.origin, at: nowMs)
        }
        guard isConnected, let (origin, isForced) = forgotten.first else { return }
        if isForced {
            membership.removeByForce([origin], at: wallMs)
        } else {
            membership.remove(origin, at: wallMs)
        }
        appendMembership(membership, for: nil)
    }

    /// The engine of a removed member counts for majorities until it is removed, too.
    func removeFormerEngines() {
        // Without a leader the request would hold up the supervisor for seconds.
        let names = journal.next.formerEngines
        guard isConnected, !leader.isEmpty, !names.contains(leader), let name = names.first else {
            return
        }
        supervisor?.removePeerEngine(named: name)
    }

    /// Applies a newer version of the membership document.
    func adopt(_ membership: Membership, sequence: UInt64) {
        guard replica != nil, sequence > journal.next.membersSequence else { return }
        guard membership[journal.next.origin] != nil else { return leaveCluster(.removed) }
        let gone = journal.next.membership.members.filter { membership[$0.origin] == nil }
        if supervisor != nil { journal.next.formerEngines += gone.map(\.engineName) }
        let before = Set(journal.next.membership.origins)
        let now = Set(membership.origins)
        journal.next.membersSequence = sequence
        journal.next.membership = withKnownAddresses(membership)
        for origin in now.subtracting(before).sorted() {
            ownReplica.addMember(origin)
            members.add(origin, at: nowMs)
            log.info("member", ("addr", membership[origin]?.address ?? ""), ("status", "joined"))
        }
        for origin in before.subtracting(now).sorted() {
            ownReplica.forgetMember(origin, &journal)
            members.remove(origin)
            alive.remove(origin)
            receipts[origin] = nil
            moves.forget(origin)
            serving.gaps.forget(origin)
            log.info("member", ("origin", Int(origin)), ("status", "removed"))
        }
        supervisor?.setRoutes(routes, advertise: settings.engineAddress)
        if now != before { (provisionDueMs, provisionSoonUntilMs) = (0, nowMs + 3000) }
    }

    /// Gives the streams one replica per member, up to five. Normally the first live member does
    /// this.
    func provisionStreams() {
        let count = journal.next.membership.members.count
        guard isConnected, provisionedFor != count, nowMs >= provisionDueMs,
            journal.next.membership.origins.first(where: { members.isAlive($0, at: nowMs) })
                == journal.next.origin || nowMs - startedMs > 5000
        else { return }
        provisionDueMs = nowMs + 1000
        link?.provision(streamsFor: count, ticket: makeTicket(for: .provision(members: count)))
    }

    /// An operator stops the next member as soon as a new one is ready. So the new engine must
    /// count for the streams' majorities by then.
    func checkStreamReplicas() {
        guard awaitsReplicasUntilMs > 0 else { return }
        // The time for the first copy of the records does not count.
        if isClosed { awaitsReplicasUntilMs = nowMs + Self.replicasTimeoutMs }
        guard nowMs < awaitsReplicasUntilMs else {
            awaitsReplicasUntilMs = 0
            return log.warn(
                "this node's NATS server has not copied the replication log",
                ("hint", "start or forget the dead nodes before you stop another one"))
        }
        // A cluster of two cannot survive a loss, and members beyond `replicasMax` hold no replica.
        let count = journal.next.membership.members.count
        guard let supervisor, (3...EngineLink.replicasMax).contains(count) else {
            awaitsReplicasUntilMs = 0
            return
        }
        guard isConnected else { return }
        for case .replicaCheck in engineRequests.values { return }
        link?.requestReplicaCheck(
            on: supervisor.status.nodeName, of: count, ticket: makeTicket(for: .replicaCheck))
    }

    // MARK: The published view

    func publishView() {
        guard journal.next.origin > 0 else { return }
        var view = ClusterView()
        for member in journal.next.membership.members {
            let isMe = member.origin == journal.next.origin
            let isAlive = members.isAlive(member.origin, at: nowMs)
            if !isMe, isAlive != alive.contains(member.origin) {
                if isAlive { alive.insert(member.origin) } else { alive.remove(member.origin) }
                recordLivenessChange(of: member, isAlive: isAlive)
            }
            let last = lastSeen[member.origin]
            view.nodes.append(
                ClusterView.Node(
                    origin: member.origin, isMe: isMe,
                    address: isMe ? settings.address : member.address,
                    nodeID: member.nodeID, isAlive: isAlive,
                    lastSeenMs: isMe ? wallMs : last?.atMs ?? 0,
                    isLeader: !leader.isEmpty && member.engineName == leader,
                    lagMs: isMe ? 0 : lagMs(of: member.origin),
                    zone: moves.announced[member.origin]?.zone ?? "",
                    problems: isAlive ? sharedProblems.others[member.origin] : nil))
        }
        // Wait for a message from every member. After a timeout, silent members count as dead.
        // Each slow turn extends `doubtUntilMs`, so a busy machine needs a fixed deadline too.
        let hasSeenAll =
            alive.count + 1 >= journal.next.membership.members.count
            || nowMs >= min(doubtUntilMs, startedMs + 2 * Self.doubtMs)
        if replica != nil { logWarnings(hasSeenAll: hasSeenAll) }
        updateReachableMembers()
        if ballot != health.ballot { health.sendDueMs = 0 }
        sendHealth()
        if replica != nil, !readiness.wasAway, hasSeenAll { catchUp = .done }
        view.isCaughtUp = catchUp == .done && nowMs >= awaitsReplicasUntilMs
        view.isReturning = readiness.isReturning
        view.reachableByOthers = serving.rule.reachableByOthers
        if isClosed {
            view.waitsFor = "the first copy of all records"
        } else if catchUp != .done {
            view.waitsFor = "changes from the other nodes"
        } else {
            view.waitsFor = "the replication log in NATS"
        }
        if catchUp == .done, readiness.wasAway, health.fullShards.isEmpty {
            view.notReadyMessage =
                "The node is catching up with its cluster: changes from the other nodes"
        }
        if replica != nil, let logNotReadyMessage { view.notReadyMessage = logNotReadyMessage }
        if hasSeenAll, isMinority(with: alive) {
            view.notReadyMessage = NotReadyReason.cutOff.message
        }
        if let block = health.block, block.refusesAll { view.notReadyMessage = block.message }
        view.isClockFar = clock.isFar
        view.behindCount = (health.others.values + [health.own]).count { $0 != .well }
        view.lostWrites = exchange.lostWrites.load(ordering: .relaxed)
        view.hasEngine = isConnected
        view.engine = watch
        view.unstored = replica?.unstored.count ?? 0
        view.merged = journal.mergedCount
        view.appends = appends
        view.audits = audits.counts
        view.sent = sentCount
        view.sentBytes = sentBytes
        view.arrivals = arrivalCount
        publishMapView()
        view.mapView = moves.mapView
        view.copies = copyCount
        view.movedBytes = moves.copiedBytes
        view.isLogStalled = replica == nil || isLogStalled
        view.needsAllMembers = needsAllMembers
        view.expiresNs = Clock.kernelMonotonicNs() + UInt64(settings.silenceMaxMs) * 1_000_000
        let before = exchange.view.withLock { $0?.nodes ?? [] }
        reportProblems(view)
        exchange.view.withLock { $0 = view }
        if !before.elementsEqual(
            view.nodes, by: { ($0.origin, $0.isAlive) == ($1.origin, $1.isAlive) })
        {
            exchange.sendToAllShards(.topology)
        }
    }
}
