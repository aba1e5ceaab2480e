import Cluster
import Keyspace
import Synchronization

/// Whether this node has the changes that were made while it was out of reach, and whether the
/// other members say so of themselves.
struct Fitness {
    /// The node asks where each member's chain ends, gets that far, and merges what it has got.
    struct Round {
        let id = UInt64.random(in: 0 ... .max)
        let beganMs: Int64
        /// A slower round is followed by another, because the chains have grown meanwhile. The
        /// limit doubles each time, so that the rounds end under any load.
        var limitMs: Int64 = 500
        var askDueMs: Int64 = 0
        var ends: [Origin: Mark] = [:]
        /// How far each member has applied the strong log.
        var sequences: [Origin: UInt64] = [:]
        var isMerging = false
    }

    /// The members that live. A node that could not receive for a moment declares nobody dead.
    var heard: Set<Origin> = []
    /// The heard members that have last said that they are well.
    var well: Set<Origin> = []
    var ballots: [Origin: Ballot] = [:]
    /// The members whose changes this node may have missed. When one returns, a round begins.
    var missed: Set<Origin> = []
    /// The cluster has gone on without this node, so it is not ready.
    var wasAway = false
    var needsRound = false
    var round: Round?
    /// Members return one after another, so a round waits this long for those that are silent.
    var patientUntilMs: Int64 = 0
    var callDueMs: Int64 = 0
    /// Since when this node has left the questions of other members' rounds unanswered.
    var withholdsSinceMs: Int64?

    /// The node was away, and is getting the changes that it has missed.
    var isReturning: Bool { wasAway && needsRound }
}

/// Catches up after a start, a stall, a partition or a full disk. Meanwhile the other members pass
/// their requests to other replicas.
extension ClusterThread {
    private static let askEveryMs: Int64 = 200
    /// An engine that stores nothing must not keep the other members unready for ever.
    private static let withholdMsMax: Int64 = 10_000
    /// Nor must a strong log that can't be read.
    private static let unreadableMsMax: Int64 = 5000

    var isFit: Bool { health.own == .well && !fitness.isReturning }

    /// This node may have missed changes of any member.
    func fallBehind() {
        guard replica != nil else { return }
        fitness.missed = Set(others)
        fitness.wasAway = true
        beginCatchingUp()
    }

    /// A member that counted as dead has sent a message.
    func noteReturn(of origin: Origin) {
        viewDueMs = 0
        health.sendDueMs = 0
        if fitness.missed.contains(origin) { beginCatchingUp() }
    }

    private func beginCatchingUp() {
        fitness.needsRound = true
        fitness.round = nil
        fitness.patientUntilMs = nowMs + settings.silenceMaxMs
        if fitness.wasAway { refuseFlows() }
    }

    /// Lasts until the others have heard that this node is unfit. A member that asks later has
    /// found no fit replica.
    func refuseFlows() {
        exchange.refusesUntilMs.store(UInt64(nowMs + settings.silenceMaxMs), ordering: .relaxed)
    }

    /// Call after `alive` has changed.
    func updateHeard() {
        let heard = alive.union(living.intersection(fitness.heard))
        fitness.heard = heard
        for origin in others where !heard.contains(origin) { fitness.missed.insert(origin) }
        fitness.well.formIntersection(heard)
        fitness.ballots = fitness.ballots.filter { heard.contains($0.key) }
        fitness.wasAway = isMinority(with: heard) || fitness.isReturning
    }

    /// Whether this node and these other members are too few to go on.
    func isMinority(with heard: Set<Origin>) -> Bool {
        needsMajority && 2 * (heard.count + 1) < others.count + 1
    }

    /// Once a turn.
    func pollCatchUp() {
        guard fitness.needsRound else { return }
        guard alive.count == others.count || nowMs >= fitness.patientUntilMs else {
            return callSilentMembers()
        }
        guard !isClosed, let marks = replica?.marks else { return }
        var round = fitness.round ?? Fitness.Round(beganMs: nowMs)
        defer { fitness.round = round }
        let awaited = others.filter {
            alive.contains($0) ? !health.heldBack.contains($0) : isConnected
        }
        let unanswered = awaited.filter { round.ends[$0] == nil }
        let awaitsStrongLog =
            !hasApplied(round.sequences)
            && nowMs < max(fitness.patientUntilMs, strong.lastReadMs) + Self.unreadableMsMax
        if nowMs >= round.askDueMs {
            round.askDueMs = nowMs + Self.askEveryMs
            if awaitsStrongLog { readStrong() }
            for origin in unanswered {
                if alive.contains(origin) {
                    send(.askEnd(id: round.id, isPrompt: true), to: origin)
                } else {
                    carryOut(ownReplica.readOn(origin))
                }
            }
        }
        let isThere = awaited.allSatisfy { origin in
            guard let end = round.ends[origin] else { return false }
            return !alive.contains(origin) || marks[origin] ?? end >= end
        }
        guard isThere, !awaitsStrongLog, !round.isMerging else { return }
        round.isMerging = true
        setBarrier(.merged) { [id = round.id] in $0.endRound(id) }
    }

    /// An answer comes sooner than a member's next heartbeat.
    private func callSilentMembers() {
        guard nowMs >= fitness.callDueMs else { return }
        fitness.callDueMs = nowMs + Self.soonMs
        for origin in others where !alive.contains(origin) {
            send(.askEnd(id: 0, isPrompt: true), to: origin)
        }
    }

    /// A round must not end before this node has resent the writes that it has acknowledged. The
    /// id 0 asks only for a sign of life.
    func sendEndPromptly(_ id: UInt64, to caller: Origin) {
        replica?.hurryHeartbeat(for: caller)
        // The caller must learn of missed messages before it is ready and gets new listeners.
        sendServing(to: caller)
        if !hasUnchainedWrites || !hasMajority {
            fitness.withholdsSinceMs = nil
        } else if id != 0 {
            let sinceMs = fitness.withholdsSinceMs ?? nowMs
            fitness.withholdsSinceMs = sinceMs
            if nowMs < sinceMs + Self.withholdMsMax { return }
        }
        if let end = replica?.end { send(end: end, id, to: caller) }
    }

    /// The engine has nothing more of a member's chain, or cannot say.
    func noteRead(of origin: Origin) {
        if !alive.contains(origin) { fitness.round?.ends[origin] = Mark(0, 0) }
    }

    private func endRound(_ id: UInt64) {
        guard let round = fitness.round, round.id == id else { return }
        guard nowMs - round.beganMs <= round.limitMs else {
            fitness.round = Fitness.Round(beganMs: nowMs, limitMs: 2 * round.limitMs)
            return
        }
        fitness.needsRound = false
        fitness.round = nil
        fitness.missed.subtract(alive)
        exchange.refusesUntilMs.store(0, ordering: .relaxed)
        viewDueMs = 0
        health.sendDueMs = 0
    }
}
