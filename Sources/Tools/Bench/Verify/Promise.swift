/// One performance promise: the figure that decides PASS or FAIL, and our own stricter aim.
struct Promise: Sendable {
    enum Unit: String, Sendable { case bytes, ms, percent }

    let name: String
    /// `{listeners}` stands for their number.
    var words: String
    /// The most that passes, in `unit`; of a percentage, the least. If it is nil, only the
    /// workload must be complete.
    let promised: Double?
    /// Shown beside the promise, and never judged.
    let ours: Double
    let unit: Unit
    var listeners = 0

    var title: String { name == "get" ? "GET" : name }

    var says: String {
        words.split(separator: " ")
            .map { $0 == "{listeners}" ? Cells.value(Double(listeners), .count) : String($0) }
            .joined(separator: " ")
    }

    /// The number of records in the canonical workload. The memory and disk promises refer to it.
    static let records = 100_000
    /// Bytes of a value of some fifty words.
    static let valueBytes = 348
    static let readsPerSecond = 500.0
    static let writesPerSecond = 300.0
    static let pushMs = 5.0
    static let stormListeners = 15_000
    /// The node's own memory for a listener with TLS and HTTP/2 on a socket of its own.
    /// Nine tenths of it are OpenSSL's and nghttp2's.
    static let browserBytesMax = 26_500.0

    static let memory = Promise(
        name: "memory", words: "resident memory with all records", promised: 350e6, ours: 60e6,
        unit: .bytes)
    static let get = Promise(
        name: "get", words: "GET p99 at 500 requests/s", promised: 20, ours: 1, unit: .ms)
    static let push = Promise(
        name: "push", words: "push p99, {listeners} listeners, 300 inserts/s", promised: pushMs,
        ours: 1, unit: .ms, listeners: 5_000)

    static let table: [Promise] = [
        memory,
        Promise(
            name: "disk", words: "files after a snapshot and a stop", promised: 30e6,
            ours: 12e6, unit: .bytes),
        Promise(
            name: "restart", words: "from start to ready, median of three", promised: 1000,
            ours: 400, unit: .ms),
        get,
        Promise(
            name: "push-one", words: "push p99, 1 listener, 300 inserts/s", promised: 5, ours: 1,
            unit: .ms),
        push,
        Promise(
            name: "broadcast", words: "one write reaches all {listeners} listeners",
            promised: nil, ours: 200, unit: .ms, listeners: 5_000),
        Promise(
            name: "busy", words: "a busy topic reaches {listeners} listeners", promised: 100,
            ours: 100, unit: .percent, listeners: 1_000),
        Promise(
            name: "drops", words: "log entries that arrive despite outages", promised: 100,
            ours: 100, unit: .percent, listeners: 1_000),
        Promise(
            name: "drops-key", words: "listeners that end at the true state", promised: 100,
            ours: 100, unit: .percent, listeners: 1_000),
        Promise(
            name: "storm", words: "{listeners} listeners live again after /ready", promised: 5000,
            ours: 2000, unit: .ms, listeners: stormListeners),
        Promise(
            name: "browsers", words: "push p99, {listeners} with TLS and HTTP/2", promised: 5,
            ours: 1, unit: .ms, listeners: 5_000),
    ]
}

/// The measured result for each promise.
struct Verdicts {
    struct Line {
        let promise: Promise
        /// nil when it could not be measured; then `remark` says why.
        let measured: Double?
        var remark: String

        /// False if part of the workload was lost or skipped. The promise then counts as not kept.
        let isWhole: Bool
        /// The machine allowed fewer listeners than the promise names, so the line can't pass.
        var isPartial = false
        /// The latencies behind the figure, for charts.
        var latencies: [Report.Latency] = []
        /// A disturbed generator makes a figure worse. These explain that, and don't change the verdict.
        var cautions: [String] = []

        var remarkWithNote: String {
            ([remark] + cautions.prefix(1).map { "note: \($0)" }).filter { !$0.isEmpty }.joined(
                separator: "; ")
        }
    }

    var command = Settings.Command.verify
    var version: String?
    var memoryBytes: Double?
    var conditions: [String] = []
    var lines: [Line] = []

    /// False in a smoke run: its workload is too small for the figures to mean anything.
    var judgesFigures = true

    var hold: Bool { !lines.isEmpty && lines.allSatisfy(holds) }

    func holds(_ line: Line) -> Bool {
        guard let measured = line.measured, line.isWhole else { return false }
        guard let promised = promised(line) else { return true }
        return line.promise.unit == .percent ? measured >= promised : measured <= promised
    }

    func promised(_ line: Line) -> Double? { judgesFigures ? line.promise.promised : nil }

    func word(_ line: Line) -> String {
        !holds(line) ? "FAIL" : !judgesFigures ? "ran" : line.isPartial ? "PART" : "PASS"
    }

    func count(_ word: String) -> Int { lines.count { self.word($0) == word } }

    func line(_ promise: Promise) -> Line? { lines.first { $0.promise.name == promise.name } }

    // MARK: Printing

    var table: String {
        var text = conditions.joined(separator: ", ") + "\n\n"
        text += Cells.left("target", 53) + Cells.right("promised", 10) + Cells.right("our aim", 10)
        text += Cells.right("measured", 12) + "\n"
        for line in lines {
            let promise = line.promise
            text += Cells.left(Cells.left(promise.name, 11) + promise.says, 53)
            text += Cells.right(promised(line).map { Self.value($0, promise.unit) } ?? "-", 10)
            text += Cells.right(judgesFigures ? Self.value(promise.ours, promise.unit) : "-", 10)
            text += Cells.right(line.measured.map { Self.value($0, promise.unit) } ?? "-", 12)
            text += "  " + word(line)
            text += line.remarkWithNote.isEmpty ? "\n" : "  \(line.remarkWithNote)\n"
        }
        guard judgesFigures else { return text }
        text += "\n\(count("PASS")) passed, \(count("FAIL")) failed"
        return text + (count("PART") > 0 ? ", \(count("PART")) measured in part\n" : "\n")
    }

    static func value(_ value: Double, _ unit: Promise.Unit) -> String {
        switch unit {
        case .bytes: Cells.decimals(value / 1e6, value < 100e6 ? 1 : 0) + " MB"
        case .ms: Cells.decimals(value, value < 10 ? 2 : 0) + " ms"
        case .percent: Cells.share(value)
        }
    }

    var json: JSONValue {
        let lines = lines.map { line in
            JSONValue.object([
                ("target", .string(line.promise.name)), ("says", .string(line.promise.says)),
                ("unit", .string(line.promise.unit.rawValue)),
                ("promised", line.promise.promised.map { .number($0) } ?? .null),
                ("ours", .number(line.promise.ours)),
                ("measured", line.measured.map { .number($0) } ?? .null),
                ("holds", .bool(holds(line))), ("partial", .bool(line.isPartial)),
                ("remark", .string(line.remarkWithNote)),
            ])
        }
        return .object([
            ("tool", .string("needletail-bench")), ("format", .number(1)),
            ("command", .string(command.rawValue)), ("answer", .string(answer)),
            ("version", version.map { .string($0) } ?? .null),
            ("machine", .string(Host.description)),
            ("conditions", .array(conditions.map { .string($0) })), ("lines", .array(lines)),
            ("holds", .bool(hold)),
        ])
    }
}

extension Verdicts.Line {
    /// `figure` takes the promise's figure from the first of the latencies that are named.
    init(
        _ promise: Promise, _ report: Report, _ names: [String],
        _ figure: (Report.Latency) -> UInt64?, _ fault: String?
    ) {
        let ns = report.latency(names[0]).flatMap(figure)
        self.init(
            promise: promise, measured: ns.map { Double($0) / 1e6 }, remark: fault ?? "",
            isWhole: fault == nil,
            latencies: names.compactMap(report.latency), cautions: report.cautions)
    }

    init(_ promise: Promise, failure: RunError) {
        self.init(promise: promise, measured: nil, remark: failure.message, isWhole: false)
    }
}
