/// Decides when bulk work has to pause, so that a node stays below its CPU quota.
///
/// Once a cgroup has used the quota of a period, the kernel stops all its threads until the period
/// ends. The kernel does not say when a period begins, so the pacer uses a sliding window of one
/// period. While the window has little use, bulk work runs at full speed. That keeps a lone
/// broadcast fast. Beyond that the pacer spreads the work evenly, so that each pause is short.
public struct QuotaPacer: Sendable {
    /// These are parts of the quota. The rest is for requests, and for a turn that has begun.
    private static let burstPercent: UInt64 = 40
    private static let pacedPercent: UInt64 = 82
    private static let stopPercent: UInt64 = 86
    private static let slotCount = 20
    /// A shard sleeps for whole milliseconds, so it may make up for this much.
    private static let lateNsMax: UInt64 = 3_000_000

    public let quotaNs: UInt64
    public let periodNs: UInt64
    /// The use in each part of the last period, and in the part that has begun.
    private var slots = [UInt64](repeating: 0, count: slotCount + 1)
    private var slotNumber: UInt64 = 0
    private var windowNs: UInt64 = 0
    /// When the use so far would have been reached at the paced rate.
    private var pacedNs: UInt64 = 0

    public init(quotaNs: UInt64, periodNs: UInt64) {
        self.quotaNs = quotaNs
        self.periodNs = periodNs
    }

    /// Counts the processor time that the node has used since the last call.
    public mutating func chargeCPUTime(_ ns: UInt64, atNs nowNs: UInt64) {
        let number = max(slotNumber, nowNs / slotNs)
        let elapsedSlots = number - slotNumber
        for step in 0..<min(elapsedSlots, UInt64(slots.count)) {
            let index = index(ofSlot: slotNumber + 1 + step)
            windowNs -= slots[index]
            slots[index] = 0
        }
        slotNumber = number
        // After a long silence, the time was used before the last period.
        let recentNs = elapsedSlots > Self.slotCount ? 0 : min(ns, quotaNs)
        slots[index(ofSlot: number)] += recentNs
        windowNs += recentNs
        guard windowNs >= quotaShareNs(percent: Self.burstPercent) else {
            pacedNs = nowNs
            return
        }
        let stretch = Double(periodNs) / Double(quotaShareNs(percent: Self.pacedPercent))
        pacedNs += UInt64(Double(recentNs) * stretch)
        pacedNs = min(max(pacedNs + Self.lateNsMax, nowNs) - Self.lateNsMax, nowNs + periodNs / 4)
    }

    /// When to ask again. nil: bulk work may run now.
    public func pausedUntilNs(atNs nowNs: UInt64) -> UInt64? {
        if windowNs >= quotaShareNs(percent: Self.stopPercent) {
            return max(pacedNs, (slotNumber + 1) * slotNs)
        }
        return pacedNs > nowNs ? pacedNs : nil
    }

    private var slotNs: UInt64 { max(1, periodNs / UInt64(Self.slotCount)) }

    private func index(ofSlot number: UInt64) -> Int { Int(number % UInt64(slots.count)) }

    private func quotaShareNs(percent: UInt64) -> UInt64 { max(1, quotaNs / 100 * percent) }
}

/// One shard's pause of its bulk work.
///
/// Requests or other threads may use the whole quota by themselves. No pause helps then, and bulk
/// work must not starve. So each pause has a limit, after which bulk work gets one turn.
public struct QuotaPause: Sendable {
    /// Shorter pauses would spend much of a small quota on waking up.
    private static let lengthNsMin: UInt64 = 2_000_000
    private static let lengthNsMax: UInt64 = 25_000_000
    /// The most time of the shard's other work in one pause.
    private static let otherWorkNsMax: UInt64 = 4_000_000

    /// nil: the shard does not pause.
    public private(set) var untilNs: UInt64?
    private var startNs: UInt64 = 0
    private var workedAtStartNs: UInt64 = 0

    public init() {}

    /// Call it at the start of a turn. `workedNs` is the length of all the shard's turns so far.
    /// `resumeNs` asks the `QuotaPacer`.
    public mutating func update(atNs nowNs: UInt64, workedNs: UInt64, resumeNs: () -> UInt64?) {
        if let untilNs {
            let isOverdue =
                nowNs >= startNs + Self.lengthNsMax
                || workedNs &- workedAtStartNs >= Self.otherWorkNsMax
            if isOverdue {
                self.untilNs = nil
                return
            }
            if nowNs < untilNs { return }
        } else {
            startNs = nowNs
            workedAtStartNs = workedNs
        }
        untilNs = resumeNs().map {
            min(max($0, startNs + Self.lengthNsMin), startNs + Self.lengthNsMax)
        }
    }
}
