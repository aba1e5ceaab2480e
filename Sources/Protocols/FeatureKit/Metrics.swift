public import Monitoring

/// A metric that only grows. Any thread may use it.
public struct Counter: Sendable {
    fileprivate let metric: DeclaredMetric

    /// Counts this many more. A negative number counts as none.
    public func add(_ count: Int = 1) { metric.add(max(count, 0)) }
}

/// A metric that goes up and down. Any thread may use it.
public struct Gauge: Sendable {
    fileprivate let metric: DeclaredMetric

    /// Raises the value, or lowers it by a negative number.
    public func add(_ count: Int = 1) { metric.add(count) }

    /// Replaces the value.
    public func set(_ value: Int) { metric.set(value) }
}

extension Declarations {
    /// Declares a counter of this node. In the text for Prometheus, `/metrics` adds `_total` to
    /// its name. No name may begin with `needletail_`, so that none clashes with the node's own.
    public mutating func counter(_ name: String, help: String) -> Counter {
        let metric = DeclaredMetric(name, .counter, of: .node, help: help)
        metrics.append(metric)
        return Counter(metric: metric)
    }

    /// Declares a gauge of this node, which begins at 0.
    public mutating func gauge(_ name: String, help: String) -> Gauge {
        let metric = DeclaredMetric(name, .gauge, of: .node, help: help)
        metrics.append(metric)
        return Gauge(metric: metric)
    }

    /// Declares metrics that have a value for each shard, or that are computed.
    @_spi(Runtime)
    public mutating func publish(_ declared: DeclaredMetric...) {
        metrics += declared
        runtimeMetricNames.formUnion(declared.map(\.name))
    }

    /// One bad line would make Prometheus refuse the whole page.
    func findMistakeInMetrics() -> String? {
        var names = Set<String>()
        for metric in metrics {
            let name = metric.name
            let isWord = name.allSatisfy { "abcdefghijklmnopqrstuvwxyz0123456789_".contains($0) }
            guard isWord, name.first?.isLetter == true, !name.hasSuffix("_total") else {
                return
                    "metric \"\(name)\": use a-z, 0-9 and _, begin with a letter, and leave out _total"
            }
            guard !name.hasPrefix("needletail_") || runtimeMetricNames.contains(name) else {
                return "metric \(name): needletail_ is for the node's own; use your feature's name"
            }
            guard names.insert(name).inserted else {
                return "metric \(name): is declared twice; choose another name"
            }
            guard !metric.help.contains(where: { $0.isNewline || $0 == "\\" }) else {
                return "metric \(name): its help must be one line without a backslash"
            }
        }
        return nil
    }
}
