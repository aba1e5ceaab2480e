/// A result that `--json` has written, as far as a comparison needs it. The file may be anybody's,
/// so each text is made printable and each number is bounded.
struct SavedResult {
    /// One figure, as the table shows it.
    struct Cell {
        let row: String
        let text: String
        var number: Double?
        /// Empty if the figure is not judged or has passed.
        var verdict = ""
    }

    /// What a latency curve shows.
    enum Subject: CaseIterable { case push, request }

    var name: String
    /// Whether it is a result of `measure` or `verify`.
    let isJudged: Bool
    /// The command, the target and the machine.
    let description: String
    /// What explains a slow result: the generator, or the node's machine.
    let cause: String?
    /// False if the generator was the limit.
    let isComparable: Bool
    let hasNetwork: Bool
    private(set) var cells: [Cell] = []
    private(set) var curves: [Subject: Report.Latency] = [:]

    /// Longer names don't fit the legend of a phone's chart.
    private static let nameLengthMax = 20
    private static let textLengthMax = 300
    /// No count or time of a run comes near it, and sums of such numbers can't overflow.
    private static let numberMax = 1e13

    init(_ json: JSONValue, fileName: String) {
        let label = json["label"]?.string ?? ""
        name = Values.printable(label.isEmpty ? fileName : label, lengthMax: Self.nameLengthMax)
        isJudged = json["lines"] != nil
        let isRemote = json["on_nodes_machine"] == .bool(false)
        let machine = Self.text(json["machine"]).map { (isRemote ? "from " : "on ") + $0 }
        description = [Self.text(json["command"]), Self.text(json["target"]), machine]
            .compactMap { $0 }.joined(separator: ", ")
        let bottleneck = Self.text(json["bottlenecks"]?.elements.first)
        isComparable = bottleneck == nil
        let causes = [
            bottleneck.map { "The load generator was the limit. \($0)" }, Self.text(json["cause"]),
        ].compactMap { $0 }
        cause = causes.isEmpty ? nil : causes.joined(separator: " ")
        hasNetwork =
            (json["network"]?["round_trip_ms"] ?? json["figures"]?["network.jitter"]) != nil
        if isJudged { readVerdicts(json) } else { readFigures(json) }
    }

    func cell(_ row: String) -> Cell? { cells.first { $0.row == row } }

    // MARK: measure and verify

    private mutating func readVerdicts(_ json: JSONValue) {
        for line in json["lines"]?.elements ?? [] { read(line: line) }
        for (row, field) in [("round trip", "round_trip_ms"), ("jitter", "jitter_ms")] {
            add(row, json["network"]?[field], unit: .ms)
        }
        for (name, value) in json["delays"]?["summary"]?.members ?? [] {
            cells.append(Cell(row: Self.text(.string(name)) ?? "", text: Self.text(value) ?? "-"))
        }
    }

    private mutating func read(line: JSONValue) {
        guard let promise = Promise.table.first(where: { $0.name == line["target"]?.string })
        else { return }
        let isPush = promise.name == Promise.push.name
        var row = promise.title
        if isPush || promise.name == Promise.get.name {
            let latency = line["latencies_ns"]?.members.first.flatMap { Self.latency($0.1) }
            curves[isPush ? .push : .request] = latency
            if isPush { add("listeners", count: line["listeners"]) }
            add(row + " p50", .milliseconds(ns: latency?["p50"].map { Double($0) }), unit: .ms)
            row += " p99"
        }
        let verdict = Self.verdict(of: line)
        add(row, line["measured"], unit: promise.unit, verdict: verdict)
        guard line["network_ms"]?.number != nil, verdict != "NONE" else { return }
        add(row + ", server", line["server_ms"], unit: .ms)
    }

    private static func verdict(of line: JSONValue) -> String {
        if line["verdict"]?.string == "NONE" { return "NONE" }
        if line["holds"] == .bool(false) { return "FAIL" }
        return line["partial"] == .bool(true) ? "PART" : ""
    }

    private mutating func add(
        _ row: String, _ value: JSONValue?, unit: Promise.Unit, verdict: String = ""
    ) {
        let number = Self.number(value)
        guard number != nil || !verdict.isEmpty else { return }
        let text = number.map { Verdicts.value($0, unit) } ?? "-"
        cells.append(Cell(row: row, text: text, number: number, verdict: verdict))
    }

    // MARK: Other commands

    private mutating func readFigures(_ json: JSONValue) {
        for (name, value) in json["figures"]?.members ?? [] { add(name, count: value) }
        let latencies = json["latencies_ns"]?.members ?? []
        for (latency, fields) in latencies {
            for (name, value) in fields.members {
                guard name != "count", let ns = Self.number(value) else { continue }
                let row = Self.text(.string("\(latency) \(name)")) ?? ""
                cells.append(Cell(row: row, text: Cells.time(ns), number: ns))
            }
        }
        if let (name, fields) = latencies.first {
            curves[name == "delivery" ? .push : .request] = Self.latency(fields)
        }
    }

    private mutating func add(_ row: String, count value: JSONValue?) {
        guard let number = Self.number(value), let row = Self.text(.string(row)) else { return }
        cells.append(Cell(row: row, text: Cells.value(number, .count), number: number))
    }

    // MARK: Values

    private static func text(_ value: JSONValue?) -> String? {
        value?.string.map { Values.printable($0, lengthMax: textLengthMax) }
    }

    private static func number(_ value: JSONValue?) -> Double? {
        value?.number.flatMap { abs($0) <= numberMax ? $0 : nil }
    }

    /// nil without samples, as in the files of 1.2.0.
    private static func latency(_ json: JSONValue) -> Report.Latency? {
        var histogram = Histogram()
        for bucket in (json["buckets"]?.elements ?? []).prefix(Histogram.bucketCount) {
            let pair = bucket.elements.compactMap(number).compactMap { UInt64(exactly: $0) }
            guard pair.count == 2, pair[1] > 0 else { return nil }
            histogram.record(pair[0], times: pair[1])
        }
        return histogram.count > 0 ? Report.Latency("", histogram) : nil
    }
}
