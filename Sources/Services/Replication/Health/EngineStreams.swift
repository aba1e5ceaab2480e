import Cluster
import Engine
import Machine

/// Gives the engine's streams one replica per member, up to five, and trims the chains in them.
final class EngineStreams: ClusterPart {
    /// How long a new member waits for its replicas. A dead member can block them for ever.
    private static let replicasTimeoutMs: Int64 = 60_000
    private static let trimEveryMs: Int64 = 60_000

    let core: MemberCore
    /// The number of members for which this node has last provisioned the streams.
    private var provisionedFor = 0
    private var provisionDueMs: Int64 = 0
    /// A new member's engine is about to start, so a failed change of the streams is soon repeated.
    private var provisionSoonUntilMs: Int64 = 0
    /// Until this time, a new member is not ready unless its engine has copied the streams.
    private(set) var awaitsReplicasUntilMs: Int64 = 0
    private var trimDueMs: Int64 = 0

    init(_ core: MemberCore) { self.core = core }

    var areProvisioned: Bool { provisionedFor > 0 }
    var awaitsReplicas: Bool { awaitsReplicasUntilMs > 0 }
    var isHurried: Bool { awaitsReplicas || nowMs < provisionSoonUntilMs }

    func didConnect() { provisionDueMs = 0 }
    func didDestroyEngine() { provisionedFor = 0 }
    func didChangeMembers() { (provisionDueMs, provisionSoonUntilMs) = (0, nowMs + 3000) }
    func awaitReplicas() { awaitsReplicasUntilMs = nowMs + Self.replicasTimeoutMs }

    /// Normally the first live member does this.
    func provision() {
        let count = local.membership.members.count
        guard engine.isConnected, provisionedFor != count, nowMs >= provisionDueMs,
            local.membership.origins.first(where: roster.isAlive) == me || clock.runningMs > 5000
        else { return }
        provisionDueMs = nowMs + 1000
        engine.provisionStreams(for: count)
    }

    func didFinish(_ request: EngineConnection.Request?, failure: String?) {
        switch (request, failure) {
        case (.replicaCheck, nil):
            awaitsReplicasUntilMs = 0
            clock.hurry(.view)
        case (.provision(let count), nil):
            provisionedFor = count
            engine.readMembership()
        case (.provision, let failure?):
            log.debug("streams", ("error", failure))
            if nowMs < provisionSoonUntilMs { provisionDueMs = nowMs + TurnClock.soonMs }
        default: break
        }
    }

    /// An operator stops the next member as soon as a new one is ready. So the new engine must
    /// count for the streams' majorities by then.
    func checkReplicas() {
        guard awaitsReplicas else { return }
        // The time for the first copy of the records does not count.
        if shards.isClosed { awaitReplicas() }
        guard nowMs < awaitsReplicasUntilMs else {
            awaitsReplicasUntilMs = 0
            return log.warn(
                "this node's NATS server has not copied the others' streams",
                ("hint", "start or forget the dead nodes before you stop another one"))
        }
        // A cluster of two cannot survive a loss, and members beyond `replicasMax` hold no replica.
        let count = local.membership.members.count
        guard let supervisor = engine.supervisor, (3...EngineLink.replicasMax).contains(count)
        else {
            awaitsReplicasUntilMs = 0
            return
        }
        if engine.isConnected { engine.checkReplicas(on: supervisor.status.nodeName, of: count) }
    }

    /// Only the leader's node does this.
    func trimChainsIfDue() {
        guard engine.isConnected, nowMs >= trimDueMs else { return }
        trimDueMs = nowMs + Self.trimEveryMs
        engine.trimChains()
    }
}
