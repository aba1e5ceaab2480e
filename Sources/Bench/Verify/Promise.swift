/// One performance promise: the figure that decides PASS or FAIL, and our own stricter aim.
struct Promise: Sendable {
    enum Unit: Sendable { case bytes, ms }

    let name: String
    let says: String
    /// The most that passes, in `unit`. If it is nil, only the workload must be complete.
    let promised: Double?
    /// Shown beside the promise, and never judged.
    let ours: Double
    let unit: Unit

    /// The number of records in the canonical workload. The memory and disk promises refer to it.
    static let records = 100_000

    static let table: [Promise] = [
        Promise(
            name: "memory", says: "resident memory with all records",
            promised: 350e6, ours: 60e6, unit: .bytes),
        Promise(
            name: "disk", says: "files after a snapshot and a stop", promised: 30e6,
            ours: 12e6, unit: .bytes),
        Promise(
            name: "restart", says: "from start to ready, median of three", promised: 1000,
            ours: 400, unit: .ms),
        Promise(
            name: "get", says: "GET p99 at 500 requests/s", promised: 20, ours: 1,
            unit: .ms),
        Promise(
            name: "push-one", says: "push p99, 1 listener, 300 inserts/s", promised: 5, ours: 1,
            unit: .ms),
        Promise(
            name: "push", says: "push p99, 5,000 listeners, 300 inserts/s",
            promised: 5, ours: 1, unit: .ms),
        Promise(
            name: "broadcast", says: "one write reaches all 5,000 listeners",
            promised: nil, ours: 200, unit: .ms),
    ]
}

/// The measured result for each promise.
struct Verdicts {
    struct Line {
        let promise: Promise
        /// nil when it could not be measured; then `remark` says why.
        let measured: Double?
        let remark: String

        /// False if part of the workload was lost or skipped. The promise then counts as not kept.
        let isWhole: Bool
    }

    var conditions: [String] = []
    var lines: [Line] = []

    /// False in a smoke run: its workload is too small for the figures to mean anything.
    var judgesFigures = true

    var hold: Bool { !lines.isEmpty && lines.allSatisfy(holds) }

    func holds(_ line: Line) -> Bool {
        guard let measured = line.measured, line.isWhole else { return false }
        guard judgesFigures, let promised = line.promise.promised else { return true }
        return measured <= promised
    }

    // MARK: Printing

    var table: String {
        var text = conditions.joined(separator: ", ") + "\n\n"
        text += Cells.left("target", 53) + Cells.right("promised", 10) + Cells.right("our aim", 10)
        text += Cells.right("measured", 12) + "\n"
        for line in lines {
            let promise = line.promise
            text += Cells.left(Cells.left(promise.name, 11) + promise.says, 53)
            text += Cells.right(promise.promised.map { Self.value($0, promise.unit) } ?? "-", 10)
            text += Cells.right(Self.value(promise.ours, promise.unit), 10)
            text += Cells.right(line.measured.map { Self.value($0, promise.unit) } ?? "-", 12)
            text += holds(line) ? "  PASS" : "  FAIL"
            text += line.remark.isEmpty ? "\n" : "  \(line.remark)\n"
        }
        let failed = lines.count { !holds($0) }
        return text + "\n\(lines.count - failed) passed, \(failed) failed\n"
    }

    private static func value(_ value: Double, _ unit: Promise.Unit) -> String {
        switch unit {
        case .bytes: Cells.decimals(value / 1e6, value < 100e6 ? 1 : 0) + " MB"
        case .ms: Cells.decimals(value, value < 10 ? 2 : 0) + " ms"
        }
    }

    var json: JSONValue {
        let lines = lines.map { line in
            JSONValue.object([
                ("target", .string(line.promise.name)), ("says", .string(line.promise.says)),
                ("unit", .string(line.promise.unit == .ms ? "ms" : "bytes")),
                ("promised", line.promise.promised.map { .number($0) } ?? .null),
                ("ours", .number(line.promise.ours)),
                ("measured", line.measured.map { .number($0) } ?? .null),
                ("holds", .bool(holds(line))), ("remark", .string(line.remark)),
            ])
        }
        return .object([
            ("tool", .string("needletail-bench")), ("format", .number(1)),
            ("command", .string("verify")),
            ("conditions", .array(conditions.map { .string($0) })), ("lines", .array(lines)),
            ("holds", .bool(hold)),
        ])
    }
}
