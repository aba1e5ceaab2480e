import Glibc
import Machine
import NodeAccess

/// `verify`: starts a node, runs the canonical workload, and compares each promise with the
/// measurement.
struct VerifyRun {
    let settings: Settings

    private static let restarts = 3
    /// Under a CPU quota, a restart would otherwise pay for the end of the start before it.
    private static let uptimeUs: UInt32 = 333_000
    private static let snapshotNsMax: UInt64 = 120_000_000_000
    /// A smoke run must hold on a busy machine, so it waits this long for replies and events.
    private static let smokeTimeoutMs = 30_000

    private static let smokeSubscribers = 50
    private static let dropsMsMax = 8_000
    /// The files that the node and this program need beside the subscribers' sockets.
    private static let otherFiles = 300

    private var records: Int {
        let usual = settings.isSmoke ? 1_000 : Promise.records
        return settings.command == .storm ? max(usual, settings.subscribers) : usual
    }

    /// How many subscribers fit a limit of open files. A node keeps a part of it for other clients.
    static func subscribersMax(files: Int) -> Int { max((files - otherFiles) / 10 * 8, 1) }

    /// Runs `body` with a node that holds the records, a user's token and the admin's secret.
    private func withNode<T>(
        _ body: (inout NodeProcess, String, String) throws(RunError) -> T
    ) throws(RunError) -> T {
        let directory = try makeDirectory()
        defer { NodeProcess.removeDirectory(directory) }
        let secret = "verify-\(getpid())-\(WallClock.nowNs())"
        var node = try NodeProcess(
            needletail: try findServerProgram(), launcher: settings.launcher, directory: directory,
            adminSecret: secret)
        defer { node.stop() }
        printProgress("starting the node")
        _ = try node.start()
        let token = try SignIn.fetchToken(
            user: "verify", secret: secret, peer: node.peer, host: node.host)
        printProgress("loading \(records) records")
        try loadRecords(into: node, token: token)
        return try body(&node, token, secret)
    }

    /// The command `storm`.
    func runStorm() throws(RunError) -> Report {
        let files = Bench.raiseDescriptorLimit()
        guard settings.sockets <= Self.subscribersMax(files: files) else {
            throw RunError(
                "the limit of \(files) open files allows \(Self.subscribersMax(files: files)) "
                    + "sockets: raise ulimit -n, or ask for fewer --subscribers")
        }
        return try withNode { node, token, _ throws(RunError) in
            var workload = makeWorkload(for: node, command: .storm, token: token)
            workload.subscribers = settings.subscribers
            workload.threads = settings.threads
            workload.sources = settings.sources
            workload.isWebSocket = settings.isWebSocket
            workload.http2Streams = settings.http2Streams
            workload.label = settings.label
            return try StormRun(settings: workload).run(restarting: &node)
        }
    }

    func run() throws(RunError) -> Verdicts {
        try withNode { node, token, secret throws(RunError) in
            try measurePromises(on: &node, token: token, secret: secret)
        }
    }

    private func measurePromises(
        on node: inout NodeProcess, token: String, secret: String
    ) throws(RunError) -> Verdicts {
        let metrics = try? HTTPExchange.perform("GET", "/metrics", peer: node.peer, host: node.host)
        var verdicts = Verdicts(label: settings.label, version: metrics?.json?["version"]?.string)
        verdicts.times = .measure(syncingIn: node.directory)
        verdicts.conditions = ["\(records) records of 50 words (\(Promise.valueBytes) bytes)"]
        if settings.isSmoke {
            verdicts.checksThresholds = false
            verdicts.conditions += ["smoke run: results are not judged"]
        }
        let promises = Promise.table.filter(isSelected)
        let files = Bench.raiseDescriptorLimit()
        // `busy` and `quiet` judge the same flood.
        var flood: Report?
        for (index, whole) in promises.enumerated() {
            let wanted = min(whole.subscribers, settings.isSmoke ? Self.smokeSubscribers : .max)
            var promise = whole
            promise.subscribers = min(wanted, Self.subscribersMax(files: files))
            guard !Interrupt.wasReceived else { throw RunError("interrupted") }
            printProgress("\(index + 1) of \(promises.count): \(promise.summary)")
            do throws(RunError) {
                let before = node.counterSource.read()
                var line = try measure(
                    promise, on: &node, token: token, secret: secret, flood: &flood)
                // Where a run has its own counters, they leave out the opening of its subscribers.
                line.counters =
                    line.counters ?? before.flatMap { node.counterSource.read()?.since($0) }
                if promise.subscribers < wanted {
                    line.isPartial = true
                    line.remark =
                        "\(wanted) subscribers don't fit the limit of \(files) open files: raise "
                        + "ulimit -n" + (line.remark.isEmpty ? "" : "; \(line.remark)")
                }
                verdicts.lines.append(line)
            } catch {
                verdicts.lines.append(Verdicts.Line(promise, failure: error))
                // The remaining checks still need a running node.
                if kill(node.pid, 0) != 0 || node.pid == 0 { _ = try node.start() }
            }
        }
        verdicts.memoryBytes = verdicts.line(for: .memory)?.measured
        return verdicts
    }

    private func isSelected(_ promise: Promise) -> Bool {
        settings.only.isEmpty || settings.only.contains(promise.name)
    }

    private func printProgress(_ text: String) {
        if !settings.isQuiet { Output.printError("\(settings.command.rawValue): \(text)\n") }
    }

    // MARK: Before

    private func makeDirectory() throws(RunError) -> String {
        let parent = Host.temporaryDirectory
        let random = String(repeating: "X", count: 6)
        var template = Array("\(parent)/needletail-verify-\(random)".utf8CString)
        guard unsafe mkdtemp(&template) != nil else {
            throw RunError(
                "\(SystemError("mkdtemp in \(parent)", errno, hint: "set TMPDIR to a writable directory"))"
            )
        }
        let bytes = template.prefix { $0 != 0 }.map { UInt8(bitPattern: $0) }
        return String(decoding: bytes, as: UTF8.self)
    }

    /// The server's executable: next to this program, unless `--needletail` gives a path.
    private func findServerProgram() throws(RunError) -> String {
        if let path = settings.needletail { return path }
        let path = LocalNode.serverProgram
        guard unsafe access(path, X_OK) == 0 else {
            throw RunError("\(path) is missing: ./dev build, or say --needletail PATH")
        }
        return path
    }

    private func loadRecords(into node: NodeProcess, token: String) throws(RunError) {
        var workload = makeWorkload(for: node, command: .put, token: token)
        workload.requests = records
        workload.warmupMs = 0
        workload.distribution = .sequential
        workload.connections = 32
        workload.pipeline = 16
        workload.timeoutMs = 30_000
        let report = try runWorkload(workload)
        guard report.metric("replies_2xx") == Double(records) else {
            throw RunError(
                "of \(records) writes \(Int(report.metric("replies_2xx") ?? 0)) were "
                    + "accepted")
        }
    }

    private func makeWorkload(
        for node: NodeProcess, command: Settings.Command, token: String
    ) -> Settings {
        var workload = Settings()
        workload.command = command
        workload.host = "127.0.0.1"
        workload.port = node.port
        workload.headers = ["Authorization: Bearer \(token)"]
        workload.table = "verify"
        workload.keys = records
        workload.size = Promise.valueBytes
        workload.isProse = true
        workload.cpus = settings.cpus
        workload.driver = settings.driver
        workload.durationMs = settings.durationMs
        workload.isQuiet = settings.isQuiet
        workload.pid = Int(node.pid)
        workload.counterSource = node.counterSource
        if settings.isSmoke {
            workload.warmupMs = 0
            workload.timeoutMs = Self.smokeTimeoutMs
            workload.drainMs = Self.smokeTimeoutMs
        }
        return workload
    }

    private func runWorkload(_ workload: Settings) throws(RunError) -> Report {
        try Bench.runWorkload(workload)
    }

    // MARK: Promises

    private func measure(
        _ promise: Promise, on node: inout NodeProcess, token: String, secret: String,
        flood: inout Report?
    ) throws(RunError) -> Verdicts.Line {
        switch promise.name {
        case "memory":
            guard let rss = ServerStats.read(pid: Int(node.pid), cgroup: nil).rss else {
                throw RunError("the node's memory can't be read")
            }
            return Verdicts.Line(
                promise: promise, measured: Double(rss), remark: "", isComplete: true)
        case "disk": return try measureDiskUsage(promise, on: &node, secret: secret)
        case "restart": return try measureRestart(promise, on: &node)
        case "get": return try measureGET(promise, on: node, token: token)
        case "push-one": return try measurePush(promise, on: node, token: token, subscribers: 1)
        case "push":
            return try measurePush(
                promise, on: node, token: token, subscribers: promise.subscribers)
        case "broadcast": return try measureBroadcast(promise, on: node, token: token)
        case "busy": return try measureBusyTopic(promise, on: node, token: token, flood: &flood)
        case "quiet":
            if let flood { return Verdicts.Line(promise, beside: flood) }
            let workload = makeBusyWorkload(for: promise, on: node, token: token)
            return Verdicts.Line(promise, beside: try runFlood(of: workload))
        case "storm": return try measureStorm(promise, on: &node, token: token)
        case "browsers":
            try node.restartWithTLS()
            return try measurePush(
                promise, on: node, token: token, subscribers: promise.subscribers, areBrowsers: true
            )
        default: return try measureOutages(promise, on: node, token: token)
        }
    }

    /// Drains the node, measures its files, and starts it again.
    private func measureDiskUsage(
        _ promise: Promise, on node: inout NodeProcess, secret: String
    ) throws(RunError) -> Verdicts.Line {
        let admin = try SignIn.fetchToken(
            user: "admin", secret: secret, peer: node.peer, host: node.host)
        var status = 0
        let deadlineNs = Clock.monotonicNs() + Self.snapshotNsMax
        // The log has grown, so a snapshot may be running. The request then gets 409 or times out.
        repeat {
            do throws(SystemError) {
                status = try HTTPExchange.perform(
                    "POST", "/admin/snapshot", headers: ["Authorization: Bearer \(admin)"],
                    peer: node.peer, host: node.host, timeoutSeconds: 60
                ).status
            } catch {
                throw RunError("\(error)")
            }
            if status == 409 || status == 0 { usleep(200_000) }
        } while (status == 409 || status == 0) && Clock.monotonicNs() < deadlineNs
        guard status / 100 == 2 else {
            throw RunError("POST /admin/snapshot was answered with \(status)")
        }
        node.stop()
        let bytes = node.diskBytes
        _ = try node.start()
        return Verdicts.Line(promise: promise, measured: bytes, remark: "", isComplete: bytes > 0)
    }

    private func measureRestart(
        _ promise: Promise, on node: inout NodeProcess
    ) throws(RunError) -> Verdicts.Line {
        var times: [Double] = []
        for _ in 0..<Self.restarts {
            if !settings.isSmoke { usleep(Self.uptimeUs) }
            node.stop()
            times.append(try node.start())
        }
        times.sort()
        // A fast restart counts only if the node still has its records.
        let keys = try fetchKeyCount(of: node)
        return Verdicts.Line(
            promise: promise, measured: times[times.count / 2],
            remark: keys >= records ? "" : "\(keys) records were left",
            isComplete: keys >= records)
    }

    private func fetchKeyCount(of node: NodeProcess) throws(RunError) -> Int {
        do throws(SystemError) {
            let reply = try HTTPExchange.perform("GET", "/stats", peer: node.peer, host: node.host)
            return Int(reply.json?["total_keys"]?.number ?? 0)
        } catch {
            throw RunError("\(error)")
        }
    }

    private func measureGET(
        _ promise: Promise, on node: NodeProcess, token: String
    ) throws(RunError) -> Verdicts.Line {
        var workload = makeWorkload(for: node, command: .get, token: token)
        workload.usePromisedReads()
        let report = try runWorkload(workload)
        return makeLine(
            for: promise, report: report, latencyNames: ["latency"], metric: { $0["p99"] },
            fault: report.faults.first)
    }

    private func measurePush(
        _ promise: Promise, on node: NodeProcess, token: String, subscribers: Int,
        areBrowsers: Bool = false
    ) throws(RunError) -> Verdicts.Line {
        var workload = makeWorkload(for: node, command: .push, token: token)
        workload.usesTLS = areBrowsers
        workload.http2Streams = areBrowsers ? 1 : nil
        workload.table = "verify-\(promise.name)"
        workload.usePromisedPush(subscribers: subscribers)
        workload.sources = 1
        let report = try runWorkload(workload)
        var fault = describeFaults(in: report, subscribers: subscribers)
        // A few subscribers share what the first handshake takes, so a smoke run has no such
        // metric.
        let bytes =
            areBrowsers && !settings.isSmoke ? report.metric("server.own_a_subscriber") : nil
        if let bytes, bytes > Promise.browserBytesMax {
            fault = fault ?? "more than \(TextFormat.value(Promise.browserBytesMax, .count))"
        }
        var line = makeLine(
            for: promise, report: report, latencyNames: ["by the kernel"], metric: { $0["p99"] },
            fault: fault)
        if let bytes {
            line.remark =
                "\(TextFormat.value(bytes.rounded(), .count)) bytes each"
                + (line.remark.isEmpty ? "" : "; \(line.remark)")
        }
        return line
    }

    private func makeBusyWorkload(for promise: Promise, on node: NodeProcess, token: String)
        -> Settings
    {
        var workload = makeWorkload(for: node, command: .busy, token: token)
        workload.table = "verify-busy"
        workload.subscribers = promise.subscribers
        workload.isProse = false
        workload.useBusyTopic()
        workload.useMessages()
        return workload
    }

    private func runFlood(of paced: Settings) throws(RunError) -> Report {
        var workload = paced
        workload.isFlood = true
        // A `lagged` for the warm-up would excuse a loss after it.
        workload.warmupMs = 0
        var flood = try runWorkload(workload)
        // A flood is meant to meet refusals.
        flood.refusals = []
        return flood
    }

    /// At a paced rate every message arrives. In a flood, each subscriber gets each accepted
    /// message or a `lagged` that counts it.
    private func measureBusyTopic(
        _ promise: Promise, on node: NodeProcess, token: String, flood saved: inout Report?
    ) throws(RunError) -> Verdicts.Line {
        let workload = makeBusyWorkload(for: promise, on: node, token: token)
        let paced = try runWorkload(workload)
        var fault = describeFaults(in: paced, subscribers: promise.subscribers)
        if paced.metric("arrived") != 100 { fault = fault ?? "paced messages were left out" }
        let flood = try runFlood(of: workload)
        saved = flood
        fault =
            fault
            ?? describeFaults(in: flood, subscribers: promise.subscribers).map {
                "in a flood, \($0)"
            }
        let arrived = TextFormat.percentRoundedDown(flood.metric("arrived") ?? 0)
        return Verdicts.Line(
            promise: promise, measured: paced.metric("arrived"),
            remark: fault ?? "in a flood \(arrived) arrived, \(flood.busyResult)",
            isComplete: fault == nil, latencies: ["quiet topic", "GET"].compactMap(flood.latency))
    }

    private func measureBroadcast(
        _ promise: Promise, on node: NodeProcess, token: String
    ) throws(RunError) -> Verdicts.Line {
        let subscribers = promise.subscribers
        var workload = makeWorkload(for: node, command: .push, token: token)
        workload.table = "verify-broadcast"
        // At exactly one a second, each write would meet a CPU quota at the same point of its period.
        workload.rate = settings.isSmoke ? 20 : 1 / 1.038
        workload.arrivals = .even
        workload.subscribers = subscribers
        workload.keys = 1
        workload.connections = 1
        workload.drainMs = max(workload.drainMs, 5_000)
        let report = try runWorkload(workload)
        return makeLine(
            for: promise, report: report, latencyNames: ["by the kernel, last"],
            metric: { $0["p50"] },
            fault: describeFaults(in: report, subscribers: subscribers))
    }

    private func measureOutages(
        _ promise: Promise, on node: NodeProcess, token: String
    ) throws(RunError) -> Verdicts.Line {
        let subscribers = promise.subscribers
        var workload = makeWorkload(for: node, command: .drops, token: token)
        workload.table = "verify-\(promise.name)"
        workload.rate = Promise.writesPerSecond
        workload.subscribers = subscribers
        workload.keys = max(subscribers / 10, 1)
        workload.connections = 1
        workload.pipeline = Settings.dropsPipeline
        workload.warmupMs = 0
        workload.durationMs = min(workload.durationMs, Self.dropsMsMax)
        workload.drainMs = max(workload.drainMs, workload.outageMs + 5_000)
        if settings.isSmoke { workload.outageMs = 100 }
        if promise.name == "drops" { workload.useLogs() } else { workload.http2Streams = 10 }
        let report = try runWorkload(workload)
        var fault = describeFaults(in: report, subscribers: subscribers)
        let arrived = report.metric("arrived")
        if workload.followsLog, arrived != 100 { fault = fault ?? "entries were left out" }
        if report.metric("resumed") == nil, !settings.isSmoke { fault = fault ?? "nobody resumed" }
        let behind = (report.metric("behind_at_end") ?? 0) / Double(subscribers)
        return Verdicts.Line(
            promise: promise, measured: workload.followsLog ? arrived : (1 - behind) * 100,
            remark: fault ?? "\(Int(report.metric("outages") ?? 0)) outages",
            isComplete: fault == nil, latencies: report.latencies.filter { $0.name == "delivery" })
    }

    private func measureStorm(
        _ promise: Promise, on node: inout NodeProcess, token: String
    ) throws(RunError) -> Verdicts.Line {
        let subscribers = promise.subscribers
        var workload = makeWorkload(for: node, command: .storm, token: token)
        workload.subscribers = subscribers
        workload.sources = 2
        let report = try StormRun(settings: workload).run(restarting: &node)
        let away = subscribers - Int(report.metric("live_again") ?? 0)
        var line = makeLine(
            for: promise, report: report, latencyNames: ["live again", "others' GET"],
            metric: { $0.maximum },
            fault: away > 0 ? "\(away) subscribers did not return" : report.faults.first)
        if line.remark.isEmpty, let p99 = report.latency("others' GET")?["p99"] {
            line.remark = "others' GET p99 \(Verdicts.formatted(Double(p99) / 1e6, unit: .ms))"
        }
        return line
    }

    private func describeFaults(in report: Report, subscribers: Int) -> String? {
        var faults = report.faults
        if (report.metric("subscribers") ?? 0) < Double(subscribers) {
            faults.append("\(Int(report.metric("subscribers") ?? 0)) subscribers")
        }
        return faults.isEmpty ? nil : faults.joined(separator: ", ")
    }

    private func makeLine(
        for promise: Promise, report: Report, latencyNames names: [String],
        metric: (Report.Latency) -> UInt64?, fault: String?
    ) -> Verdicts.Line {
        var line = Verdicts.Line(
            promise, report: report, latencyNames: names, metric: metric, fault: fault)
        if settings.isSmoke {
            line.cautions = []
            line.bottlenecks = []
        }
        return line
    }
}
