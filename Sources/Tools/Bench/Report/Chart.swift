import Glibc

/// Latency by percentile, as an SVG image that needs no style sheet. Each step to the right is
/// another nine, and each step up is ten times as long.
struct Chart {
    typealias Curve = (title: String, latency: Report.Latency)

    /// A promise, drawn as a horizontal line.
    struct Limit {
        let ns: Double
        let text: String

        static func forPush(over network: Network?) -> Limit {
            let promisedNs = Promise.pushMs * 1e6
            guard let network else { return Limit(promisedNs: promisedNs, for: "pushes") }
            return Limit(
                ns: network.roundTripNs + network.toleranceNs + promisedNs,
                text:
                    "\(TextFormat.duration(ns: promisedNs)) above the network: promised for pushes")
        }
    }

    var title: String?
    /// Each has samples.
    let curves: [Curve]
    let limit: Limit?
    /// Lines below the chart, for an image that leaves its page.
    let captions: [String]

    private static let captionColumns = 120
    /// Yellow, orange and red have a meaning of their own. Further curves repeat these with dashes.
    fileprivate static let colors = [
        (light: "#151a21", dark: "#e8ecf1"), (light: "#5636b8", dark: "#bfaeff"),
        (light: "#08775f", dark: "#7fd6bd"), (light: "#a8258a", dark: "#f59ad9"),
        (light: "#1565bd", dark: "#86bdff"), (light: "#59626f", dark: "#9da7b4"),
    ]

    /// The rules with which a dark page overrides the curves' colours.
    static var darkStyle: String {
        colors.enumerated().map { ".curve\($0){color:\($1.dark)}" }.joined()
    }

    func svg(width: Double, plotHeight: Double) -> String {
        Drawing(chart: self, width: width, plotHeight: plotHeight, captions: []).svg
    }

    /// The image with its captions, as the target of a link (RFC 2397).
    var dataURL: String {
        let captions = captions.flatMap { TextFormat.wrapped($0, columns: Self.captionColumns) }
        let svg = Drawing(chart: self, width: 960, plotHeight: 340, captions: captions).svg
        let escaped = svg.utf8.map { byte in
            let isPlain = (0x28...0x3A).contains(byte) || (0x61...0x7A).contains(byte | 0x20)
            return isPlain
                ? String(Unicode.Scalar(byte))
                : "%" + String(0x100 + Int(byte), radix: 16).dropFirst()
        }
        return "data:image/svg+xml," + escaped.joined()
    }
}

extension Chart.Limit {
    /// `subject` is what the promise is about, in the plural.
    init(promisedNs: Double, for subject: String) {
        self.init(
            ns: promisedNs,
            text: "\(TextFormat.duration(ns: promisedNs)): promised for 99 % of \(subject)")
    }
}

/// A chart at one size.
private struct Drawing {
    let chart: Chart
    let width: Double
    let plotHeight: Double
    let captions: [String]

    private static let shares = [
        (log10(2.0), "50"), (1, "90"), (2, "99"), (3, "99.9"), (4, "99.99"),
    ]
    private static let lineHeight = 22.0
    private static let labelHeight = 16.0
    /// A page overrides these colours by their classes.
    private static let rule = ##"class="rule" stroke="#dfe4ea""##
    private static let limit =
        ##"class="limit" stroke="#8a4300" stroke-width="1.5" stroke-dasharray="8 6""##
    private static let halo =
        ##"class="halo" stroke="#fff" stroke-width="4" paint-order="stroke" stroke-linejoin="round""##

    var svg: String {
        let height = bottom + 58 + Self.lineHeight * Double(captions.count)
        var parts = grid
        if let title = chart.title {
            let attributes = ##"class="title" fill="#151a21" font-size="18" font-weight="650""##
            parts.append(textElement(title, x: 16, y: 32, attributes: attributes))
        }
        if let limit = chart.limit {
            parts.append(
                pathElement(
                    "M\(left) \(yCoordinate(forNs: limit.ns))H\(right)", attributes: Self.limit))
            parts.append(legendEntry(row: chart.curves.count, limit.text, attributes: Self.limit))
        }
        for (index, curve) in chart.curves.enumerated() {
            let label = "\(curve.title): 99 % within \(TextFormat.milliseconds(p99(curve)))"
            parts.append(
                pathElement(
                    pathData(for: curve.latency), attributes: strokeAttributes(forCurve: index)))
            parts.append(
                legendEntry(row: index, label, attributes: strokeAttributes(forCurve: index)))
        }
        parts += labels
        for (row, caption) in captions.enumerated() {
            parts.append(
                textElement(caption, x: 16, y: bottom + 68 + Self.lineHeight * Double(row)))
        }
        return """
            <svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 \(width) \(height)" width="\(width)" \
            height="\(height)" role="img" font-family="system-ui,sans-serif" font-size="14" fill="#59626f">\
            <title>Latency by percentile</title><rect width="100%" height="100%" fill="#fff"/>
            \(parts.joined(separator: "\n"))</svg>
            """
    }

    // MARK: Scales

    private var left: Double { 72 }
    private var right: Double { width - 32 }
    private var legendTop: Double { chart.title == nil ? 26 : 60 }
    private var top: Double {
        let rows = chart.curves.count + (chart.limit == nil ? 0 : 1)
        return legendTop + 10 + Self.lineHeight * Double(rows)
    }
    private var bottom: Double { top + plotHeight }

    /// The powers of ten, in nanoseconds, that enclose the curves and the promise.
    private var powers: ClosedRange<Double> {
        let ends = chart.curves.flatMap {
            [Double($0.latency.minimum), Double($0.latency.maximum)]
        }
        let values = ends + (chart.limit.map { [$0.ns] } ?? [])
        let lowest = log10(max(values.min() ?? 0, 10_000)).rounded(.down)
        return lowest...max(log10(max(values.max() ?? 0, 1)).rounded(.up), lowest + 1)
    }

    private func p99(_ curve: Chart.Curve) -> UInt64 { curve.latency["p99"] ?? 0 }

    /// A curve ends where its samples do: a hundred of them say nothing about the 99.9th.
    private func ninesCovered(by latency: Report.Latency) -> Double {
        min(log10(Double(max(latency.count, 2))), 4)
    }

    private var ninesMax: Double {
        chart.curves.reduce(2) { max($0, ninesCovered(by: $1.latency)) }
    }

    private func xCoordinate(forNines nines: Double) -> Double {
        Self.rounded(left + (right - left) * nines / ninesMax)
    }

    private func yCoordinate(forNs ns: Double) -> Double {
        let powers = powers
        let share = max(log10(ns) - powers.lowerBound, 0) / (powers.upperBound - powers.lowerBound)
        return Self.rounded(bottom - plotHeight * share)
    }

    private static func rounded(_ value: Double) -> Double { (value * 10).rounded() / 10 }

    // MARK: Shapes

    private var grid: [String] {
        let centered = #"text-anchor="middle""#
        var parts: [String] = []
        for power in stride(from: powers.lowerBound, through: powers.upperBound, by: 1) {
            let ns = pow(10, power)
            let name = ns < 1e6 ? "\(ns / 1e6) ms" : TextFormat.duration(ns: ns)
            parts.append(
                pathElement("M\(left) \(yCoordinate(forNs: ns))H\(right)", attributes: Self.rule))
            parts.append(
                textElement(
                    name, x: left - 8, y: yCoordinate(forNs: ns) + 5,
                    attributes: #"text-anchor="end""#))
        }
        for (nines, name) in Self.shares where nines <= ninesMax {
            parts.append(
                pathElement(
                    "M\(xCoordinate(forNines: nines)) \(top)V\(bottom)", attributes: Self.rule))
            parts.append(
                textElement(
                    name + " %", x: xCoordinate(forNines: nines), y: bottom + 20,
                    attributes: centered))
        }
        let axis = "share that was at least this fast"
        return parts + [
            textElement(axis, x: (left + right) / 2, y: bottom + 44, attributes: centered)
        ]
    }

    /// A dot and the title at each curve's p99, so that the colour is not the only cue. The lowest
    /// title is below its curve. The others are above, and move up where curves lie close together.
    private var labels: [String] {
        var parts: [String] = []
        var freeY = bottom
        for (index, curve) in chart.curves.enumerated().sorted(by: { p99($0.1) < p99($1.1) }) {
            let dotX = xCoordinate(forNines: min(ninesCovered(by: curve.latency), 2))
            let dotY = yCoordinate(forNs: Double(p99(curve)))
            let isBelow = parts.isEmpty && dotY + Self.lineHeight < bottom
            let labelY = isBelow ? dotY + Self.lineHeight : min(dotY - 9, freeY)
            freeY = labelY - Self.labelHeight
            let attributes = #"\#(Self.halo) text-anchor="end" font-weight="650""#
            parts.append(
                #"<g \#(colorAttributes(forCurve: index)) fill="currentColor"><circle cx="\#(dotX)" cy="\#(dotY)" r="4.5"/>"#
                    + textElement(curve.title, x: dotX - 6, y: labelY, attributes: attributes)
                    + "</g>")
        }
        return parts
    }

    private func colorAttributes(forCurve index: Int) -> String {
        let number = index % Chart.colors.count
        return #"class="curve\#(number)" color="\#(Chart.colors[number].light)""#
    }

    private func strokeAttributes(forCurve index: Int) -> String {
        let dashes = index < Chart.colors.count ? "" : #" stroke-dasharray="2 6""#
        return colorAttributes(forCurve: index) + #" stroke="currentColor" stroke-width="2.5""#
            + dashes
    }

    private func pathData(for latency: Report.Latency) -> String {
        let points = (0...200).map { step in
            let nines = ninesCovered(by: latency) * Double(step) / 200
            let share = 1 - pow(10, -nines) + 0.5 / Double(latency.count)
            return
                "\(xCoordinate(forNines: nines)) \(yCoordinate(forNs: latency.percentile(share)))"
        }
        return "M" + points.joined(separator: "L")
    }

    private func legendEntry(row: Int, _ label: String, attributes: String) -> String {
        let y = legendTop + Self.lineHeight * Double(row)
        return pathElement("M16 \(y - 5)h26", attributes: attributes)
            + textElement(label, x: 52, y: y)
    }

    private func pathElement(_ steps: String, attributes: String) -> String {
        #"<path \#(attributes) fill="none" stroke-linecap="round" stroke-linejoin="round" d="\#(steps)"/>"#
    }

    private func textElement(_ label: String, x: Double, y: Double, attributes: String = "")
        -> String
    {
        #"<text x="\#(x)" y="\#(y)" \#(attributes)>\#(Page.escaped(label))</text>"#
    }
}
