import Glibc

/// Latency by percentile, as an SVG image that needs no style sheet. Each step to the right is
/// another nine, and each step up is ten times as long.
struct Chart {
    typealias Curve = (title: String, latency: Report.Latency)

    /// One or two curves, each with samples.
    let curves: [Curve]
    let width: Double
    let height: Double
    /// Lines below the chart, for an image that leaves its page.
    var captions: [String] = []

    private static let shares = [
        (log10(2.0), "50"), (1, "90"), (2, "99"), (3, "99.9"), (4, "99.99"),
    ]
    private static let limitNs = Promise.pushMs * 1e6
    private static let lineHeight = 22.0
    /// A page overrides these colours by their classes.
    private static let strokes = [
        ##"class="first" stroke="#151a21" stroke-width="3""##,
        ##"class="second" stroke="#5636b8" stroke-width="2" stroke-dasharray="2 5""##,
    ]
    private static let rule = ##"class="rule" stroke="#dfe4ea""##
    private static let limit =
        ##"class="limit" stroke="#8a4300" stroke-width="1.5" stroke-dasharray="8 6""##

    var svg: String {
        let whole = height + Self.lineHeight * Double(captions.count)
        var parts = grid
        parts.append(path("M\(left) \(y(Self.limitNs))H\(right)", Self.limit))
        for (place, curve) in curves.enumerated() {
            let p99 = Cells.milliseconds(curve.latency["p99"] ?? 0)
            parts.append(path(points(curve.latency), Self.strokes[place]))
            parts.append(legend(place, "\(curve.title): 99 % within \(p99)", Self.strokes[place]))
        }
        let limit = Cells.span(Self.limitNs)
        parts.append(text(limit, left + 8, y(Self.limitNs) - 5))
        parts.append(legend(curves.count, "\(limit): promised for 99 % of pushes", Self.limit))
        for (place, caption) in captions.enumerated() {
            parts.append(text(caption, 16, height + 8 + Self.lineHeight * Double(place)))
        }
        return """
            <svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 \(width) \(whole)" width="\(width)" \
            height="\(whole)" role="img" font-family="system-ui,sans-serif" font-size="14" fill="#59626f">\
            <title>Latency by percentile</title><rect width="100%" height="100%" fill="#fff"/>
            \(parts.joined(separator: "\n"))</svg>
            """
    }

    /// The image as the target of a link (RFC 2397).
    var dataURL: String {
        let escaped = svg.utf8.map { byte in
            let isPlain = (0x28...0x3A).contains(byte) || (0x61...0x7A).contains(byte | 0x20)
            return isPlain
                ? String(Unicode.Scalar(byte))
                : "%" + String(0x100 + Int(byte), radix: 16).dropFirst()
        }
        return "data:image/svg+xml," + escaped.joined()
    }

    // MARK: Scales

    private var left: Double { 72 }
    private var right: Double { width - 32 }
    private var top: Double { 32 + Self.lineHeight * Double(curves.count + 1) }
    private var bottom: Double { height - 58 }

    /// The powers of ten, in nanoseconds, that enclose the curves and the promise.
    private var powers: ClosedRange<Double> {
        let least = curves.reduce(Self.limitNs) { min($0, Double($1.latency.minimum)) }
        let most = curves.reduce(Self.limitNs) { max($0, Double($1.latency.maximum)) }
        return log10(max(least, 10_000)).rounded(.down)...log10(most).rounded(.up)
    }

    /// A curve ends where its samples do: a hundred of them say nothing about the 99.9th.
    private func nines(_ latency: Report.Latency) -> Double {
        min(log10(Double(max(latency.count, 2))), 4)
    }

    private var ninesMax: Double { curves.reduce(2) { max($0, nines($1.latency)) } }

    private func x(_ nines: Double) -> Double {
        Self.rounded(left + (right - left) * nines / ninesMax)
    }

    private func y(_ ns: Double) -> Double {
        let share = max(log10(ns) - powers.lowerBound, 0) / (powers.upperBound - powers.lowerBound)
        return Self.rounded(bottom - (bottom - top) * share)
    }

    private static func rounded(_ value: Double) -> Double { (value * 10).rounded() / 10 }

    // MARK: Shapes

    private var grid: [String] {
        var parts: [String] = []
        for power in stride(from: powers.lowerBound, through: powers.upperBound, by: 1) {
            let ns = pow(10, power)
            let name = ns < 1e6 ? "\(ns / 1e6) ms" : Cells.span(ns)
            parts.append(path("M\(left) \(y(ns))H\(right)", Self.rule))
            parts.append(text(name, left - 8, y(ns) + 5, anchor: "end"))
        }
        for (nines, name) in Self.shares where nines <= ninesMax {
            parts.append(path("M\(x(nines)) \(top)V\(bottom)", Self.rule))
            parts.append(text(name + " %", x(nines), bottom + 20, anchor: "middle"))
        }
        return parts + [
            text(
                "share that was at least this fast", (left + right) / 2, bottom + 44,
                anchor: "middle")
        ]
    }

    private func points(_ latency: Report.Latency) -> String {
        var points: [String] = []
        var bucket = 0
        var seen = latency.buckets[0].count
        for place in 0...200 {
            let step = nines(latency) * Double(place) / 200
            let rank = (1 - pow(10, -step)) * Double(latency.count)
            while Double(seen) < rank + 0.5, bucket + 1 < latency.buckets.count {
                bucket += 1
                seen += latency.buckets[bucket].count
            }
            points.append("\(x(step)) \(y(Double(latency.buckets[bucket].value)))")
        }
        return "M" + points.joined(separator: "L")
    }

    private func legend(_ row: Int, _ words: String, _ stroke: String) -> String {
        let y = 26 + Self.lineHeight * Double(row)
        return path("M16 \(y - 5)h26", stroke) + text(words, 52, y)
    }

    private func path(_ steps: String, _ stroke: String) -> String {
        #"<path \#(stroke) fill="none" stroke-linecap="round" stroke-linejoin="round" d="\#(steps)"/>"#
    }

    private func text(_ words: String, _ x: Double, _ y: Double, anchor: String = "start") -> String
    {
        #"<text x="\#(x)" y="\#(y)" text-anchor="\#(anchor)">\#(Page.escaped(words))</text>"#
    }
}
