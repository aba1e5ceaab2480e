import Glibc
import Machine
import NodeAccess

/// `verify`: starts a node, runs the canonical workload, and compares each promise with the
/// measurement.
struct VerifyRun {
    let settings: Settings

    private static let restarts = 3
    private static let snapshotNsMax: UInt64 = 120_000_000_000
    /// A smoke run must hold on a busy machine, so it waits this long for replies and events.
    private static let smokePatienceMs = 30_000

    private static let smokeListeners = 50
    private static let dropsMsMax = 8_000
    /// The files that the node and this program need beside the listeners' sockets.
    private static let otherFiles = 300

    private var records: Int {
        let usual = settings.isSmoke ? 1_000 : Promise.records
        return settings.command == .storm ? max(usual, settings.listeners) : usual
    }

    /// How many listeners fit a limit of open files. A node keeps a part of it for other clients.
    static func listenersMax(files: Int) -> Int { max((files - otherFiles) / 10 * 8, 1) }

    /// Runs `body` with a node that holds the records, a user's token and the admin's secret.
    private func withNode<T>(
        _ body: (inout NodeProcess, String, String) throws(RunError) -> T
    ) throws(RunError) -> T {
        let directory = try makeDirectory()
        defer { NodeProcess.remove(directory) }
        let secret = "verify-\(getpid())-\(WallClock.nowNs())"
        var node = try NodeProcess(
            needletail: try needletail(), launcher: settings.launcher, directory: directory,
            adminSecret: secret)
        defer { node.stop() }
        printProgress("starting the node")
        _ = try node.start()
        let token = try SignIn.token(
            user: "verify", secret: secret, peer: node.peer, host: node.host)
        printProgress("loading \(records) records")
        try load(node, token)
        return try body(&node, token, secret)
    }

    /// The command `storm`.
    func stormReport() throws(RunError) -> Report {
        let files = Bench.raiseDescriptorLimit()
        guard settings.sockets <= Self.listenersMax(files: files) else {
            throw RunError(
                "the limit of \(files) open files allows \(Self.listenersMax(files: files)) "
                    + "sockets: raise ulimit -n, or ask for fewer --listeners")
        }
        return try withNode { node, token, _ throws(RunError) in
            var words = words(node, .storm, token)
            words.listeners = settings.listeners
            words.threads = settings.threads
            words.sources = settings.sources
            words.isWebSocket = settings.isWebSocket
            words.http2Streams = settings.http2Streams
            words.label = settings.label
            return try StormRun(settings: words).report(restarting: &node)
        }
    }

    func verdicts() throws(RunError) -> Verdicts {
        try withNode { node, token, secret throws(RunError) in
            try verdicts(&node, token: token, secret: secret)
        }
    }

    private func verdicts(
        _ node: inout NodeProcess, token: String, secret: String
    ) throws(RunError) -> Verdicts {
        let metrics = try? Exchange.run("GET", "/metrics", peer: node.peer, host: node.host)
        var verdicts = Verdicts(label: settings.label, version: metrics?.json?["version"]?.string)
        verdicts.times = .measure(syncingIn: node.directory)
        verdicts.conditions = ["\(records) records of 50 words (\(Promise.valueBytes) bytes)"]
        if settings.isSmoke {
            verdicts.judgesFigures = false
            verdicts.conditions += ["smoke run: results are not judged"]
        }
        let promises = Promise.table.filter(isWanted)
        let files = Bench.raiseDescriptorLimit()
        for (place, whole) in promises.enumerated() {
            let wanted = min(whole.listeners, settings.isSmoke ? Self.smokeListeners : .max)
            var promise = whole
            promise.listeners = min(wanted, Self.listenersMax(files: files))
            guard !Interrupt.hasCome else { throw RunError("interrupted") }
            printProgress("\(place + 1) of \(promises.count): \(promise.says)")
            do throws(RunError) {
                let before = node.counterSource.read()
                var line = try measure(promise, &node, token: token, secret: secret)
                // Where a run has its own counters, they leave out the opening of its listeners.
                line.counters =
                    line.counters ?? before.flatMap { node.counterSource.read()?.since($0) }
                if promise.listeners < wanted {
                    line.isPartial = true
                    line.remark =
                        "\(wanted) listeners don't fit the limit of \(files) open files: raise "
                        + "ulimit -n" + (line.remark.isEmpty ? "" : "; \(line.remark)")
                }
                verdicts.lines.append(line)
            } catch {
                verdicts.lines.append(Verdicts.Line(promise, failure: error))
                // The remaining checks still need a running node.
                if kill(node.pid, 0) != 0 || node.pid == 0 { _ = try node.start() }
            }
        }
        verdicts.memoryBytes = verdicts.line(.memory)?.measured
        return verdicts
    }

    private func isWanted(_ promise: Promise) -> Bool {
        settings.only.isEmpty || settings.only.contains(promise.name)
    }

    private func printProgress(_ text: String) {
        if !settings.isQuiet { Output.error("\(settings.command.rawValue): \(text)\n") }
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
    private func needletail() throws(RunError) -> String {
        if let path = settings.needletail { return path }
        let path = LocalNode.serverProgram
        guard unsafe access(path, X_OK) == 0 else {
            throw RunError("\(path) is missing: ./dev build, or say --needletail PATH")
        }
        return path
    }

    private func load(_ node: NodeProcess, _ token: String) throws(RunError) {
        var words = words(node, .put, token)
        words.requests = records
        words.warmupMs = 0
        words.distribution = .sequential
        words.connections = 32
        words.pipeline = 16
        words.timeoutMs = 30_000
        let report = try run(words)
        guard report.figure("replies_2xx") == Double(records) else {
            throw RunError(
                "of \(records) writes \(Int(report.figure("replies_2xx") ?? 0)) were "
                    + "accepted")
        }
    }

    private func words(
        _ node: NodeProcess, _ command: Settings.Command, _ token: String
    ) -> Settings {
        var words = Settings()
        words.command = command
        words.host = "127.0.0.1"
        words.port = node.port
        words.headers = ["Authorization: Bearer \(token)"]
        words.table = "verify"
        words.keys = records
        words.size = Promise.valueBytes
        words.isWords = true
        words.cpus = settings.cpus
        words.driver = settings.driver
        words.durationMs = settings.durationMs
        words.isQuiet = settings.isQuiet
        words.pid = Int(node.pid)
        words.counterSource = node.counterSource
        if settings.isSmoke {
            words.warmupMs = 0
            words.timeoutMs = Self.smokePatienceMs
            words.drainMs = Self.smokePatienceMs
        }
        return words
    }

    private func run(_ words: Settings) throws(RunError) -> Report { try Bench.report(words) }

    // MARK: Promises

    private func measure(
        _ promise: Promise, _ node: inout NodeProcess, token: String, secret: String
    ) throws(RunError) -> Verdicts.Line {
        switch promise.name {
        case "memory":
            guard let rss = ServerStats.read(pid: Int(node.pid), cgroup: nil).rss else {
                throw RunError("the node's memory can't be read")
            }
            return Verdicts.Line(
                promise: promise, measured: Double(rss), remark: "", isWhole: true)
        case "disk": return try disk(promise, &node, secret: secret)
        case "restart": return try restart(promise, &node)
        case "get": return try get(promise, node, token)
        case "push-one": return try push(promise, node, token, listeners: 1)
        case "push": return try push(promise, node, token, listeners: promise.listeners)
        case "broadcast": return try broadcast(promise, node, token)
        case "busy": return try busy(promise, node, token)
        case "storm": return try storm(promise, &node, token)
        case "browsers":
            try node.restartWithTLS()
            return try push(promise, node, token, listeners: promise.listeners, areBrowsers: true)
        default: return try drops(promise, node, token)
        }
    }

    /// Drains the node, measures its files, and starts it again.
    private func disk(
        _ promise: Promise, _ node: inout NodeProcess, secret: String
    ) throws(RunError) -> Verdicts.Line {
        let admin = try SignIn.token(
            user: "admin", secret: secret, peer: node.peer, host: node.host)
        var status = 0
        let deadlineNs = Clock.monotonicNs() + Self.snapshotNsMax
        // The log has grown, so a snapshot may be running. The request then gets 409 or times out.
        repeat {
            do throws(SystemError) {
                status = try Exchange.run(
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
        return Verdicts.Line(promise: promise, measured: bytes, remark: "", isWhole: bytes > 0)
    }

    private func restart(
        _ promise: Promise, _ node: inout NodeProcess
    ) throws(RunError) -> Verdicts.Line {
        var times: [Double] = []
        for _ in 0..<Self.restarts {
            node.stop()
            times.append(try node.start())
        }
        times.sort()
        // A fast restart counts only if the node still has its records.
        let keys = try keys(node)
        return Verdicts.Line(
            promise: promise, measured: times[times.count / 2],
            remark: keys >= records ? "" : "\(keys) records were left",
            isWhole: keys >= records)
    }

    private func keys(_ node: NodeProcess) throws(RunError) -> Int {
        do throws(SystemError) {
            let reply = try Exchange.run("GET", "/stats", peer: node.peer, host: node.host)
            return Int(reply.json?["total_keys"]?.number ?? 0)
        } catch {
            throw RunError("\(error)")
        }
    }

    private func get(
        _ promise: Promise, _ node: NodeProcess, _ token: String
    ) throws(RunError) -> Verdicts.Line {
        var words = words(node, .get, token)
        words.usePromisedReads()
        let report = try run(words)
        return line(promise, report, ["latency"], { $0["p99"] }, report.faults.first)
    }

    private func push(
        _ promise: Promise, _ node: NodeProcess, _ token: String, listeners: Int,
        areBrowsers: Bool = false
    ) throws(RunError) -> Verdicts.Line {
        var words = words(node, .push, token)
        words.usesTLS = areBrowsers
        words.http2Streams = areBrowsers ? 1 : nil
        words.table = "verify-\(promise.name)"
        words.usePromisedPush(listeners: listeners)
        words.sources = 1
        let report = try run(words)
        var fault = faults(report, listeners: listeners)
        // A few listeners share what the first handshake takes, so a smoke run has no such figure.
        let bytes = areBrowsers && !settings.isSmoke ? report.figure("server.own_a_stream") : nil
        if let bytes, bytes > Promise.browserBytesMax {
            fault = fault ?? "more than \(Cells.value(Promise.browserBytesMax, .count))"
        }
        var line = line(promise, report, ["by the kernel"], { $0["p99"] }, fault)
        if let bytes {
            line.remark =
                "\(Cells.value(bytes.rounded(), .count)) bytes each"
                + (line.remark.isEmpty ? "" : "; \(line.remark)")
        }
        return line
    }

    /// At a paced rate every message arrives. In a flood, each listener gets each accepted message or
    /// a `lagged` that counts it.
    private func busy(
        _ promise: Promise, _ node: NodeProcess, _ token: String
    ) throws(RunError) -> Verdicts.Line {
        var words = words(node, .busy, token)
        words.table = "verify-busy"
        words.listeners = promise.listeners
        words.isWords = false
        words.useBusyTopic()
        words.useMessages()
        let paced = try run(words)
        var fault = faults(paced, listeners: promise.listeners)
        if paced.figure("arrived") != 100 { fault = fault ?? "paced messages were left out" }
        words.isFlood = true
        // A `lagged` for the warm-up would excuse a loss after it.
        words.warmupMs = 0
        var flood = try run(words)
        // A flood is meant to meet refusals.
        flood.refusals = []
        fault = fault ?? faults(flood, listeners: promise.listeners).map { "in a flood, \($0)" }
        let arrived = Cells.share(flood.figure("arrived") ?? 0)
        return Verdicts.Line(
            promise: promise, measured: paced.figure("arrived"),
            remark: fault ?? "in a flood \(arrived) arrived, \(flood.busyResult)",
            isWhole: fault == nil, latencies: ["quiet topic", "GET"].compactMap(flood.latency))
    }

    private func broadcast(
        _ promise: Promise, _ node: NodeProcess, _ token: String
    ) throws(RunError) -> Verdicts.Line {
        let listeners = promise.listeners
        var words = words(node, .push, token)
        words.table = "verify-broadcast"
        words.rate = settings.isSmoke ? 20 : 1
        words.arrivals = .even
        words.listeners = listeners
        words.keys = 1
        words.connections = 1
        words.drainMs = max(words.drainMs, 5_000)
        let report = try run(words)
        return line(
            promise, report, ["by the kernel, last"], { $0["p50"] },
            faults(report, listeners: listeners))
    }

    private func drops(
        _ promise: Promise, _ node: NodeProcess, _ token: String
    ) throws(RunError) -> Verdicts.Line {
        let listeners = promise.listeners
        var words = words(node, .drops, token)
        words.table = "verify-\(promise.name)"
        words.rate = Promise.writesPerSecond
        words.listeners = listeners
        words.keys = max(listeners / 10, 1)
        words.connections = 1
        words.pipeline = Settings.dropsPipeline
        words.warmupMs = 0
        words.durationMs = min(words.durationMs, Self.dropsMsMax)
        words.drainMs = max(words.drainMs, words.outageMs + 5_000)
        if settings.isSmoke { words.outageMs = 100 }
        if promise.name == "drops" { words.useLogs() } else { words.http2Streams = 10 }
        let report = try run(words)
        var fault = faults(report, listeners: listeners)
        let arrived = report.figure("arrived")
        if words.followsLog, arrived != 100 { fault = fault ?? "entries were left out" }
        if report.figure("resumed") == nil, !settings.isSmoke { fault = fault ?? "nobody resumed" }
        let behind = (report.figure("behind_at_end") ?? 0) / Double(listeners)
        return Verdicts.Line(
            promise: promise, measured: words.followsLog ? arrived : (1 - behind) * 100,
            remark: fault ?? "\(Int(report.figure("outages") ?? 0)) outages", isWhole: fault == nil,
            latencies: report.latencies.filter { $0.name == "delivery" })
    }

    private func storm(
        _ promise: Promise, _ node: inout NodeProcess, _ token: String
    ) throws(RunError) -> Verdicts.Line {
        let listeners = promise.listeners
        var words = words(node, .storm, token)
        words.listeners = listeners
        words.sources = 2
        let report = try StormRun(settings: words).report(restarting: &node)
        let away = listeners - Int(report.figure("live_again") ?? 0)
        var line = line(
            promise, report, ["live again", "others' GET"], { $0.maximum },
            away > 0 ? "\(away) listeners did not return" : report.faults.first)
        if line.remark.isEmpty, let p99 = report.latency("others' GET")?["p99"] {
            line.remark = "others' GET p99 \(Verdicts.value(Double(p99) / 1e6, .ms))"
        }
        return line
    }

    private func faults(_ report: Report, listeners: Int) -> String? {
        var words = report.faults
        if (report.figure("streams") ?? 0) < Double(listeners) {
            words.append("\(Int(report.figure("streams") ?? 0)) streams")
        }
        return words.isEmpty ? nil : words.joined(separator: ", ")
    }

    private func line(
        _ promise: Promise, _ report: Report, _ names: [String],
        _ figure: (Report.Latency) -> UInt64?, _ fault: String?
    ) -> Verdicts.Line {
        var line = Verdicts.Line(promise, report, names, figure, fault)
        if settings.isSmoke {
            line.cautions = []
            line.bottlenecks = []
        }
        return line
    }
}
