/// Runs `busy`: one topic gets all the writes that it can take. Beside it, other clients use a
/// quiet topic and read a record.
struct BusyRun {
    private typealias SideRun = BackgroundTask<Result<Report, RunError>>

    let run: PushRun

    /// Requests a second of each of the other clients. They cost a server about 1 % of a processor.
    private static let othersRate = 100.0

    func report() throws(RunError) -> Report {
        var quiet: SideRun?
        var reader: SideRun?
        var report = try run.report {
            quiet = Self.start(quietTopic)
            reader = Self.start(reads)
        }
        if let user = report.figure("server.cpu_user"),
            let system = report.figure("server.cpu_system")
        {
            report.add("server.cpu_delivery", (user + system) * 1000, .ns, "a delivery, in all")
        }
        let heard = try Self.report(of: quiet)
        let read = try Self.report(of: reader)
        report.add(heard.latency("by the kernel") ?? heard.latency("delivery"), as: "quiet topic")
        report.add(read.latency("latency"), as: "GET")
        report.refusals += (heard.refusals + read.refusals).map { "beside the busy topic, \($0)" }
        let lost = heard.count("publish_requests") - heard.count("deliveries")
        report.add("quiet_lost", lost, .count, "events of the quiet topic that did not arrive")
        let failed = read.count("requests") - read.count("replies_2xx")
        report.add("get_failed", failed, .count, "GETs that were not answered with 200")
        return report
    }

    private static func start(_ settings: Settings) -> SideRun {
        SideRun(name: "beside") { Result { () throws(RunError) in try Bench.report(settings) } }
    }

    private static func report(of run: SideRun?) throws(RunError) -> Report {
        guard let result = run?.wait() else { throw RunError("no thread could be started") }
        return try result.get()
    }

    private var others: Settings {
        var settings = run.settings
        settings.headers = run.headers
        settings.user = nil
        settings.pid = nil
        settings.cgroup = nil
        settings.isQuiet = true
        settings.rate = Self.othersRate
        settings.arrivals = .even
        settings.pipeline = 1
        settings.threads = 1
        settings.writers = 1
        settings.connections = 4
        settings.given = []
        settings.crossesLink = false
        settings.counterSource = nil
        settings.fitConnectionsToRate()
        return settings
    }

    /// One listener, on a key whose name ends otherwise.
    var quietTopic: Settings {
        func quiet(_ text: String) -> String {
            let key = RequestTemplate.keyPlaceholder
            return RequestTemplate.parts(of: text, around: key).joined(separator: key + "-quiet")
        }
        var settings = others
        settings.command = .push
        settings.listeners = 1
        settings.stopped = 0
        settings.subscribePath = quiet(settings.listenPath)
        settings.publishPath = quiet(settings.publishPath ?? settings.keyPath)
        settings.payload = settings.payload.map(quiet)
        return settings
    }

    /// Reads the target's path, or else a record that it writes first. Other servers have no records.
    private var reads: Settings {
        var settings = others
        settings.command = .get
        if settings.preset != nil { settings.path = settings.path ?? NetworkProbe.path }
        settings.fills = settings.path == nil
        settings.path = settings.path ?? settings.keyPath + "-read"
        settings.sendsMessages = false
        settings.publishPath = nil
        settings.publishMethod = "PUT"
        return settings
    }
}
