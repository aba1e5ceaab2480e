/// Formats the report as a table for people.
extension Report {
    func text(isVerbose: Bool) -> String {
        conclusion + "\n"
            + (isVerbose ? "\n" + table : cautions.map { "caution: \($0)\n" }.joined())
    }

    var table: String {
        var text = "\(command) \(target)\(label.isEmpty ? "" : "  [\(label)]")\n"
        text += conditions.joined(separator: ", ") + "\n\n"
        if !latencies.isEmpty {
            let names = ["count", "mean"] + Latency.shares.map(\.name) + ["max"]
            text +=
                TextFormat.alignLeft("", width: 16)
                + names.map { TextFormat.alignRight($0, width: 10) }.joined() + "\n"
            for latency in latencies {
                text +=
                    TextFormat.alignLeft(latency.name, width: 16)
                    + TextFormat.alignRight(String(latency.count), width: 10)
                let times = [UInt64(latency.mean)] + latency.percentiles + [latency.maximum]
                text +=
                    times.map {
                        TextFormat.alignRight(TextFormat.compactDuration(ns: Double($0)), width: 10)
                    }.joined() + "\n"
            }
            text += "\n"
        }
        for metric in metrics {
            text += TextFormat.alignLeft(metric.name, width: 29)
            text += TextFormat.alignRight(TextFormat.value(metric.value, metric.unit), width: 14)
            text += metric.note.isEmpty ? "\n" : "  \(metric.note)\n"
        }
        for caution in cautions { text += "\ncaution: \(caution)" }
        return cautions.isEmpty ? text : text + "\n"
    }
}

/// Formats text in columns, and numbers with only their significant digits.
enum TextFormat {
    static func alignLeft(_ text: String, width: Int) -> String {
        text + String(repeating: " ", count: max(width - text.count, 1))
    }

    static func alignRight(_ text: String, width: Int) -> String {
        String(repeating: " ", count: max(width - text.count, 1)) + text
    }

    static func compactDuration(ns: Double) -> String {
        switch ns {
        case ..<10_000: decimal(ns / 1000, digits: 2) + "us"
        case ..<1_000_000: decimal(ns / 1000, digits: 0) + "us"
        case ..<10_000_000: decimal(ns / 1_000_000, digits: 2) + "ms"
        case ..<1_000_000_000: decimal(ns / 1_000_000, digits: 0) + "ms"
        default: decimal(ns / 1_000_000_000, digits: 2) + "s"
        }
    }

    static func counted(_ count: Double, _ noun: String) -> String {
        "\(withThousandsSeparators(count)) \(noun)\(count == 1 ? "" : "s")"
    }

    /// The text's lines, broken between words.
    static func wrapped(_ text: String, columns: Int) -> [String] {
        var lines: [String] = []
        for word in text.split(separator: " ") {
            if let last = lines.last, last.count + 1 + word.count <= columns {
                lines[lines.count - 1] += " " + word
            } else {
                lines.append(String(word))
            }
        }
        return lines
    }

    /// As in `a, b and c`.
    static func joinedWithAnd(_ items: [String]) -> String {
        [items.dropLast().joined(separator: ", "), items.last ?? ""].filter { !$0.isEmpty }
            .joined(separator: " and ")
    }

    static func sentence(_ text: String) -> String { text.hasSuffix(".") ? text : text + "." }

    static func milliseconds(_ ns: UInt64) -> String {
        Verdicts.formatted(Double(ns) / 1e6, unit: .ms)
    }

    /// A time as it stands in a sentence.
    static func duration(ns: Double) -> String {
        let (scale, unit) = ns < 1e6 ? (1e3, "µs") : ns < 1e9 ? (1e6, "ms") : (1e9, "s")
        let value = ns / scale
        return decimal(value, digits: value < 10 && value != value.rounded() ? 1 : 0) + " " + unit
    }

    static func value(_ value: Double, _ unit: Report.Metric.Unit) -> String {
        switch unit {
        case .count: withThousandsSeparators(value)
        case .perSecond: withThousandsSeparators(value) + "/s"
        case .percent: decimal(value, digits: 1) + "%"
        case .share: percentRoundedDown(value)
        case .ns: withThousandsSeparators(value.rounded()) + "ns"
        case .us: decimal(value, digits: 2) + "us"
        case .ms: decimal(value, digits: value < 10 ? 2 : 0) + "ms"
        case .seconds: decimal(value, digits: 1) + "s"
        case .bytes: bytes(value)
        }
    }

    /// A percentage that is rounded down, so that only all of something reads as 100 %.
    static func percentRoundedDown(_ percent: Double) -> String {
        percent == 100 ? "100 %" : decimal((percent * 100).rounded(.down) / 100, digits: 2) + " %"
    }

    static func decimal(_ value: Double, digits: Int) -> String {
        guard value.isFinite else { return "-" }
        var scale = 1.0
        for _ in 0..<digits { scale *= 10 }
        let rounded = (abs(value) * scale).rounded()
        guard rounded < 1e15 else { return String(value) }
        let whole = Int(rounded) / Int(scale)
        let sign = value < 0 && rounded > 0 ? "-" : ""
        guard digits > 0 else { return sign + String(whole) }
        let fraction = String(Int(rounded) % Int(scale))
        return sign + "\(whole)." + String(repeating: "0", count: digits - fraction.count)
            + fraction
    }

    private static func withThousandsSeparators(_ value: Double) -> String {
        let digits = Array(decimal(value, digits: value < 100 && value != value.rounded() ? 2 : 0))
        guard !digits.contains(".") else { return String(digits) }
        var text = ""
        for (index, digit) in digits.enumerated() {
            if index > 0, (digits.count - index) % 3 == 0, digits[index - 1] != "-" { text += "," }
            text.append(digit)
        }
        return text
    }

    private static func bytes(_ value: Double) -> String {
        for (name, scale) in [("GiB", 1073741824.0), ("MiB", 1048576.0), ("KiB", 1024.0)]
        where abs(value) >= scale { return decimal(value / scale, digits: 1) + name }
        return decimal(value, digits: 0) + "B"
    }
}
