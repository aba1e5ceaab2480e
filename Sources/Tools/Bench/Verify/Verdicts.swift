/// The measured result for each promise.
struct Verdicts {
    struct Line {
        var promise: Promise
        /// nil when it could not be measured; then `remark` says why.
        let measured: Double?
        var remark: String

        /// False if part of the workload was lost or skipped. The promise then counts as not kept.
        let isWhole: Bool
        /// The machine allowed fewer listeners than the promise names, so the line can't pass.
        var isPartial = false
        /// The latencies behind the figure, for charts.
        var latencies: [Report.Latency] = []
        /// A disturbed generator makes a figure worse. These explain that, and don't change the verdict.
        var cautions: [String] = []
        /// These can only have made the figure worse. So a line with them may pass, but not fail.
        var bottlenecks: [Bottleneck] = []
        /// nil if the node is local.
        var network: Network?
        var counters: MachineCounters?
        var load = ""

        var parts: Network.Parts? { latencies.first.flatMap { network?.parts(of: $0) } }

        /// The figure that the promise applies to. Over a network, it is the server's part.
        var judged: Double? { parts.map { $0.serverNs / 1e6 } ?? measured }

        /// nil unless the network's jitter exceeds the promise.
        var resolution: Network.Resolution? {
            promise.promised.flatMap { network?.resolution(targetNs: $0 * 1e6) }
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

    /// False in a smoke run: its workload is too small for the figures to mean anything.
    var judgesFigures = true

    var hold: Bool { !lines.isEmpty && lines.allSatisfy(holds) }

    var exitCode: Int32 { hold ? 0 : count(.fail) == 0 && count(.unjudged) > 0 ? 2 : 1 }

    func holds(_ line: Line) -> Bool {
        guard let figure = line.judged, line.isWhole else { return false }
        guard let promised = promised(line) else { return true }
        return line.promise.unit == .percent ? figure >= promised : figure <= promised
    }

    func promised(_ line: Line) -> Double? { judgesFigures ? line.promise.promised : nil }

    func verdict(_ line: Line) -> Verdict {
        guard holds(line) else { return line.bottlenecks.isEmpty ? .fail : .unjudged }
        return !judgesFigures ? .ran : line.isPartial ? .part : .pass
    }

    func count(_ verdict: Verdict) -> Int { lines.count { self.verdict($0) == verdict } }

    func line(_ promise: Promise) -> Line? { lines.first { $0.promise.name == promise.name } }

    // MARK: The machine

    var machine: MachineReport {
        let all = lines.compactMap(\.counters)
        let sum = all.first.map { all.dropFirst().reduce($0) { $0.adding($1) } }
        return MachineReport(
            counters: sum, times: times, waitsForSyncs: all.contains(where: \.waitsForSyncs))
    }

    /// What explains a latency that misses its promise, or else one that misses our own aim.
    var cause: String? {
        guard judgesFigures else { return nil }
        let machine = machine
        let timed = lines.filter { $0.promise.unit == .ms && !$0.isRefused }
        let missed = timed.filter { $0.judged ?? .infinity > $0.promise.promised ?? .infinity }
        let slow = timed.filter { $0.judged ?? 0 > $0.promise.ours }
        for line in missed.isEmpty ? slow : missed {
            let latencyNs = (line.judged ?? .infinity) * 1e6
            let counters = line.counters ?? machine.counters
            guard let cause = machine.cause(ofLatency: latencyNs, during: counters) else {
                continue
            }
            return command == .verify ? "\(line.promise.title): \(cause)" : cause
        }
        let hasFailed = missed.contains { verdict($0) == .fail && $0.measured != nil }
        guard hasFailed, times != nil, machine.counters?.hasMetrics == true else { return nil }
        return "Steal time, a CPU quota, syncs and wake-ups don't explain the slow result."
    }

    // MARK: Printing

    var table: String {
        var text = conditions.joined(separator: ", ") + "\n\n"
        text += Cells.left("target", 53) + Cells.right("promised", 10) + Cells.right("our aim", 10)
        text += Cells.right("measured", 12) + "\n"
        for line in lines {
            let promise = line.promise
            text += Cells.left(Cells.left(promise.name, 11) + promise.says, 53)
            text += Cells.right(promised(line).map { Self.value($0, promise.unit) } ?? "-", 10)
            text += Cells.right(judgesFigures ? Self.value(promise.ours, promise.unit) : "-", 10)
            text += Cells.right(line.measured.map { Self.value($0, promise.unit) } ?? "-", 12)
            text += "  " + verdict(line).rawValue
            text += line.remarkWithNote.isEmpty ? "\n" : "  \(line.remarkWithNote)\n"
        }
        guard judgesFigures else { return text }
        text += "\n\(count(.pass)) passed, \(count(.fail)) failed"
        if count(.unjudged) > 0 { text += ", \(count(.unjudged)) without a verdict" }
        return text + (count(.part) > 0 ? ", \(count(.part)) measured in part\n" : "\n")
    }

    static func value(_ value: Double, _ unit: Promise.Unit) -> String {
        switch unit {
        case .bytes: Cells.decimals(value / 1e6, value < 100e6 ? 1 : 0) + " MB"
        case .ms: Cells.decimals(value, value < 10 ? 2 : 0) + " ms"
        case .percent: Cells.share(value)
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
            ("answer", .string(answer)), ("version", .optional(version)),
            ("machine", .string(Host.description)), ("on_nodes_machine", .bool(isOnNodesMachine)),
            ("conditions", .array(conditions.map { .string($0) })),
            ("bottlenecks", .array(bottlenecks.map { .string($0) })), ("network", network ?? .null),
            ("delays", machine.json), ("cause", .optional(cause)),
            ("lines", .array(lines.map(json))), ("holds", .bool(hold)),
        ])
    }

    private func json(of line: Line) -> JSONValue {
        .object([
            ("target", .string(line.promise.name)), ("says", .string(line.promise.says)),
            ("listeners", .number(Double(line.promise.listeners))),
            ("unit", .string(line.promise.unit.rawValue)),
            ("promised", .optional(line.promise.promised)), ("ours", .number(line.promise.ours)),
            ("measured", .optional(line.measured)),
            ("network_ms", .milliseconds(ns: line.parts?.networkNs)),
            ("server_ms", .optional(line.promise.unit == .ms ? line.judged : nil)),
            ("detectable_ms", .milliseconds(ns: line.resolution?.ofAllNs)),
            ("detectable_in_few_ms", .milliseconds(ns: line.resolution?.ofFewNs)),
            ("load", .string(line.load)), ("whole", .bool(line.isWhole)),
            ("verdict", .string(verdict(line).rawValue)), ("holds", .bool(holds(line))),
            ("partial", .bool(line.isPartial)), ("remark", .string(line.remarkWithNote)),
            ("latencies_ns", Report.json(line.latencies)),
        ])
    }
}

extension Verdicts.Line {
    /// `figure` takes the promise's figure from the first of the latencies that are named.
    init(
        _ promise: Promise, _ report: Report, _ names: [String],
        _ figure: (Report.Latency) -> UInt64?, _ fault: String?
    ) {
        let ns = report.latency(names[0]).flatMap(figure)
        self.init(
            promise: promise, measured: ns.map { Double($0) / 1e6 }, remark: fault ?? "",
            isWhole: fault == nil,
            latencies: names.compactMap(report.latency), cautions: report.cautions,
            bottlenecks: report.showsServerFault ? [] : report.bottlenecks, network: report.network,
            counters: report.counters, load: report.load)
    }

    init(_ promise: Promise, failure: RunError) {
        self.init(promise: promise, measured: nil, remark: failure.message, isWhole: false)
    }
}
