package import Keyspace
package import ShardRuntime

/// Redis' subscribers have no rounds, so their messages wait for the link in their own output. The
/// publisher then pauses for a time. If it waited instead, a busy subscriber could block it for ever.
package struct SlowedPublishers {
    private var untilNs: [SlowedPublisher: UInt64] = [:]

    package init() {}

    /// True: the pause begins. Otherwise it grows, up to a limit.
    package mutating func pause(_ slowed: SlowedPublisher, forNs pauseNs: UInt64, at nowNs: UInt64)
        -> Bool
    {
        let endNs = (untilNs[slowed] ?? nowNs) + pauseNs
        let limitNs = nowNs + ShardSettings.publisherPauseNsMax
        return untilNs.updateValue(min(endNs, limitNs), forKey: slowed) == nil
    }

    /// When to ask again. nil: the pause has ended.
    package mutating func remainingMs(of slowed: SlowedPublisher, at nowNs: UInt64) -> UInt64? {
        if let endNs = untilNs[slowed], endNs > nowNs { return 1 + (endNs - nowNs) / 1_000_000 }
        untilNs[slowed] = nil
        return nil
    }
}

package struct SlowedPublisher: Hashable {
    /// A subscriber keeps up as long as it gets one eighth of the link.
    private static let linkShareDivisor = 8

    private let publisher: Principal
    private let topic: TopicScope

    package init(_ publisher: Principal, in topic: TopicScope) {
        self.publisher = publisher
        self.topic = topic
    }

    /// Makes the topic full for the publisher, whose `bytes` wait for the link.
    @inline(never)
    func pause(forBytes bytes: Int, on shard: inout Shard) {
        let weightedBytes = Self.linkShareDivisor * bytes
        // Without `--bandwidth`, the shard itself is the link: it sends about a byte a nanosecond.
        let pauseNs =
            shard.transport.isPaced
            ? shard.transport.pacer.bandwidth.transmitNs(bytes: weightedBytes)
            : UInt64(weightedBytes)
        guard shard[.live].slowed.pause(self, forNs: pauseNs, at: shard.turn.startNs) else {
            return
        }
        MessageShares.Change(publisher: publisher, isFull: true).announce(in: topic, on: &shard)
        resumeWhenDue(on: &shard)
    }

    private func resumeWhenDue(on shard: inout Shard) {
        if let ms = shard[.live].slowed.remainingMs(of: self, at: shard.turn.startNs) {
            return shard.after(ms: ms) { resumeWhenDue(on: &$0) }
        }
        MessageShares.Change(publisher: publisher, isFull: false).announce(in: topic, on: &shard)
    }
}
