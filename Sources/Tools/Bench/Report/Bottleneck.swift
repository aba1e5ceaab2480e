/// A way in which the load generator has limited a run. The metrics then say little about the
/// server.
enum Bottleneck: Equatable {
    /// A thread was busy nearly all the time, or often had no processor. These are shares of the
    /// time.
    case processor(running: Double, waiting: Double)
    /// Many TCP handshakes were slow or lost under the load.
    case link
    /// The server has ended connections after a reply, and each new one has blocked a thread.
    case reconnects(count: Double)
    /// Requests left late, although a connection was free.
    case lateness(ns: Double)
    /// An open loop's requests waited for a free connection. `remedy` is an option with its value.
    case connectionWait(ns: Double, remedy: String)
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
    private static let handshakesMin = 10.0
    /// A thread that is blocked for this share of the time has that in its p99.
    private static let blockedShareMax = 0.01

    /// All that a finished run shows, with causes before their effects.
    static func findAll(in report: Report, settings: Settings) -> [Bottleneck] {
        let all = [
            detectBusyProcessor(in: report), detectFullLink(in: report, network: settings.network),
            detectReconnects(in: report, settings: settings),
            detectLateness(in: report, network: settings.network),
            detectConnectionWait(in: report, settings: settings),
            detectClosedLoopLimit(in: report, settings: settings),
        ]
        return all.compactMap { $0 }
    }

    /// What happened, and the remedy.
    var text: String {
        func percent(_ share: Double) -> String {
            TextFormat.decimal(min(share, 1) * 100, digits: 0) + " %"
        }
        switch self {
        case .processor(let running, let waiting) where waiting > 1 - Self.busyShareMax:
            return "Its processor was full: it ran for \(percent(running)) of the time, and waited "
                + "for \(percent(waiting)). Give it a processor of its own, or another machine."
        case .processor(let running, _):
            return "Its processor was full: one thread used \(percent(running)) of it. Give it "
                + "more --threads, or a faster machine."
        case .link:
            return "Its link was full or unsteady: under the load, over 10 % of TCP handshakes "
                + "were slow or lost. Use a better link or less load, or measure on the server's "
                + "machine."
        case .reconnects(let count):
            return
                "It waited for \(TextFormat.counted(count, "reconnect")), because the server sent "
                + "Connection: close. Allow keep-alive, or measure on the server's machine."
        case .lateness(let ns):
            return
                "It sent 1 % of its requests \(TextFormat.duration(ns: ns)) late, or later. Give it a "
                + "processor of its own, or another machine."
        case .connectionWait(let ns, let remedy):
            return
                "Requests waited up to \(TextFormat.duration(ns: ns)) for a free connection. Use \(remedy)."
        case .closedLoop(let inFlight, let ns):
            return
                "With \(TextFormat.counted(Double(inFlight), "request")) in flight, it mostly waited "
                + "for the round trip of \(TextFormat.duration(ns: ns)). Raise --connections or --pipeline."
        }
    }

    // MARK: Waiting for a connection

    /// How long requests have waited for a free connection (p99); nil if that hardly counts.
    static func connectionWaitNs(in report: Report, settings: Settings) -> Double? {
        significantDelayNs(
            "connection wait", in: report, above: connectionWaitShareMax, network: settings.network)
    }

    /// A slow server uses up any number of connections, so waiting for one is then its fault. With
    /// fewer connections than the rate calls for, the replies themselves must show that.
    private static func isServerSlow(in report: Report, settings: Settings) -> Bool {
        if settings.connections >= settings.connectionsForRate ?? .max { return true }
        let roundTripNs = settings.network?.roundTripNs ?? 0
        let inFlight = (settings.rate ?? 0) * roundTripNs / 1e9
        let networkNs = roundTripNs + (settings.network?.toleranceNs ?? 0)
        let replyNs = report.latency("from the send")?.percentile(0.99) ?? 0
        return Double(settings.connections) >= 2 * inFlight
            && replyNs > networkNs + Network.slowServerNs
    }

    private static func detectConnectionWait(in report: Report, settings: Settings) -> Bottleneck? {
        guard let ns = connectionWaitNs(in: report, settings: settings),
            let needed = settings.connectionsForRate, !isServerSlow(in: report, settings: settings)
        else { return nil }
        // `drops` needs the order of one connection.
        guard settings.command != .drops else {
            return .connectionWait(ns: ns, remedy: "a longer --pipeline")
        }
        let count = max(needed, 2 * settings.connections)
        let isPossible = count <= Settings.connectionsRange.upperBound
        return .connectionWait(
            ns: ns, remedy: isPossible ? "--connections \(count)" : "--pipeline, or a lower --rate")
    }

    // MARK: Other rules

    private static func detectBusyProcessor(in report: Report) -> Bottleneck? {
        for thread in ["generator", "subscribing"] {
            let running = report.metricOrZero("\(thread).cpu") / 100
            let waiting = report.metricOrZero("\(thread).cpu_wait") / 100
            if running + waiting > busyShareMax || waiting > waitingShareMax {
                return .processor(running: running, waiting: waiting)
            }
        }
        return nil
    }

    private static func detectFullLink(in report: Report, network: Network?) -> Bottleneck? {
        let handshakes = report.latency("handshake")
        let lost = report.metricOrZero("handshakes_lost")
        let all = lost + Double(handshakes?.count ?? 0)
        guard all >= handshakesMin else { return nil }
        // A server whose queue of new connections is full loses handshakes too, but no requests.
        if lost > all / 10, report.metricOrZero("retransmissions") > 0 { return .link }
        let idleNs = network.map { $0.roundTripNs + $0.toleranceNs } ?? 0
        return (handshakes?.percentile(0.9) ?? 0) > idleNs + linkQueueNsMax ? .link : nil
    }

    private static func detectReconnects(in report: Report, settings: Settings) -> Bottleneck? {
        // A tunnel on this machine accepts a connection at once.
        guard settings.crossesLink, let network = settings.network else { return nil }
        let count =
            report.metricOrZero("closed_after_reply")
            + report.metricOrZero("publish_closed_after_reply")
        let blockedSeconds = count * network.roundTripNs / 1e9
        return blockedSeconds > blockedShareMax * report.metricOrZero("seconds")
            ? .reconnects(count: count) : nil
    }

    private static func detectLateness(in report: Report, network: Network?) -> Bottleneck? {
        let ns = significantDelayNs(
            "own lateness", in: report, above: latenessShareMax, network: network)
        return ns.map { .lateness(ns: $0) }
    }

    private static func detectClosedLoopLimit(in report: Report, settings: Settings) -> Bottleneck?
    {
        guard settings.rate == nil, let network = settings.network,
            let replies = report.latency("publish") ?? report.latencies.first,
            settings.command != .hold, replies.percentile(0.5) < 1.5 * network.roundTripNs
        else { return nil }
        return .closedLoop(
            inFlight: settings.connections * settings.pipeline, roundTripNs: network.roundTripNs)
    }

    /// The p99 of one of the generator's own delays, if it is over `share` of the run's main latency
    /// without the round trip.
    private static func significantDelayNs(
        _ name: String, in report: Report, above share: Double, network: Network?
    ) -> Double? {
        guard let ownNs = report.latency(name)?.percentile(0.99), ownNs > noiseNs else {
            return nil
        }
        let wholeNs = report.latencies.first?.percentile(0.99) ?? 0
        return ownNs > share * (wholeNs - (network?.roundTripNs ?? 0)) ? ownNs : nil
    }
}
