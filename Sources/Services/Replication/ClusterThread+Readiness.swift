import Cluster
import Keyspace
import Synchronization

/// Whether this node has the changes that were made while it was out of reach, and whether the
/// other members say so of themselves.
struct ClusterReadiness {
    /// The node asks where each member's chain ends, gets that far, and merges what it has got.
    struct Round {
        let id = UInt64.random(in: 0 ... .max)
        let beganMs: Int64
        /// A slower round is followed by another, because the chains have grown meanwhile. The
        /// limit doubles each time, so that the rounds end under any load.
        var limitMs: Int64 = 500
        var requestDueMs: Int64 = 0
        var ends: [Origin: Mark] = [:]
        /// How far each member has applied the strong log.
        var sequences: [Origin: UInt64] = [:]
        var isMerging = false
    }

    /// The members that live. A node that could not receive for a moment declares nobody dead.
    var reachable: Set<Origin> = []
    /// The reachable members that have last reported that they are well.
    var well: Set<Origin> = []
    var ballots: [Origin: Ballot] = [:]
    /// The members whose changes this node may have missed. When one returns, a round begins.
    var missed: Set<Origin> = []
    /// The cluster has gone on without this node, so it is not ready.
    var wasAway = false
    var needsRound = false
    var round: Round?
    /// Members return one after another, so a round waits this long for those that are silent.
    var graceUntilMs: Int64 = 0
    var callDueMs: Int64 = 0
    /// Since when this node has left the requests of other members' rounds unanswered.
    var withholdsSinceMs: Int64?

    /// The node was away, and is getting the changes that it has missed.
    var isReturning: Bool { wasAway && needsRound }
}

/// Catches up after a start, a stall, a partition or a full disk. Meanwhile the other members
/// forward their requests to other replicas.
extension ClusterThread {
    private static let requestEveryMs: Int64 = 200
    /// An engine that stores nothing must not keep the other members unready for ever.
    private static let withholdMsMax: Int64 = 10_000
    /// Nor must a strong log that can't be read.
    private static let unreadableMsMax: Int64 = 5000

    var isReady: Bool { health.own == .well && !readiness.isReturning }

    /// Whether a node that catches up has waited for the strong log in vain.
    var isStrongLogUnreadable: Bool {
        nowMs >= max(readiness.graceUntilMs, strong.lastReadMs) + Self.unreadableMsMax
    }

    /// This node may have missed changes of any member.
    func markFallenBehind() {
        guard replica != nil else { return }
        readiness.missed = Set(others)
        readiness.wasAway = true
        beginCatchingUp()
    }

    /// A member that counted as dead has sent a message.
    func recordReturn(of origin: Origin) {
        viewDueMs = 0
        health.sendDueMs = 0
        if readiness.missed.contains(origin) { beginCatchingUp() }
    }

    private func beginCatchingUp() {
        readiness.needsRound = true
        readiness.round = nil
        readiness.graceUntilMs = nowMs + settings.silenceMaxMs
        if readiness.wasAway { refuseFlowsTemporarily() }
    }

    /// Lasts until the others have learned that this node is not ready. A member that asks later
    /// has found no ready replica.
    func refuseFlowsTemporarily() {
        exchange.refusesUntilMs.store(UInt64(nowMs + settings.silenceMaxMs), ordering: .relaxed)
    }

    /// Call after `alive` has changed.
    func updateReachableMembers() {
        let reachable = alive.union(living.intersection(readiness.reachable))
        readiness.reachable = reachable
        for origin in others where !reachable.contains(origin) { readiness.missed.insert(origin) }
        readiness.well.formIntersection(reachable)
        readiness.ballots = readiness.ballots.filter { reachable.contains($0.key) }
        readiness.wasAway = isMinority(with: reachable) || readiness.isReturning
    }

    /// Whether this node and these other members are too few to go on.
    func isMinority(with reachable: Set<Origin>) -> Bool {
        needsMajority && 2 * (reachable.count + 1) < others.count + 1
    }

    /// Once a turn.
    func pollCatchUp() {
        guard readiness.needsRound else { return }
        guard alive.count == others.count || nowMs >= readiness.graceUntilMs else {
            return pingSilentMembers()
        }
        guard !isClosed, let marks = replica?.marks else { return }
        var round = readiness.round ?? ClusterReadiness.Round(beganMs: nowMs)
        defer { readiness.round = round }
        let awaited = others.filter {
            alive.contains($0) ? !health.heldBack.contains($0) : isConnected
        }
        let silent = awaited.filter { round.ends[$0] == nil }
        let awaitsStrongLog = !hasAppliedStrongLog(upTo: round.sequences) && !isStrongLogUnreadable
        if nowMs >= round.requestDueMs {
            round.requestDueMs = nowMs + Self.requestEveryMs
            if awaitsStrongLog { readStrongLog() }
            for origin in silent {
                if alive.contains(origin) {
                    send(.requestEnd(id: round.id, isPrompt: true), to: origin)
                } else {
                    execute(ownReplica.pollChain(of: origin))
                }
            }
        }
        let isThere = awaited.allSatisfy { origin in
            guard let end = round.ends[origin] else { return false }
            return !alive.contains(origin) || marks[origin] ?? end >= end
        }
        guard isThere, !awaitsStrongLog, !round.isMerging else { return }
        round.isMerging = true
        awaitShardBarrier(.merged) { [id = round.id] in $0.endCatchUpRound(id: id) }
    }

    /// A reply comes sooner than a member's next heartbeat.
    private func pingSilentMembers() {
        guard nowMs >= readiness.callDueMs else { return }
        readiness.callDueMs = nowMs + Self.soonMs
        for origin in others where !alive.contains(origin) {
            send(.requestEnd(id: 0, isPrompt: true), to: origin)
        }
    }

    /// A round must not end before this node has resent the writes that it has acknowledged. The
    /// id 0 asks only for a heartbeat.
    func sendChainEndPromptly(id: UInt64, to caller: Origin) {
        replica?.sendHeartbeatAtNextTick(to: caller)
        // The caller must learn of missed messages before it is ready and gets new subscribers.
        sendServingReport(to: caller)
        if !hasUnchainedWrites || !hasMajority {
            readiness.withholdsSinceMs = nil
        } else if id != 0 {
            let sinceMs = readiness.withholdsSinceMs ?? nowMs
            readiness.withholdsSinceMs = sinceMs
            if nowMs < sinceMs + Self.withholdMsMax { return }
        }
        guard let end = replica?.end else { return }
        sendChainEnd(end, sequence: journal.sequence, id: id, to: caller)
    }

    /// The engine has nothing more of a member's chain, or cannot say.
    func markChainRead(of origin: Origin) {
        if !alive.contains(origin) { readiness.round?.ends[origin] = Mark(0, 0) }
    }

    private func endCatchUpRound(id: UInt64) {
        guard let round = readiness.round, round.id == id else { return }
        guard nowMs - round.beganMs <= round.limitMs else {
            readiness.round = ClusterReadiness.Round(beganMs: nowMs, limitMs: 2 * round.limitMs)
            return
        }
        readiness.needsRound = false
        readiness.round = nil
        readiness.missed.subtract(alive)
        exchange.refusesUntilMs.store(0, ordering: .relaxed)
        viewDueMs = 0
        health.sendDueMs = 0
    }
}
