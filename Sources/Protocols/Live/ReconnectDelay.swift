/// Chooses the delay in `retry:`, so that a returning crowd needs about half of the node's
/// processor time.
///
/// Each client of a shard has a rank, from 0. It returns when the node has had the time for the
/// clients before it. So a client's delay stays right when the crowd grows, and needs no update.
package struct ReconnectDelay {
    /// Why a client will reconnect.
    package enum Cause {
        /// The node says `bye`. Another node, or this one after a restart, is available soon.
        case leaving
        /// The connection breaks, as in a crash. A stream's head gives this delay in advance.
        case broken
        /// The node has no capacity for the stream.
        case refused

        /// The delays on a small node. Our clients know where those of `broken` end.
        package var usualMs: Range<UInt64> {
            switch self {
            case .leaving: 200..<2_000
            case .broken: 1_500..<2_500
            case .refused: 1_000..<10_000
            }
        }
    }

    /// A user would take a longer pause for an outage.
    package static let delayMsMax: UInt64 = 30_000
    /// The processor time for a returning client, without and with a TLS handshake.
    private static let plainCostUs: UInt64 = 60
    private static let secureCostUs: UInt64 = 1_000
    /// We promise that 15,000 plain subscribers are back within 5 s in a quarter of a CPU.
    private static let promisedMs: UInt64 = 5_000
    private static var promisedCrowdMs: UInt64 {
        ReconnectDelay(shardCount: 1, quotaThousandths: 250, isSecure: false).neededMs(by: 15_000)
    }

    private let shardCount: UInt64
    /// The node's processor time, in thousandths of a processor.
    private let thousandths: UInt64
    private let isSecure: Bool

    /// `quotaThousandths` is nil if the node has no CPU quota.
    package init(shardCount: Int, quotaThousandths: Int?, isSecure: Bool) {
        self.shardCount = UInt64(shardCount)
        thousandths = UInt64(min(quotaThousandths ?? .max, 1_000 * shardCount))
        self.isSecure = isSecure
    }

    /// The delay for the client with this rank on its shard. `random` is any number.
    package func ms(after cause: Cause, rank: Int, random: UInt64) -> UInt64 {
        let usual = cause.usualMs
        func any(below endMs: UInt64) -> UInt64 {
            usual.lowerBound + random % (endMs - usual.lowerBound)
        }
        if isUsual(after: cause, rank: rank) { return any(below: usual.upperBound) }
        let neededMs = neededMs(by: rank)
        var delayMs = usual.lowerBound + neededMs
        if !isSecure, delayMs >= Self.promisedMs {
            // The promised crowd needs more than half, so its last clients join the earlier ones.
            guard neededMs > Self.promisedCrowdMs else { return any(below: Self.promisedMs) }
            delayMs = Self.promisedMs + neededMs - Self.promisedCrowdMs
        }
        return delayMs < Self.delayMsMax ? delayMs : any(below: Self.delayMsMax)
    }

    /// Whether the client with this rank gets the delay of a small node.
    package func isUsual(after cause: Cause, rank: Int) -> Bool {
        neededMs(by: rank) < cause.usualMs.count
    }

    /// The time in which `clients` on each shard return, if they use half of the node's time.
    private func neededMs(by clients: Int) -> UInt64 {
        let costUs = isSecure ? Self.secureCostUs : Self.plainCostUs
        return 2 * UInt64(clients) * shardCount * costUs / thousandths
    }
}
