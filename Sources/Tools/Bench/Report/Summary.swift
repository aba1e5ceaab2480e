/// The verdicts in a few lines, which the terminal and the page both show.
extension Verdicts {
    /// One of the main metrics.
    struct Highlight {
        let name: String
        let value: String
        var details: [String] = []
        var verdict: Verdict?
    }

    var conclusion: String {
        let losses = lines.filter {
            verdict(for: $0) == .fail && !$0.isComplete && !$0.remark.isEmpty
        }
        let loss = losses.first(where: \.isRefused) ?? losses.first
        let sentences: [String?]
        if command == .measure {
            let outcome =
                loss.map { "FAIL: \(TextFormat.sentence($0.remark))" } ?? conclusionForNode
            sentences = [conclusionForGenerator, outcome, conclusionForJitter]
        } else {
            let lost = loss.map { "\($0.promise.title): \(TextFormat.sentence($0.remark))" }
            sentences = [conclusionForGenerator, lost, conclusionForMachine]
        }
        return sentences.compactMap { $0 }.joined(separator: " ")
    }

    /// Each way in which the generator has cost a line its verdict.
    var bottlenecks: [String] { unjudged.flatMap(\.bottlenecks).map(\.text) }

    /// The network at its worst, which is what has blurred the verdicts.
    var network: Network? { lines.compactMap(\.network).max { $0.toleranceNs < $1.toleranceNs } }

    /// The rows about the machines and the network.
    var environment: [(name: String, text: String)] {
        let rows = [
            (isOnNodesMachine ? "machine" : "from", Host.description),
            ("node", command == .measure ? node : nil), ("network", network?.text),
            ("delays", machine.text),
        ]
        return rows.compactMap { name, text in text.map { (name, $0) } }
    }

    var node: String {
        let version = OptionValues.printable(version ?? "of unknown version", lengthMax: 40)
        return (["Needletail \(version)"] + conditions).joined(separator: ", ")
    }

    var highlights: [Highlight] {
        var all = [Promise.push, .get, .memory].compactMap(line).map(highlight)
        if command == .measure, line(for: .memory) == nil {
            let reason =
                memoryBytes == nil
                ? "not measured" : "not judged: the promise is for 100,000 small records"
            all.append(
                Highlight(
                    name: "memory",
                    value: memoryBytes.map { Self.formatted($0, unit: .bytes) } ?? "-",
                    details: [reason]))
        }
        return all
    }

    /// Each caution once, with the lines that have it.
    var cautions: [String] {
        func cautions(of line: Line) -> [String] {
            let limits = isPromiseKept(in: line) ? line.bottlenecks : []
            return limits.map { "the load generator: \($0.text)" } + line.cautions
        }
        var seen: Set<String> = []
        return lines.flatMap(cautions).filter { seen.insert($0).inserted }.map { text in
            "\(Self.titles(of: lines.filter { cautions(of: $0).contains(text) })): \(text)"
        }
    }

    func text(isVerbose: Bool) -> String {
        var rows =
            [conclusion] + environment.map { TextFormat.alignLeft($0.name, width: 12) + $0.text }
        let causes = cause.map { [TextFormat.alignLeft("cause", width: 12) + $0] } ?? []
        guard command == .measure else {
            return (rows + causes + [table]).joined(separator: "\n")
        }
        for highlight in highlights {
            rows.append(
                TextFormat.alignLeft(highlight.name, width: 12)
                    + TextFormat.alignLeft(highlight.value, width: 9)
                    + TextFormat.alignLeft(highlight.verdict?.rawValue ?? "", width: 6)
                    + highlight.details.joined(separator: "; "))
        }
        rows += causes + cautions.map { "caution: \($0)" }
        return rows.joined(separator: "\n") + "\n" + (isVerbose ? "\n" + table : "")
    }

    private var unjudged: [Line] { lines.filter { verdict(for: $0) == .unjudged } }

    private static func titles(of lines: [Line]) -> String {
        TextFormat.joinedWithAnd(lines.map(\.promise.title))
    }

    private var conclusionForGenerator: String? {
        // GET is the later line, and needs more connections than push. So its remedy cures both.
        guard let bottleneck = unjudged.last?.bottlenecks.first else { return nil }
        return "NO VERDICT: the load generator was the limit for \(Self.titles(of: unjudged)). "
            + bottleneck.text
    }

    private var conclusionForNode: String? {
        let failed = lines.filter { verdict(for: $0) == .fail }
        let named = failed.isEmpty ? lines : failed
        let promises = "the promise\(named.count == 1 ? "" : "s") for " + Self.titles(of: named)
        guard failed.isEmpty else { return "FAIL: this node misses \(promises)." }
        guard unjudged.isEmpty else { return nil }
        guard count(.part) > 0 else { return "PASS: this node keeps \(promises)." }
        return "PASS in part: this node keeps \(promises), but under less than the promised load."
    }

    private var conclusionForJitter: String? {
        let blurred = lines.filter { verdict(for: $0) != .unjudged && $0.resolution != nil }
        guard let finest = blurred.compactMap(\.resolution).min(by: { $0.ofFewNs < $1.ofFewNs })
        else { return nil }
        return "The network's jitter exceeds the target for \(Self.titles(of: blurred)): the "
            + "smallest delay that this run could have detected is \(TextFormat.duration(ns: finest.ofAllNs)), "
            + "or \(TextFormat.duration(ns: finest.ofFewNs)) if only a few are delayed."
    }

    private var conclusionForMachine: String {
        let failed = count(.fail)
        if checksThresholds {
            let outcome = failed > 0 ? "misses \(failed)" : "keeps \(count(.pass))"
            return "This machine \(outcome) of \(lines.count) promises."
        }
        let outcome = failed > 0 ? "failed in \(failed) of \(lines.count) lines" : "lost no work"
        return "This small smoke run \(outcome). It says nothing about the promises."
    }

    private func highlight(for line: Line) -> Highlight {
        let unit = line.promise.unit
        var details: [String] = []
        if let parts = line.parts, verdict(for: line) != .unjudged {
            let split =
                "network \(TextFormat.duration(ns: parts.networkNs)), server \(TextFormat.duration(ns: parts.serverNs))"
            details.append(parts.serverNs > 0 ? split : "all of it may be the network")
        }
        if let promised = promisedValue(for: line) {
            let limit =
                unit == .ms
                ? TextFormat.duration(ns: promised * 1e6) : Self.formatted(promised, unit: unit)
            details.append("promised \(limit)" + (line.network == nil ? "" : " above the network"))
        }
        if let median = line.latencies.first?["p50"] {
            details.append("p50 " + TextFormat.milliseconds(median))
        }
        details += [line.promise.summary, line.remark].filter { !$0.isEmpty }
        return Highlight(
            name: line.promise.title + (unit == .ms ? " p99" : ""),
            value: line.measured.map { Self.formatted($0, unit: unit) } ?? "-", details: details,
            verdict: verdict(for: line))
    }
}
