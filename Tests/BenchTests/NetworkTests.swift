import Glibc
import Testing

@testable import Bench

@Suite("The network's part of a latency") struct NetworkTests {
    /// A link whose round trips are independent of each other.
    struct Link: Sendable, CustomTestStringConvertible {
        let testDescription: String
        /// The round trip in milliseconds, from two random numbers between 0 and 1.
        let roundTrip: @Sendable (Double, Double) -> Double

        static let all = [
            Link(testDescription: "25 ms") { first, _ in 25 + first / 5 },
            Link(testDescription: "150 ms, up to 10 % off") { first, _ in 135 + 30 * first },
            Link(testDescription: "150 ms, deviation of 10 %") { first, second in
                150 + 15 * (-2 * log(1 - first)).squareRoot() * cos(2 * .pi * second)
            },
            Link(testDescription: "Wi-Fi with a long tail") { first, _ in 20 - 8 * log(1 - first) },
        ]

        /// `server` gets a random number, and gives the server's delay in milliseconds.
        func times(count: Int, _ random: inout Random, server: (Double) -> Double) -> Histogram {
            var times = Histogram()
            for _ in 0..<count {
                let ms =
                    roundTrip(random.nextFraction(), random.nextFraction())
                    + server(random.nextFraction())
                times.record(UInt64(ms * 1e6))
            }
            return times
        }
    }

    private static func pause(_ moment: Double) -> Double { max(75 - 100 * moment, 0) }

    /// The verdicts of 50 runs.
    private func verdicts(
        over link: Link, pausesWhenIdle: Bool = false, server: (Double) -> Double
    ) -> Set<Verdict> {
        let texts = (0..<50).map { seed in
            var random = Random(seed: UInt64(seed))
            let idle = link.times(count: 750, &random) { pausesWhenIdle ? Self.pause($0) : 0 }
            let network = Network(idle: idle, pausedShare: pausesWhenIdle ? 0.6 : 0)
            let loaded = link.times(count: 3000, &random, server: server)
            let line = Verdicts.Line.push(loaded, network: network)
            return Verdicts(lines: [line]).verdict(for: line)
        }
        return Set(texts)
    }

    @Test(arguments: Link.all)
    func `jitter fails no healthy server`(_ link: Link) {
        #expect(verdicts(over: link) { $0 } == [.pass])
    }

    @Test(arguments: Link.all)
    func `a server that delays its events by 50 ms fails`(_ link: Link) {
        #expect(verdicts(over: link) { _ in 50 } == [.fail])
    }

    @Test(arguments: Link.all, [false, true])
    func `a server that pauses for 75 ms in every 100 fails`(_ link: Link, _ whenIdle: Bool) {
        #expect(verdicts(over: link, pausesWhenIdle: whenIdle, server: Self.pause) == [.fail])
    }

    @Test func `one hiccup of the idle link excuses no delay of all events`() {
        let network = Network(idle: histogram { $0 < 0.97 ? 25 : 400 })
        let line = Verdicts.Line.push(histogram { _ in 75 }, network: network)
        #expect(Verdicts(lines: [line]).verdict(for: line) == .fail)
    }

    @Test func `a link that gets worse during the run fails no healthy server`() throws {
        let idle = try #require(Network(idle: histogram { _ in 25 }))
        let later = histogram { $0 < 0.97 ? 25 : 200 }
        let network = idle.adjusted(forHandshakes: Report.Latency("", later), retransmittedShare: 0)
        #expect(Verdicts(lines: [.push(later, network: network)]).allPromisesKept)
        #expect(!Verdicts(lines: [.push(later, network: idle)]).allPromisesKept)
    }

    @Test func `steady handshakes show that an idle server's rare pauses are no jitter`() throws {
        let times = histogram { $0 < 0.8 ? 25 : 200 }
        let idle = try #require(Network(idle: times))
        func holds(handshakeMs: Double) -> Bool {
            let handshakes = Report.Latency("", histogram { _ in handshakeMs })
            let network = idle.adjusted(forHandshakes: handshakes, retransmittedShare: 0)
            return Verdicts(lines: [.push(times, network: network)]).allPromisesKept
        }
        #expect(!holds(handshakeMs: 25))
        // They end at a proxy, and know nothing about the rest of the way.
        #expect(holds(handshakeMs: 5))
    }

    @Test func `lost packets fail no healthy server, and excuse no frequent pauses`() throws {
        let steady = histogram { _ in 25 }
        let network = try #require(Network(idle: steady))
            .adjusted(forHandshakes: Report.Latency("", steady), retransmittedShare: 0.005)
        #expect(
            Verdicts(lines: [.push(histogram { $0 < 0.98 ? 25 : 256 }, network: network)])
                .allPromisesKept)
        #expect(
            !Verdicts(lines: [.push(histogram { $0 < 0.8 ? 25 : 90 }, network: network)])
                .allPromisesKept)
    }

    @Test func `nothing is taken off on loopback, however busy the machine is`() {
        #expect(Network(idle: histogram { 0.05 + 40 * $0 }) == nil)
        #expect(Network(idle: histogram { _ in 1.5 }, crossesLink: false) == nil)
    }

    @Test func `the verdict names the smallest delay that jitter lets it detect`() {
        func conclusion(jitterMs: Double) -> String {
            let times = histogram { $0 < 0.9 ? 100 : 100 + jitterMs }
            let line = Verdicts.Line.push(times, network: Network(idle: times))
            return Verdicts(command: .measure, lines: [line]).conclusion
        }
        #expect(conclusion(jitterMs: 3) == "PASS: this node keeps the promise for push.")
        #expect(conclusion(jitterMs: 10).hasSuffix("is 5 ms, or 20 ms if only a few are delayed."))
    }

    @Test func `a rate gets the connections that the round trip needs, unless they are given`() {
        var settings = Settings()
        settings.network = Network(idle: histogram { _ in 150 })
        settings.usePromisedPush(subscribers: 1)
        #expect(settings.connections == 128)
        settings.given = ["connections"]
        settings.connections = 1
        settings.usePromisedPush(subscribers: 1)
        #expect(settings.connections == 1)
    }
}
