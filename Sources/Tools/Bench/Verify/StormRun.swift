import Glibc
import Machine
import Synchronization

/// Restarts a node that has subscribers, and lets them all reconnect the moment that it is ready.
///
/// Each subscriber has a key of its own, which must exist. It is live again when it has received
/// that key's state: a node also answers with 200 when it sends a subscriber away.
struct StormRun {
    let settings: Settings

    /// Subscribers that are not live after this time count as lost.
    private static let timeoutNs: UInt64 = 60_000_000_000
    /// Other clients read at least this long, so that a short storm has enough of their requests.
    private static let othersNsMin: UInt64 = 200_000_000
    /// The storm stops its threads itself, long before this time.
    private static let durationMs = 3_600_000

    func run(restarting node: inout NodeProcess) throws(RunError) -> Report {
        var settings = settings
        settings.keys = settings.subscribers
        settings.warmupMs = 0
        settings.durationMs = Self.durationMs
        let (peer, factory) = try Bench.resolveTarget(settings)
        let run = PushRun(
            settings: settings, peer: peer, factory: factory, headers: settings.headers)
        let control = RunControl()
        var subscribers = try run.openStreams(log: nil, control: control)
        RequestRun.signalStart(control)
        var report = Report(command: "storm", target: settings.target, label: settings.label)
        report.conditions = run.conditions
        var failure: RunError?
        do throws(RunError) {
            var progress = Progress(settings)
            defer { progress.clear() }
            progress.show("restarting the node")
            node.stop()
            let readyMs = try node.start()
            let readyNs = Clock.monotonicNs()
            report.add("restart", readyMs, unit: .ms, note: "from the node's start until /ready")
            let before = ServerStats.read(pid: Int(node.pid), cgroup: nil)
            try runBackgroundReads(settings, peer: peer, factory: factory, into: &report) {
                control.stormNs.store(readyNs, ordering: .releasing)
                let earliestEndNs = Clock.monotonicNs() + Self.othersNsMin
                while subscribers.progress < settings.subscribers
                    || Clock.monotonicNs() < earliestEndNs,
                    Clock.monotonicNs() < readyNs + Self.timeoutNs, !Interrupt.wasReceived
                {
                    progress.show(
                        "live again", done: subscribers.progress, of: settings.subscribers, unit: ""
                    )
                    usleep(PushRun.pollUs)
                }
            }
            let after = ServerStats.read(pid: Int(node.pid), cgroup: nil)
            if let used = Self.cpuMs(after), let usedBefore = Self.cpuMs(before) {
                report.add(
                    "server.cpu_time", used - usedBefore, unit: .ms, note: "during the storm")
            }
        } catch {
            failure = error
        }
        control.interrupted.store(true, ordering: .relaxed)
        subscribers.join()
        if let failure { throw failure }
        let received = subscribers.merged()
        let recovered = Report.Latency("live again", received.stormRecovery)
        if recovered.count > 0 { report.latencies.insert(recovered, at: 0) }
        report.add(
            "live_again", recovered.count, note: "subscribers that have their key's state again")
        if recovered.count == settings.subscribers {
            report.add(
                "last_live", Double(recovered.maximum) / 1e6, unit: .ms, note: "after /ready")
        } else {
            report.cautions.append(
                "only \(recovered.count) of \(settings.subscribers) subscribers returned")
        }
        report.addStreamMetrics(received, requested: settings.subscribers)
        report.addCPUUsage(of: "subscribing", busiest: subscribers.busiest)
        report.bottlenecks = Bottleneck.findAll(in: report, settings: settings)
        return report
    }

    private static func cpuMs(_ stats: ServerStats) -> Double? {
        guard let userNs = stats.userNs, let systemNs = stats.systemNs else { return nil }
        return Double(userNs + systemNs) / 1e6
    }

    /// Reads keys at a steady rate while `storm` runs, on connections that were made before it.
    private func runBackgroundReads(
        _ settings: Settings, peer: Peer, factory: DriverFactory, into report: inout Report,
        during storm: () -> Void
    ) throws(RunError) {
        var settings = settings
        settings.rate = 500
        settings.connections = 8
        settings.threads = 1
        settings.drainMs = max(settings.drainMs, settings.timeoutMs)
        let run = RequestRun(
            settings: settings, peer: peer, factory: factory, headers: settings.headers)
        let control = RunControl()
        let texts = RequestTexts(settings: settings, headers: settings.headers)
        var senders = try run.startSenders(
            [run.makePlan(thread: 0)], texts: texts, events: nil, control: control)
        RequestRun.signalStart(control)
        if senders.failure == nil { storm() }
        control.interrupted.store(true, ordering: .relaxed)
        senders.join()
        if let failure = senders.failure { throw RunError(failure) }
        let sent = senders.merged()
        report.add(Report.Latency("others' GET", sent.reads))
        let failed = sent.intended - min(sent.statuses[2], sent.intended)
        report.add("others_requests", sent.intended, note: "GETs of other clients during the storm")
        report.add("others_failed", failed, note: "of them were not answered with 200")
        guard failed > 0 else { return }
        report.cautions.append(
            "of the others' GETs, \(sent.timedOut) timed out, \(sent.lost) lost their connection, and "
                + "\(sent.unfinished) were not finished")
        if let text = sent.refusedReads.text(of: "read") { report.cautions.append(text) }
    }
}
