import Cluster
import Engine
import Machine

/// Has the engines elect a new leader when the strong log's leader is gone. See `EarlyElection`.
final class Elections {
    private let log: Logger
    /// Only a node with its own engine has one.
    private var link: ElectionLink?
    private var rule = EarlyElection()
    /// When the append that `rule` is about was first sent; nil: no append is late.
    private var appendMs: Int64?
    private var tickDueMs: Int64 = 0
    private var hasWarnedOfVersion = false
    private(set) var count: UInt64 = 0

    init(log: Logger) { self.log = log }

    func restart(on link: ElectionLink?) {
        self.link = link
        appendMs = nil
        tickDueMs = 0
        hasWarnedOfVersion = false
    }

    func connect(to address: EngineLink.Address) { link?.setAddress(address) }

    /// When `poll` has to run next, if an append waits.
    func dueMs(appendPendingSinceMs sinceMs: Int64?) -> Int64? {
        guard link != nil, let sinceMs else { return nil }
        return sinceMs == appendMs ? tickDueMs : sinceMs + EarlyElection.tickMs
    }

    /// Once a turn. Returns what the strong log has to know. `running` names the engines that ran
    /// at a time.
    func poll(
        at nowMs: Int64, appendPendingSinceMs sinceMs: Int64?, running: (Int64) -> Set<String>
    ) -> [EarlyElection.Output] {
        let dueMs = min(tickDueMs, dueMs(appendPendingSinceMs: sinceMs) ?? .max)
        guard let link, nowMs >= dueMs else { return [] }
        tickDueMs = nowMs + EarlyElection.tickMs
        var reports = link.takeReports()
        guard let sinceMs, nowMs >= sinceMs + EarlyElection.tickMs else {
            appendMs = nil
            return []
        }
        if sinceMs != appendMs {
            appendMs = sinceMs
            rule = EarlyElection()
            reports = []
        }
        // If this turn is late, the time since `dueMs` does not count as a member's silence.
        let outputs = rule.tick(reports, running: running(dueMs))
        for output in outputs {
            if case .requestVotes(let term, let candidate) = output {
                link.requestVotes(term: term, candidate: candidate)
                count += 1
                log.info("early election", ("term", term))
            } else if case .untested(let version) = output, !hasWarnedOfVersion {
                hasWarnedOfVersion = true
                logSlowFailover(reason: "NATS \(version) is not tested for them")
            }
        }
        link.requestReports()
        return outputs
    }

    func logSlowFailover(reason: String) {
        log.info(
            "no early elections", ("why", reason),
            ("hint", "strong writes wait 4 to 9 s when the leader of NATS dies"))
    }
}
