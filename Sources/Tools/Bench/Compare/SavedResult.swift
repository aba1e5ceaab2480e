/// A result that `--json` has written, as far as a comparison needs it. The file may be anybody's,
/// so each text is made printable and each number is bounded.
struct SavedResult {
    /// One figure, as the table shows it.
    struct Cell {
        let row: String
        let text: String
        var number: Double?
        /// nil if the figure is not judged or has passed.
        var verdict: Verdict?
    }

    /// What a latency curve shows.
    enum Subject: CaseIterable { case push, request }

    var name: String
    /// Whether it is a result of `measure` or `verify`.
    let isJudged: Bool
    /// The command, the target and the machine.
    let description: String
    /// The workload of the main measurement; empty in the files of 1.2.0.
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
        name = Values.printable(label.isEmpty ? fileName : label, lengthMax: Self.nameLengthMax)
        isJudged = json["lines"] != nil
        let isRemote = json["on_nodes_machine"] == .bool(false)
        let machine = Self.text(json["machine"]).map { (isRemote ? "from " : "on ") + $0 }
        description = [Self.text(json["command"]), Self.text(json["target"]), machine]
            .compactMap { $0 }.joined(separator: ", ")
        let lines = json["lines"]?.elements ?? []
        func line(_ promise: Promise) -> JSONValue? {
            lines.first { $0["target"]?.string == promise.name }
        }
        let main = line(.push) ?? line(.get) ?? json
        load = Self.text(main["load"]) ?? ""
        let isLimited =
            isJudged
            ? Self.verdict(of: main) == .unjudged : json["bottlenecks"]?.elements.first != nil
        canBeRanked = !isLimited && main["whole"] != .bool(false)
        let notes = [canBeRanked ? nil : json["answer"], json["cause"]].compactMap(Self.text)
        note = notes.isEmpty ? nil : notes.joined(separator: " ")
        roundTripMs = Self.number(
            json["network"]?["round_trip_ms"] ?? json["figures"]?["network.round_trip"])
        if isJudged { readVerdicts(json) } else { readFigures(json) }
    }

    /// The load and the distance, which a reader must know beside a latency.
    var circumstances: [String] {
        let distance = roundTripMs.map { "over a round trip of \(Cells.span($0 * 1e6))" } ?? ""
        return [load, distance].filter { !$0.isEmpty }
    }

    /// All that there is to say about the run, in one line.
    var summary: String {
        "\(name): " + ([description] + circumstances).joined(separator: "; ") + "."
            + (note.map { " " + $0 } ?? "")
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
        guard line["network_ms"]?.number != nil, verdict != .unjudged else { return }
        if line["server_ms"]?.number == 0 {
            cells.append(Cell(row: row + ", server", text: "below the jitter"))
        } else {
            add(row + ", server", line["server_ms"], unit: .ms)
        }
    }

    private static func verdict(of line: JSONValue) -> Verdict? {
        if line["verdict"]?.string == Verdict.unjudged.rawValue { return .unjudged }
        if line["holds"] == .bool(false) { return .fail }
        return line["partial"] == .bool(true) ? .part : nil
    }

    private mutating func add(
        _ row: String, _ value: JSONValue?, unit: Promise.Unit, verdict: Verdict? = nil
    ) {
        let number = Self.number(value)
        guard number != nil || verdict != nil else { return }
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
