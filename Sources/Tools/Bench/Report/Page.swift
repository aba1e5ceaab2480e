import Glibc
import Machine

/// A result as one HTML page, for `--html`. It has no script and loads nothing.
struct Page {
    private let heading: String
    private let lead: String
    private let body: String

    init(_ report: Report) {
        heading = report.answer
        lead = ([report.label, report.command + " " + report.target] + report.conditions)
            .filter { !$0.isEmpty }.joined(separator: ", ")
        let notes = report.cautions.map { "<p class=note>Caution: \(Self.escaped($0))</p>" }
        let rows = report.figures.map { figure in
            "<tr><th class=m>\(Self.escaped(figure.name))"
                + "<td class=n>\(Cells.value(figure.value, figure.unit))"
                + "<td class=dim>\(Self.escaped(figure.says))"
        }
        body =
            notes.joined() + Self.charts(report.latencies.map { ($0.name, $0) })
            + "<h2>Counts</h2><div class=sheet><table>\(rows.joined())</table></div>"
    }

    init(_ verdicts: Verdicts, label: String) {
        heading = verdicts.answer
        lead = ([label] + verdicts.conditions).filter { !$0.isEmpty }.joined(separator: ", ")
        var table =
            "<tr class=dim><th colspan=2>Promise<th class=n>Promised<th class=n>Measured<th>"
        var charts: [(String, Report.Latency)] = []
        for line in verdicts.lines {
            let promise = line.promise
            let word = verdicts.word(line)
            table += "<tr><th class=m>\(promise.name)<td>\(promise.says)"
            if !line.remark.isEmpty { table += "<small>\(Self.escaped(line.remark))</small>" }
            for value in [verdicts.promised(line), line.measured] {
                table += "<td class=n>" + (value.map { Verdicts.value($0, promise.unit) } ?? "-")
            }
            table += "<td class=\(word.lowercased())>\(word)"
            charts += line.latencies.map {
                (promise.name + (line.latencies.count > 1 ? ": \($0.name)" : ""), $0)
            }
        }
        body = "<div class=sheet><table>\(table)</table></div>" + Self.charts(charts)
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
        <p class=dim>\(Self.escaped(lead))<br>\(Self.escaped(Self.machine))</p>
        \(body)
        </main></html>

        """
    }

    /// The generator's machine, and the time.
    private static var machine: String {
        func value(_ path: String, _ name: String) -> Substring? {
            let line = FileBytes.text(path)?.split(separator: "\n").first { $0.hasPrefix(name) }
            return line?.dropFirst(name.count).drop { " \t:".contains($0) }
        }
        var words = ["\(sysconf(Int32(_SC_NPROCESSORS_ONLN))) processors"]
        if let model = value("/proc/cpuinfo", "model name") { words[0] += " (\(model))" }
        if let kiB = value("/proc/meminfo", "MemTotal").flatMap({ Double($0.prefix { $0 != " " }) })
        {
            words.append("\(Cells.decimals(kiB / 1_048_576, 1)) GiB of memory")
        }
        if let kernel = value("/proc/sys/kernel/osrelease", "") { words.append("Linux \(kernel)") }
        var now = Glibc.time(nil)
        var parts = unsafe tm()
        unsafe gmtime_r(&now, &parts)
        var date = [UInt8](repeating: 0, count: 32)
        let count = unsafe strftime(&date, date.count, "%Y-%m-%d %H:%M UTC", &parts)
        words.append(String(decoding: date[..<count], as: UTF8.self))
        return "Measured from a machine with " + words.joined(separator: ", ")
    }

    static func escaped(_ text: String) -> String {
        let entities: [Unicode.Scalar: String] = [
            "&": "&amp;", "<": "&lt;", ">": "&gt;", "\"": "&quot;",
        ]
        return text.unicodeScalars.map { entities[$0] ?? String($0) }.joined()
    }

    // MARK: Charts

    private static func charts(_ latencies: [(String, Report.Latency)]) -> String {
        guard !latencies.isEmpty else { return "" }
        return "<h2>Latency</h2><p class=dim>A curve shows the time within which a share of all "
            + "samples was done. Lower is better, and the slowest are on the right.</p>"
            + "<div class=charts>\(latencies.map(chart).joined(separator: "\n"))</div>"
    }

    /// Latency by percentile. Each step to the right is another nine, and each step up is ten times
    /// as long.
    private static func chart(_ title: String, _ latency: Report.Latency) -> String {
        let (left, right, top, bottom) = (56.0, 316.0, 8.0, 148.0)
        let nines = ["0", "90", "99", "99.9", "99.99 %"]
        let low = log10(Double(max(latency.minimum, 1000))).rounded(.down)
        let high = max(log10(Double(max(latency.maximum, 1000))).rounded(.up), low + 1)
        func x(_ step: Double) -> String { Cells.decimals(left + (right - left) * step / 4, 1) }
        func y(_ power: Double) -> String {
            Cells.decimals(bottom - (bottom - top) * (max(power, low) - low) / (high - low), 1)
        }
        var svg = ""
        for power in stride(from: low, through: high, by: 1) {
            svg += "<path class=rule d=\"M\(left) \(y(power))H\(right)\"/>"
            svg +=
                "<text class=y x=\(left - 6) y=\(y(power)) dy=4>\(Cells.span(pow(10, power)))</text>"
        }
        for (step, name) in nines.enumerated() {
            svg += "<text x=\(x(Double(step))) y=\(bottom + 18)>\(name)</text>"
        }
        // The curve ends where the samples do: a hundred of them say nothing about the 99.9th.
        let last = min(log10(Double(max(latency.count, 2))), 4)
        var points: [String] = []
        var (bucket, seen) = (0, latency.buckets[0].count)
        for place in 0...100 {
            let step = last * Double(place) / 100
            let rank = (1 - pow(10, -step)) * Double(latency.count)
            while Double(seen) < rank + 0.5, bucket + 1 < latency.buckets.count {
                bucket += 1
                seen += latency.buckets[bucket].count
            }
            points.append("\(x(step)) \(y(log10(Double(latency.buckets[bucket].value))))")
        }
        let curve = "M" + points.joined(separator: "L")
        svg +=
            "<path class=area d=\"\(curve)V\(bottom)H\(left)z\"/><path class=curve d=\"\(curve)\"/>"
        let figures = [("p50", latency["p50"]), ("p99", latency["p99"]), ("max", latency.maximum)]
            .map { "<span><small>\($0.0)</small>\(Cells.span(Double($0.1 ?? 0)))</span>" }
        return "<figure><figcaption><b>\(escaped(title))</b><small>"
            + "\(Cells.value(Double(latency.count), .count)) samples</small></figcaption>"
            + "<svg viewBox=\"0 0 344 172\" role=img aria-label=\"Latency by percentile\">\(svg)</svg>"
            + "<p class=figures>\(figures.joined())</p></figure>"
    }

    // MARK: Looks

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
        main{max-width:72rem;margin:auto;padding:1.5rem 1rem 2.5rem;display:grid;gap:1rem;
        grid-template-columns:minmax(0,1fr);overflow-wrap:break-word}
        h1{font-size:1.625rem;line-height:1.2;letter-spacing:-.02em;margin-top:1rem}
        h2{font-size:1.125rem;margin-top:1.5rem}
        h1,h2,b,.brand,.fail,.part{font-weight:650}
        .brand{display:flex;align-items:center;gap:.6rem;font-size:1.125rem}
        .brand svg{width:1.75rem}
        small,.dim,.pass{color:var(--dim)}.fail{color:var(--bad)}.part{color:var(--warn)}
        small{display:block;font-size:.8125rem}
        .m{font:.8125rem ui-monospace,Menlo,Consolas,"Liberation Mono",monospace;white-space:nowrap}
        .note{color:var(--warn);background:var(--warn-bg);padding:.5rem 1rem;border-radius:6px}
        .sheet,figure{background:var(--paper);border:1px solid var(--line);border-radius:6px}
        .sheet{overflow-x:auto}
        table{width:100%;border-collapse:collapse}
        th,td{padding:.5rem 1rem;text-align:left;vertical-align:baseline}th{font-weight:400}
        tr+tr{border-top:1px solid var(--line)}
        .n{text-align:right;white-space:nowrap;font-variant-numeric:tabular-nums}
        .charts{display:grid;gap:1rem;grid-template-columns:repeat(auto-fill,minmax(18rem,1fr))}
        figure{padding:1rem;display:grid;gap:.5rem}
        figcaption{display:flex;justify-content:space-between;align-items:baseline;gap:.5rem}
        figcaption small{white-space:nowrap}
        .figures{display:flex;gap:1.5rem;font-size:1.125rem}
        text{fill:var(--dim);font-size:12px;text-anchor:middle}.y{text-anchor:end}
        .rule{stroke:var(--line)}.area{fill:var(--ink);opacity:.07}
        .curve{fill:none;stroke:var(--ink);stroke-width:2;stroke-linejoin:round}
        """
}
