/// Finds the slow turns of the cluster's thread. Like a shard's, a turn is slow if it computes for
/// too long. It is also slow if it waits, because heartbeats stop either way.
struct TurnCheck {
    /// On a busy machine, a turn takes several times as long as it computes.
    private static let waitFactor: UInt64 = 5

    private let turnNsMax: UInt64
    private var beganNs: UInt64 = 0
    /// The processor time costs a system call, so it is not read for each turn.
    private var reading: (ns: UInt64, processorNs: UInt64) = (0, 0)

    init(turnNsMax: UInt64) { self.turnNsMax = turnNsMax }

    mutating func beginTurn(atNs nowNs: UInt64, processorNs: @autoclosure () -> UInt64) {
        beganNs = nowNs
        if nowNs - reading.ns > turnNsMax / 10 { reading = (nowNs, processorNs()) }
    }

    /// How long the turn took; nil if it was not slow.
    func durationMsIfSlow(atNs nowNs: UInt64, processorNs: @autoclosure () -> UInt64) -> UInt64? {
        let tookNs = nowNs - beganNs
        guard tookNs > turnNsMax else { return nil }
        let hasComputed = processorNs() - reading.processorNs > turnNsMax
        return hasComputed || tookNs > Self.waitFactor * turnNsMax ? tookNs / 1_000_000 : nil
    }
}
