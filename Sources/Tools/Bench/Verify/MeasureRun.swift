import Glibc
import Machine

/// `measure`: checks the promises about push, GET and memory on a node that may be in use.
struct MeasureRun {
    let target: Target

    private static let readKeys = 1_000
    private static let readMs = 5_000
    /// A slow machine must end with its true latency, and not with timeouts.
    private static let timeoutMs = 15_000
    /// The time that opening the subscribers may take, and the connections from which it is
    /// estimated.
    private static let openingNsMax = 30e9
    private static let trialConnections = 15
    /// Generous sums of what a subscriber takes in the node, the kernel and this program.
    private static let subscriberBytes = (plain: 16_000.0, tls: 80_000.0)
    /// The records that the promise about memory refers to take less than this.
    private static let recordBytesMax = 60e6

    func run() throws(RunError) -> Verdicts {
        let metrics = try target.fetchMetrics()
        try target.requireCapacity(
            forValues: Double(max(Self.readKeys, wantedSubscribers)), ofBytes: Promise.valueBytes)
        return try target.withOwnKeys { given throws(RunError) in
            var settings = given
            settings.size = Promise.valueBytes
            settings.isProse = true
            if !settings.given.contains("timeout") { settings.timeoutMs = Self.timeoutMs }
            if !settings.given.contains("drain") { settings.drainMs = Self.timeoutMs }
            // The subscribers may take half of the free connections.
            let free = Self.freeConnections(metrics) ?? 1e9
            settings.connectionsMax = min(settings.connectionsMax, Int(min(max(free / 4, 1), 1e9)))
            settings.counterSource = try target.counterSource()
            var verdicts = Verdicts(
                command: .measure, label: settings.label, version: metrics?["version"]?.string)
            verdicts.isOnNodesMachine = target.isOnThisMachine
            if target.isOnThisMachine { verdicts.times = .measure(syncingIn: target.directory) }
            verdicts.conditions = conditions(from: metrics)
            // GET comes first, because closing the subscribers would disturb it.
            let get = try measureGET(settings)
            let (push, report) = try measurePush(settings, metrics: metrics)
            verdicts.lines = [push, get]
            verdicts.memoryBytes = report?.metric("server.rss")
            if let bytes = verdicts.memoryBytes, let records = metrics?["data_bytes"]?.number,
                records <= Self.recordBytesMax
            {
                var promise = Promise.memory
                promise.template = "resident, with those subscribers"
                verdicts.lines.append(
                    Verdicts.Line(promise: promise, measured: bytes, remark: "", isComplete: true))
            }
            return verdicts
        }
    }

    private static func freeConnections(_ metrics: JSONValue?) -> Double? {
        guard let limit = metrics?["connections"]?["limit"]?.number,
            let open = metrics?["connections"]?["open"]?.number
        else { return nil }
        return limit - open
    }

    private var wantedSubscribers: Int {
        target.settings.given.contains("subscribers")
            ? target.settings.subscribers : Promise.push.subscribers
    }

    private func conditions(from metrics: JSONValue?) -> [String] {
        let settings = target.settings
        var parts = [settings.usesTLS ? "TLS" : "no TLS"]
        if settings.hasTarget { parts.insert("at \(settings.target)", at: 0) }
        if settings.isWebSocket { parts.append("WebSocket") }
        if settings.http2Streams != nil { parts.append("HTTP/2") }
        if let driver = metrics?["io_backend"]?.string {
            parts.append(driver == "uring" ? "io_uring" : "epoll")
        }
        if let keys = metrics?["key_count"]?.number {
            parts.append(TextFormat.counted(keys, "record"))
        }
        if !settings.hasTarget { parts.append("on the same machine as the load") }
        return parts
    }

    private func measureGET(_ base: Settings) throws(RunError) -> Verdicts.Line {
        var settings = base
        settings.usePromisedReads()
        settings.keys = Self.readKeys
        settings.fills = true
        if !settings.given.contains("duration") { settings.durationMs = Self.readMs }
        var promise = Promise.get
        promise.template = "500 requests a second"
        return try runStep("1 of 2: GET", for: promise, settings: settings, latency: "latency").line
    }

    private func measurePush(_ base: Settings, metrics: JSONValue?) throws(RunError) -> (
        line: Verdicts.Line, report: Report?
    ) {
        let wanted = wantedSubscribers
        let limit = subscriberLimits(base, metrics: metrics).filter { $0.subscribers < wanted }.min
        {
            $0.subscribers < $1.subscribers
        }
        let rate = base.rate ?? Promise.writesPerSecond
        var settings = base
        settings.usePromisedPush(subscribers: max(limit?.subscribers ?? wanted, 1))
        var promise = Promise.push
        promise.template =
            TextFormat.counted(Double(settings.subscribers), "subscriber")
            + ", \(TextFormat.counted(rate, "write")) a second"
        var result = try runStep(
            "2 of 2: push", for: promise, settings: settings, latency: "by the kernel")
        result.line.isPartial =
            settings.subscribers < promise.subscribers || rate < Promise.writesPerSecond
        result.line.promise.subscribers = settings.subscribers
        if let limit {
            result.line.cautions.insert(
                "\(TextFormat.counted(Double(wanted), "subscriber")) would \(limit.reason)", at: 0)
        }
        return result
    }

    /// A run that fails gives a line that fails, so that there is a report all the same.
    private func runStep(_ step: String, for promise: Promise, settings: Settings, latency: String)
        throws(RunError) -> (line: Verdicts.Line, report: Report?)
    {
        if !settings.isQuiet { Output.printError("step \(step), \(promise.summary)\n") }
        let result = Result { () throws(RunError) in try Bench.runWorkload(settings) }
        guard !Interrupt.wasReceived else { throw RunError("interrupted") }
        switch result {
        case .failure(let error): return (Verdicts.Line(promise, failure: error), nil)
        case .success(let report):
            var line = Verdicts.Line(
                promise, report: report, latencyNames: [latency], metric: { $0["p99"] },
                fault: report.faults.first)
            // The kernel's times don't include the delay that this caution is about.
            line.cautions.removeAll { $0.hasSuffix(Report.readDelayAdvice) }
            return (line, report)
        }
    }

    /// How many subscribers each resource allows. The node's own clients keep a good part of it.
    private func subscriberLimits(_ settings: Settings, metrics: JSONValue?) -> [(
        subscribers: Int, reason: String
    )] {
        let files = Bench.raiseDescriptorLimit()
        var sockets = [
            (
                Double(VerifyRun.subscribersMax(files: files)),
                "exceed the limit of \(files) open files; raise ulimit -Hn"
            )
        ]
        if let free = Self.freeConnections(metrics) {
            sockets.append((free / 2, "take over half of the node's free connections"))
        }
        if let free = Host.memoryBytes(field: "MemAvailable") {
            let bytes = settings.usesTLS ? Self.subscriberBytes.tls : Self.subscriberBytes.plain
            sockets.append((free * 0.6 / bytes, "take too much of the machine's free memory"))
        }
        if !settings.given.contains("subscribers"), let ns = try? measureConnectNs(settings) {
            sockets.append(
                (
                    Self.openingNsMax / ns,
                    "take too long to connect; to force them, add --subscribers 5000"
                ))
        }
        return sockets.map { (Int(min(max($0.0, 0), 1e9)) * (settings.http2Streams ?? 1), $0.1) }
    }

    /// The time that opening takes for each subscriber.
    private func measureConnectNs(_ settings: Settings) throws -> Double {
        if let network = settings.network {
            let roundTrips = settings.usesTLS ? 3.0 : 2.0
            return roundTrips * network.roundTripNs / Double(Peer.batchSizeOverNetwork)
        }
        let peer = try Bench.resolvePeer(settings)
        let secure = peer.tls.map { SecureConnections($0, host: peer.host, count: 1) }
        var times: [UInt64] = []
        for _ in 0..<Self.trialConnections {
            let beganNs = Clock.monotonicNs()
            close(try peer.openConnection(sourceIndex: 0, index: 0, secure: secure))
            times.append(Clock.monotonicNs() - beganNs)
        }
        return Double(times.sorted()[times.count / 2])
    }
}
