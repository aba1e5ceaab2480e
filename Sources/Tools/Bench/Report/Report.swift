/// The results of a run, printable as a table or as JSON.
struct Report {
    /// A latency's distribution, all in nanoseconds.
    struct Latency {
        static let shares: [(name: String, share: Double)] = [
            ("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999),
        ]

        var name: String
        let count: UInt64
        let mean: Double
        let minimum: UInt64
        let maximum: UInt64
        let percentiles: [UInt64]
        /// The raw buckets, so that results of several runs can be merged without loss.
        let buckets: [(value: UInt64, count: UInt64)]

        init(_ name: String, _ histogram: Histogram) {
            self.name = name
            count = histogram.count
            mean = histogram.mean
            minimum = histogram.minimum
            maximum = histogram.maximum
            var percentiles: [UInt64] = []
            for (_, share) in Self.shares { percentiles.append(histogram.percentile(share)) }
            self.percentiles = percentiles
            buckets = histogram.occupied
        }

        subscript(_ name: String) -> UInt64? {
            Self.shares.firstIndex { $0.name == name }.map { percentiles[$0] }
        }

        /// Any percentile, as the lowest value of its bucket.
        func percentile(_ share: Double) -> Double {
            var missing = share * Double(count)
            for bucket in buckets {
                missing -= Double(bucket.count)
                if missing <= 0 { return Double(bucket.value) }
            }
            return Double(maximum)
        }
    }

    /// One number. A name with a dot belongs to a group: `server.cpu_percent`.
    struct Metric {
        enum Unit: String {
            case count = "", perSecond = "/s", bytes, percent = "%", share, ns, us, ms, seconds =
                "s"
        }

        let name: String
        let value: Double
        let unit: Unit
        /// The description that the table shows.
        let note: String
    }

    var command: String
    var target: String
    var label: String
    /// The run's parameters, such as `closed loop` and `64 connections`.
    var conditions: [String] = []
    var metrics: [Metric] = []
    var latencies: [Latency] = []
    /// Warnings about the reliability of the metrics. Empty if there are none.
    var cautions: [String] = []
    /// The work that the server refused, each with its status and reason.
    var refusals: [String] = []
    var version: String?
    /// Where the generator was the limit. Empty if it was not.
    var bottlenecks: [Bottleneck] = []
    /// How long requests waited for a connection, because the server was slow.
    var overloadWaitNs: Double?
    /// The workload in brief. Only runs with the same one can be ranked.
    var load = ""
    /// The network during the run; nil if the server is local.
    var network: Network?
    var counters: MachineCounters?

    mutating func add(
        _ name: String, _ value: Double, unit: Metric.Unit = .count, note: String
    ) {
        metrics.append(Metric(name: name, value: value, unit: unit, note: note))
    }

    mutating func add(_ name: String, _ value: UInt64, note: String) {
        add(name, Double(value), unit: .count, note: note)
    }

    mutating func add(_ latency: Latency) {
        if latency.count > 0 { latencies.append(latency) }
    }

    mutating func add(_ latency: Latency?, as name: String) {
        guard var latency else { return }
        latency.name = name
        add(latency)
    }

    /// Counts that are 0 are often left out.
    func metricOrZero(_ name: String) -> Double { metric(name) ?? 0 }

    func metric(_ name: String) -> Double? { metrics.first { $0.name == name }?.value }

    func latency(_ name: String) -> Latency? { latencies.first { $0.name == name } }

    // MARK: JSON

    var json: JSONValue {
        .object([
            ("tool", .string("needletail-bench")), ("format", .number(1)),
            ("command", .string(command)), ("target", .string(target)), ("label", .string(label)),
            ("answer", .string(conclusion)), ("conditions", .array(conditions.map { .string($0) })),
            ("load", .string(load)), ("whole", .bool(isComplete)),
            ("metrics", .object(metrics.map { ($0.name, .number($0.value)) })),
            ("latencies_ns", Self.json(latencies)),
            ("bottlenecks", .array(bottlenecks.map { .string($0.text) })),
            ("refusals", .array(refusals.map { .string($0) })),
            ("cautions", .array(cautions.map { .string($0) })),
        ])
    }

    static func json(_ latencies: [Latency]) -> JSONValue {
        .object(latencies.map { ($0.name, json($0)) })
    }

    private static func json(_ latency: Latency) -> JSONValue {
        var fields: [(String, JSONValue)] = [
            ("count", .count(latency.count)), ("mean", .number(latency.mean.rounded())),
            ("min", .count(latency.minimum)),
        ]
        for (index, share) in Latency.shares.enumerated() {
            fields.append((share.name, .count(latency.percentiles[index])))
        }
        fields.append(("max", .count(latency.maximum)))
        let buckets = latency.buckets.map { bucket in
            JSONValue.array([.count(bucket.value), .count(bucket.count)])
        }
        fields.append(("buckets", .array(buckets)))
        return .object(fields)
    }
}
