import Cluster
import Machine
import Synchronization

/// Tells the other members how this node is: with each heartbeat, and at once after a change.
final class HealthReports: ClusterPart {
    let core: MemberCore
    private let health: OwnHealth
    private let leases: Leases
    private let catchUp: CatchUp
    private let serving: Serving
    private let moves: Moves
    private let monitor: EngineMonitor
    private var sentBallot = Ballot(isReady: false)

    init(
        _ core: MemberCore, health: OwnHealth, leases: Leases, catchUp: CatchUp, serving: Serving,
        moves: Moves, monitor: EngineMonitor
    ) {
        self.core = core
        self.health = health
        self.leases = leases
        self.catchUp = catchUp
        self.serving = serving
        self.moves = moves
        self.monitor = monitor
    }

    /// Heartbeats go on during a stall. So the node has to say that it is sick, or the other members
    /// would wait for it.
    func checkDiskStall() {
        let isStalled = exchange.isDiskStalled.load(ordering: .relaxed)
        if health.recordDisk(isStalled: isStalled) { catchUp.markFallenBehind() }
    }

    func checkBallot() { if moves.ballot != sentBallot { clock.hurry(.healthReport) } }

    func sendIfDue() {
        guard local.isMember else { return }
        let isBehind =
            exchange.isMergeBacklogFull
            || !health.heldBack.union(shards.heldSenders).isDisjoint(with: roster.alive)
            || (!shards.isClosed && !local.ownReplica.isCaughtUp(with: roster.alive))
        let before = health.update(
            isBehind: isBehind, isClockFar: clock.isFar, isGrantOverdue: leases.isGrantOverdue,
            at: nowMs)
        let own = health.reported
        guard own != before || clock.isDue(.healthReport) else { return }
        if own != .well, before == .well { catchUp.refuseFlowsTemporarily() }
        clock.schedule(.healthReport, inMs: settings.heartbeatMs)
        sentBallot = moves.ballot
        let clocks = ClusterClock.Reading(
            systemMs: Int64(Clock.wallMs()), usedMs: wallMs, stampMs: local.stampMs)
        for origin in others {
            // The others must forward their publishes and subscribers to a replica that is ready to
            // serve.
            let isAway = catchUp.missed.contains(origin) || exchange.notReadyReason != nil
            let reported = own == .well && isAway ? .catchingUp : own
            serving.sendReport(to: origin)
            chain.send(.strongLog(monitor.logReport), to: origin)
            chain.send(.health(reported, clocks, sentBallot), to: origin)
        }
    }
}
