/// The measured result for each promise.
struct Verdicts {
    struct Line {
        var promise: Promise
        /// nil when it could not be measured; then `remark` says why.
        let measured: Double?
        var remark: String

        /// False if part of the workload was lost or skipped. The promise then counts as not kept.
        let isComplete: Bool
        /// The machine allowed fewer subscribers than the promise names, so the line can't pass.
        var isPartial = false
        /// The latencies behind the metric, for charts.
        var latencies: [Report.Latency] = []
        /// A disturbed generator makes a metric worse. These explain that, and don't change the
        /// verdict.
        var cautions: [String] = []
        /// These can only have made the metric worse. So a line with them may pass, but not fail.
        var bottlenecks: [Bottleneck] = []
        /// nil if the node is local.
        var network: Network?
        var counters: MachineCounters?
        var load = ""

        var parts: Network.Parts? { latencies.first.flatMap { network?.splitP99(of: $0) } }

        /// The metric that the promise applies to. Over a network, it is the server's part.
        var judged: Double? { parts.map { $0.serverNs / 1e6 } ?? measured }

        /// nil unless the network's jitter exceeds the promise.
        var resolution: Network.Resolution? {
            promise.promised.flatMap { network?.detectableDelays(targetNs: $0 * 1e6) }
        }

        /// The remark has the text of a `Refusal`.
        var isRefused: Bool { remark.split(separator: " ").contains("refused") }

        var remarkWithNote: String {
            ([remark] + cautions.prefix(1).map { "note: \($0)" }).filter { !$0.isEmpty }.joined(
                separator: "; ")
        }
    }

    var command = Settings.Command.verify
    var label = ""
    var version: String?
    var memoryBytes: Double?
    var conditions: [String] = []
    var lines: [Line] = []
    var isOnNodesMachine = true
    var times: MachineTimes?

    /// False in a smoke run: its workload is too small for the metrics to mean anything.
    var checksThresholds = true

    var allPromisesKept: Bool { !lines.isEmpty && lines.allSatisfy(isPromiseKept) }

    var exitCode: Int32 { allPromisesKept ? 0 : count(.fail) == 0 && count(.unjudged) > 0 ? 2 : 1 }

    func isPromiseKept(in line: Line) -> Bool {
        guard let value = line.judged, line.isComplete else { return false }
        guard let promised = promisedValue(for: line) else { return true }
        return line.promise.unit == .percent ? value >= promised : value <= promised
    }

    func promisedValue(for line: Line) -> Double? { checksThresholds ? line.promise.promised : nil }

    func verdict(for line: Line) -> Verdict {
        guard isPromiseKept(in: line) else { return line.bottlenecks.isEmpty ? .fail : .unjudged }
        return !checksThresholds ? .ran : line.isPartial ? .part : .pass
    }

    func count(_ verdict: Verdict) -> Int { lines.count { self.verdict(for: $0) == verdict } }

    func line(for promise: Promise) -> Line? { lines.first { $0.promise.name == promise.name } }

    // MARK: The machine

    var machine: MachineReport {
        let all = lines.compactMap(\.counters)
        let sum = all.first.map { all.dropFirst().reduce($0) { $0.adding($1) } }
        return MachineReport(
            counters: sum, times: times, waitsForSyncs: all.contains(where: \.waitsForSyncs))
    }

    /// What explains a latency that misses its promise, or else one that misses our own aim.
    var cause: String? {
        guard checksThresholds else { return nil }
        let machine = machine
        let timed = lines.filter { $0.promise.unit == .ms && !$0.isRefused }
        let missed = timed.filter { $0.judged ?? .infinity > $0.promise.promised ?? .infinity }
        let slow = timed.filter { $0.judged ?? 0 > $0.promise.aim }
        let late = missed.isEmpty ? slow : missed
        // A quota's pauses are certain, so a little steal time during another line must not hide them.
        let paused = late.filter { $0.counters.map(MachineReport.isPausedByQuota) == true }
        for line in paused + late {
            let latencyNs = (line.judged ?? .infinity) * 1e6
            let counters = line.counters ?? machine.counters
            guard let cause = machine.cause(ofLatency: latencyNs, during: counters) else {
                continue
            }
            return command == .verify ? "\(line.promise.title): \(cause)" : cause
        }
        let hasFailed = missed.contains { verdict(for: $0) == .fail && $0.measured != nil }
        guard hasFailed, times != nil, machine.counters?.hasMetrics == true else { return nil }
        return "Steal time, a CPU quota, syncs and wake-ups don't explain the slow result."
    }

    // MARK: Printing

    var table: String {
        var text = conditions.joined(separator: ", ") + "\n\n"
        text +=
            TextFormat.alignLeft("target", width: 53) + TextFormat.alignRight("promised", width: 10)
            + TextFormat.alignRight("our aim", width: 10)
        text += TextFormat.alignRight("measured", width: 12) + "\n"
        for line in lines {
            let promise = line.promise
            text += TextFormat.alignLeft(
                TextFormat.alignLeft(promise.name, width: 11) + promise.summary, width: 53)
            text += TextFormat.alignRight(
                promisedValue(for: line).map { Self.formatted($0, unit: promise.unit) } ?? "-",
                width: 10)
            text += TextFormat.alignRight(
                checksThresholds ? Self.formatted(promise.aim, unit: promise.unit) : "-", width: 10)
            text += TextFormat.alignRight(
                line.measured.map { Self.formatted($0, unit: promise.unit) } ?? "-", width: 12)
            text += "  " + verdict(for: line).rawValue
            text += line.remarkWithNote.isEmpty ? "\n" : "  \(line.remarkWithNote)\n"
        }
        guard checksThresholds else { return text }
        text += "\n\(count(.pass)) passed, \(count(.fail)) failed"
        if count(.unjudged) > 0 { text += ", \(count(.unjudged)) without a verdict" }
        return text + (count(.part) > 0 ? ", \(count(.part)) measured in part\n" : "\n")
    }

    static func formatted(_ value: Double, unit: Promise.Unit) -> String {
        switch unit {
        case .bytes: TextFormat.decimal(value / 1e6, digits: value < 100e6 ? 1 : 0) + " MB"
        case .ms: TextFormat.decimal(value, digits: value < 10 ? 2 : 0) + " ms"
        case .percent: TextFormat.percentRoundedDown(value)
        }
    }

    var json: JSONValue {
        let network = network.map {
            JSONValue.object([
                ("round_trip_ms", .milliseconds(ns: $0.roundTripNs)),
                ("jitter_ms", .milliseconds(ns: $0.jitterNs)),
            ])
        }
        return .object([
            ("tool", .string("needletail-bench")), ("format", .number(1)),
            ("command", .string(command.rawValue)), ("label", .string(label)),
            ("answer", .string(conclusion)), ("version", .optional(version)),
            ("machine", .string(Host.description)), ("on_nodes_machine", .bool(isOnNodesMachine)),
            ("conditions", .array(conditions.map { .string($0) })),
            ("bottlenecks", .array(bottlenecks.map { .string($0) })), ("network", network ?? .null),
            ("delays", machine.json), ("cause", .optional(cause)),
            ("lines", .array(lines.map(json))), ("holds", .bool(allPromisesKept)),
        ])
    }

    private func json(of line: Line) -> JSONValue {
        .object([
            ("target", .string(line.promise.name)), ("says", .string(line.promise.summary)),
            ("subscribers", .number(Double(line.promise.subscribers))),
            ("unit", .string(line.promise.unit.rawValue)),
            ("promised", .optional(line.promise.promised)), ("ours", .number(line.promise.aim)),
            ("measured", .optional(line.measured)),
            ("network_ms", .milliseconds(ns: line.parts?.networkNs)),
            ("server_ms", .optional(line.promise.unit == .ms ? line.judged : nil)),
            ("detectable_ms", .milliseconds(ns: line.resolution?.ofAllNs)),
            ("detectable_in_few_ms", .milliseconds(ns: line.resolution?.ofFewNs)),
            ("load", .string(line.load)), ("whole", .bool(line.isComplete)),
            ("verdict", .string(verdict(for: line).rawValue)),
            ("holds", .bool(isPromiseKept(in: line))),
            ("partial", .bool(line.isPartial)), ("remark", .string(line.remarkWithNote)),
            ("latencies_ns", Report.json(line.latencies)),
        ])
    }
}

extension Verdicts.Line {
    /// `metric` takes the promise's metric from the first of the latencies that are named.
    init(
        _ promise: Promise, report: Report, latencyNames names: [String],
        metric: (Report.Latency) -> UInt64?, fault: String?
    ) {
        let ns = report.latency(names[0]).flatMap(metric)
        self.init(
            promise: promise, measured: ns.map { Double($0) / 1e6 }, remark: fault ?? "",
            isComplete: fault == nil,
            latencies: names.compactMap(report.latency), cautions: report.cautions,
            bottlenecks: report.showsServerFault ? [] : report.bottlenecks, network: report.network,
            counters: report.counters, load: report.load)
    }

    /// The p99 of the quiet topic beside a flood. Under a CPU quota it is only shown.
    init(_ promise: Promise, beside flood: Report, processors: Int = Host.processorCount) {
        var promise = promise
        if flood.counters?.quotaCores != nil { promise.promised = nil }
        let lost = flood.metricOrZero("quiet_lost")
        let quiet = flood.latency("quiet topic")
        self.init(
            promise: promise, measured: quiet?["p99"].map { Double($0) / 1e6 },
            remark: lost > 0 ? "\(TextFormat.counted(lost, "event")) did not arrive" : "",
            isComplete: lost <= 0, latencies: quiet.map { [$0] } ?? [], counters: flood.counters)
        // Reading the flood always fills a processor. That excuses the node only if it has no other.
        if processors == 1, isComplete { bottlenecks = flood.bottlenecks }
    }

    init(_ promise: Promise, failure: RunError) {
        self.init(promise: promise, measured: nil, remark: failure.message, isComplete: false)
    }
}
