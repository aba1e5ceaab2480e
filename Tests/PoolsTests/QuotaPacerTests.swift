import Pools
import Testing

/// One shard with bulk work, under a quota for each 100 ms. The kernel's periods begin at `phaseMs`.
private struct Machine {
    static let ms: UInt64 = 1_000_000
    static let periodNs = 100 * ms
    private static let turnNs = ms / 2

    private(set) var nowNs = 1000 * ms
    private(set) var workedNs: UInt64 = 0
    private(set) var bulkNs: UInt64 = 0
    private(set) var longestWaitNs: UInt64 = 0
    private(set) var longestPauseNs: UInt64 = 0
    private(set) var askCount = 0
    private(set) var readCount = 0
    var tellsPeriods = true
    private var pacer: QuotaPacer
    private var pause = QuotaPause()
    private let phaseNs: UInt64
    private var usesNs: [UInt64: UInt64] = [:]
    private var chargedNs: UInt64 = 0

    init(quotaMs: UInt64, phaseMs: UInt64 = 37) {
        pacer = QuotaPacer(quotaNs: quotaMs * Self.ms, periodNs: Self.periodNs)
        phaseNs = phaseMs * Self.ms
    }

    /// The most use within one of the kernel's periods.
    var peakNs: UInt64 { usesNs.values.max() ?? 0 }

    /// Endless bulk work. Each millisecond of a pause brings `requestNs` of other work.
    mutating func flood(
        ms: UInt64, of work: QuotaPacer.Work = .other, requestNs: UInt64 = 10_000
    ) {
        let endNs = nowNs + ms * Self.ms
        run(work, requestNs: requestNs) { $0.nowNs < endNs }
    }

    /// Returns how many milliseconds it took.
    mutating func broadcast(costMs: UInt64, requestNs: UInt64 = 10_000) -> UInt64 {
        let (startNs, endNs) = (nowNs, bulkNs + costMs * Self.ms)
        run(.broadcast, requestNs: requestNs) { $0.bulkNs < endNs }
        return (nowNs - startNs) / Self.ms
    }

    /// Only requests, each millisecond.
    mutating func serve(ms: UInt64, requestNs: UInt64) {
        for _ in 0..<ms {
            beginTurn(.other)
            use(requestNs, inNs: Self.ms)
        }
    }

    private var periodNumber: UInt64 { (nowNs - phaseNs) / Self.periodNs }

    private mutating func run(
        _ work: QuotaPacer.Work, requestNs: UInt64, while goesOn: (Self) -> Bool
    ) {
        var lastBulkNs = nowNs
        var pauseStartNs = nowNs
        longestWaitNs = 0
        while goesOn(self) {
            beginTurn(work)
            if !pause.isContinued { pauseStartNs = nowNs }
            longestPauseNs = max(longestPauseNs, nowNs - pauseStartNs)
            guard pause.untilNs == nil else {
                use(requestNs, inNs: Self.ms)
                continue
            }
            longestWaitNs = max(longestWaitNs, nowNs - lastBulkNs)
            bulkNs += Self.turnNs
            use(Self.turnNs, inNs: Self.turnNs)
            lastBulkNs = nowNs
        }
    }

    private mutating func beginTurn(_ work: QuotaPacer.Work) {
        var next = pause
        next.update(atNs: nowNs, workedNs: workedNs) {
            askCount += 1
            var charged = pacer
            charged.chargeCPUTime(workedNs - chargedNs, atNs: nowNs) {
                readCount += 1
                return tellsPeriods ? periodNumber : nil
            }
            pacer = charged
            chargedNs = workedNs
            return pacer.pausedUntilNs(for: work, atNs: nowNs)
        }
        pause = next
    }

    private mutating func use(_ ns: UInt64, inNs elapsedNs: UInt64) {
        usesNs[periodNumber, default: 0] += ns
        workedNs += ns
        nowNs += elapsedNs
    }
}

@Suite("Quota pacer") struct QuotaPacerTests {
    private static let ms = Machine.ms
    private static let phasesMs = Array(stride(from: UInt64(0), to: 100, by: 7))

    @Test(arguments: [10, 25, 50, 90] as [UInt64], [QuotaPacer.Work.other, .broadcast])
    func `a flood stays below the quota in every period, and gets most of it`(
        quotaMs: UInt64, work: QuotaPacer.Work
    ) {
        for phaseMs in Self.phasesMs {
            var machine = Machine(quotaMs: quotaMs, phaseMs: phaseMs)
            machine.flood(ms: 3000, of: work)
            #expect(machine.peakNs < quotaMs * Self.ms)
            #expect(machine.workedNs > 30 * quotaMs * Self.ms / 4 * 3)
        }
    }

    @Test func `a short burst does not pause`() {
        var machine = Machine(quotaMs: 25)
        machine.flood(ms: 7)
        #expect(machine.bulkNs == 7 * Self.ms)
        var other = Machine(quotaMs: 25)
        #expect(other.broadcast(costMs: 20) == 20)
    }

    /// Spread evenly, it would take 225 ms.
    @Test func `a broadcast uses the quota of each period at once`() {
        let timesMs = Self.phasesMs.map { phaseMs in
            var machine = Machine(quotaMs: 25, phaseMs: phaseMs)
            let ms = machine.broadcast(costMs: 50)
            #expect(machine.peakNs < 25 * Self.ms)
            return ms
        }
        #expect(timesMs.sorted()[timesMs.count / 2] < 180)
    }

    @Test(arguments: [20_000, 60_000, 150_000] as [UInt64])
    func `a broadcast leaves what the requests have needed before it`(requestNs: UInt64) {
        for phaseMs in Self.phasesMs {
            var machine = Machine(quotaMs: 25, phaseMs: phaseMs)
            machine.serve(ms: 700, requestNs: requestNs)
            _ = machine.broadcast(costMs: 50, requestNs: requestNs)
            #expect(machine.peakNs <= 25 * Self.ms)
        }
    }

    @Test(arguments: [QuotaPacer.Work.other, .broadcast])
    func `a steady flood waits only briefly`(work: QuotaPacer.Work) {
        var machine = Machine(quotaMs: 25)
        machine.flood(ms: 1000, of: work)
        machine.flood(ms: 1000, of: work)
        #expect(machine.longestWaitNs <= 8 * Self.ms)
    }

    @Test func `a long wait renews the budgets of requests`() {
        var machine = Machine(quotaMs: 50, phaseMs: 0)
        _ = machine.broadcast(costMs: 100, requestNs: 50_000)
        #expect(machine.longestWaitNs > 25 * Self.ms)
        #expect(machine.longestPauseNs <= 25 * Self.ms)
    }

    @Test func `bulk work goes on when requests alone use the quota`() {
        var machine = Machine(quotaMs: 25)
        machine.flood(ms: 1000, requestNs: Self.ms)
        #expect(machine.bulkNs > machine.workedNs / 10)
    }

    @Test func `a flood is paced if the kernel does not tell its periods`() {
        var machine = Machine(quotaMs: 25)
        machine.tellsPeriods = false
        machine.flood(ms: 3000)
        #expect((30 * 19 * Self.ms..<30 * 24 * Self.ms).contains(machine.workedNs))
    }

    @Test func `light requests seldom cost a system call`() {
        var machine = Machine(quotaMs: 25)
        machine.serve(ms: 10_000, requestNs: 50_000)
        #expect(machine.askCount <= 1000)
        #expect(machine.readCount <= 250)
    }

    @Test func `time that was used long ago causes no pause`() {
        var pacer = QuotaPacer(quotaNs: 25 * Self.ms, periodNs: Machine.periodNs)
        pacer.chargeCPUTime(0, atNs: 1000 * Self.ms) { 1 }
        pacer.chargeCPUTime(25 * Self.ms, atNs: 1030 * Self.ms) { 1 }
        #expect(pacer.pausedUntilNs(for: .other, atNs: 1030 * Self.ms) != nil)
        // The kernel's count may stand still.
        pacer.chargeCPUTime(25 * Self.ms, atNs: 2000 * Self.ms) { 1 }
        #expect(pacer.pausedUntilNs(for: .other, atNs: 2000 * Self.ms) == nil)
    }
}
