/// A result or a comparison as one HTML page, for `--html`: the conclusion, a few metrics and
/// charts. The rest is folded away. It has no script and loads nothing.
struct Page {
    let heading: String
    /// The lines below the heading.
    var leads: [String] = []
    var highlights: [Verdicts.Highlight] = []
    var charts: [Chart] = []
    var notes: [String] = []
    /// HTML for the end of the page.
    var tables: [String] = []
}

extension Page {
    /// What the names of latencies mean.
    private static let titles = [
        "latency": "From a request to its reply",
        "read": "From a read to its reply",
        "write": "From a write to its reply",
        "publish": "From a write to its reply",
        "delivery": "From a write until a subscriber has read it",
        "by the kernel": "From a write to a subscriber's socket",
        "last subscriber": "From a write until its last subscriber has read it",
        "by the kernel, last": "From a write to its last subscriber's socket",
        "behind": "How long a subscriber was out of date",
        "own lateness": "How late the generator sent a request",
        "connection wait": "How long a request waited for a free connection",
        "from the send": "From a request's real send to its reply",
        "handshake": "A TCP handshake meanwhile",
        "own read delay": "How late the generator read an event",
        "quiet topic": "A push on another topic meanwhile",
        "quiet lateness": "How late the generator sent a write to that topic",
        "GET": "A GET by another client meanwhile",
        "others' GET": "A GET by another client meanwhile",
        "live again": "From the restart until a subscriber is live again",
    ]

    init(_ report: Report) {
        heading = report.conclusion
        let lead = Self.commaSeparated([
            report.label, report.version.map { "Needletail \($0)" } ?? "",
            report.command + " " + report.target,
        ])
        leads = [lead, Self.measurementOriginText(isOnServersMachine: false)]
        let main = report.latencies.prefix(report.command == "mixed" ? 2 : 1)
        let names = ["delivery": "push", "latency": "reply"]
        let curves: [Chart.Curve] =
            report.cautions.contains(Report.onlyFailures)
            ? [] : main.map { (names[$0.name] ?? $0.name, $0) }
        highlights = curves.flatMap { curve in
            ["p50", "p99"].map {
                Verdicts.Highlight(
                    name: "\(curve.title) \($0)",
                    value: TextFormat.milliseconds(curve.latency[$0] ?? 0))
            }
        }
        let memory = report.metric("server.rss").map { Verdicts.formatted($0, unit: .bytes) }
        highlights.append(
            Verdicts.Highlight(
                name: "memory", value: memory ?? "-",
                details: [memory == nil ? "needs --pid" : "resident, at the end"]))
        charts = [
            Chart(
                curves: curves, limit: .forPush(over: report.network),
                captions: [heading, Self.commaSeparated(report.conditions), lead, Host.description])
        ]
        notes = report.cautions.map { "Caution: \($0)" }
        let counts = report.metrics.map { metric in
            "<tr><th class=m>\(Self.escaped(metric.name))"
                + "<td class=n>\(TextFormat.value(metric.value, metric.unit))"
                + "<td class=dim>\(Self.escaped(metric.note))"
        }
        tables = [
            Self.collapsedTableHTML(
                title: "What was run", rows: report.conditions.map { "<tr><td>\(Self.escaped($0))" }
            ),
            Self.latencyTableHTML(report.latencies.map { ($0.name, $0) }),
            Self.collapsedTableHTML(title: "All counts", rows: counts),
        ]
    }

    init(_ verdicts: Verdicts) {
        heading = verdicts.conclusion
        let lead = Self.commaSeparated([verdicts.label, verdicts.node])
        leads = [lead, Self.measurementOriginText(isOnServersMachine: verdicts.isOnNodesMachine)]
        if let network = verdicts.network { leads.append("The network has \(network.text)") }
        if let delays = verdicts.machine.text { leads.append("The node's machine: \(delays)") }
        highlights = verdicts.highlights
        let all: [Chart.Curve] = verdicts.lines.flatMap { line in
            line.latencies.map { (line.promise.title, $0) }
        }
        let main = [Promise.push, .get].compactMap { promise in
            all.first { $0.title == promise.title }
        }
        charts = [
            Chart(
                curves: main.isEmpty ? Array(all.prefix(1)) : main,
                limit: .forPush(over: verdicts.network),
                captions: [
                    heading, verdicts.line(for: .push)?.promise.summary ?? "", lead,
                    Host.description,
                ]
            )
        ]
        let missed = verdicts.lines.filter {
            verdicts.command == .verify && verdicts.verdict(for: $0) == .fail
        }
        notes = verdicts.cause.map { [$0] } ?? []
        notes += missed.map { "Missed: \($0.promise.summary)" }
        notes += verdicts.cautions.map { "Caution for \($0)" }
        var rows = [
            "<tr class=dim><th colspan=2>Promise<th class=n>Promised<th class=n>Measured<th>"
        ]
        for line in verdicts.lines {
            let promise = line.promise
            let label = verdicts.verdict(for: line).rawValue
            var row = "<tr><th class=m>\(promise.name)<td>\(promise.summary)"
            if !line.remark.isEmpty { row += "<small>\(Self.escaped(line.remark))</small>" }
            for value in [verdicts.promisedValue(for: line), line.measured] {
                row +=
                    "<td class=n>"
                    + (value.map { Verdicts.formatted($0, unit: promise.unit) } ?? "-")
            }
            rows.append(row + "<td class=\(label.lowercased())>\(label)")
        }
        tables =
            (verdicts.command == .verify
                ? [Self.collapsedTableHTML(title: "All promises", rows: rows)] : []) + [
                Self.latencyTableHTML(all)
            ]
    }

    var text: String {
        """
        <!doctype html>
        <html lang=en><meta charset=utf-8>
        <meta name=viewport content="width=device-width,initial-scale=1">
        <meta http-equiv=Content-Security-Policy content="default-src 'none'; style-src 'unsafe-inline'">
        <title>\(Self.escaped(heading)) · needletail-bench</title>
        <style>\(Self.style)</style>
        <main><p class=brand>\(Self.logo)needletail-bench</p>
        <h1>\(Self.escaped(heading))</h1>
        <p class=dim>\(leads.map(Self.escaped).joined(separator: "<br>"))</p>
        <div class=figures>\(highlights.map(Self.highlightHTML).joined())</div>
        \(charts.filter { !$0.curves.isEmpty }.map(Self.chartHTML).joined(separator: "\n"))
        \(notes.isEmpty ? "" : "<div class=note><p>\(notes.map(Self.escaped).joined(separator: "<p>"))</div>")
        \(tables.joined(separator: "\n"))
        </main></html>

        """
    }

    static func escaped(_ text: String) -> String {
        let entities: [Unicode.Scalar: String] = [
            "&": "&amp;", "<": "&lt;", ">": "&gt;", "\"": "&quot;",
        ]
        return text.unicodeScalars.map { entities[$0] ?? String($0) }.joined()
    }

    // MARK: Parts

    private static func commaSeparated(_ parts: [String]) -> String {
        parts.filter { !$0.isEmpty }.joined(separator: ", ")
    }

    private static func measurementOriginText(isOnServersMachine: Bool) -> String {
        "Measured \(isOnServersMachine ? "on" : "from") a machine with \(Host.description), "
            + Host.time
    }

    private static func highlightHTML(_ metric: Verdicts.Highlight) -> String {
        let label = metric.verdict?.rawValue ?? ""
        return "<p>\(escaped(metric.name))<br><b>\(escaped(metric.value))</b> "
            + "<span class=\"\(label.lowercased())\">\(label)</span>"
            + metric.details.map { "<small>\(escaped($0))</small>" }.joined() + "</p>"
    }

    /// A narrow screen shows a drawing of its own, because the wide one's text would be too small.
    private static func chartHTML(_ chart: Chart) -> String {
        let wide = chart.svg(width: 960, plotHeight: 310)
        let narrow = chart.svg(width: 380, plotHeight: 250)
        return """
            <figure><div class=wide>\(wide)</div><div class=narrow>\(narrow)</div>
            <figcaption><span class=dim>Lower is better. The slowest are on the right.</span>
            <a download=needletail-latency.svg href="\(chart.dataURL)">Save the chart as SVG</a></figcaption></figure>
            """
    }

    static func tableHTML(rows: [String]) -> String {
        "<div class=sheet><table>\(rows.joined())</table></div>"
    }

    private static func collapsedTableHTML(title: String, rows: [String]) -> String {
        "<details><summary>\(title)</summary>\(tableHTML(rows: rows))</details>"
    }

    private static func latencyTableHTML(_ latencies: [Chart.Curve]) -> String {
        guard !latencies.isEmpty else { return "" }
        let columns = ["Samples"] + Report.Latency.shares.map(\.name) + ["Slowest"]
        var rows = ["<tr class=dim><th>" + columns.map { "<th class=n>\($0)" }.joined()]
        for (name, latency) in latencies {
            let times = (latency.percentiles + [latency.maximum]).map(TextFormat.milliseconds)
            let cells = ([TextFormat.value(Double(latency.count), .count)] + times).map {
                "<td class=n>\($0)"
            }
            rows.append(
                "<tr><th>\(titles[latency.name] ?? "")<small>\(escaped(name))</small>"
                    + cells.joined())
        }
        return collapsedTableHTML(title: "All latencies", rows: rows)
    }

    // MARK: Style

    private static let logo = """
        <svg viewBox="0 0 32 32" aria-hidden=true><rect width=32 height=32 rx=7 fill="#ffd23d"/>\
        <path fill="#151a21" d="M9 3c9 2.5 13 7 13.6 11 2.9.2 5 .9 6.4 2-1.4 1.1-3.5 1.8-6.4 \
        2C22 22 18 26.5 9 29c4.2-3.3 6.3-7 6.6-11L3 16l12.6-2C15.3 10 13.2 6.3 9 3z"/></svg>
        """

    private static let style = """
        :root{color-scheme:light dark;--sky:#f3f5f8;--paper:#fff;--ink:#151a21;--dim:#59626f;
        --line:#dfe4ea;--warn:#8a4300;--warn-bg:#fff0dd;--bad:#b3231a}
        @media(prefers-color-scheme:dark){:root{--sky:#10141a;--paper:#171c24;--ink:#e8ecf1;
        --dim:#9da7b4;--line:#2a313c;--warn:#ffb066;--warn-bg:#33240f;--bad:#ff9b91}}
        *{box-sizing:border-box;margin:0}
        body{font:.9375rem/1.5 system-ui,sans-serif;color:var(--ink);background:var(--sky)}
        main{max-width:62rem;margin:auto;padding:1.5rem 1rem 2.5rem;display:grid;gap:1rem;
        grid-template-columns:minmax(0,1fr);overflow-wrap:break-word}
        h1{font-size:1.625rem;line-height:1.2;letter-spacing:-.02em;margin-top:1rem}
        h1,summary,b,.brand,.fail,.part,.none{font-weight:650}
        .brand{display:flex;align-items:center;gap:.6rem;font-size:1.125rem}
        .brand svg{width:1.75rem}
        small,.dim,.pass{color:var(--dim)}.fail{color:var(--bad)}.part,.none{color:var(--warn)}
        small{display:block;font-size:.8125rem}
        .m{font:.8125rem ui-monospace,Menlo,Consolas,"Liberation Mono",monospace;white-space:nowrap}
        .note{color:var(--warn);background:var(--warn-bg);padding:.5rem 1rem;border-radius:6px}
        .sheet,figure{background:var(--paper);border:1px solid var(--line);border-radius:6px}
        .sheet{overflow-x:auto}
        table{width:100%;border-collapse:collapse}
        th,td{padding:.5rem 1rem;text-align:left;vertical-align:baseline}th{font-weight:400}
        th:has(small){min-width:14rem}.note p+p{margin-top:.5rem}
        tr+tr{border-top:1px solid var(--line)}
        .n{text-align:right;white-space:nowrap;font-variant-numeric:tabular-nums}
        summary{cursor:pointer}details .sheet{margin-top:.5rem}a{color:inherit}
        .figures{display:grid;gap:1rem;grid-template-columns:repeat(auto-fit,minmax(10rem,1fr))}
        .figures b{font-size:1.625rem;line-height:1.2}
        figure svg{display:block;width:100%;height:auto;fill:var(--dim)}figure rect{fill:none}
        figcaption{display:flex;flex-wrap:wrap;justify-content:space-between;gap:.5rem;padding:0 1rem 1rem}
        .rule{stroke:var(--line)}.limit{stroke:var(--warn)}
        .title{fill:var(--ink)}.halo{stroke:var(--paper)}
        @media(prefers-color-scheme:dark){\(Chart.darkStyle)}
        .runs th:first-child{position:sticky;left:0;background:var(--paper);white-space:nowrap}
        @media(max-width:40rem){.runs td,.runs th{padding-inline:.4rem;font-size:.8125rem}}
        .narrow{display:none}@media(max-width:40rem){.narrow{display:block}.wide{display:none}}
        """
}
