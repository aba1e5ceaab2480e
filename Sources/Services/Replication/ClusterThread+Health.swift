import Cluster
import Keyspace
import Machine
import Safety
import Synchronization

/// The state of this node and of the other members, apart from who is alive.
struct MemberHealth {
    /// The shards whose disk takes no writes.
    var fullShards: Set<Int> = []
    var isDiskStalled = false
    var behindSinceMs: Int64?
    var own = Health.well
    var ballot = Ballot(isReady: false)
    var sendDueMs: Int64 = 0
    var others: [Origin: Health] = [:]
    /// When each entry of `others` last changed.
    var changedMs: [Origin: Int64] = [:]
    /// What the shards and the log were last told.
    var block: WriteBlock?
    /// The members whose changes wait because of their stamps.
    var heldBack: Set<Origin> = []
    var hadMajority = true
    var hasNamedAbsent = false
    var lostCount: UInt64 = 0
    var lostDueMs: Int64 = 0

    var cannotWrite: Bool { isDiskStalled || !fullShards.isEmpty }
}

/// Keeps the time, exchanges reports of health, and warns the operator.
extension ClusterThread {
    private static let behindMs: Int64 = 5000
    private static let lostEveryMs: Int64 = 10_000

    // MARK: Clocks

    /// The time in the newest stamp that this node has given or seen.
    var writtenStampMs: Int64 {
        let own = Stamp(rawValue: exchange.newestStamp.value.load(ordering: .relaxed))
        return max(own.milliseconds, replica?.newestStamp.milliseconds ?? 0)
    }

    /// The time in the next stamp.
    var stampMs: Int64 { max(wallMs, writtenStampMs) }

    /// Called at the beginning of a turn.
    func updateClocks() {
        nowMs = Int64(Clock.monotonicMs())
        let systemMs = Int64(Clock.wallMs())
        let wasFar = clock.isFar
        // Without other members, there is no better time than the system's.
        if replica == nil { clock = ClusterClock(systemMs: systemMs, at: nowMs) }
        wallMs = clock.tick(
            systemMs: systemMs, stampMs: stampMs,
            memberCount: max(2, journal.next.membership.members.count), at: nowMs,
            silenceMs: settings.silenceMaxMs)
        exchange.clockOffsetMs.store(clock.offsetMs, ordering: .relaxed)
        guard clock.isFar != wasFar else { return }
        guard clock.isFar else { return log.info("clock agrees with the other members") }
        log.warn(
            "clock far from the other members",
            (
                "hint",
                "this node refuses writes until its clock is correct. If it is correct now, it "
                    + "was wrong earlier: join again with an empty --dir"
            ))
    }

    /// Whether following this stamp would take the node's clock far ahead.
    func isFarInFuture(ms: Int64) -> Bool { ms - stampMs > HybridClock.driftMaxMs }

    /// Whether other members may follow this node's stamps.
    var hasTrustedClock: Bool { clock.isConfirmed && !clock.isFar }

    /// Such a batch waits until its time has come.
    func isFarInFuture(_ batch: Batch) -> Bool {
        isFarInFuture(ms: batch.entries.reduce(batch.claim) { max($0, $1.stamp) }.milliseconds)
    }

    /// Whether a live batch has to wait. Warns of the first one.
    func shouldHoldBack(_ batch: Batch) -> Bool {
        guard isFarInFuture(batch) else {
            health.heldBack.remove(batch.origin)
            return false
        }
        if health.heldBack.insert(batch.origin).inserted {
            log.warn(
                "changes from the future are held back",
                ("addr", journal.next.membership[batch.origin]?.address ?? ""),
                ("hint", "a clock is or was wrong: correct it, then wait or replace that node"))
        }
        return true
    }

    // MARK: Reports

    private var ownHealth: Health {
        if health.cannotWrite { return .diskFull }
        if clock.isFar { return .clock }
        if lease.isGrantOverdue(at: nowMs) || groupLeases.isGrantOverdue(at: nowMs) {
            return .overdue
        }
        return health.behindSinceMs.map { nowMs - $0 >= Self.behindMs } == true ? .behind : .well
    }

    /// Heartbeats go on during a stall. So the node has to say that it is sick, or the other members
    /// would wait for it.
    func checkDiskStall() {
        let isStalled = exchange.isDiskStalled.load(ordering: .relaxed)
        if health.isDiskStalled, !isStalled { markFallenBehind() }
        health.isDiskStalled = isStalled
    }

    func sendHealth() {
        guard let replica else { return }
        let isBehind =
            isMergeBacklogFull || !health.heldBack.union(guardOrder.senders).isDisjoint(with: alive)
            || (!isClosed && !replica.isCaughtUp(with: alive))
        health.behindSinceMs = isBehind ? health.behindSinceMs ?? nowMs : nil
        let own = ownHealth
        guard own != health.own || nowMs >= health.sendDueMs else { return }
        if own != .well, health.own == .well { refuseFlowsTemporarily() }
        health.own = own
        health.sendDueMs = nowMs + settings.heartbeatMs
        health.ballot = ballot
        let clocks = ClusterClock.Reading(
            systemMs: Int64(Clock.wallMs()), usedMs: wallMs, stampMs: stampMs)
        for origin in others {
            // The others must forward their publishes and subscribers to a replica that is ready to
            // serve.
            let isAway = readiness.missed.contains(origin) || exchange.notReadyReason != nil
            let reported = own == .well && isAway ? .catchingUp : own
            sendServingReport(to: origin)
            send(.strongLog(logReport), to: origin)
            send(.health(reported, clocks, health.ballot), to: origin)
        }
    }

    func recordHealth(_ reported: Health, of origin: Origin) {
        if reported == .well {
            readiness.well.insert(origin)
        } else {
            readiness.well.remove(origin)
        }
        // Every member that returns catches up, so that is worth no warning.
        let shown = reported == .catchingUp ? .well : reported
        guard health.others.updateValue(shown, forKey: origin) ?? .well != shown else { return }
        health.changedMs[origin] = nowMs
        let address = ("addr", journal.next.membership[origin]?.address ?? "")
        let reason: String
        switch reported {
        case .well, .catchingUp: return log.info("member", address, ("status", "well"))
        case .behind: reason = "it applies changes too slowly, or cannot get them"
        case .diskFull: reason = "its disk refuses writes, or has stalled"
        case .clock: reason = "its clock is wrong"
        case .overdue: reason = "it does not hand over the write lease: is a script running there?"
        }
        log.warn("member falls behind", address, ("why", reason))
    }

    /// The age of the member's last sync, or the time for which it has said that it lacks changes.
    /// Its `complete` stamp would not do, because one slow member holds that back on all.
    func lagMs(of origin: Origin) -> Int64 {
        let claimMs = lastSeen[origin]?.claim.milliseconds ?? 0
        let unsyncedMs = claimMs == 0 ? 0 : max(0, wallMs - claimMs)
        guard health.others[origin] == .behind, let sinceMs = health.changedMs[origin] else {
            return unsyncedMs
        }
        return max(unsyncedMs, nowMs - sinceMs + Self.behindMs)
    }

    // MARK: Warnings

    /// A member has died or returned. The shards learn for how long it was out of reach.
    func recordLivenessChange(of member: Membership.Member, isAlive: Bool) {
        let sinceMs = lastSeen[member.origin]?.atMs ?? wallMs
        exchange.sendToAllShards(
            isAlive
                ? .returned(member.origin, atMs: wallMs) : .silent(member.origin, sinceMs: sinceMs)
        )
        if isAlive { return log.info("member", ("addr", member.address), ("status", "alive")) }
        health.others[member.origin] = nil
        warnOfDeath(member)
    }

    private func warnOfDeath(_ member: Membership.Member) {
        log.warn(
            "member dead", ("addr", member.address),
            ("hint", "start it, or remove it with CLUSTER FORGET \(member.nodeID)"))
    }

    /// `hasSeenAll`: the members have had the time to answer since this node's start.
    func logWarnings(hasSeenAll: Bool) {
        if hasSeenAll, !health.hasNamedAbsent { warnOfAbsentMembers() }
        warnOfLosses()
    }

    private func warnOfAbsentMembers() {
        health.hasNamedAbsent = true
        for origin in others where lastSeen[origin] == nil && !alive.contains(origin) {
            exchange.sendToAllShards(.silent(origin, sinceMs: wallMs - (nowMs - startedMs)))
            if let member = journal.next.membership[origin] { warnOfDeath(member) }
        }
    }

    private func warnOfLosses() {
        if hasMajority != health.hadMajority, hasMajority ? !awaitsContact : true {
            health.hadMajority = hasMajority
            let counts = ("members", "\(living.count + 1) of \(others.count + 1)")
            if hasMajority {
                log.info("majority again", counts)
            } else {
                let writes = needsMajority ? "read-modify-writes, " : ""
                log.warn(
                    "no majority", counts,
                    ("hint", "\(writes)strong tables and account changes are refused"))
            }
        }
        let lost = exchange.lostWrites.load(ordering: .relaxed)
        guard lost > health.lostCount, nowMs >= health.lostDueMs else { return }
        log.warn(
            "writes lost to later writes", ("count", Int(lost - health.lostCount)),
            ("hint", "another node changed the same keys while it was unreachable"))
        health.lostCount = lost
        health.lostDueMs = nowMs + Self.lostEveryMs
    }
}
