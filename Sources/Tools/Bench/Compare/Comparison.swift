import Machine

/// Results side by side: `--compare A.json B.json …`.
struct Comparison {
    private(set) var results: [SavedResult] = []

    /// A generous limit: a result file holds little more than histogram buckets.
    private static let fileBytesMax = 16 << 20
    /// Two runs on the same machine differ by as much.
    private static let equalRatioMax = 1.2

    static func read(_ paths: [String]) throws(UsageError) -> Comparison {
        var results: [SavedResult] = []
        for path in paths { results.append(try loadResult(at: path)) }
        guard results.allSatisfy({ $0.hasVerdicts == results[0].hasVerdicts }) else {
            throw UsageError(
                "--compare: results of measure and verify have other metrics than those of other "
                    + "commands; beside another server, measure Needletail with push too")
        }
        return Comparison(results)
    }

    /// Results with the same name are numbered.
    init(_ given: [SavedResult]) {
        for (index, var result) in given.enumerated() {
            if given.count(where: { $0.name == result.name }) > 1 { result.name += " \(index + 1)" }
            results.append(result)
        }
    }

    private static func loadResult(at path: String) throws(UsageError) -> SavedResult {
        let quoted = OptionValues.quoted(path)
        guard let bytes = try? FileBytes.read(path, bytesMax: fileBytesMax) else {
            throw UsageError("--compare: \(quoted) cannot be read; check its name and its owner")
        }
        guard let json = JSONValue.parse(bytes), json["tool"]?.string == "needletail-bench" else {
            throw UsageError(
                "--compare: \(quoted) is not a result file; create one with --json > FILE")
        }
        let file = path.split(separator: "/").last ?? ""
        return SavedResult(
            json, fileName: String(file.hasSuffix(".json") ? file.dropLast(5) : file))
    }

    // MARK: The conclusion

    /// The curves of the runs that have one.
    func curves(of subject: SavedResult.Subject) -> [Chart.Curve] {
        results.compactMap { result in result.curves[subject].map { (result.name, $0) } }
    }

    /// Pushes decide a comparison, if any run has them.
    var mainSubject: SavedResult.Subject { curves(of: .push).isEmpty ? .request : .push }

    var conclusion: String {
        let unranked = results.filter { !$0.canBeRanked }.map(\.name)
        var sentences = [ranking]
        if !unranked.isEmpty {
            sentences.append("\(TextFormat.joinedWithAnd(unranked)) can't be ranked.")
        }
        if results.contains(where: { $0.roundTripMs != nil }) {
            sentences.append("The times include each run's network.")
        }
        return sentences.joined(separator: " ")
    }

    /// Ranks the runs by their whole p99, as a user at the generator's location would see it.
    private var ranking: String {
        let subject = mainSubject
        let candidates = results.filter(\.canBeRanked)
        guard Set(candidates.map(\.load)).subtracting([""]).count <= 1 else {
            return "These runs had different loads, so none is called the fastest."
        }
        let ranked =
            candidates
            .compactMap { result in result.curves[subject]?["p99"].map { (result.name, $0) } }
            .sorted { $0.1 < $1.1 }
        guard ranked.count > 1, let (fastest, fastestNs) = ranked.first,
            let (slowest, slowestNs) = ranked.last
        else { return "The metrics of \(TextFormat.counted(Double(results.count), "run"))." }
        let arrive = subject == .push ? "pushes arrive" : "replies come"
        let leaders = ranked.filter { Double($0.1) <= Self.equalRatioMax * Double(fastestNs) }
        let within = "within \(TextFormat.milliseconds(leaders.last?.1 ?? fastestNs))."
        let names = TextFormat.joinedWithAnd(leaders.map(\.0))
        if leaders.count == ranked.count {
            return "\(names) are about equally fast: 99 % of their \(arrive) \(within)"
        }
        let best =
            leaders.count == 1
            ? "\(fastest) is the fastest: 99 % of its" : "\(names) are the fastest: 99 % of their"
        return "\(best) \(arrive) \(within) \(slowest) needs \(TextFormat.milliseconds(slowestNs))."
    }

    // MARK: The table

    /// The values of each row, with a cell for each result. A row that only a later result has
    /// follows the row that it follows there.
    var rows: [(name: String, cells: [SavedResult.Cell?])] {
        var names: [String] = []
        for result in results {
            var next = 0
            for cell in result.cells {
                if let index = names.firstIndex(of: cell.row) {
                    next = index
                } else {
                    names.insert(cell.row, at: next)
                }
                next += 1
            }
        }
        let rows = names.map { name in (name: name, cells: results.map { $0.cell(inRow: name) }) }
        return rows.filter { row in
            results[0].hasVerdicts || row.cells.contains { ($0?.number ?? 0) != 0 }
        }
    }

    var text: String {
        var table = [[""] + results.map(\.name) + (results.count == 2 ? ["ratio"] : [])]
        for (name, cells) in rows {
            let texts = cells.map { cell in
                (cell?.verdict.map { $0.rawValue + " " } ?? "") + (cell?.text ?? "-")
            }
            table.append([name] + texts + (results.count == 2 ? [Self.ratio(cells)] : []))
        }
        let widths = table[0].indices.map { column in table.map { $0[column].count }.max() ?? 0 }
        let lines = table.map { row in
            let values = zip(row, widths).dropFirst().map {
                TextFormat.alignRight($0, width: $1 + 3)
            }
            return TextFormat.alignLeft(row[0], width: widths[0] + 1) + values.joined()
        }
        return [[conclusion], lines, results.map(\.summary)]
            .map { $0.joined(separator: "\n") + "\n" }.joined(separator: "\n")
    }

    /// The second value divided by the first.
    private static func ratio(_ cells: [SavedResult.Cell?]) -> String {
        guard let first = cells[0]?.number, let second = cells[1]?.number, first != 0 else {
            return "-"
        }
        return TextFormat.decimal(second / first, digits: 2)
    }
}
