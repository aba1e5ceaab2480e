import Cluster
import Engine
import Machine

/// The thread's part in early elections. Only a node with its own engine has one.
final class Elections {
    let link: ElectionLink
    var rule = EarlyElection()
    /// When the append that `rule` is about was first sent; nil: no append is late.
    var appendMs: Int64?
    var dueMs: Int64 = 0
    var hasWarnedOfVersion = false

    init(_ link: ElectionLink) { self.link = link }
}

/// Has the engines elect a new leader when the strong log's leader is gone. See `EarlyElection`.
extension ClusterThread {
    /// When the append in flight was first sent, if an election could help it.
    private var appendPendingSinceMs: Int64? {
        guard let sinceMs = strong.group.pendingSinceMs, isConnected, hasMajority else {
            return nil
        }
        return sinceMs
    }

    /// When `pollElection` has to run next, if an append waits.
    var electionDueMs: Int64? {
        guard let elections, let sinceMs = appendPendingSinceMs else { return nil }
        return sinceMs == elections.appendMs ? elections.dueMs : sinceMs + EarlyElection.tickMs
    }

    /// Once a turn.
    func pollElection() {
        guard let elections else { return }
        let dueMs = min(elections.dueMs, electionDueMs ?? .max)
        guard nowMs >= dueMs else { return }
        elections.dueMs = nowMs + EarlyElection.tickMs
        var reports = elections.link.takeReports()
        guard let sinceMs = appendPendingSinceMs, nowMs >= sinceMs + EarlyElection.tickMs else {
            elections.appendMs = nil
            return
        }
        if sinceMs != elections.appendMs {
            elections.appendMs = sinceMs
            elections.rule = EarlyElection()
            reports = []
        }
        // If this turn is late, the time since `dueMs` does not count as a member's silence.
        for output in elections.rule.tick(reports, running: runningEngines(at: dueMs)) {
            execute(output, for: elections)
        }
        elections.link.requestReports()
    }

    /// A node's heartbeats pass through its engine, so they show that the engine runs.
    private func runningEngines(at timeMs: Int64) -> Set<String> {
        let silenceMs = 2 * settings.heartbeatMs + queueDelayMs
        let seen = journal.next.membership.members.filter {
            members.wasSeen($0.origin, since: timeMs - silenceMs)
        }
        return Set(seen.map { ElectionLink.id(ofEngine: $0.engineName) })
    }

    private func execute(_ output: EarlyElection.Output, for elections: Elections) {
        switch output {
        case .requestVotes(let term, let candidate):
            elections.link.requestVotes(term: term, candidate: candidate)
            watch.earlyElections += 1
            log.info("early election", ("term", term))
        case .expectLeader: strong.group.expectEngineLeaderChange(at: nowMs)
        case .repeatAppend(let isLeaderNew):
            strong.group.scheduleAppendRetry(evenIfLarge: isLeaderNew)
        case .untested(let version):
            guard !elections.hasWarnedOfVersion else { return }
            elections.hasWarnedOfVersion = true
            logSlowFailover(reason: "NATS \(version) is not tested for them")
        }
    }

    func logSlowFailover(reason: String) {
        log.info(
            "no early elections", ("why", reason),
            ("hint", "strong writes wait 4 to 9 s when the leader of NATS dies"))
    }
}
