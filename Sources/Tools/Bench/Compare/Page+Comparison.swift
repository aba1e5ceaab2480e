/// The page of `--compare --html`: each run's main metric, their curves together, and the table.
extension Page {
    init(_ comparison: Comparison) {
        heading = comparison.conclusion
        let isPush = comparison.mainSubject == .push
        leads = [
            isPush
                ? "The p99 of the time from a write until a subscriber has it"
                : "The p99 of the time from a request to its reply"
        ]
        // What all runs have in common is said once.
        let common = comparison.results[0].circumstances.filter { text in
            comparison.results.allSatisfy { $0.circumstances.contains(text) }
        }
        leads += common
        highlights = comparison.results.compactMap { result in
            guard let latency = result.curves[comparison.mainSubject] else { return nil }
            let median = "p50 " + TextFormat.milliseconds(latency["p50"] ?? 0)
            let own = result.circumstances.filter { !common.contains($0) }
            return Verdicts.Highlight(
                name: result.name, value: TextFormat.milliseconds(latency["p99"] ?? 0),
                details: [median] + own + (result.note.map { [$0] } ?? []),
                verdict: result.cell(inRow: isPush ? "push p99" : "GET p99")?.verdict)
        }
        charts = SavedResult.Subject.allCases.map { Self.chart(of: $0, in: comparison) }
        let runs = comparison.results.map {
            "<tr><th>\(Self.escaped($0.name))<td class=dim>\(Self.escaped($0.description))"
        }
        tables = [
            "<div class=runs>\(Self.tableHTML(rows: Self.rows(of: comparison)))</div>",
            Self.tableHTML(rows: runs),
        ]
    }

    private static func chart(of subject: SavedResult.Subject, in comparison: Comparison) -> Chart {
        let results = comparison.results
        let promise = subject == .push ? Promise.push : .get
        // Over a network, each run has a limit of its own.
        let hasLimit = results.allSatisfy { $0.hasVerdicts && $0.roundTripMs == nil }
        let limit = promise.promised.map {
            Chart.Limit(promisedNs: $0 * 1e6, for: subject == .push ? "pushes" : "GETs")
        }
        let requests = results[0].hasVerdicts ? "GET latency" : "Request latency"
        return Chart(
            title: subject == .push ? "Push latency" : requests,
            curves: comparison.curves(of: subject), limit: hasLimit ? limit : nil,
            captions: results.map(\.summary) + ["Measured with needletail-bench"])
    }

    private static func rows(of comparison: Comparison) -> [String] {
        let names = comparison.results.map { "<th class=n><b>\(escaped($0.name))</b>" }
        let rows = comparison.rows.map { name, cells in
            let values = cells.map { cell in
                guard let cell else { return "<td class=\"n dim\">-" }
                let label = cell.verdict?.rawValue
                let verdict = label.map { "<small class=\($0.lowercased())>\($0)</small>" }
                return "<td class=n>\(escaped(cell.text))\(verdict ?? "")"
            }
            return "<tr><th>\(escaped(name))" + values.joined()
        }
        return ["<tr><th>" + names.joined()] + rows
    }
}
