/// The network between the generator and a server, and its part in a latency.
///
/// A push and a GET each cross the network twice, so both contain one round trip.
struct Network: Sendable, Equatable {
    /// A latency's p99, divided.
    struct Parts: Equatable {
        let networkNs: Double
        let serverNs: Double
    }

    /// The smallest delays of a server that miss a target in spite of the jitter.
    struct Resolution {
        /// If all requests are delayed, and if only the slowest 1 % are.
        let ofAllNs: Double
        let ofFewNs: Double
    }

    /// The median round trip.
    private(set) var roundTripNs: Double
    private(set) var p90Ns: Double
    /// The distance from the median round trip to the p99.
    private(set) var jitterNs: Double
    /// The share of requests that TCP has sent again, if that is enough to show in a p99.
    private(set) var lossShare: Double?
    /// The share of the time in which the idle server sent nothing, if it answered in bursts.
    private(set) var pausedShare: Double?

    /// A server that answers faster is local, and nothing is taken off its latencies. An address of
    /// this machine has a higher limit, because only a tunnel there leads to a network.
    private static let localNsMax: (overLink: UInt64, onThisMachine: UInt64) = (500_000, 3_000_000)
    /// A server that is asked every few milliseconds has paused, if no reply comes for this long.
    static let pauseNsMin: UInt64 = 25_000_000
    /// Jitter delays replies one by one, and leaves few such gaps.
    private static let pausedShareMax = 0.3
    /// The slowest 1 % are few samples, and differ between two measurements of the same link.
    private static let jitterMargin = 1.5
    /// We see only a part of the losses, because the server sends lost replies again.
    private static let lossShareMin = 0.001
    /// Linux waits for this long and a round trip, before it sends a lost packet again.
    private static let retransmissionNs = 200e6
    /// Fewer handshakes say too little about the slowest 1 %.
    private static let handshakesMin: UInt64 = 50
    /// A server that takes this long for a request misses every target.
    static let slowServerNs = 50e6

    /// From the latencies of small requests to an idle server; nil if it is local.
    init?(idle times: Histogram, pausedShare: Double = 0, crossesLink: Bool = true) {
        let localNsMax = crossesLink ? Self.localNsMax.overLink : Self.localNsMax.onThisMachine
        guard times.minimum >= localNsMax else { return nil }
        guard pausedShare > Self.pausedShareMax else {
            roundTripNs = Double(times.percentile(0.5))
            jitterNs = Double(times.percentile(0.99)) - roundTripNs
            p90Ns = Double(times.percentile(0.9))
            return
        }
        // The pauses must not pass for jitter. Only the fastest requests have met none.
        self.pausedShare = pausedShare
        roundTripNs = Double(times.percentile(0.1))
        jitterNs = roundTripNs - Double(times.minimum)
        p90Ns = roundTripNs + jitterNs
    }

    /// The network during a run. TCP handshakes know its jitter better than the idle requests did,
    /// because no pause of the server's process delays them. But they end at the first proxy.
    func adjusted(forHandshakes handshakes: Report.Latency, retransmittedShare: Double) -> Network {
        var network = self
        let medianNs = handshakes.percentile(0.5)
        network.roundTripNs = max(roundTripNs, medianNs)
        network.jitterNs = handshakes.percentile(0.995) - medianNs
        network.p90Ns = network.roundTripNs + handshakes.percentile(0.9) - medianNs
        if handshakes.count < Self.handshakesMin || extendsBeyondHandshake(ofNs: medianNs) {
            network.jitterNs = max(network.jitterNs, jitterNs)
            network.p90Ns = max(network.p90Ns, p90Ns)
        }
        if retransmittedShare >= Self.lossShareMin { network.lossShare = retransmittedShare }
        return network
    }

    /// Whether requests go on for a good way after the point where their handshake ends.
    func extendsBeyondHandshake(ofNs ns: Double) -> Bool { roundTripNs > 1.1 * ns + 2e6 }

    var text: String {
        let loss = lossShare.map {
            ", and \(TextFormat.decimal($0 * 100, digits: 1)) % of requests sent twice"
        }
        return
            "a round trip of \(TextFormat.duration(ns: roundTripNs)), with \(TextFormat.duration(ns: jitterNs)) of jitter"
            + (loss ?? "")
    }

    /// The most that jitter and lost packets may add to a p99.
    var toleranceNs: Double { Self.jitterMargin * worstDelayNs }

    private var worstDelayNs: Double {
        lossShare == nil ? jitterNs : max(jitterNs, Self.retransmissionNs + roundTripNs)
    }

    /// The network gets all that it can explain, so that jitter is never held against a server.
    /// The p90 and the median still reveal frequent delays, even if a few round trips are very slow.
    func splitP99(of latency: Report.Latency) -> Parts {
        let limits = [
            ("p99", roundTripNs + toleranceNs), ("p90", roundTripNs + Self.jitterMargin * jitterNs),
            ("p50", p90Ns),
        ]
        let excesses = limits.map { name, limitNs in Double(latency[name] ?? 0) - limitNs }
        let serverNs = excesses.reduce(0, max)
        return Parts(networkNs: Double(latency["p99"] ?? 0) - serverNs, serverNs: serverNs)
    }

    /// nil unless the jitter exceeds the target.
    func detectableDelays(targetNs: Double) -> Resolution? {
        guard worstDelayNs > targetNs else { return nil }
        let hiddenNs = min((Self.jitterMargin - 1) * worstDelayNs, p90Ns - roundTripNs)
        return Resolution(ofAllNs: targetNs + hiddenNs, ofFewNs: targetNs + toleranceNs)
    }

    /// Returns enough connections for a rate, unless the server is slow. Requests come at random
    /// times, so the number is twice the mean number in flight, plus a few.
    static func connectionsNeeded(forRate perSecond: Double, roundTripNs: Double) -> Int {
        Int(2 * perSecond * (roundTripNs + slowServerNs) / 1e9) + 8
    }
}
