import Cluster
import Engine
import Glibc
import Keyspace
import Machine
import Options
import Synchronization

/// This node's calls to the other members' own ports.
struct RollCalls {
    struct Outcome: Sendable {
        var address: String
        /// The address that this node named as its own.
        var ownAddress: String
        var reply: RollCall?
        /// The local address of the connection.
        var host: String?
        /// How far the other member's clock is ahead.
        var aheadMs: Int64 = 0
    }

    /// The calls block, so each has a thread. They leave their outcomes here.
    final class Outcomes: Sendable { let list = Guarded<[Outcome]>([]) }

    let outcomes = Outcomes()
    var pending: Set<String> = []
    var dueMs: Int64 = 0
    /// Set until the node takes part: the deadline of its first calls.
    var startMs: Int64?
    var needsConfirmation = false
    /// Whether the clock of each member that has answered is far from this one.
    var farClocks: [Origin: Bool] = [:]
    /// Addresses that members have named in calls, and that the membership document lacks.
    var moved: [Origin: Membership.Member] = [:]
    /// The host that each of them has just left. Calls from before it knew that may still arrive.
    var left: [Origin: (host: String?, untilMs: Int64)] = [:]
}

/// Finds out whether this node is still the member that its directory says, and where the other
/// members are now. See `RollCall`.
extension ClusterThread {
    private static let callEveryMs: Int64 = 2000
    private static let callTimeoutMs = 2000
    private static let firstCallsMs: Int64 = 3000

    /// Called when the thread of a member starts.
    func beginRollCall() {
        let file = journal.next
        // A node that has just joined has no past.
        guard file.epoch > 0 else { return beginParticipating() }
        membershipBlock = .starting
        calls.startMs = nowMs + Self.firstCallsMs
        calls.needsConfirmation = !file.lock.isEmpty && file.lock != lockIdentity
        runRollCall()
    }

    func beginParticipating() {
        calls.startMs = nil
        journal.next.lock = lockIdentity
        membershipBlock = nil
        startMembership()
    }

    private var lockIdentity: String { fileIdentity(at: settings.directory + "/lock") ?? "" }

    func runRollCall() {
        if replica?.isCopy == true { return leaveCluster(.copy) }
        let outcomes = calls.outcomes.list.withLock { list in
            defer { list = [] }
            return list
        }
        for outcome in outcomes { handle(outcome) }
        guard replica != nil || calls.startMs != nil else { return }
        if isClosed, lastSeen.isEmpty, nowMs - startedMs > 2 * Self.firstMessageTimeoutMs {
            log.error(
                "the join did not finish",
                (
                    "hint",
                    "start another node; if none lists this one, join again with an empty --dir"
                ))
            return terminateProcess()
        }
        if nowMs >= calls.dueMs {
            calls.dueMs = nowMs + Self.callEveryMs
            let silent = journal.next.membership.members
                .filter { !members.isAlive($0.origin, at: nowMs) }.map(\.address)
            let listed = settings.join.filter { $0 != settings.address }
            for address in silent { sendRollCall(to: address, for: "roll call") }
            // A silent member may have moved there. Any other node at such an address is not missed.
            for address in listed where !silent.isEmpty {
                sendRollCall(to: address, for: "member search")
            }
            var membership = journal.next.membership
            if isConnected, let me = ownCall?.sender, membership.updateAddresses(of: me) {
                membership.number += 1
                appendMembership(membership, for: nil)
            }
        }
        if let startMs = calls.startMs, calls.pending.isEmpty || nowMs >= startMs {
            decideWhetherToParticipate()
        }
    }

    private func decideWhetherToParticipate() {
        // To take part, the node must store a new epoch.
        guard settings.journalEpoch() != nil else {
            membershipBlock = .noJournal
            return
        }
        // One wrong clock among the others must not stop this node.
        let farCount = calls.farClocks.values.count { $0 }
        if 2 * farCount > calls.farClocks.count {
            return waitForTrustedClock(isOwnWrong: farCount > 1)
        }
        guard calls.needsConfirmation else { return beginParticipating() }
        guard membershipBlock != .unconfirmed else { return }
        membershipBlock = .unconfirmed
        let other = others.first.flatMap { journal.next.membership[$0] }
        log.warn(
            "directory was copied or moved",
            (
                "hint",
                "the node refuses writes until another node confirms it: start one, or send "
                    + "CLUSTER FORGET \(other?.nodeID ?? "id") FORCE if all others are gone for "
                    + "good"
            ))
    }

    /// The node does not take part with a doubtful clock, because its stamps would keep that time.
    private func waitForTrustedClock(isOwnWrong: Bool) {
        let event = "clock far from the other members"
        if isOwnWrong {
            log.error(event, ("hint", "correct this machine's clock, and restart the node"))
            return terminateProcess()
        }
        guard membershipBlock != .clock else { return }
        membershipBlock = .clock
        let origin = calls.farClocks.first(where: \.value)?.key ?? 0
        log.warn(
            event, ("addr", journal.next.membership[origin]?.address ?? ""),
            ("hint", "one of the two clocks is wrong: correct it, or start a third node"))
    }

    // MARK: Calling

    /// What this node says of itself; nil if it never belonged to a cluster.
    private var ownCall: RollCall? {
        let file = settings.alone ?? journal.next
        guard var me = file.membership[file.origin] else { return nil }
        me.address = settings.address
        me.engineAddress = settings.engineAddress
        return RollCall(
            clusterID: file.clusterID, number: file.membership.number, sender: me,
            progress: .init(epoch: file.epoch, claim: file.claim), wallMs: wallMs)
    }

    private func sendRollCall(to address: String, for purpose: String) {
        guard let request = ownCall?.packed, let member = Address(address),
            !calls.pending.contains(address)
        else { return }
        let port = MemberPort(member: member, keys: keys, timeoutMs: Self.callTimeoutMs)
        let ownAddress = settings.address
        do throws(SystemError) {
            _ = try Thread.start(name: "roll-call") { [outcomes = calls.outcomes, exchange] in
                let result = port.request(purpose, body: request, replyPurpose: "roll call")
                var outcome = RollCalls.Outcome(address: address, ownAddress: ownAddress)
                outcome.reply = result.flatMap { RollCall(packed: $0.reply) }
                outcome.host = result?.local.map(ClusterBootstrap.host)
                outcome.aheadMs = (outcome.reply?.wallMs ?? 0) - Int64(Clock.wallMs())
                outcomes.list.withLock { $0.append(outcome) }
                exchange.wakeThread()
            }
            calls.pending.insert(address)
        } catch {
            log.warn("member not called", ("addr", address), ("error", "\(error)"))
        }
    }

    private func handle(_ outcome: RollCalls.Outcome) {
        calls.pending.remove(outcome.address)
        guard replica != nil || calls.startMs != nil, let reply = outcome.reply, let ownCall else {
            return
        }
        let verdict = ownCall.verdict(
            forReply: reply, members: journal.next.membership.origins,
            plansRegrouping: regroupPlan != nil)
        switch verdict {
        case .unrelated: break
        case .copy: leaveCluster(.copy, member: outcome.address)
        case .removed: leaveCluster(.removed, member: outcome.address)
        case .regrouped(let membership):
            // A node that is starting takes part first, and follows after its next call.
            calls.needsConfirmation = false
            planRegrouping(as: membership, clusterID: reply.clusterID)
        case .confirmed:
            calls.needsConfirmation = false
            calls.farClocks[reply.sender.origin] =
                abs(outcome.aheadMs) > JoinMessages.clockDriftMaxMs
            learnAddresses(from: reply, ownHost: outcome.host)
            // The call named this node's former host, and that member would keep it.
            if outcome.ownAddress != settings.address {
                sendRollCall(to: outcome.address, for: "member search")
            }
        }
    }

    // MARK: Replying

    /// The reply to another node's call, which reached this node at `host`.
    func makeReply(to call: RollCall, at host: String, isExpected: Bool) -> RollCall? {
        guard membershipBlock != .removed else { return nil }
        if ownCall == nil, isExpected { markExpected(by: call.sender) }
        learnAddresses(from: call, ownHost: host)
        var reply = ownCall
        reply?.seen = seenProgress(of: call.sender)
        reply?.membership = journal.next.membership
        return reply
    }

    /// A cluster misses a member at this address, but this node runs alone: it has probably lost
    /// its directory. It is not ready to serve while the calls go on.
    private func markExpected(by member: Membership.Member) {
        let wasExpected = nowMs < serving.expectedUntilMs
        serving.expectedUntilMs = nowMs + 3 * Self.callEveryMs
        guard !wasExpected else { return }
        updateServingState()
        log.warn(
            "a cluster expects a member here",
            (
                "hint",
                "to join it: needletail \(settings.address) \(member.address) --dir EMPTY; "
                    + "to keep a restored backup, stop the other nodes and empty their --dir instead"
            ))
    }

    private func seenProgress(of member: Membership.Member) -> RollCall.Progress? {
        guard journal.next.membership[member.origin]?.isSame(as: member) == true else { return nil }
        let cursor = journal.next.cursors[member.origin] ?? Cluster.Cursor()
        return RollCall.Progress(epoch: cursor.reached.epoch, claim: cursor.claim)
    }

    // MARK: Addresses

    private func learnAddresses(from call: RollCall, ownHost: String?) {
        guard call.clusterID == journal.next.clusterID, call.sender.origin != journal.next.origin,
            seenProgress(of: call.sender)?.exceeds(call.progress) == false
        else { return }
        if settings.seeksHost, let ownHost, !ownHost.isEmpty {
            settings.seeksHost = false
            settings.address = ClusterBootstrap.replacingHost(in: settings.address, with: ownHost)
            settings.engineAddress = ClusterBootstrap.replacingHost(
                in: settings.engineAddress, with: ownHost)
        }
        let origin = call.sender.origin
        let former = journal.next.membership[origin].flatMap { Address($0.address)?.host }
        let isLate = calls.left[origin].map {
            $0.host == Address(call.sender.address)?.host && nowMs < $0.untilMs
        }
        if isLate != true, journal.next.membership.updateAddresses(of: call.sender) {
            calls.moved[origin] = call.sender
            calls.left[origin] = (former, nowMs + Int64(Self.callTimeoutMs))
            log.info("member", ("addr", call.sender.address), ("status", "moved"))
        }
        supervisor?.setRoutes(routes, advertise: settings.engineAddress)
    }

    /// The document with the addresses that it still lacks. A former address would end a route.
    func withKnownAddresses(_ document: Membership) -> Membership {
        var membership = document
        for (origin, member) in calls.moved where !membership.updateAddresses(of: member) {
            calls.moved[origin] = nil
        }
        return membership
    }

    // MARK: Leaving

    enum Departure: String {
        case copy = "this directory is an outdated copy of a node's data"
        case removed = "removed from the cluster"
    }

    /// Stops this node for good, because no member would accept its writes.
    func leaveCluster(_ reason: Departure, member: String? = nil) {
        let living = others.first { members.isAlive($0, at: nowMs) } ?? others.first
        let address = member ?? living.flatMap { journal.next.membership[$0]?.address } ?? "MEMBER"
        let cure =
            "to join again, start the node with an empty --dir and another node's address: "
            + "needletail \(settings.address) \(address) --dir EMPTY"
        log.error("\(reason.rawValue)", ("hint", cure))
        var file = journal.latest
        file.refusal = "\(reason.rawValue); \(cure)"
        saveAndWait(file)
        terminateProcess()
    }

    /// Ends the process with the status 1.
    func terminateProcess() {
        membershipBlock = .removed
        calls.startMs = nil
        exchange.isRemoved.store(true, ordering: .sequentiallyConsistent)
        kill(getpid(), SIGTERM)
        stopEngine()
    }

    func stopEngine() {
        pendingSaves = []
        replica = nil
        link = nil
        isConnected = false
        supervisor?.stop()
        supervisor = nil
        elections = nil
    }
}
