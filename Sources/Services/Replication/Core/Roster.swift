import Cluster
import Keyspace
import Machine
import Options

/// Which members are alive, and what they say of their health.
final class Roster: Hosted {
    enum SettledJoin: Equatable { case arrived, overdue(Membership.Member) }

    static let firstMessageTimeoutMs: Int64 = 30_000
    /// How long a node that has received no messages assumes that all members are alive.
    private static let doubtMs: Int64 = 10_000

    let host: ClusterHost
    private let local: LocalReplica
    private var members: Cluster.Members
    /// The members that were alive when the view was last published.
    private(set) var alive: Set<Origin> = []
    private(set) var lastSeen: [Origin: (atMs: Int64, claim: Stamp)] = [:]
    /// New members that have sent nothing yet, each with its deadline.
    private var awaited: [Origin: Int64] = [:]
    /// Until this time, silent members count as alive.
    private var doubtUntilMs: Int64 = 0
    private var doubtSinceMs: Int64 = 0
    /// No member's message has arrived since `beginDoubt`.
    private var awaitsContact = false
    private(set) var acceptsMinorityWrites = false
    private(set) var health: [Origin: Health] = [:]
    /// When each entry of `health` last changed.
    private var healthChangedMs: [Origin: Int64] = [:]
    /// What the log was last told.
    private var hadMajority = true
    private var hasNamedAbsent = false

    init(_ host: ClusterHost, local: LocalReplica) {
        self.host = host
        self.local = local
        members = Cluster.Members(local.me, silenceMaxMs: host.settings.silenceMaxMs)
    }

    // MARK: Who is alive

    func isAlive(_ origin: Origin) -> Bool { members.isAlive(origin, at: nowMs) }
    func mayBeAlive(_ origin: Origin) -> Bool { nowMs < doubtUntilMs || isAlive(origin) }

    var living: Set<Origin> { Set(local.others.filter(mayBeAlive)) }
    var healthy: Set<Origin> { living.filter { health[$0]?.isUnhealthy != true } }
    var hasMajority: Bool { 2 * (living.count + 1) > local.others.count + 1 }
    /// Whether the lease needs a majority. With two members it would stop when either one does.
    var needsMajority: Bool { local.others.count >= 2 && !acceptsMinorityWrites }

    /// Whether this node and these other members are too few to go on.
    func isMinority(with reachable: Set<Origin>) -> Bool {
        needsMajority && 2 * (reachable.count + 1) < local.others.count + 1
    }

    /// A node that could not receive gives the members `--ttl` to send a message. `hasMajority`
    /// doubts for longer, because going on without a member is dangerous, and a refusal is not.
    var isCutOffFromMajority: Bool {
        let all = local.membership.origins
        let reachableCount = all.count { isAlive($0) || awaited[$0] != nil }
        let hasWaited = nowMs >= min(doubtUntilMs, doubtSinceMs + members.silenceMaxMs)
        return 2 * reachableCount <= all.count && hasWaited
    }

    /// Every member has sent a message, or has had the time for it. Each slow turn extends
    /// `doubtUntilMs`, so a busy machine needs a fixed deadline too.
    var hasSeenAll: Bool {
        alive.count + 1 >= local.membership.members.count
            || nowMs >= min(doubtUntilMs, clock.startedMs + 2 * Self.doubtMs)
    }

    func members(seenSince timeMs: Int64) -> [Membership.Member] {
        local.membership.members.filter { members.wasSeen($0.origin, since: timeMs) }
    }

    /// Assumes for a while that silent members are alive, because this node could not receive.
    func beginDoubt() {
        doubtSinceMs = nowMs
        doubtUntilMs = nowMs + Self.doubtMs
        awaitsContact = true
    }

    /// `hasReturned`: the member counted as dead. `isFirst`: no other message came since `beginDoubt`.
    func recordMessage(from origin: Origin) -> (hasReturned: Bool, isFirst: Bool) {
        members.markAlive(origin, at: nowMs)
        doubtUntilMs = min(doubtUntilMs, nowMs + 2 * members.silenceMaxMs)
        defer { awaitsContact = false }
        return (!alive.contains(origin) && isAlive(origin), awaitsContact)
    }

    func recordClaim(of batch: Batch) { lastSeen[batch.origin] = (wallMs, batch.claim) }
    func recordFarewell(of origin: Origin) { members.add(origin, at: nil) }
    func readOptions() { acceptsMinorityWrites = settings.options().minorityWrites }

    /// Finds the members that have died or returned. The shards learn how long each was out of reach.
    func updateAlive() {
        for member in local.membership.members where member.origin != local.me {
            let origin = member.origin
            if isAlive(origin) {
                guard alive.insert(origin).inserted else { continue }
                exchange.sendToAllShards(.returned(origin, atMs: wallMs))
                log.info("node", ("addr", member.address), ("status", "alive"))
            } else if alive.remove(origin) != nil {
                exchange.sendToAllShards(.silent(origin, sinceMs: lastSeen[origin]?.atMs ?? wallMs))
                health[origin] = nil
                warnOfDeath(member)
            }
        }
    }

    // MARK: Who belongs

    /// Each member of the journal counts as dead until it is seen.
    func restart() {
        members = Cluster.Members(local.me, silenceMaxMs: settings.silenceMaxMs)
        for origin in local.membership.origins { members.add(origin, at: nil) }
    }

    func add(_ origin: Origin) { members.add(origin, at: nowMs) }
    func keepOnly(_ origins: [Origin]) { alive.formIntersection(origins) }

    func remove(_ origin: Origin) {
        members.remove(origin)
        alive.remove(origin)
    }

    func awaitFirstMessage(of origin: Origin) {
        lastSeen[origin] = nil
        awaited[origin] = nowMs + Self.firstMessageTimeoutMs
    }

    /// Ends the wait for a new member that has sent a batch, was removed, or is overdue.
    func takeSettledJoin() -> SettledJoin? {
        for (origin, dueMs) in awaited {
            let silent = lastSeen[origin] == nil ? local.membership[origin] : nil
            guard silent == nil || nowMs >= dueMs else { continue }
            awaited[origin] = nil
            return silent.map(SettledJoin.overdue) ?? .arrived
        }
        return nil
    }

    // MARK: Health

    func record(_ reported: Health, of origin: Origin) {
        // Every member that returns catches up, so that is worth no warning.
        let shown = reported == .catchingUp ? .well : reported
        guard health.updateValue(shown, forKey: origin) ?? .well != shown else { return }
        healthChangedMs[origin] = nowMs
        let address = ("addr", local.address(of: origin))
        let reason: String
        switch reported {
        case .well, .catchingUp: return log.info("node", address, ("status", "well"))
        case .behind: reason = "it applies changes too slowly, or cannot get them"
        case .diskFull: reason = "its disk refuses writes, or has stalled"
        case .clock: reason = "its clock is wrong"
        case .overdue: reason = "it does not hand over the write lease: is a script running there?"
        }
        log.warn("node falls behind", address, ("why", reason))
    }

    /// The age of the member's last sync, or the time for which it has said that it lacks changes.
    /// Its `complete` stamp would not do, because one slow member holds that back on all.
    func lagMs(of origin: Origin) -> Int64 {
        let claimMs = lastSeen[origin]?.claim.milliseconds ?? 0
        let unsyncedMs = claimMs == 0 ? 0 : max(0, wallMs - claimMs)
        guard health[origin] == .behind, let sinceMs = healthChangedMs[origin] else {
            return unsyncedMs
        }
        return max(unsyncedMs, nowMs - sinceMs + OwnHealth.behindMs)
    }

    // MARK: Warnings

    func warnOfAbsentMembers() {
        guard hasSeenAll, !hasNamedAbsent else { return }
        hasNamedAbsent = true
        for origin in local.others where lastSeen[origin] == nil && !alive.contains(origin) {
            exchange.sendToAllShards(.silent(origin, sinceMs: wallMs - clock.runningMs))
            if let member = local.membership[origin] { warnOfDeath(member) }
        }
    }

    func logChangeOfMajority() {
        guard hasMajority != hadMajority, !hasMajority || !awaitsContact else { return }
        hadMajority = hasMajority
        let counts = ("nodes", "\(living.count + 1) of \(local.others.count + 1)")
        if hasMajority { return log.info("majority again", counts) }
        let writes = needsMajority ? "read-modify-writes, " : ""
        log.warn(
            "no majority", counts,
            ("hint", "\(writes)strong tables and account changes are refused"))
    }

    private func warnOfDeath(_ member: Membership.Member) {
        log.warn(
            "node dead", ("addr", member.address),
            ("hint", "start it, or remove it with CLUSTER FORGET \(member.nodeID)"))
    }
}
