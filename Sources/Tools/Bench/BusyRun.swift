import Machine

/// Runs `busy`: one topic gets all the writes that it can take. Beside it, other clients use a
/// quiet topic and read a record.
struct BusyRun {
    private typealias SideRun = BackgroundTask<Result<Report, RunError>>

    let pushRun: PushRun

    /// Requests a second of each of the other clients. They cost a server about 1 % of a processor.
    private static let othersRate = 100.0

    func run() throws(RunError) -> Report {
        var quiet: SideRun?
        var reader: SideRun?
        var report = try pushRun.run {
            quiet = Self.startSideRun(quietTopic)
            reader = Self.startSideRun(reads)
        }
        if let user = report.metric("server.cpu_user"),
            let system = report.metric("server.cpu_system")
        {
            report.add(
                "server.cpu_delivery", (user + system) * 1000, unit: .ns, note: "a delivery, in all"
            )
        }
        let quietReport = try Self.waitForReport(of: quiet)
        let readReport = try Self.waitForReport(of: reader)
        report.add(
            quietReport.latency("by the kernel") ?? quietReport.latency("delivery"),
            as: "quiet topic")
        report.add(readReport.latency("latency"), as: "GET")
        report.add(quietReport.latency("own lateness"), as: "quiet lateness")
        report.refusals += (quietReport.refusals + readReport.refusals).map {
            "beside the busy topic, \($0)"
        }
        let lost =
            quietReport.metricOrZero("publish_requests") - quietReport.metricOrZero("deliveries")
        report.add(
            "quiet_lost", lost, unit: .count, note: "events of the quiet topic that did not arrive")
        let failed = readReport.metricOrZero("requests") - readReport.metricOrZero("replies_2xx")
        report.add("get_failed", failed, unit: .count, note: "GETs that were not answered with 200")
        return report
    }

    private static func startSideRun(_ settings: Settings) -> SideRun {
        SideRun(name: "beside") {
            // The run's threads inherit this. They stand for clients on other machines, which would
            // not wait for a processor behind the node and the readers of the flood.
            Thread.setSchedulingPolicy(.urgent)
            return Result { () throws(RunError) in try Bench.runWorkload(settings) }
        }
    }

    private static func waitForReport(of run: SideRun?) throws(RunError) -> Report {
        guard let result = run?.wait() else { throw RunError("no thread could be started") }
        return try result.get()
    }

    private var sideSettings: Settings {
        var settings = pushRun.settings
        settings.headers = pushRun.headers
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
        settings.scaleConnectionsToRate()
        return settings
    }

    /// One subscriber, on a key whose name ends otherwise.
    var quietTopic: Settings {
        func withQuietKey(_ text: String) -> String {
            let key = RequestTemplate.keyPlaceholder
            return RequestTemplate.split(text, around: key).joined(separator: key + "-quiet")
        }
        var settings = sideSettings
        settings.command = .push
        settings.subscribers = 1
        settings.stopped = 0
        settings.subscribePath = withQuietKey(settings.effectiveSubscribePath)
        settings.publishPath = withQuietKey(settings.publishPath ?? settings.keyPath)
        settings.payload = settings.payload.map(withQuietKey)
        return settings
    }

    /// Reads the target's path, or else a record that it writes first. Other servers have no records.
    private var reads: Settings {
        var settings = sideSettings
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
