import Testing

@testable import Bench

@Suite("A comparison of machines") struct ComparisonTests {
    private func result(_ label: String, ms: Double, bottlenecks: [Bottleneck] = []) -> SavedResult
    {
        let line = Verdicts.Line.push(histogram { _ in ms }, bottlenecks: bottlenecks)
        let json = Verdicts(command: .measure, label: label, lines: [line]).json
        return SavedResult(json, fileName: "file")
    }

    private func result(json: String) throws -> SavedResult {
        SavedResult(try #require(JSONValue.parse(Array(json.utf8))), fileName: "file")
    }

    @Test func `three results of measure make one table and one chart`() {
        let comparison = Comparison([result("a", ms: 90), result("b", ms: 0.5), result("", ms: 2)])
        #expect(
            comparison.conclusion
                == "b is the fastest: 99 % of its pushes arrive within 0.50 ms. a needs 90 ms.")
        let rows = comparison.text.split(separator: "\n").map {
            $0.split(separator: " ").joined(separator: " ")
        }
        #expect(rows.contains("a b file") && rows.contains("push p99 FAIL 90 ms 0.50 ms 2.00 ms"))
        #expect(rows.contains("push p50 90 ms 0.50 ms 2.00 ms"))
        let page = Page(comparison).text
        #expect(page.split(separator: "<figure>").count == 2)
        for name in ["a", "b", "file"] { #expect(page.contains(">\(name): 99 % within")) }
    }

    @Test func `neither noise nor a limited generator decides which is faster`() {
        let limited = result("c", ms: 900, bottlenecks: [.lateness(ns: 800e6)])
        let comparison = Comparison([result("a", ms: 1), result("a", ms: 1.1), limited])
        #expect(comparison.conclusion.hasPrefix("a 1 and a 2 are about equally fast"))
        #expect(comparison.conclusion.hasSuffix("c can't be ranked."))
        #expect(comparison.text.contains("NO VERDICT: the load generator was the limit"))
    }

    private func requests(_ label: String, ms: Double, load: String = "get", failed: UInt64 = 0)
        -> SavedResult
    {
        var report = Report(command: "get", target: "h:1", label: label)
        report.add(Report.Latency("latency", histogram { _ in ms }))
        report.add("requests", failed, note: "")
        report.load = load
        return SavedResult(report.json, fileName: "")
    }

    @Test func `a run wins neither by a lighter load nor by failing fast`() {
        let lighter = Comparison([requests("a", ms: 1, load: "less"), requests("b", ms: 5)])
        #expect(lighter.conclusion.hasPrefix("These runs had different loads"))
        let failing = Comparison([requests("a", ms: 1, failed: 9), requests("b", ms: 5)])
        #expect(failing.conclusion == "The metrics of 2 runs. a can't be ranked.")
        #expect(Page(failing).text.contains("9 requests failed."))
    }

    @Test(arguments: [
        "[[1e300,1]]", "[[-1,5]]", "[[0,1]]", "[[9e12,9e12],[1,0.5]]", "[[9e12,9e12]]",
    ])
    func `a forged file neither crashes the comparison nor gets into its page`(_ buckets: String)
        throws
    {
        let forged = try result(
            json: #"{"label":"<script>\u001b","cause":"<script>","lines":[{"target":"push","#
                + #""measured":1e999,"latencies_ns":{"x":{"buckets":\#(buckets)}}}]}"#)
        let comparison = Comparison([forged, forged])
        #expect(!Page(comparison).text.contains("<script") && !comparison.text.contains("\u{1B}"))
    }
}
