@testable import Bench

/// A histogram of 1,000 times in milliseconds. `time` gets a number from 0 up to 1.
func histogram(_ time: (Double) -> Double) -> Histogram {
    var histogram = Histogram()
    for step in 0..<1000 { histogram.record(UInt64(time(Double(step) / 1000) * 1e6)) }
    return histogram
}

extension Verdicts.Line {
    /// A line for the promise about push, with these latencies.
    static func push(
        _ times: Histogram, network: Network? = nil, bottlenecks: [Bottleneck] = [],
        counters: MachineCounters? = nil, figures: [String: UInt64] = [:]
    ) -> Verdicts.Line {
        var report = Report(command: "push", target: "", label: "")
        report.add(Report.Latency("push", times))
        report.network = network
        report.bottlenecks = bottlenecks
        report.counters = counters
        for (name, count) in figures { report.add(name, count, note: "") }
        return Verdicts.Line(
            .push, report: report, latencyNames: ["push"], metric: { $0["p99"] },
            fault: report.faults.first)
    }
}
