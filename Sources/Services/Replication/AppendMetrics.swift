/// Statistics on this node's appends to the engine, for `/metrics`. One batch is in flight at a
/// time.
public struct AppendMetrics: Sendable {
    /// The last batch was not acknowledged, and is sent again.
    public private(set) var isRetrying = false
    private var sentNs: UInt64 = 0
    private var totalNs: UInt64 = 0
    private var count: UInt64 = 0

    public var averageMs: Double { Double(totalNs / max(1, count)) / 1e6 }

    mutating func recordSend(atNs nowNs: UInt64) { sentNs = nowNs }

    mutating func recordAcknowledgement(atNs nowNs: UInt64) {
        totalNs += nowNs - sentNs
        count += 1
        isRetrying = false
    }

    mutating func recordFailure() { isRetrying = true }
}
