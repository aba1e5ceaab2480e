import Testing

@testable import Bench

@Suite("What limits a run") struct BottleneckTests {
    private let slow = histogram { _ in 80 }

    /// The bottlenecks of a run over a link of 25 ms, whose replies took `replyMs`.
    private func bottlenecks(
        replyMs: Double = 80, rate: Double? = 300, connections: Int = 4,
        latencies: [String: Double] = [:],
        figures: [String: Double] = [:]
    ) -> String {
        var settings = Settings()
        settings.rate = rate
        settings.connections = connections
        settings.crossesLink = true
        settings.network = Network(idle: histogram { _ in 25 })
        var report = Report(command: "get", target: "", label: "")
        report.add(Report.Latency("latency", histogram { _ in replyMs }))
        for (name, ms) in latencies { report.add(Report.Latency(name, histogram { _ in ms })) }
        for (name, value) in figures { report.add(name, value, unit: .percent, note: "") }
        return Bottleneck.findAll(in: report, settings: settings).map(\.text).joined()
    }

    @Test func `a slow server is no limit of the generator`() {
        let small = ["own lateness": 2.0, "connection wait": 2, "handshake": 26]
        #expect(bottlenecks(latencies: small, figures: ["generator.cpu": 60]) == "")
        #expect(bottlenecks(rate: nil) == "")
    }

    @Test func `each limit is named with its remedy`() {
        #expect(bottlenecks(latencies: ["connection wait": 50]).hasSuffix("Use --connections 53."))
        #expect(bottlenecks(latencies: ["own lateness": 50]).contains("a processor of its own"))
        #expect(bottlenecks(latencies: ["handshake": 70]).contains("Use a better link"))
        #expect(bottlenecks(figures: ["subscribing.cpu": 97]).contains("more --threads"))
        let starved = ["generator.cpu": 2.0, "generator.cpu_wait": 60]
        #expect(bottlenecks(figures: starved).contains("a processor of its own"))
        let closing = ["closed_after_reply": 270.0, "seconds": 10]
        #expect(bottlenecks(figures: closing).contains("Allow keep-alive"))
        let tooFast = bottlenecks(rate: 300_000, latencies: ["connection wait": 50])
        #expect(tooFast.hasSuffix("or a lower --rate."))
        #expect(bottlenecks(replyMs: 26, rate: nil).contains("Raise --connections"))
    }

    @Test func `a generator that was the limit says so first, and gives no verdict`() {
        let line = Verdicts.Line.push(slow, bottlenecks: [.lateness(ns: 70e6)])
        let verdicts = Verdicts(command: .measure, lines: [line])
        #expect(
            verdicts.conclusion.hasPrefix("NO VERDICT: the load generator was the limit for push."))
        #expect(!verdicts.text(isVerbose: true).contains("FAIL") && verdicts.exitCode == 2)
    }

    @Test func `a limit of the generator excuses only the faults that it can cause`() {
        func exitCode(_ fault: String, _ bottleneck: Bottleneck) -> Int32 {
            Verdicts(lines: [.push(slow, bottlenecks: [bottleneck], figures: [fault: 3])]).exitCode
        }
        #expect(exitCode("missed", .lateness(ns: 70e6)) == 1)
        #expect(exitCode("duplicates", .link) == 1)
        #expect(exitCode("missed", .link) == 2)
    }

    @Test func `a slow server that uses up the connections is not excused`() {
        #expect(bottlenecks(connections: 53, latencies: ["connection wait": 50]) == "")
        let slowReplies = ["connection wait": 300.0, "from the send": 300]
        #expect(bottlenecks(replyMs: 600, connections: 20, latencies: slowReplies) == "")
        #expect(bottlenecks(replyMs: 600, connections: 1, latencies: slowReplies) != "")
    }

    @Test func `lost handshakes blame the link only if requests were lost too`() {
        #expect(bottlenecks(figures: ["handshakes_lost": 300]) == "")
        #expect(bottlenecks(figures: ["handshakes_lost": 300, "retransmissions": 9]) != "")
    }

    @Test func `a target that is met although the generator was late is met`() {
        let line = Verdicts.Line.push(histogram { _ in 3 }, bottlenecks: [.lateness(ns: 2e6)])
        let verdicts = Verdicts(lines: [line])
        #expect(verdicts.exitCode == 0 && verdicts.cautions.count == 1)
    }

    // MARK: The node's machine

    private func cause(
        _ change: (inout MachineCounters) -> Void = { _ in }, syncMs: Double = 1,
        wakeUpMs: Double = 0.1, times: Histogram? = nil
    ) -> String? {
        var counters = MachineCounters(seconds: 10, allTicks: 1000, hasMetrics: true, syncs: 10)
        change(&counters)
        var verdicts = Verdicts(
            command: .measure, lines: [.push(times ?? slow, counters: counters)])
        verdicts.times = MachineTimes(syncNs: syncMs * 1e6, wakeUpNs: wakeUpMs * 1e6)
        return verdicts.cause
    }

    private func throttle(_ counters: inout MachineCounters) {
        counters.quotaCores = 0.02
        counters.pauses = 90
        counters.pausedSeconds = 8
    }

    @Test func `one line names what explains a slow result`() {
        let quota = "A CPU quota of 0.02 processors paused the node 90 times in 10 s."
        #expect(cause(throttle) == quota)
        #expect(cause { $0.stolenTicks = 120 }?.contains("the provider gave 12 %") == true)
        #expect(cause({ $0.syncs = 250 }, syncMs: 40)?.contains("a sync, which takes 40") == true)
        // This latency keeps the promise, but misses our aim.
        #expect(cause(throttle, times: histogram { _ in 3 }) == quota)
        #expect(cause(wakeUpMs: 30)?.contains("wake-ups come 30 ms late") == true)
    }

    @Test func `a quota without pauses, or a slow sync that nobody waits for, explains nothing`() {
        #expect(cause({ $0.quotaCores = 0.25 }, syncMs: 40)?.contains("don't explain") == true)
        #expect(cause(throttle, times: histogram { _ in 0.5 }) == nil)
    }

    @Test func `a little steal time during one line does not hide the quota's pauses in another`() {
        var stolen = MachineCounters(seconds: 10, allTicks: 1000)
        stolen.stolenTicks = 17
        var paused = MachineCounters(seconds: 10, allTicks: 1000, hasMetrics: true)
        throttle(&paused)
        let lines = [stolen, paused].map { Verdicts.Line.push(slow, counters: $0) }
        #expect(Verdicts(command: .measure, lines: lines).cause?.contains("CPU quota") == true)
    }

    @Test func `a reading without the node's metrics invents no pauses`() {
        var later = MachineCounters(seconds: 10, hasMetrics: true)
        throttle(&later)
        #expect(later.since(MachineCounters()).quotaCores == nil)
    }
}
