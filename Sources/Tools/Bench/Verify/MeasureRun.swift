import Glibc
import Machine

/// `measure`: checks the promises about push, GET and memory on a node that may be in use.
struct MeasureRun {
    let target: Target

    private static let readKeys = 1_000
    private static let readMs = 5_000
    /// A slow machine must end with its true latency, and not with timeouts.
    private static let patienceMs = 15_000
    /// The time that opening the listeners may take, and the connections from which it is estimated.
    private static let openingNsMax = 30e9
    private static let trialConnections = 15
    /// Generous sums of what a listener takes in the node, the kernel and this program.
    private static let listenerBytes = (plain: 16_000.0, tls: 80_000.0)
    /// The records that the promise about memory refers to take less than this.
    private static let recordBytesMax = 60e6

    func verdicts() throws(RunError) -> Verdicts {
        let metrics = try target.metrics()
        try target.requireRoom(
            forValues: Double(max(Self.readKeys, wantedListeners)), ofBytes: Promise.valueBytes)
        return try target.withOwnKeys { given throws(RunError) in
            var settings = given
            settings.size = Promise.valueBytes
            settings.isWords = true
            if !settings.given.contains("timeout") { settings.timeoutMs = Self.patienceMs }
            if !settings.given.contains("drain") { settings.drainMs = Self.patienceMs }
            // The listeners may take half of the free connections.
            let free = Self.freeConnections(metrics) ?? 1e9
            settings.connectionsMax = min(settings.connectionsMax, Int(min(max(free / 4, 1), 1e9)))
            settings.counterSource = try target.counterSource()
            var verdicts = Verdicts(
                command: .measure, label: settings.label, version: metrics?["version"]?.string)
            verdicts.isOnNodesMachine = target.isOnThisMachine
            if target.isOnThisMachine { verdicts.times = .measure(syncingIn: target.directory) }
            verdicts.conditions = conditions(metrics)
            // GET comes first, because closing the listeners would disturb it.
            let get = try get(settings)
            let (push, report) = try push(settings, metrics)
            verdicts.lines = [push, get]
            verdicts.memoryBytes = report?.figure("server.rss")
            if let bytes = verdicts.memoryBytes, let records = metrics?["keyspace_bytes"]?.number,
                records <= Self.recordBytesMax
            {
                var promise = Promise.memory
                promise.words = "resident, with those listeners"
                verdicts.lines.append(
                    Verdicts.Line(promise: promise, measured: bytes, remark: "", isWhole: true))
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

    private var wantedListeners: Int {
        target.settings.given.contains("listeners")
            ? target.settings.listeners : Promise.push.listeners
    }

    private func conditions(_ metrics: JSONValue?) -> [String] {
        let settings = target.settings
        var words = [settings.usesTLS ? "TLS" : "no TLS"]
        if settings.hasTarget { words.insert("at \(settings.target)", at: 0) }
        if settings.isWebSocket { words.append("WebSocket") }
        if settings.http2Streams != nil { words.append("HTTP/2") }
        if let driver = metrics?["io_driver"]?.string {
            words.append(driver == "uring" ? "io_uring" : "epoll")
        }
        if let keys = metrics?["key_count"]?.number { words.append(Cells.counted(keys, "record")) }
        if !settings.hasTarget { words.append("on the same machine as the load") }
        return words
    }

    private func get(_ base: Settings) throws(RunError) -> Verdicts.Line {
        var settings = base
        settings.usePromisedReads()
        settings.keys = Self.readKeys
        settings.fills = true
        if !settings.given.contains("duration") { settings.durationMs = Self.readMs }
        var promise = Promise.get
        promise.words = "500 requests a second"
        return try run("1 of 2: GET", promise, settings, latency: "latency").line
    }

    private func push(_ base: Settings, _ metrics: JSONValue?) throws(RunError) -> (
        line: Verdicts.Line, report: Report?
    ) {
        let wanted = wantedListeners
        let limit = limits(base, metrics).filter { $0.listeners < wanted }.min {
            $0.listeners < $1.listeners
        }
        let rate = base.rate ?? Promise.writesPerSecond
        var settings = base
        settings.usePromisedPush(listeners: max(limit?.listeners ?? wanted, 1))
        var promise = Promise.push
        promise.words =
            Cells.counted(Double(settings.listeners), "listener")
            + ", \(Cells.counted(rate, "write")) a second"
        var result = try run("2 of 2: push", promise, settings, latency: "by the kernel")
        result.line.isPartial =
            settings.listeners < promise.listeners || rate < Promise.writesPerSecond
        result.line.promise.listeners = settings.listeners
        if let limit {
            result.line.cautions.insert(
                "\(Cells.counted(Double(wanted), "listener")) would \(limit.reason)", at: 0)
        }
        return result
    }

    /// A run that fails gives a line that fails, so that there is a report all the same.
    private func run(_ step: String, _ promise: Promise, _ settings: Settings, latency: String)
        throws(RunError) -> (line: Verdicts.Line, report: Report?)
    {
        if !settings.isQuiet { Output.error("step \(step), \(promise.says)\n") }
        let result = Result { () throws(RunError) in try Bench.report(settings) }
        guard !Interrupt.hasCome else { throw RunError("interrupted") }
        switch result {
        case .failure(let error): return (Verdicts.Line(promise, failure: error), nil)
        case .success(let report):
            var line = Verdicts.Line(promise, report, [latency], { $0["p99"] }, report.faults.first)
            // The kernel's times don't include the delay that this caution is about.
            line.cautions.removeAll { $0.hasSuffix(Report.readDelayAdvice) }
            return (line, report)
        }
    }

    /// How many listeners each resource allows. The node's own clients keep a good part of it.
    private func limits(_ settings: Settings, _ metrics: JSONValue?) -> [(
        listeners: Int, reason: String
    )] {
        let files = Bench.raiseDescriptorLimit()
        var sockets = [
            (
                Double(VerifyRun.listenersMax(files: files)),
                "exceed the limit of \(files) open files; raise ulimit -Hn"
            )
        ]
        if let free = Self.freeConnections(metrics) {
            sockets.append((free / 2, "take over half of the node's free connections"))
        }
        if let free = Host.memoryBytes("MemAvailable") {
            let bytes = settings.usesTLS ? Self.listenerBytes.tls : Self.listenerBytes.plain
            sockets.append((free * 0.6 / bytes, "take too much of the machine's free memory"))
        }
        if !settings.given.contains("listeners"), let ns = try? connectNs(settings) {
            sockets.append(
                (
                    Self.openingNsMax / ns,
                    "take too long to connect; to force them, add --listeners 5000"
                ))
        }
        return sockets.map { (Int(min(max($0.0, 0), 1e9)) * (settings.http2Streams ?? 1), $0.1) }
    }

    /// The time that opening takes for each listener.
    private func connectNs(_ settings: Settings) throws -> Double {
        if let network = settings.network {
            let roundTrips = settings.usesTLS ? 3.0 : 2.0
            return roundTrips * network.roundTripNs / Double(Peer.batchSizeOverNetwork)
        }
        let peer = try Bench.peer(settings)
        let secure = peer.tls.map { SecureConnections($0, host: peer.host, count: 1) }
        var times: [UInt64] = []
        for _ in 0..<Self.trialConnections {
            let beganNs = Clock.monotonicNs()
            close(try peer.open(number: 0, index: 0, secure: secure))
            times.append(Clock.monotonicNs() - beganNs)
        }
        return Double(times.sorted()[times.count / 2])
    }
}
