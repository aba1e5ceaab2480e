import Cluster
import Synchronization

/// Catches up after a start, a stall, a partition or a full disk, and knows which members say that
/// they have. Meanwhile the other members forward their requests to other replicas.
final class CatchUp: ClusterPart {
    /// The node asks where each member's chain ends, gets that far, and merges what it has got.
    private struct Round {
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

    private static let requestEveryMs: Int64 = 200
    /// A strong log that can't be read must not keep this node unready for ever.
    private static let unreadableMsMax: Int64 = 5000

    let core: MemberCore
    private let health: OwnHealth
    /// This node has got the changes that the other members had when it started.
    private(set) var isDone = false
    /// The members that live. A node that could not receive for a moment declares nobody dead.
    private(set) var reachable: Set<Origin> = []
    /// The reachable members that have last reported that they are well.
    private var well: Set<Origin> = []
    private(set) var ballots: [Origin: Ballot] = [:]
    /// The members whose changes this node may have missed. When one returns, a round begins.
    private(set) var missed: Set<Origin> = []
    /// The cluster has gone on without this node, so it is not ready.
    private(set) var wasAway = false
    private(set) var needsRound = false
    private var round: Round?
    /// Members return one after another, so a round waits this long for those that are silent.
    private(set) var graceUntilMs: Int64 = 0
    private var pingDueMs: Int64 = 0

    init(_ core: MemberCore, health: OwnHealth) {
        self.core = core
        self.health = health
    }

    /// The node was away, and is getting the changes that it has missed.
    var isReturning: Bool { wasAway && needsRound }
    var isReady: Bool { health.reported == .well && !isReturning }
    /// The reachable members that should get no requests, and perhaps this node.
    var notReady: Set<Origin> { reachable.subtracting(well).union(isReady ? [] : [me]) }

    func hasWaitedInVain(for strong: StrongLog) -> Bool {
        nowMs >= max(graceUntilMs, strong.lastReadMs) + Self.unreadableMsMax
    }

    // MARK: Events

    /// A founder has missed nothing.
    func didFoundCluster() { isDone = true }

    /// Call when an epoch has begun with a newly started engine.
    func restart() {
        round = nil
        if !isDone { markFallenBehind() }
    }

    /// This node may have missed changes of any member.
    func markFallenBehind() {
        guard local.isMember else { return }
        missed = Set(others)
        wasAway = true
        begin()
    }

    /// A member that counted as dead has sent a message.
    func recordReturn(of origin: Origin) {
        clock.hurry(.view)
        clock.hurry(.healthReport)
        if missed.contains(origin) { begin() }
    }

    func record(_ reported: Health, _ ballot: Ballot, of origin: Origin) {
        ballots[origin] = ballot
        if reported == .well { well.insert(origin) } else { well.remove(origin) }
    }

    /// Call after `Roster.updateAlive`.
    func updateReachableMembers() {
        reachable = roster.alive.union(roster.living.intersection(reachable))
        for origin in others where !reachable.contains(origin) { missed.insert(origin) }
        well.formIntersection(reachable)
        ballots = ballots.filter { reachable.contains($0.key) }
        wasAway = roster.isMinority(with: reachable) || isReturning
    }

    func endStartIfComplete() { if local.isMember, !wasAway, roster.hasSeenAll { isDone = true } }

    /// Lasts until the others have learned that this node is not ready. A member that asks later
    /// has found no ready replica.
    func refuseFlowsTemporarily() {
        exchange.refusesUntilMs.store(UInt64(nowMs + settings.silenceMaxMs), ordering: .relaxed)
    }

    // MARK: Rounds

    private func begin() {
        needsRound = true
        round = nil
        graceUntilMs = nowMs + settings.silenceMaxMs
        if wasAway { refuseFlowsTemporarily() }
    }

    /// False: the reply is not for the present round.
    func receive(reply: PeerMessage, from sender: Origin) -> Bool {
        switch reply {
        case .end(let id, let mark) where id == round?.id: round?.ends[sender] = mark
        case .applied(let id, let sequence) where id == round?.id:
            round?.sequences[sender] = sequence
        default: return false
        }
        return true
    }

    /// The engine has nothing more of a member's chain, or cannot say.
    func markChainRead(of origin: Origin) {
        if !roster.alive.contains(origin) { round?.ends[origin] = Mark(0, 0) }
    }

    /// Once a turn.
    func poll(with strong: StrongLog) {
        guard needsRound else { return }
        let alive = roster.alive
        guard alive.count == others.count || nowMs >= graceUntilMs else {
            return pingSilentMembers()
        }
        guard !shards.isClosed, let marks = local.replica?.marks else { return }
        var round = round ?? Round(beganMs: nowMs)
        defer { self.round = round }
        let awaited = others.filter {
            alive.contains($0) ? !health.heldBack.contains($0) : engine.isConnected
        }
        let awaitsStrongLog =
            !local.journal.hasAppliedStrongLog(upTo: round.sequences)
            && !hasWaitedInVain(for: strong)
        if nowMs >= round.requestDueMs {
            round.requestDueMs = nowMs + Self.requestEveryMs
            if awaitsStrongLog { strong.read() }
            for origin in awaited where round.ends[origin] == nil {
                if alive.contains(origin) {
                    chain.send(.requestEnd(id: round.id, isPrompt: true), to: origin)
                } else {
                    chain.poll(silent: origin)
                }
            }
        }
        let isThere = awaited.allSatisfy { origin in
            guard let end = round.ends[origin] else { return false }
            return !alive.contains(origin) || marks[origin] ?? end >= end
        }
        guard isThere, !awaitsStrongLog, !round.isMerging else { return }
        round.isMerging = true
        shards.after(.merged) { [id = round.id] in self.endRound(id: id) }
    }

    /// A reply comes sooner than a member's next heartbeat.
    private func pingSilentMembers() {
        guard nowMs >= pingDueMs else { return }
        pingDueMs = nowMs + TurnClock.soonMs
        for origin in others where !roster.alive.contains(origin) {
            chain.send(.requestEnd(id: 0, isPrompt: true), to: origin)
        }
    }

    private func endRound(id: UInt64) {
        guard let ended = round, ended.id == id else { return }
        guard nowMs - ended.beganMs <= ended.limitMs else {
            round = Round(beganMs: nowMs, limitMs: 2 * ended.limitMs)
            return
        }
        needsRound = false
        round = nil
        missed.subtract(roster.alive)
        exchange.refusesUntilMs.store(0, ordering: .relaxed)
        clock.hurry(.view)
        clock.hurry(.healthReport)
    }
}
