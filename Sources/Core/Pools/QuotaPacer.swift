/// Decides when bulk work has to pause, so that a node stays below its CPU quota.
///
/// Once a cgroup has used the quota of a period, the kernel stops all its threads until the period
/// ends. So bulk work gets a burst at the start of each period, and a further part evenly until its
/// end. What the node uses anyway comes off the burst. A lone broadcast on a quiet node thus runs at
/// full speed, and a flood is spread so that each pause is short.
public struct QuotaPacer: Sendable {
    /// What waits for the processor.
    public enum Work: Sendable {
        /// A few events for many subscribers. They add nothing while they wait.
        case broadcast
        /// Anything else. Its clients may go on sending during a pause, which needs a part of the quota.
        case other
    }

    /// These are parts of the quota. The rest is for a turn that has begun, and for requests.
    private static let broadcastBurstPercent: UInt64 = 82
    private static let burstPercent: UInt64 = 30
    private static let burstPercentMin: UInt64 = 8
    private static let periodPercent: UInt64 = 88
    /// The lowest use in this many periods predicts the use in the next one.
    private static let steadyPeriods = 5
    /// The kernel's timer may be late, so the next period is looked for this much earlier.
    private static let earlyNs: UInt64 = 1_000_000

    public let quotaNs: UInt64
    public let periodNs: UInt64
    /// The kernel's count of periods.
    private var periodNumber: UInt64?
    /// When the period was noticed.
    private var startNs: UInt64 = 0
    /// The period does not end before this time.
    private var endNsMin: UInt64 = 0
    private var chargedAtNs: UInt64 = 0
    private var usedNs: UInt64 = 0
    private var earlierUsesNs = [UInt64](repeating: 0, count: steadyPeriods)

    public init(quotaNs: UInt64, periodNs: UInt64) {
        self.quotaNs = quotaNs
        self.periodNs = periodNs
    }

    /// Counts the processor time that the node has used since the last call. `readPeriodNumber` is
    /// called only when a period may have ended. It returns nil if the kernel does not tell.
    public mutating func chargeCPUTime(
        _ ns: UInt64, atNs nowNs: UInt64, readPeriodNumber: () -> UInt64?
    ) {
        let skippedPeriods = (nowNs - min(nowNs, chargedAtNs)) / periodNs
        chargedAtNs = max(chargedAtNs, nowNs)
        if nowNs >= endNsMin {
            let number = readPeriodNumber() ?? nowNs / periodNs
            // The kernel does not count while the cgroup sleeps.
            if number != periodNumber || nowNs >= startNs + 2 * periodNs {
                beginPeriod(number, atNs: nowNs, skipping: skippedPeriods, evenlyUsedNs: ns)
                return
            }
            endNsMin = nowNs
        }
        usedNs += ns
    }

    /// When to ask again. nil: the work may run now.
    public func pausedUntilNs(for work: Work, atNs nowNs: UInt64) -> UInt64? {
        let wantedNs = part(work == .broadcast ? Self.broadcastBurstPercent : Self.burstPercent)
        let steadyNs = earlierUsesNs.min() ?? 0
        let burstNs = max(wantedNs - min(wantedNs, steadyNs), part(Self.burstPercentMin))
        guard usedNs >= burstNs else { return nil }
        let spreadPart = Double(usedNs - burstNs) / Double(part(Self.periodPercent) - burstNs)
        let allowedAtNs = startNs + UInt64(spreadPart * Double(periodNs))
        if allowedAtNs <= nowNs, spreadPart < 1 { return nil }
        return max(min(allowedAtNs, endNsMin), nowNs + Self.earlyNs)
    }

    /// `evenlyUsedNs` is shared among the new period and the skipped ones.
    private mutating func beginPeriod(
        _ number: UInt64, atNs nowNs: UInt64, skipping skippedPeriods: UInt64, evenlyUsedNs: UInt64
    ) {
        for _ in 0...min(skippedPeriods, UInt64(Self.steadyPeriods)) {
            earlierUsesNs.removeFirst()
            earlierUsesNs.append(usedNs)
            usedNs = evenlyUsedNs / (1 + skippedPeriods)
        }
        periodNumber = number
        startNs = nowNs
        endNsMin += periodNs - min(periodNs, Self.earlyNs)
    }

    /// Parts of different percentages differ, however small the quota is.
    private func part(_ percent: UInt64) -> UInt64 { max(1, quotaNs / 100) * percent }
}

/// One shard's pause of its bulk work.
///
/// Requests have a budget in each pause, so a long wait is split into several pauses. Requests or
/// other threads may also use the whole quota by themselves. No pause helps then, and bulk work must
/// not starve. So a wait has a limit, after which bulk work gets one turn.
public struct QuotaPause: Sendable {
    /// Shorter pauses would spend much of a small quota on waking up.
    private static let lengthNsMin: UInt64 = 2_000_000
    private static let lengthNsMax: UInt64 = 25_000_000
    private static let waitNsMax: UInt64 = 100_000_000
    /// The most time of the shard's other work in one wait.
    private static let otherWorkNsMax: UInt64 = 4_000_000
    /// Asking the pacer takes system calls, so short turns share them.
    private static let unaskedWorkNsMax: UInt64 = 500_000

    /// nil: the shard does not pause.
    public private(set) var untilNs: UInt64?
    /// This turn is in the same pause as the last one.
    public private(set) var isContinued = false
    private var startNs: UInt64 = 0
    private var waitStartNs: UInt64 = 0
    /// When the shard last asked outside a pause.
    private var workedAtStartNs: UInt64 = 0

    public init() {}

    /// Call it at the start of a turn. `workedNs` is about the processor time of all the shard's turns
    /// so far. `resumeNs` asks the `QuotaPacer`.
    public mutating func update(atNs nowNs: UInt64, workedNs: UInt64, resumeNs: () -> UInt64?) {
        let recentWorkNs = workedNs &- workedAtStartNs
        isContinued = false
        if let untilNs {
            if nowNs >= waitStartNs + Self.waitNsMax || recentWorkNs >= Self.otherWorkNsMax {
                self.untilNs = nil
                return
            }
            isContinued = nowNs < startNs + Self.lengthNsMax
            if nowNs < untilNs { return }
        } else {
            guard recentWorkNs >= Self.unaskedWorkNsMax else { return }
            waitStartNs = nowNs
            workedAtStartNs = workedNs
        }
        if !isContinued { startNs = nowNs }
        untilNs = resumeNs().map {
            min(max($0, startNs + Self.lengthNsMin), startNs + Self.lengthNsMax)
        }
        if untilNs == nil { isContinued = false }
    }
}
