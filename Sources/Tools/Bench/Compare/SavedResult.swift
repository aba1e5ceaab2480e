/// A result that `--json` has written, as far as a comparison needs it. The file may be anybody's,
/// so each text is made printable and each number is bounded.
struct SavedResult {
    /// One metric, as the table shows it.
    struct Cell {
        let row: String
        let text: String
        var number: Double?
        /// nil if the metric is not judged or has passed.
        var verdict: Verdict?
    }

    /// What a latency curve shows.
    enum Subject: CaseIterable { case push, request }

    var name: String
    /// Whether it is a result of `measure` or `verify`.
    let hasVerdicts: Bool
    /// The command, the target and the machine.
    let description: String
    /// The workload of the main measurement; empty if the file names none.
    let load: String
    /// What went wrong, and what explains a slow result.
    let note: String?
    /// False if work was lost or the generator was the limit. The latency then says little.
    let canBeRanked: Bool
    /// nil if the server was local.
    let roundTripMs: Double?
    private(set) var cells: [Cell] = []
    private(set) var curves: [Subject: Report.Latency] = [:]

    /// Longer names don't fit the legend of a phone's chart.
    private static let nameLengthMax = 20
    private static let textLengthMax = 400
    /// No count or time of a run comes near it, and sums of such numbers can't overflow.
    private static let numberMax = 1e13

    init(_ json: JSONValue, fileName: String) {
        let label = json["label"]?.string ?? ""
        name = OptionValues.printable(
            label.isEmpty ? fileName : label, lengthMax: Self.nameLengthMax)
        hasVerdicts = json["lines"] != nil
        let isRemote = json["on_nodes_machine"] == .bool(false)
        let machine = Self.printableText(json["machine"]).map { (isRemote ? "from " : "on ") + $0 }
        description = [
            Self.printableText(json["command"]), Self.printableText(json["target"]), machine,
        ]
        .compactMap { $0 }.joined(separator: ", ")
        let lines = json["lines"]?.elements ?? []
        func line(for promise: Promise) -> JSONValue? {
            lines.first { $0["target"]?.string == promise.name }
        }
        let main = line(for: .push) ?? line(for: .get) ?? json
        load = Self.printableText(main["load"]) ?? ""
        let isLimited =
            hasVerdicts
            ? Self.verdict(of: main) == .unjudged : json["bottlenecks"]?.elements.first != nil
        canBeRanked = !isLimited && main["whole"] != .bool(false)
        let notes = [canBeRanked ? nil : json["answer"], json["cause"]].compactMap(
            Self.printableText)
        note = notes.isEmpty ? nil : notes.joined(separator: " ")
        roundTripMs = Self.boundedNumber(
            json["network"]?["round_trip_ms"] ?? json["metrics"]?["network.round_trip"])
        if hasVerdicts { readVerdicts(json) } else { readMetrics(json) }
    }

    /// The load and the distance, which a reader must know beside a latency.
    var circumstances: [String] {
        let distance =
            roundTripMs.map { "over a round trip of \(TextFormat.duration(ns: $0 * 1e6))" } ?? ""
        return [load, distance].filter { !$0.isEmpty }
    }

    /// All that there is to say about the run, in one line.
    var summary: String {
        "\(name): " + ([description] + circumstances).joined(separator: "; ") + "."
            + (note.map { " " + $0 } ?? "")
    }

    func cell(inRow row: String) -> Cell? { cells.first { $0.row == row } }

    // MARK: measure and verify

    private mutating func readVerdicts(_ json: JSONValue) {
        for line in json["lines"]?.elements ?? [] { read(line: line) }
        for (row, field) in [("round trip", "round_trip_ms"), ("jitter", "jitter_ms")] {
            addCell(row, value: json["network"]?[field], unit: .ms)
        }
        for (name, value) in json["delays"]?["summary"]?.fields ?? [] {
            cells.append(
                Cell(
                    row: Self.printableText(.string(name)) ?? "",
                    text: Self.printableText(value) ?? "-"))
        }
    }

    private mutating func read(line: JSONValue) {
        guard let promise = Promise.table.first(where: { $0.name == line["target"]?.string })
        else { return }
        let isPush = promise.name == Promise.push.name
        var row = promise.title
        if isPush || promise.name == Promise.get.name {
            let latency = line["latencies_ns"]?.fields.first.flatMap { Self.parseLatency($0.1) }
            curves[isPush ? .push : .request] = latency
            if isPush { addCell("subscribers", count: line["subscribers"]) }
            addCell(
                row + " p50", value: .milliseconds(ns: latency?["p50"].map { Double($0) }),
                unit: .ms)
            row += " p99"
        }
        let verdict = Self.verdict(of: line)
        addCell(row, value: line["measured"], unit: promise.unit, verdict: verdict)
        guard line["network_ms"]?.number != nil, verdict != .unjudged else { return }
        if line["server_ms"]?.number == 0 {
            cells.append(Cell(row: row + ", server", text: "below the jitter"))
        } else {
            addCell(row + ", server", value: line["server_ms"], unit: .ms)
        }
    }

    private static func verdict(of line: JSONValue) -> Verdict? {
        if line["verdict"]?.string == Verdict.unjudged.rawValue { return .unjudged }
        if line["holds"] == .bool(false) { return .fail }
        return line["partial"] == .bool(true) ? .part : nil
    }

    private mutating func addCell(
        _ row: String, value: JSONValue?, unit: Promise.Unit, verdict: Verdict? = nil
    ) {
        let number = Self.boundedNumber(value)
        guard number != nil || verdict != nil else { return }
        let text = number.map { Verdicts.formatted($0, unit: unit) } ?? "-"
        cells.append(Cell(row: row, text: text, number: number, verdict: verdict))
    }

    // MARK: Other commands

    private mutating func readMetrics(_ json: JSONValue) {
        for (name, value) in json["metrics"]?.fields ?? [] { addCell(name, count: value) }
        let latencies = json["latencies_ns"]?.fields ?? []
        for (latency, fields) in latencies {
            for (name, value) in fields.fields {
                guard name != "count", let ns = Self.boundedNumber(value) else { continue }
                let row = Self.printableText(.string("\(latency) \(name)")) ?? ""
                cells.append(Cell(row: row, text: TextFormat.compactDuration(ns: ns), number: ns))
            }
        }
        if let (name, fields) = latencies.first {
            curves[name == "delivery" ? .push : .request] = Self.parseLatency(fields)
        }
    }

    private mutating func addCell(_ row: String, count value: JSONValue?) {
        guard let number = Self.boundedNumber(value), let row = Self.printableText(.string(row))
        else { return }
        cells.append(Cell(row: row, text: TextFormat.value(number, .count), number: number))
    }

    // MARK: Values

    private static func printableText(_ value: JSONValue?) -> String? {
        value?.string.map { OptionValues.printable($0, lengthMax: textLengthMax) }
    }

    private static func boundedNumber(_ value: JSONValue?) -> Double? {
        value?.number.flatMap { abs($0) <= numberMax ? $0 : nil }
    }

    /// nil without samples.
    private static func parseLatency(_ json: JSONValue) -> Report.Latency? {
        var histogram = Histogram()
        for bucket in (json["buckets"]?.elements ?? []).prefix(Histogram.bucketCount) {
            let pair = bucket.elements.compactMap(boundedNumber).compactMap { UInt64(exactly: $0) }
            guard pair.count == 2, pair[1] > 0 else { return nil }
            histogram.record(pair[0], times: pair[1])
        }
        return histogram.count > 0 ? Report.Latency("", histogram) : nil
    }
}
