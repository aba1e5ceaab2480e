/// The verdicts in a few lines, which the terminal and the page both show.
extension Verdicts {
    /// One of the main figures.
    struct Highlight {
        let name: String
        let value: String
        var details: [String] = []
        var verdict = ""
    }

    var answer: String {
        let losses = lines.filter { !$0.isWhole && !$0.remark.isEmpty }
        let loss = losses.first(where: \.isRefused) ?? losses.first
        if command == .measure {
            return loss.map { "FAIL: \(Cells.message($0.remark))" } ?? answerForNode
        }
        return (loss.map { "\($0.promise.title): \(Cells.message($0.remark)) " } ?? "")
            + answerForMachine
    }

    var node: String {
        (["Needletail \(version ?? "of unknown version")"] + conditions).joined(separator: ", ")
    }

    var highlights: [Highlight] {
        var all = [Promise.push, .get, .memory].compactMap(line).map(highlight)
        if command == .measure, line(.memory) == nil {
            let why =
                memoryBytes == nil
                ? "not measured" : "not judged: the promise is for 100,000 small records"
            all.append(
                Highlight(
                    name: "memory", value: memoryBytes.map { Self.value($0, .bytes) } ?? "-",
                    details: [why]))
        }
        return all
    }

    var cautions: [String] {
        lines.flatMap { line in line.cautions.map { "\(line.promise.title): \($0)" } }
    }

    func text(isVerbose: Bool) -> String {
        guard command == .measure else { return answer + "\n" + table }
        var rows = [answer, "machine     " + Host.description, "node        " + node]
        for figure in highlights {
            rows.append(
                Cells.left(figure.name, 12) + Cells.left(figure.value, 9)
                    + Cells.left(figure.verdict, 6)
                    + figure.details.joined(separator: "; "))
        }
        rows += cautions.map { "caution: \($0)" }
        return rows.joined(separator: "\n") + "\n" + (isVerbose ? "\n" + table : "")
    }

    private var answerForNode: String {
        let failed = lines.filter { !holds($0) }
        let named = (failed.isEmpty ? lines : failed).map(\.promise.title)
        let list = [named.dropLast().joined(separator: ", "), named.last ?? ""].filter {
            !$0.isEmpty
        }
        let promises =
            "the promise\(named.count == 1 ? "" : "s") for " + list.joined(separator: " and ")
        guard failed.isEmpty else { return "FAIL: this node misses \(promises)." }
        guard count("PART") > 0 else { return "PASS: this node keeps \(promises)." }
        return "PASS in part: this node keeps \(promises), but under less than the promised load."
    }

    private var answerForMachine: String {
        let failed = count("FAIL")
        if judgesFigures {
            let words = failed > 0 ? "misses \(failed)" : "keeps \(count("PASS"))"
            return "This machine \(words) of \(lines.count) promises."
        }
        let words = failed > 0 ? "failed in \(failed) of \(lines.count) lines" : "lost no work"
        return "This small smoke run \(words). It says nothing about the promises."
    }

    private func highlight(_ line: Line) -> Highlight {
        let unit = line.promise.unit
        var details: [String] = []
        if let promised = promised(line) {
            details.append(
                "promised "
                    + (unit == .ms ? Cells.span(promised * 1e6) : Self.value(promised, unit)))
        }
        if let median = line.latencies.first?["p50"] {
            details.append("p50 " + Cells.milliseconds(median))
        }
        details += [line.promise.says, line.remark].filter { !$0.isEmpty }
        return Highlight(
            name: line.promise.title + (unit == .ms ? " p99" : ""),
            value: line.measured.map { Self.value($0, unit) } ?? "-", details: details,
            verdict: word(line))
    }
}

extension Verdicts.Line {
    /// The remark has the text of a `Refusal`.
    fileprivate var isRefused: Bool { remark.split(separator: " ").contains("refused") }
}
