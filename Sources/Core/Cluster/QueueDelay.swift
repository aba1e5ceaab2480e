/// Estimates how late a living member's heartbeats and appends may be, because they queue behind
/// large messages in NATS and on the network. The host adds `delayMs` to its timeouts, so that a
/// large value does not make a healthy member look dead.
public struct QueueDelay: Sendable {
    /// The assumed bandwidth: a link of 100 Mbit/s, on which each message goes to two other nodes.
    private static let bytesPerMs = 6250
    /// How long a message counts: for this period and the next. A node cannot see a message that is
    /// still on its way, so it estimates from the recent ones.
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
