import Pools
import Testing

/// One shard with endless bulk work, under a quota for each 100 ms.
private struct Flood {
    static let ms: UInt64 = 1_000_000
    static let periodNs = 100 * ms

    var pacer: QuotaPacer
    var pause = QuotaPause()
    var nowNs = 1000 * ms
    var workedNs: UInt64 = 0
    var bulkNs: UInt64 = 0
    var longestPauseNs: UInt64 = 0
    /// When each turn ended, and how long it was.
    var turns: [(endNs: UInt64, ns: UInt64)] = []
    private var chargedNs: UInt64 = 0
    private var lastBulkNs = 1000 * ms

    init(quotaMs: UInt64) {
        pacer = QuotaPacer(quotaNs: quotaMs * Self.ms, periodNs: Self.periodNs)
    }

    /// Each millisecond of a pause brings `requestNs` of other work.
    mutating func run(ms: UInt64, requestNs: UInt64 = 10_000) {
        let endNs = nowNs + ms * Self.ms
        longestPauseNs = 0
        while nowNs < endNs {
            pacer.chargeCPUTime(workedNs - chargedNs, atNs: nowNs)
            chargedNs = workedNs
            pause.update(atNs: nowNs, workedNs: workedNs) { [pacer, nowNs] in
                pacer.pausedUntilNs(atNs: nowNs)
            }
            let isPaused = pause.untilNs != nil
            let ns = isPaused ? requestNs : Self.ms / 2
            if !isPaused {
                bulkNs += ns
                longestPauseNs = max(longestPauseNs, nowNs - lastBulkNs)
                lastBulkNs = nowNs + ns
            }
            workedNs += ns
            turns.append((nowNs + ns, ns))
            nowNs += isPaused ? Self.ms : ns
        }
    }

    /// The most use within a period, wherever the kernel lets that begin.
    var peakNs: UInt64 {
        var first = 0
        var sumNs: UInt64 = 0
        var peakNs: UInt64 = 0
        for turn in turns {
            sumNs += turn.ns
            while turns[first].endNs + Self.periodNs <= turn.endNs {
                sumNs -= turns[first].ns
                first += 1
            }
            peakNs = max(peakNs, sumNs)
        }
        return peakNs
    }
}

@Suite("Quota pacer") struct QuotaPacerTests {
    @Test(arguments: [10, 25, 50, 90] as [UInt64])
    func `a flood stays below the quota in every period, and gets most of it`(quotaMs: UInt64) {
        var flood = Flood(quotaMs: quotaMs)
        flood.run(ms: 3000)
        #expect(flood.peakNs < quotaMs * Flood.ms)
        #expect(flood.workedNs > 30 * quotaMs * Flood.ms / 4 * 3)
    }

    @Test func `a short burst does not pause`() {
        var flood = Flood(quotaMs: 25)
        flood.run(ms: 9)
        #expect(flood.bulkNs == 9 * Flood.ms)
    }

    @Test func `a steady flood pauses only briefly`() {
        var flood = Flood(quotaMs: 25)
        flood.run(ms: 1000)
        flood.run(ms: 1000)
        #expect(flood.longestPauseNs <= 8 * Flood.ms)
    }

    @Test func `bulk work goes on when requests alone use the quota`() {
        var flood = Flood(quotaMs: 25)
        flood.run(ms: 1000, requestNs: Flood.ms)
        #expect(flood.bulkNs > flood.workedNs / 10)
    }

    @Test func `time that was used long ago causes no pause`() {
        var pacer = QuotaPacer(quotaNs: 25 * Flood.ms, periodNs: Flood.periodNs)
        pacer.chargeCPUTime(0, atNs: 1000 * Flood.ms)
        pacer.chargeCPUTime(25 * Flood.ms, atNs: 1030 * Flood.ms)
        #expect(pacer.pausedUntilNs(atNs: 1030 * Flood.ms) != nil)
        pacer.chargeCPUTime(25 * Flood.ms, atNs: 2000 * Flood.ms)
        #expect(pacer.pausedUntilNs(atNs: 2000 * Flood.ms) == nil)
    }
}
