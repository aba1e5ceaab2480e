/// A way in which the load generator has limited a run. The figures then say little about the server.
enum Bottleneck: Equatable {
    /// A thread was busy nearly all the time, or often had no processor. These are shares of the
    /// time.
    case processor(running: Double, waiting: Double)
    /// Requests left late, although a connection was free.
    case lateness(ns: Double)
    /// TCP handshakes took much longer under the load.
    case link(handshakeNs: Double)
    /// An open loop's requests waited for a free connection. If there were enough connections for
    /// a healthy server, slow replies have used them up.
    case connectionWait(ns: Double, connections: Int, needed: Int)
    /// A closed loop's connections spent most of their time waiting for the network.
    case closedLoop(inFlight: Int, roundTripNs: Double)

    private static let busyShareMax = 0.9
    private static let waitingShareMax = 0.25
    /// Shorter delays are scheduler noise on any machine.
    static let noiseNs = 1e6
    /// The shares of a latency that the generator may have added.
    private static let connectionWaitShareMax = 0.2
    private static let latenessShareMax = 0.5
    /// A link is full if a tenth of the handshakes have queued for this long, or were lost.
    private static let linkQueueNsMax = 5e6
    private static let handshakesMin: UInt64 = 10

    /// All that a finished run shows, with causes before their effects.
    static func find(in report: Report, settings: Settings) -> [Bottleneck] {
        let all = [
            processor(in: report), link(in: report, network: settings.network),
            lateness(in: report, network: settings.network),
            connectionWait(in: report, settings: settings),
            closedLoop(in: report, settings: settings),
        ]
        return all.compactMap { $0 }
    }

    /// What happened, and the remedy.
    var text: String {
        func percent(_ share: Double) -> String { Cells.decimals(min(share, 1) * 100, 0) + " %" }
        switch self {
        case .processor(let running, let waiting) where waiting > 1 - Self.busyShareMax:
            return "Its processor was full: it ran for \(percent(running)) of the time, and waited "
                + "for \(percent(waiting)). Give it a processor of its own, or another machine."
        case .processor(let running, _):
            return "Its processor was full: one thread used \(percent(running)) of it. Give it "
                + "more --threads, or a faster machine."
        case .lateness(let ns):
            return "It sent 1 % of its requests \(Cells.span(ns)) late, or later. Give it a "
                + "processor of its own, or another machine."
        case .link(let ns):
            return "Its link was full or unsteady: under the load, 10 % of TCP handshakes took "
                + "\(Cells.span(ns)) or more. Use a better link or less load, or measure on the "
                + "server's machine."
        case .connectionWait(let ns, let connections, let needed):
            let waited = "Requests waited up to \(Cells.span(ns)) for a free connection."
            if connections < needed { return "\(waited) Use --connections \(needed)." }
            return "\(waited) Use more than \(connections) --connections, or a lower --rate if the "
                + "server can't keep up."
        case .closedLoop(let inFlight, let ns):
            return "With \(Cells.counted(Double(inFlight), "request")) in flight, it mostly waited "
                + "for the round trip of \(Cells.span(ns)). Raise --connections or --pipeline."
        }
    }

    /// False if only a server that misses every target can have caused it.
    var excusesServer: Bool {
        guard case .connectionWait(_, let connections, let needed) = self else { return true }
        return connections < needed
    }

    var isLink: Bool { if case .link = self { true } else { false } }

    // MARK: Rules

    private static func processor(in report: Report) -> Bottleneck? {
        for thread in ["generator", "listening"] {
            let running = report.count("\(thread).cpu") / 100
            let waiting = report.count("\(thread).cpu_wait") / 100
            if running + waiting > busyShareMax || waiting > waitingShareMax {
                return .processor(running: running, waiting: waiting)
            }
        }
        return nil
    }

    private static func link(in report: Report, network: Network?) -> Bottleneck? {
        guard let handshakes = report.latency("handshake"), handshakes.count >= handshakesMin
        else { return nil }
        let idleNs = network.map { $0.roundTripNs + $0.toleranceNs } ?? 0
        let loadedNs = handshakes.percentile(0.9)
        return loadedNs > idleNs + linkQueueNsMax ? .link(handshakeNs: loadedNs) : nil
    }

    private static func lateness(in report: Report, network: Network?) -> Bottleneck? {
        let ns = delay("own lateness", in: report, above: latenessShareMax, network: network)
        return ns.map { .lateness(ns: $0) }
    }

    private static func connectionWait(in report: Report, settings: Settings) -> Bottleneck? {
        guard let needed = settings.connectionsForRate,
            let ns = delay(
                "connection wait", in: report, above: connectionWaitShareMax,
                network: settings.network)
        else { return nil }
        return .connectionWait(ns: ns, connections: settings.connections, needed: needed)
    }

    private static func closedLoop(in report: Report, settings: Settings) -> Bottleneck? {
        guard settings.rate == nil, let network = settings.network,
            let replies = report.latency("publish") ?? report.latencies.first,
            settings.command != .hold, replies.percentile(0.5) < 1.5 * network.roundTripNs
        else { return nil }
        return .closedLoop(
            inFlight: settings.connections * settings.pipeline, roundTripNs: network.roundTripNs)
    }

    /// The p99 of one of the generator's own delays, if it is over `share` of the run's main latency
    /// without the round trip.
    private static func delay(
        _ name: String, in report: Report, above share: Double, network: Network?
    ) -> Double? {
        guard let ownNs = report.latency(name)?.percentile(0.99), ownNs > noiseNs else {
            return nil
        }
        let wholeNs = report.latencies.first?.percentile(0.99) ?? 0
        return ownNs > share * (wholeNs - (network?.roundTripNs ?? 0)) ? ownNs : nil
    }
}
