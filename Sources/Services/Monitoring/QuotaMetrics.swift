public import Machine

/// How the node does under its cgroup's CPU quota.
public struct QuotaMetrics: Sendable {
    /// The quota, in processors.
    let cores: String
    /// The processor time of the node and its NATS.
    let usedNs: UInt64
    let throttling: CPUQuota.Throttling

    public init(_ quota: CPUQuota, usedNs: UInt64, throttling: CPUQuota.Throttling) {
        cores = Decimals.text(UInt64(quota.thousandths), places: 3)
        self.usedNs = usedNs
        self.throttling = throttling
    }
}
