import Foundation
import Monitoring

/// The page is written by hand, except for the table of the metrics that features declare.
enum MetricsPage {
    static let path = "docs/reference/operations.md"
    private static let tableHead = "| metric | labels | meaning |\n|---|---|---|\n"

    static func markdown(with metrics: [DeclaredMetric]) -> String {
        let top = URL(fileURLWithPath: #filePath + "/../../../..").standardized
        guard let page = try? String(contentsOf: top.appendingPathComponent(path), encoding: .utf8),
            let head = page.range(of: tableHead),
            let end = page.range(of: "\n#", range: head.upperBound..<page.endIndex)
        else { fatalError("\(path) has lost its table of the metrics of features") }
        return page.replacingCharacters(
            in: head.upperBound..<end.lowerBound, with: metrics.map(row).joined())
    }

    private static func row(for metric: DeclaredMetric) -> String {
        let labels = if case .shards = metric.source { "`shard`" } else { "none" }
        let help = metric.help.replacingOccurrences(of: "|", with: "\\|")
        return "| `\(metric.sampleName)` | \(labels) | \(help) |\n"
    }
}
