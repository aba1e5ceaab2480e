/// How late a living member's heartbeats and appends may be. They queue behind large messages,
/// in the engines and on the network.
public struct QueueDelay: Sendable {
    /// A link of 100 Mbit/s, on which each message goes to two other nodes.
    private static let bytesPerMs = 6250
    /// A node does not see a message until it has arrived, so it judges by the earlier ones.
    private static let periodMs: Int64 = 5000

    private var period: Int64 = 0
    /// The largest message in `period`, and in the period before it.
    private var largestBytes = 0
    private var formerBytes = 0

    public init() {}

    /// Records a message that this node has sent or received.
    public mutating func recordMessage(bytes: Int, at now: Int64) {
        let current = now / Self.periodMs
        if current > period {
            formerBytes = current == period + 1 ? largestBytes : 0
            largestBytes = 0
            period = current
        }
        largestBytes = max(largestBytes, bytes)
    }

    public func delayMs(at now: Int64) -> Int64 {
        var recent = self
        recent.recordMessage(bytes: 0, at: now)
        return Int64(max(recent.largestBytes, recent.formerBytes) / Self.bytesPerMs)
    }
}
