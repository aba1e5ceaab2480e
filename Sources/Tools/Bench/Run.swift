import Machine
import Synchronization

/// One run of requests: `get`, `put`, `mixed` and `resp`.
struct RequestRun {
    let settings: Settings
    let peer: Peer
    let factory: DriverFactory
    let headers: [String]

    /// The delay from the last thread being ready to the start, so that all threads see the start
    /// time.
    static let leadNs: UInt64 = 2_000_000
    /// Keys are written this many at a time to fill the table.
    private static let fillPipeline = 16

    func run() throws(RunError) -> Report {
        if settings.fills { try prefillKeys() }
        let texts = RequestTexts(settings: settings, headers: headers)
        let before = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
        return try measure(makeThreadPlans(), texts: texts, before: before)
    }

    // MARK: Plans

    private var readShare: Double {
        switch settings.command {
        case .put, .push, .busy, .drops, .verify, .measure: return 0
        case .mixed: return settings.reads
        case .get, .hold, .storm: return 1
        case .resp: break
        }
        switch settings.respCommand {
        case .get, .ping: return 1
        case .set, .incr, .lpush, .lpop: return 0
        case .mixed: return settings.reads
        }
    }

    private func makeThreadPlans() -> [LoadPlan] {
        (0..<settings.threads).map { makePlan(thread: $0) }
    }

    func makePlan(thread: Int) -> LoadPlan {
        var plan = LoadPlan()
        plan.wireProtocol = settings.command == .resp ? .resp : .http
        plan.thread = thread
        plan.threads = settings.threads
        plan.connections = Self.share(
            of: settings.connections, forThread: thread, among: settings.threads)
        plan.pipeline = settings.pipeline
        plan.usesAllConnections = settings.network != nil
        plan.readShare = readShare
        plan.rate = settings.rate
        plan.arrivals = settings.arrivals
        plan.keys = settings.keys
        plan.distribution = settings.distribution
        plan.zipfExponent = settings.zipfExponent
        plan.seed = UInt64(settings.seed)
        plan.warmupNs = UInt64(settings.warmupMs) * 1_000_000
        plan.durationNs = UInt64(settings.durationMs) * 1_000_000
        plan.requestsMax = settings.requests.map {
            UInt64(Self.share(of: $0, forThread: thread, among: settings.threads))
        }
        plan.timeoutNs = UInt64(settings.timeoutMs) * 1_000_000
        plan.drainNs = UInt64(settings.drainMs) * 1_000_000
        return plan
    }

    /// One thread's even share of `whole`. The first threads take the remainder.
    static func share(of whole: Int, forThread thread: Int, among threads: Int) -> Int {
        whole / threads + (thread < whole % threads ? 1 : 0)
    }

    private func prefillKeys() throws(RunError) {
        var plan = makePlan(thread: 0)
        plan.threads = 1
        // A few batches for each connection. All keys at once would choke a slow link.
        plan.connections = min(
            settings.connections, 64, settings.keys / (8 * Self.fillPipeline) + 1)
        plan.pipeline = Self.fillPipeline
        plan.readShare = 0
        plan.rate = nil
        plan.distribution = .sequential
        plan.requestsMax = UInt64(settings.keys)
        plan.warmupNs = 0
        let stats = try runSingleThread(plan)
        guard stats.statuses[2] == UInt64(settings.keys) else {
            throw RunError(
                stats.refusedWrites.text(of: "write")
                    ?? "only \(stats.statuses[2]) of \(settings.keys) keys could be written; "
                    + "check the link, or raise --timeout")
        }
    }

    /// Runs one thread to its end, without a report.
    func runSingleThread(_ plan: LoadPlan) throws(RunError) -> SenderStats {
        let texts = RequestTexts(settings: settings, headers: headers)
        let control = RunControl()
        var senders = try startSenders([plan], texts: texts, events: nil, control: control)
        Self.signalStart(control)
        senders.join()
        if let failure = senders.failure { throw RunError(failure) }
        return senders.merged()
    }

    // MARK: Measuring

    func startSenders(
        _ plans: [LoadPlan], texts: RequestTexts, events: EventLog?, control: RunControl
    ) throws(RunError) -> SenderThreads {
        do throws(SystemError) {
            let senders = try SenderThreads.start(
                plans: plans, texts: texts, peer: peer, factory: factory, events: events,
                cpus: settings.cpus, control: control)
            control.waitUntilReady(plans.count)
            return senders
        } catch {
            throw RunError("\(error)")
        }
    }

    @discardableResult
    static func signalStart(_ control: RunControl) -> UInt64 {
        let startNs = Clock.monotonicNs() + leadNs
        control.startNs.store(startNs, ordering: .releasing)
        return startNs
    }

    private func measure(
        _ plans: [LoadPlan], texts: RequestTexts, before: ServerStats
    ) throws(RunError) -> Report {
        let control = RunControl()
        var senders = try startSenders(plans, texts: texts, events: nil, control: control)
        if let failure = senders.failure {
            control.startNs.store(.max, ordering: .releasing)
            senders.join()
            throw RunError(failure)
        }
        var monitor = RunMonitor(settings: settings, peer: peer)
        monitor.run(control, threads: plans.count) { senders.progress }
        senders.join()
        if let failure = senders.failure { throw RunError(failure) }
        let stats = senders.merged()
        var report = Report(
            command: settings.command.rawValue, target: settings.shownTarget,
            label: settings.label)
        report.conditions = conditions
        report.add(stats, settings: settings)
        report.addServerUsage(from: monitor, before: before, each: (stats.replied, "a reply"))
        report.addGeneratorMetrics(of: senders, stats: stats)
        report.addEnvironment(monitor, settings: settings)
        return report
    }

    private var conditions: [String] {
        var parts = [
            settings.rate.map {
                "open loop at \(TextFormat.decimal($0, digits: 0))/s (\(settings.arrivals.rawValue))"
            } ?? "closed loop",
            "\(settings.connections) connections", "\(settings.threads) threads", factory.name,
        ]
        if settings.usesTLS { parts.append("TLS") }
        if settings.pipeline > 1 { parts.append("pipeline \(settings.pipeline)") }
        if settings.command == .resp { parts.append(settings.respCommand.rawValue) }
        if settings.path == nil, settings.respCommand != .ping {
            parts.append("\(settings.keys) keys (\(settings.distribution.rawValue))")
        }
        if readShare < 1 { parts.append("values of \(settings.size) B") }
        if readShare > 0, readShare < 1 {
            parts.append("\(TextFormat.decimal(readShare * 100, digits: 0)) % reads")
        }
        if let requests = settings.requests {
            parts.append("\(requests) requests")
        } else {
            parts.append(
                "\(TextFormat.decimal(Double(settings.durationMs) / 1000, digits: 1)) s after "
                    + "\(TextFormat.decimal(Double(settings.warmupMs) / 1000, digits: 1)) s of warm-up"
            )
        }
        return parts
    }
}

/// Why a run could not be made: one line for stderr, exit code 1.
struct RunError: Error, CustomStringConvertible {
    let message: String

    init(_ message: String) { self.message = message }

    var description: String { "needletail-bench: \(message)" }
}

/// Runs `body`, and turns its error into that of the run.
func withRunError<T>(_ body: () throws -> T) throws(RunError) -> T {
    do { return try body() } catch { throw error as? RunError ?? RunError("\(error)") }
}
