/// Decides what to do with an unhealthy engine, for example after a flipped bit on its
/// disk. The engine is recreated and copies all data from the other engines, which must be healthy.
///
/// The engine is stopped first, and then the others' health is checked again. So two members never
/// delete their copies at once.
struct EngineRepair {
    enum Verdict: Equatable {
        case leave
        case stop
        /// Delete the engine's data, and start it under a new name.
        case renew
        /// Restart the engine with its data, because the others need it after all.
        case resume
    }

    static let sickMs: UInt64 = 60_000
    /// An engine that is still copying streams from the others also reports as unhealthy.
    static let busyMs: UInt64 = 1_800_000
    static let restMs: UInt64 = 10_000

    private var sickSinceMs: UInt64?
    private var busySinceMs: UInt64?
    private var storedBytes = 0
    private var stoppedMs: UInt64?

    var isStopped: Bool { stoppedMs != nil }

    mutating func judge(
        _ health: EngineSupervisor.Health, areOthersHealthy: Bool, at nowMs: UInt64
    ) -> Verdict {
        if let stoppedMs {
            guard areOthersHealthy else {
                self = EngineRepair()
                return .resume
            }
            guard nowMs >= stoppedMs + Self.restMs else { return .leave }
            self = EngineRepair()
            return .renew
        }
        guard !health.isHealthy, areOthersHealthy else {
            self = EngineRepair()
            return .leave
        }
        let hasMoved = health.storedBytes != storedBytes
        storedBytes = health.storedBytes
        let busySince = busySinceMs ?? nowMs
        busySinceMs = busySince
        let sickSince = hasMoved ? nowMs : sickSinceMs ?? nowMs
        sickSinceMs = sickSince
        guard nowMs >= min(sickSince + Self.sickMs, busySince + Self.busyMs) else { return .leave }
        stoppedMs = nowMs
        return .stop
    }
}
