import Keyspace
import ShardRuntime

struct SlowedPublisher: Hashable {
    let publisher: Principal
    let topic: TopicScope
}

/// Redis' subscribers have no rounds, so their messages wait for the link in their own output. The
/// publisher then pauses for a time. If it waited instead, a busy subscriber could block it for ever.
enum SlowedPublishers {
    /// A subscriber keeps up as long as it gets one eighth of the link.
    private static var linkShareDivisor: Int { 8 }

    /// Makes a topic full for a publisher, whose `bytes` wait for the link.
    @inline(never)
    static func throttle(
        _ publisher: Principal, of topic: TopicScope, forBytes bytes: Int,
        on shard: inout Shard
    ) {
        let slowed = SlowedPublisher(publisher: publisher, topic: topic)
        let known = shard[.live].slowedUntilNs[slowed]
        let weightedBytes = linkShareDivisor * bytes
        // Without `--bandwidth`, the shard itself is the link: it sends about a byte a nanosecond.
        let pauseNs =
            shard.transport.isPaced
            ? shard.transport.pacer.bandwidth.transmitNs(bytes: weightedBytes)
            : UInt64(weightedBytes)
        shard[.live].slowedUntilNs[slowed] = min(
            (known ?? shard.turn.startNs) + pauseNs,
            shard.turn.startNs + ShardSettings.publisherPauseNsMax)
        guard known == nil else { return }
        FanOut.announceShareChange(.init(publisher: publisher, isFull: true), in: topic, on: &shard)
        unthrottleWhenDue(slowed, on: &shard)
    }

    private static func unthrottleWhenDue(_ slowed: SlowedPublisher, on shard: inout Shard) {
        if let untilNs = shard[.live].slowedUntilNs[slowed], untilNs > shard.turn.startNs {
            return shard.after(ms: 1 + (untilNs - shard.turn.startNs) / 1_000_000) {
                unthrottleWhenDue(slowed, on: &$0)
            }
        }
        shard[.live].slowedUntilNs[slowed] = nil
        FanOut.announceShareChange(
            .init(publisher: slowed.publisher, isFull: false), in: slowed.topic, on: &shard)
    }

}
