import Synchronization

/// A metric that a feature keeps itself. Any thread may change it.
public final class DeclaredMetric: Sendable {
    public enum Kind: String, Sendable { case counter, gauge }

    public enum Source: Sendable {
        /// One number for the node.
        case node
        /// A number for each shard, with the label `shard`.
        case shards
        /// Is called for each scrape. nil leaves the metric out.
        case computed(@Sendable () -> Double?)
    }

    /// Without `_total`, which is added to a counter's samples.
    package let name: String
    package let kind: Kind
    package let help: String
    package let source: Source
    private let total = Atomic(0)
    private let byShard = Mutex<[Int: Int]>([:])

    public init(_ name: String, _ kind: Kind, of source: Source, help: String) {
        self.name = name
        self.kind = kind
        self.source = source
        self.help = help
    }

    package var sampleName: String { kind == .counter ? name + "_total" : name }

    package func add(_ count: Int) { total.wrappingAdd(count, ordering: .relaxed) }

    package func set(_ value: Int) { total.store(value, ordering: .relaxed) }

    /// Changes a metric of `.shards`. This takes a lock, so it is not for each request.
    public func add(_ count: Int, onShard index: Int) {
        byShard.withLock { $0[index, default: 0] &+= count }
    }

    /// Its lines in the text for Prometheus.
    package func samples(shardCount: Int) -> [String] {
        switch source {
        case .node: return ["\(sampleName) \(total.load(ordering: .relaxed))"]
        case .computed(let read): return read().map { ["\(sampleName) \($0)"] } ?? []
        case .shards:
            let values = byShard.withLock { $0 }
            return (0..<shardCount).map { "\(sampleName){shard=\"\($0)\"} \(values[$0] ?? 0)" }
        }
    }
}
