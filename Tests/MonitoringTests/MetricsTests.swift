import Testing
import Wire

@testable import Monitoring

@Suite("Duration buckets") struct DurationBucketsTests {
    private static let samples: [UInt64] =
        Array(0...5000)
        + (5...63).flatMap { (exponent: UInt64) in
            let power = UInt64(1) << exponent
            return [power - 1, power, power + 1, power + power / 4, power + power / 2 + 1]
        } + [.max]

    @Test func `every duration is above the bound before its bucket and within its own`() {
        for ns in Self.samples {
            let index = DurationBuckets.index(ofNs: ns)
            #expect((0..<DurationBuckets.count).contains(index))
            if let bound = DurationBuckets.upperBoundNs(ofBucket: index) {
                #expect(ns <= bound, "\(ns)")
            }
            if index > 0, let before = DurationBuckets.upperBoundNs(ofBucket: index - 1) {
                #expect(ns > before, "\(ns)")
            }
        }
    }

    @Test func `bounds grow by a quarter at most, and only the last bucket has none`() throws {
        var before = try #require(DurationBuckets.upperBoundNs(ofBucket: 0))
        #expect(before == 1024)
        for index in 1..<DurationBuckets.count - 1 {
            let bound = try #require(DurationBuckets.upperBoundNs(ofBucket: index))
            #expect(bound > before && bound - before <= before / 4, "\(before) to \(bound)")
            before = bound
        }
        #expect(before > 8_000_000_000)
        #expect(DurationBuckets.upperBoundNs(ofBucket: DurationBuckets.count - 1) == nil)
    }

    @Test func `a quantile is the bound that so many do not exceed`() {
        var counts = [UInt64](repeating: 0, count: DurationBuckets.count)
        #expect(DurationBuckets.quantileNs(0.5, of: counts) == 0)
        counts[DurationBuckets.index(ofNs: 10_000)] = 99
        counts[DurationBuckets.index(ofNs: 1_000_000)] = 1
        let usual = DurationBuckets.quantileNs(0.5, of: counts)
        #expect(usual >= 10_000 && usual <= 12_500)
        #expect(DurationBuckets.quantileNs(0.99, of: counts) == usual)
        let slowest = DurationBuckets.quantileNs(1, of: counts)
        #expect(slowest >= 1_000_000 && slowest <= 1_250_000)
    }
}

@Suite("Figures of a shard") struct ShardFiguresTests {
    @Test func `what a shard counted is read by others as it was published`() {
        var counters = ShardCounters()
        counters.replies2xx = 3
        counters.serviceNs = 77
        let figures = ShardMetrics.make()
        #expect(figures.counters.requests == 0)
        figures.publish(&counters)
        counters.replies2xx = 4
        #expect(figures.counters.replies2xx == 3)
        #expect(figures.counters.serviceNs == 77)
    }

    @Test func `a turn counts once, and once for each request it answered`() {
        let figures = ShardMetrics.make()
        figures.countTurn(ns: 5_000, requests: 16)
        figures.countTurn(ns: 5_000, requests: 0)
        figures.countTurn(ns: 9_000_000, requests: 1)
        var turns = [UInt64](repeating: 0, count: DurationBuckets.count)
        var requests = turns
        figures.addTurnHistogram(to: &turns)
        figures.addRequestHistogram(to: &requests)
        #expect(turns[DurationBuckets.index(ofNs: 5_000)] == 2)
        #expect(requests[DurationBuckets.index(ofNs: 5_000)] == 16)
        #expect(turns.reduce(0, +) == 3)
        #expect(requests.reduce(0, +) == 17)
    }

    @Test func `answers are counted by the first digit of their status`() {
        var counters = ShardCounters()
        let statuses: [HTTPStatus] = [
            .switchingProtocols, .ok, .created, .noContent, .notModified, .badRequest, .notFound,
            .internalServerError, .insufficientStorage,
        ]
        for status in statuses { counters.countReply(status) }
        #expect(counters.replies1xx == 1)
        #expect(counters.replies2xx == 3)
        #expect(counters.replies3xx == 1)
        #expect(counters.replies4xx == 2)
        #expect(counters.replies5xx == 2)
        #expect(counters.requests == 9)
    }
}

@Suite("Decimals") struct DecimalsTests {
    @Test(
        arguments: [
            (0, "0.0"), (1, "0.000000001"), (1024, "0.000001024"), (999_999_999, "0.999999999"),
            (1_000_000_000, "1.0"), (12_500_000_000, "12.5"),
        ] as [(UInt64, String)])
    func `nanoseconds become seconds without loss`(_ ns: UInt64, _ text: String) {
        #expect(Decimals.seconds(ns: ns) == text)
    }
}
