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

    /// Each figure with its name, as far as it is known.
    var figures: [(name: String, value: String)] {
        var figures: [(name: String, value: String)] = []
        if let share = counters?.stealShare { figures.append(("steal time", Self.percent(share))) }
        if let counters, counters.hasMetrics {
            figures.append(("CPU quota", counters.quotaCores.map { "\($0)" } ?? "none"))
        }
        if let counters, counters.quotaCores != nil {
            figures.append(("quota pauses", Cells.value(counters.pauses, .count)))
        }
        if let ns = times?.syncNs { figures.append(("sync", Cells.span(ns))) }
        if waitsForSyncs { figures.append(("writes wait for syncs", "yes")) }
        if let ns = times?.wakeUpNs { figures.append(("wake-up", Cells.span(ns))) }
        return figures
    }

    var text: String? {
        figures.isEmpty ? nil : figures.map { "\($0.name) \($0.value)" }.joined(separator: ", ")
    }

    /// What explains a latency of `serverNs`, given the counters of its own measurement.
    func cause(ofLatency serverNs: Double, during counters: MachineCounters?) -> String? {
        let explainingNs = Self.explainingShareMin * serverNs
        if let counters, let cores = counters.quotaCores,
            counters.pausedShare >= Self.stoppedShareMin
        {
            return "A CPU quota of \(cores) processors paused the node "
                + "\(Cells.counted(counters.pauses, "time")) in \(Cells.span(counters.seconds * 1e9))."
        }
        if let counters, counters.waitsForSyncs,
            let ns = times?.syncNs, ns >= explainingNs
        {
            return "Each write waited for a sync, which takes \(Cells.span(ns)) on this disk."
        }
        if let share = counters?.stealShare, share >= Self.stoppedShareMin {
            return "Steal time: the provider gave \(Self.percent(share)) of the processors' time "
                + "to other customers."
        }
        if let ns = times?.wakeUpNs, ns >= explainingNs {
            return "Even without load, 1 % of wake-ups come \(Cells.span(ns)) late on this "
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
            ("summary", .object(figures.map { ($0.name, .string($0.value)) })),
        ])
    }

    private static func percent(_ share: Double) -> String {
        Cells.decimals(share * 100, share < 0.1 ? 1 : 0) + " %"
    }
}
