import Cluster
import Machine
import Options

/// Finds out whether this node is still the member that its directory says, and where the other
/// members are now. It calls their own ports. See `RollCall`.
final class RollCalls: ClusterPart {
    private struct Outcome: Sendable {
        let address: String
        /// The address that this node named as its own.
        let ownAddress: String
        let reply: RollCall?
        /// The local address of the connection.
        let host: String?
        /// How far the other member's clock is ahead.
        let aheadMs: Int64
    }

    /// The calls block, so each has a thread. They leave their outcomes here.
    private final class Outcomes: Sendable { let list = Guarded<[Outcome]>([]) }

    private static let everyMs: Int64 = 2000
    private static let timeoutMs = 2000
    private static let firstCallsMs: Int64 = 3000

    let core: MemberCore
    private let participation: Participation
    private let regrouping: Regrouping
    private let serving: Serving
    private let outcomes = Outcomes()
    private var pending: Set<String> = []
    private var dueMs: Int64 = 0
    private var needsConfirmation = false
    /// Whether the clock of each member that has answered is far from this one.
    private var farClocks: [Origin: Bool] = [:]
    /// Addresses that members have named in calls, and that the membership document lacks.
    private var moved: [Origin: Membership.Member] = [:]
    /// The host that each of them has just left. Calls from before it knew that may still arrive.
    private var left: [Origin: (host: String?, untilMs: Int64)] = [:]

    init(_ core: MemberCore, participation: Participation, regrouping: Regrouping, serving: Serving)
    {
        self.core = core
        self.participation = participation
        self.regrouping = regrouping
        self.serving = serving
    }

    private var isCalling: Bool { local.isMember || participation.firstCallsEndMs != nil }

    /// Called when the thread of a member starts.
    func begin() {
        // A node that has just joined has no past.
        guard local.file.epoch > 0 else { return participation.begin() }
        participation.awaitRollCalls(untilMs: nowMs + Self.firstCallsMs)
        needsConfirmation =
            !local.file.lock.isEmpty && local.file.lock != participation.lockIdentity
        poll()
    }

    /// Once a turn.
    func poll() {
        if local.replica?.isCopy == true { return participation.leave(.copy) }
        for outcome in outcomes.list.withLock({ Swift.exchange(&$0, with: []) }) { handle(outcome) }
        guard isCalling else { return }
        if shards.isClosed, roster.lastSeen.isEmpty,
            clock.runningMs > 2 * Roster.firstMessageTimeoutMs
        {
            let hint = "start another node; if none lists this one, join again with an empty --dir"
            log.error("the join did not finish", ("hint", hint))
            return participation.terminateProcess()
        }
        if nowMs >= dueMs {
            dueMs = nowMs + Self.everyMs
            var membership = local.membership
            let silent = membership.members.filter { !roster.isAlive($0.origin) }
            for member in silent { call(member.address, for: "roll call") }
            // A silent member may have moved there. Any other node at such an address is not missed.
            for address in settings.join where !silent.isEmpty && address != settings.address {
                call(address, for: "member search")
            }
            if engine.isConnected, let me = ownCall?.sender, membership.updateAddresses(of: me) {
                membership.number += 1
                engine.append(membership)
            }
        }
        if let endMs = participation.firstCallsEndMs, pending.isEmpty || nowMs >= endMs {
            decideWhetherToParticipate()
        }
    }

    private func decideWhetherToParticipate() {
        // To take part, the node must store a new epoch.
        guard settings.journalEpoch() != nil else {
            participation.wait(because: .noJournal)
            return
        }
        // One wrong clock among the others must not stop this node.
        let farCount = farClocks.values.count { $0 }
        if 2 * farCount > farClocks.count { return waitForTrustedClock(isOwnWrong: farCount > 1) }
        guard needsConfirmation else { return participation.begin() }
        guard participation.wait(because: .unconfirmed) else { return }
        let other = others.first.flatMap { local.membership[$0] }
        let hint =
            "the node refuses writes until another node confirms it: start one, or send "
            + "CLUSTER FORGET \(other?.nodeID ?? "id") FORCE if all others are gone for good"
        log.warn("directory was copied or moved", ("hint", hint))
    }

    /// The node does not take part with a doubtful clock, because its stamps would keep that time.
    private func waitForTrustedClock(isOwnWrong: Bool) {
        let event = "clock far from the other nodes"
        if isOwnWrong {
            log.error(event, ("hint", "correct this machine's clock, and restart the node"))
            return participation.terminateProcess()
        }
        guard participation.wait(because: .clock) else { return }
        log.warn(
            event, ("addr", local.address(of: farClocks.first(where: \.value)?.key ?? 0)),
            ("hint", "one of the two clocks is wrong: correct it, or start a third node"))
    }

    // MARK: Calling and replying

    /// What this node says of itself; nil if it never belonged to a cluster.
    private var ownCall: RollCall? {
        let file = settings.alone ?? local.file
        guard var me = file.membership[file.origin] else { return nil }
        me.address = settings.address
        me.engineAddress = settings.engineAddress
        return RollCall(
            clusterID: file.clusterID, number: file.membership.number, sender: me,
            progress: .init(epoch: file.epoch, claim: file.coverage.claim), wallMs: wallMs)
    }

    private func call(_ address: String, for purpose: String) {
        guard let request = ownCall?.packed, let member = Address(address),
            !pending.contains(address)
        else { return }
        let port = MemberPort(member: member, keys: host.keys, timeoutMs: Self.timeoutMs)
        let ownAddress = settings.address
        do throws(SystemError) {
            _ = try Thread.start(name: "roll-call") { [outcomes, exchange] in
                let result = port.request(purpose, body: request, replyPurpose: "roll call")
                let reply = result.flatMap { RollCall(packed: $0.reply) }
                let outcome = Outcome(
                    address: address, ownAddress: ownAddress, reply: reply,
                    host: result?.local.map(ClusterBootstrap.host),
                    aheadMs: (reply?.wallMs ?? 0) - Int64(Clock.wallMs()))
                outcomes.list.withLock { $0.append(outcome) }
                exchange.wakeThread()
            }
            pending.insert(address)
        } catch {
            log.warn("node not called", ("addr", address), ("error", "\(error)"))
        }
    }

    private func handle(_ outcome: Outcome) {
        pending.remove(outcome.address)
        guard isCalling, let reply = outcome.reply, let ownCall else { return }
        let verdict = ownCall.verdict(
            forReply: reply, members: local.membership.origins,
            plansRegrouping: regrouping.isPlanned)
        switch verdict {
        case .unrelated: break
        case .copy: participation.leave(.copy, member: outcome.address)
        case .removed: participation.leave(.removed, member: outcome.address)
        case .regrouped(let membership):
            // A node that is starting takes part first, and follows after its next call.
            needsConfirmation = false
            regrouping.follow(membership, clusterID: reply.clusterID)
        case .confirmed:
            needsConfirmation = false
            farClocks[reply.sender.origin] = abs(outcome.aheadMs) > JoinMessages.clockDriftMaxMs
            learnAddresses(from: reply, ownHost: outcome.host ?? "")
            // The call named this node's former host, and that member would keep it.
            if outcome.ownAddress != settings.address {
                call(outcome.address, for: "member search")
            }
        }
    }

    /// The reply to another node's call, which reached this node at `ownHost`.
    func makeReply(to call: RollCall, at ownHost: String, isExpected: Bool) -> RollCall? {
        guard participation.block != .removed else { return nil }
        if ownCall == nil, isExpected {
            serving.markExpected(by: call.sender, forMs: 3 * Self.everyMs)
        }
        learnAddresses(from: call, ownHost: ownHost)
        var reply = ownCall
        reply?.seen = seenProgress(of: call.sender)
        reply?.membership = local.membership
        return reply
    }

    private func seenProgress(of member: Membership.Member) -> RollCall.Progress? {
        guard local.membership[member.origin]?.isSame(as: member) == true else { return nil }
        let cursor = local.file.cursors[member.origin] ?? Cluster.Cursor()
        return RollCall.Progress(epoch: cursor.reached.epoch, claim: cursor.claim)
    }

    // MARK: Addresses

    private func learnAddresses(from call: RollCall, ownHost: String) {
        let origin = call.sender.origin
        guard call.clusterID == local.file.clusterID, origin != me,
            seenProgress(of: call.sender)?.exceeds(call.progress) == false
        else { return }
        host.learnOwnHost(ownHost)
        let former = Address(local.address(of: origin))?.host
        let isLate = left[origin].map {
            $0.host == Address(call.sender.address)?.host && nowMs < $0.untilMs
        }
        if isLate != true, local.journal.updateAddresses(of: call.sender) {
            moved[origin] = call.sender
            left[origin] = (former, nowMs + Int64(Self.timeoutMs))
            log.info("node", ("addr", call.sender.address), ("status", "moved"))
        }
        engine.updateRoutes()
    }

    /// The document with the addresses that it still lacks. A former address would end a route.
    func addKnownAddresses(to document: Membership) -> Membership {
        var membership = document
        for (origin, member) in moved where !membership.updateAddresses(of: member) {
            moved[origin] = nil
        }
        return membership
    }
}
