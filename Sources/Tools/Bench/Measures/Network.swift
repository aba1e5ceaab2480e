/// The network between the generator and a server, and its part in a latency.
///
/// A push and a GET each cross the network twice, so both contain one round trip.
struct Network: Sendable, Equatable {
    /// A latency's p99, divided.
    struct Parts: Equatable {
        let networkNs: Double
        let serverNs: Double
    }

    /// The median round trip.
    private(set) var roundTripNs: Double
    /// How much longer than the median the slowest 1 % of round trips take.
    private(set) var jitterNs: Double
    /// Nine of ten round trips take no longer.
    private(set) var usualNs: Double
    /// The share of the time in which the idle server sent nothing, if it answered in bursts.
    private(set) var pausedShare: Double?

    /// A faster server counts as local, and nothing is taken off its latencies. An address of this
    /// machine must be slower, before it passes for a tunnel and not for a slow server.
    private static let localNsMax: (overLink: UInt64, onThisMachine: UInt64) = (500_000, 3_000_000)
    /// A server that is asked every few milliseconds has paused, if no reply comes for this long.
    static let pauseNsMin: UInt64 = 25_000_000
    /// Jitter delays replies one by one, and leaves few such gaps.
    private static let pausedShareMax = 0.3
    /// The slowest 1 % are few samples, and differ between two measurements of the same link.
    private static let jitterMargin = 1.5
    /// A server that takes this long for each request has missed every target.
    private static let slowServerNs = 50e6

    /// From the latencies of small requests to an idle server; nil if it is local.
    init?(idle times: Histogram, pausedShare: Double = 0, crossesLink: Bool = true) {
        let localNsMax = crossesLink ? Self.localNsMax.overLink : Self.localNsMax.onThisMachine
        guard times.minimum >= localNsMax else { return nil }
        guard pausedShare > Self.pausedShareMax else {
            roundTripNs = Double(times.percentile(0.5))
            jitterNs = Double(times.percentile(0.99)) - roundTripNs
            usualNs = Double(times.percentile(0.9))
            return
        }
        // The pauses must not pass for jitter. Only the fastest requests have met none.
        self.pausedShare = pausedShare
        roundTripNs = Double(times.percentile(0.1))
        jitterNs = roundTripNs - Double(times.minimum)
        usualNs = roundTripNs + jitterNs
    }

    /// A network may be worse during a run than before it, which the run's TCP handshakes show.
    func including(handshakes: Report.Latency) -> Network {
        var network = self
        let medianNs = handshakes.percentile(0.5)
        network.roundTripNs = max(roundTripNs, medianNs)
        network.jitterNs = max(jitterNs, handshakes.percentile(0.995) - medianNs)
        network.usualNs = max(usualNs, handshakes.percentile(0.9))
        return network
    }

    var text: String {
        "a round trip of \(Cells.span(roundTripNs)), with \(Cells.span(jitterNs)) of jitter"
    }

    /// The most that the network's jitter may add to a p99.
    var toleranceNs: Double { Self.jitterMargin * jitterNs }

    /// The network gets all that it can explain, so that jitter is never held against a server.
    /// The median still reveals a delay of all requests, even if a few round trips are very slow.
    func parts(of latency: Report.Latency) -> Parts {
        let p99Ns = Double(latency["p99"] ?? 0)
        let medianNs = Double(latency["p50"] ?? 0)
        let serverNs = max(p99Ns - roundTripNs - toleranceNs, medianNs - usualNs, 0)
        return Parts(networkNs: p99Ns - serverNs, serverNs: serverNs)
    }

    /// The smallest delay that is sure to miss a target; nil unless the jitter exceeds the target.
    func detectableNs(targetNs: Double) -> Double? {
        jitterNs > targetNs ? targetNs + toleranceNs : nil
    }

    /// With so many connections, only a slow server makes a request wait for a free one. They are
    /// twice the mean number in flight, and a few more, because requests come at random times.
    static func connections(forRate perSecond: Double, roundTripNs: Double) -> Int {
        Int(2 * perSecond * (roundTripNs + slowServerNs) / 1e9) + 8
    }
}
