/// What `/metrics` shows of the hooks that this node sends.
public struct HookMetrics: Sendable {
    public var count = 0
    public var pendingCount = 0
    public var stopped = 0
    public var deliveries: UInt64 = 0
    public var failures: UInt64 = 0
    public var gaps: UInt64 = 0
    public var drops: UInt64 = 0

    public init() {}

    /// Adds the metrics of a `NoticeQueue`.
    public mutating func add(_ notices: HookMetrics) {
        pendingCount += notices.pendingCount
        deliveries += notices.deliveries
        failures += notices.failures
        drops += notices.drops
    }
}
