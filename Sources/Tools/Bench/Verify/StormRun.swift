import Glibc
import Machine
import Synchronization

/// Restarts a node that has listeners, and lets them all reconnect the moment that it is ready.
///
/// Each listener has a key of its own, which must exist. It is live again when it has received that
/// key's state: a node also answers with 200 when it sends a listener away.
struct StormRun {
    let settings: Settings

    /// Listeners that are not live after this time count as lost.
    private static let patienceNs: UInt64 = 60_000_000_000
    /// Other clients read at least this long, so that a short storm has enough of their requests.
    private static let othersNsMin: UInt64 = 200_000_000
    /// The storm stops its threads itself, long before this time.
    private static let durationMs = 3_600_000

    func report(restarting node: inout NodeProcess) throws(RunError) -> Report {
        var settings = settings
        settings.keys = settings.listeners
        settings.warmupMs = 0
        settings.durationMs = Self.durationMs
        let (peer, maker) = try Bench.reach(settings)
        let run = PushRun(settings: settings, peer: peer, maker: maker, headers: settings.headers)
        let control = RunControl()
        var listeners = try run.open(nil, control)
        RequestRun.begin(control)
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
            report.add("restart", readyMs, .ms, "from the node's start until /ready")
            let before = ServerStats.read(pid: Int(node.pid), cgroup: nil)
            try readAsOthers(settings, peer, maker, &report) {
                control.stormNs.store(readyNs, ordering: .releasing)
                let leastNs = Clock.monotonicNs() + Self.othersNsMin
                while listeners.progress < settings.listeners || Clock.monotonicNs() < leastNs,
                    Clock.monotonicNs() < readyNs + Self.patienceNs, !Interrupt.hasCome
                {
                    progress.show("live again", listeners.progress, of: settings.listeners, "")
                    usleep(PushRun.pollUs)
                }
            }
            let after = ServerStats.read(pid: Int(node.pid), cgroup: nil)
            if let used = Self.cpuMs(after), let usedBefore = Self.cpuMs(before) {
                report.add("server.cpu_time", used - usedBefore, .ms, "during the storm")
            }
        } catch {
            failure = error
        }
        control.interrupted.store(true, ordering: .relaxed)
        listeners.join()
        if let failure { throw failure }
        let heard = listeners.merged()
        let back = Report.Latency("live again", heard.back)
        if back.count > 0 { report.latencies.insert(back, at: 0) }
        report.add("live_again", back.count, "listeners that have their key's state again")
        if back.count == settings.listeners {
            report.add("last_live", Double(back.maximum) / 1e6, .ms, "after /ready")
        } else {
            report.cautions.append("only \(back.count) of \(settings.listeners) listeners returned")
        }
        report.addStreams(heard, asked: settings.listeners)
        report.addProcessor(of: "listening", busiest: listeners.busiest)
        report.bottlenecks = Bottleneck.find(in: report, settings: settings)
        return report
    }

    private static func cpuMs(_ stats: ServerStats) -> Double? {
        guard let userNs = stats.userNs, let systemNs = stats.systemNs else { return nil }
        return Double(userNs + systemNs) / 1e6
    }

    /// Reads keys at a steady rate while `storm` runs, on connections that were made before it.
    private func readAsOthers(
        _ settings: Settings, _ peer: Peer, _ maker: DriverMaker, _ report: inout Report,
        during storm: () -> Void
    ) throws(RunError) {
        var settings = settings
        settings.rate = 500
        settings.connections = 8
        settings.threads = 1
        settings.drainMs = max(settings.drainMs, settings.timeoutMs)
        let run = RequestRun(
            settings: settings, peer: peer, maker: maker, headers: settings.headers)
        let control = RunControl()
        let texts = RequestTexts(settings: settings, headers: settings.headers)
        var senders = try run.start([run.plan(thread: 0)], texts, nil, control)
        RequestRun.begin(control)
        if senders.failure == nil { storm() }
        control.interrupted.store(true, ordering: .relaxed)
        senders.join()
        if let failure = senders.failure { throw RunError(failure) }
        let sent = senders.merged()
        report.add(Report.Latency("others' GET", sent.reads))
        let failed = sent.intended - min(sent.statuses[2], sent.intended)
        report.add("others_requests", sent.intended, "GETs of other clients during the storm")
        report.add("others_failed", failed, "of them were not answered with 200")
    }
}
