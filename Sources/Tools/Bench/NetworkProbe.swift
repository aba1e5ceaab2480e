/// Measures the round trip to a server before it is put under load.
///
/// It times whole requests, because a tunnel or a proxy hides the rest of the way from TCP. Any
/// reply will do, so a server need not have the path.
struct NetworkProbe {
    private var settings: Settings

    static let path = "/health"
    /// The trial shows whether the server is local, and how many connections the probe needs.
    private static let trialRequests = 3
    private static let timeoutMs = 3_000
    /// The probe has enough samples for a p99, and leaves the server nearly idle.
    private static let requestsPerSecond = 250.0
    private static let requests = 750

    init(_ target: Settings) {
        settings = target
        settings.command = target.command == .resp ? .resp : .get
        settings.respCommand = .ping
        settings.path = Self.path
        settings.given = []
        settings.threads = 1
        settings.connections = 1
        settings.pipeline = 1
        settings.warmupMs = 0
        settings.timeoutMs = Self.timeoutMs
        settings.rate = nil
        settings.requests = Self.trialRequests
    }

    /// nil if the server is local, or answers none of the requests.
    func measureRoundTrip() throws(RunError) -> Network? {
        let trial = try Self.sendProbeRequests(settings)
        guard trial.replied > 0,
            let estimate = Network(idle: trial.reads, crossesLink: settings.crossesLink)
        else { return nil }
        guard !Self.hasReconnected(trial) else { return estimate }
        var steady = settings
        steady.network = estimate
        steady.rate = Self.requestsPerSecond
        steady.arrivals = .even
        steady.requests = Self.requests
        steady.scaleConnectionsToRate()
        var progress = Progress(settings)
        progress.show("measuring the round trip")
        defer { progress.clear() }
        let stats = try Self.sendProbeRequests(steady)
        guard !Self.hasReconnected(stats), stats.replied > 0 else { return estimate }
        let pausedShare = Double(stats.pausedNs) / Double(stats.endNs - stats.startNs)
        return Network(
            idle: stats.reads, pausedShare: pausedShare, crossesLink: settings.crossesLink)
    }

    /// A reconnect holds up the requests behind it, which would look like jitter.
    private static func hasReconnected(_ stats: SenderStats) -> Bool {
        stats.disconnects + stats.timedOut + stats.closedAfterReply > 0
    }

    private static func sendProbeRequests(_ settings: Settings) throws(RunError) -> SenderStats {
        let (peer, factory) = try Bench.resolveTarget(settings)
        let run = RequestRun(
            settings: settings, peer: peer, factory: factory, headers: settings.headers)
        let stats = try run.runSingleThread(run.makePlan(thread: 0))
        guard !Interrupt.wasReceived else { throw RunError("interrupted") }
        return stats
    }
}
