/// Describes what delays a node's machine, and names the cause of a slow result.
struct MachineReport {
    /// Over all measurements of a run.
    let counters: MachineCounters?
    /// nil on another machine than the node's.
    let times: MachineTimes?
    /// Whether writes waited for syncs in any measurement, as with `--fsync always`.
    let waitsForSyncs: Bool

    /// A node that is stopped for 1 % of the time has that in its p99.
    private static let stoppedShareMin = 0.01
    /// A delay explains a latency if it is at least this part of it.
    private static let explainingShareMin = 0.25

    /// Each metric with its name, as far as it is known.
    var metrics: [(name: String, value: String)] {
        var metrics: [(name: String, value: String)] = []
        if let share = counters?.stealShare { metrics.append(("steal time", Self.percent(share))) }
        if let counters, counters.hasMetrics {
            metrics.append(("CPU quota", counters.quotaCores.map { "\($0)" } ?? "none"))
        }
        if let counters, counters.quotaCores != nil {
            metrics.append(("quota pauses", TextFormat.value(counters.pauses, .count)))
        }
        if let ns = times?.syncNs { metrics.append(("sync", TextFormat.duration(ns: ns))) }
        if waitsForSyncs { metrics.append(("writes wait for syncs", "yes")) }
        if let ns = times?.wakeUpNs { metrics.append(("wake-up", TextFormat.duration(ns: ns))) }
        return metrics
    }

    var text: String? {
        metrics.isEmpty ? nil : metrics.map { "\($0.name) \($0.value)" }.joined(separator: ", ")
    }

    static func isPausedByQuota(_ counters: MachineCounters) -> Bool {
        counters.quotaCores != nil && counters.pausedShare >= stoppedShareMin
    }

    /// What explains a latency of `serverNs`, given the counters of its own measurement.
    func cause(ofLatency serverNs: Double, during counters: MachineCounters?) -> String? {
        let explainingNs = Self.explainingShareMin * serverNs
        if let counters, let cores = counters.quotaCores, Self.isPausedByQuota(counters) {
            return "A CPU quota of \(cores) processors paused the node "
                + "\(TextFormat.counted(counters.pauses, "time")) in \(TextFormat.duration(ns: counters.seconds * 1e9))."
        }
        if let counters, counters.waitsForSyncs,
            let ns = times?.syncNs, ns >= explainingNs
        {
            return
                "Each write waited for a sync, which takes \(TextFormat.duration(ns: ns)) on this disk."
        }
        if let share = counters?.stealShare, share >= Self.stoppedShareMin {
            return "Steal time: the provider gave \(Self.percent(share)) of the processors' time "
                + "to other customers."
        }
        if let ns = times?.wakeUpNs, ns >= explainingNs {
            return
                "Even without load, 1 % of wake-ups come \(TextFormat.duration(ns: ns)) late on this "
                + "machine. Other programs may keep it busy."
        }
        return nil
    }

    var json: JSONValue {
        let quota = counters?.quotaCores == nil ? nil : counters
        return .object([
            ("steal_percent", .optional(counters?.stealShare.map { $0 * 100 })),
            ("quota_cores", .optional(quota?.quotaCores)),
            ("quota_pauses", .optional(quota?.pauses)),
            ("quota_paused_percent", .optional(quota.map { $0.pausedShare * 100 })),
            ("sync_ms", .milliseconds(ns: times?.syncNs)),
            ("wake_up_ms", .milliseconds(ns: times?.wakeUpNs)),
            ("summary", .object(metrics.map { ($0.name, .string($0.value)) })),
        ])
    }

    private static func percent(_ share: Double) -> String {
        TextFormat.decimal(share * 100, digits: share < 0.1 ? 1 : 0) + " %"
    }
}
