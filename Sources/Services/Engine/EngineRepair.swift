/// Decides what to do with a sick engine.
///
/// After a failed write, NATS stores nothing more until it is restarted. An engine that stays sick,
/// for example after a flipped bit on its disk, is recreated and copies all data from the other
/// engines, which must be healthy. It is stopped first, and then the others' health is checked
/// again. So two members never delete their copies at once.
struct EngineRepair {
    enum Verdict: Equatable {
        case doNothing
        /// Restart the engine with its data, because the disk has space again.
        case restart
        case stop
        /// Delete the engine's data, and start it under a new name.
        case recreate
        /// Restart the engine with its data, because the others need it after all.
        case resume
        /// The engine is as sick as before it was made anew, so the cause is in the others' data.
        case incurable
    }

    static let unhealthyMs: UInt64 = 30_000
    /// An engine that is still copying streams from the others also reports as unhealthy.
    static let busyMs: UInt64 = 1_800_000
    static let cooldownMs: UInt64 = 10_000
    /// The time between two restarts.
    static let restartMs: UInt64 = 5000

    private var unhealthySinceMs: UInt64?
    private var busySinceMs: UInt64?
    private var sequences: [String: UInt64] = [:]
    private var hadGivenUp = false
    private var restartDueMs: UInt64 = 0
    private var stoppedMs: UInt64?
    /// The engine was made anew, and has not been well since.
    private var wasRecreated: Bool

    init(wasRecreated: Bool = false) { self.wasRecreated = wasRecreated }

    var isStopped: Bool { stoppedMs != nil }

    mutating func chooseAction(
        _ health: EngineSupervisor.Health, areOthersHealthy: Bool, hasDiskSpace: Bool,
        at nowMs: UInt64
    ) -> Verdict {
        if let stoppedMs {
            guard areOthersHealthy else {
                self = EngineRepair()
                return .resume
            }
            guard nowMs >= stoppedMs + Self.cooldownMs else { return .doNothing }
            self = EngineRepair(wasRecreated: true)
            return .recreate
        }
        // The other stream may go on while one is stuck.
        let isCopying = health.sequences.contains { stream, sequence in
            health.reason.contains("> \(stream)'") && sequence != sequences[stream]
        }
        sequences = health.sequences
        // NATS says the same for a moment while it starts.
        let needsRestart = health.hasGivenUp && hadGivenUp
        hadGivenUp = health.hasGivenUp

        let isUnhealthy = !health.isHealthy || health.isIdle
        if !isUnhealthy { wasRecreated = false }
        var isUnhealthyTooLong = false
        // With new files, an engine that does not even answer has a fault that is not in its data.
        if isUnhealthy, areOthersHealthy, hasDiskSpace, health.hasReplied || !wasRecreated {
            let busySince = busySinceMs ?? nowMs
            busySinceMs = busySince
            let unhealthySince = isCopying ? nowMs : unhealthySinceMs ?? nowMs
            unhealthySinceMs = unhealthySince
            isUnhealthyTooLong =
                nowMs >= min(unhealthySince + Self.unhealthyMs, busySince + Self.busyMs)
            if isUnhealthyTooLong, !wasRecreated {
                stoppedMs = nowMs
                return .stop
            }
        } else {
            (unhealthySinceMs, busySinceMs) = (nil, nil)
        }
        // New streams need all engines, so they would take the others down with one that can't write.
        if isUnhealthyTooLong, !health.hasGivenUp { return .incurable }
        guard needsRestart, hasDiskSpace, nowMs >= restartDueMs else { return .doNothing }
        restartDueMs = nowMs + Self.restartMs
        hadGivenUp = false
        return .restart
    }
}
