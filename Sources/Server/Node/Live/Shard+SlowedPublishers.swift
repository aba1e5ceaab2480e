import Keyspace

struct SlowedPublisher: Hashable {
    let publisher: Principal
    let topic: FullTopics.Name
}

/// Redis' subscribers have no rounds, so their messages wait for the link in their own output. The
/// publisher then pauses for a time. If it waited instead, a busy subscriber could block it for ever.
extension Shard {
    /// A subscriber keeps up as long as it gets one eighth of the link.
    private static var linkShareDivisor: Int { 8 }
    /// Publishers on other nodes do not pause, and must not add up for ever.
    static var pauseNsMax: UInt64 { 10_000_000_000 }

    /// Makes a topic full for a publisher, whose `bytes` wait for the link.
    @inline(never)
    mutating func slowPublisher(
        _ publisher: Principal, of topic: FullTopics.Name, forBytes bytes: Int
    ) {
        let slowed = SlowedPublisher(publisher: publisher, topic: topic)
        let known = live.slowedUntilNs[slowed]
        let weighedBytes = Self.linkShareDivisor * bytes
        // Without `--bandwidth`, the shard itself is the link: it sends about a byte a nanosecond.
        let pauseNs =
            transport.isPaced
            ? transport.pacer.bandwidth.ns(of: weighedBytes) : UInt64(weighedBytes)
        live.slowedUntilNs[slowed] = min(
            (known ?? turn.startNs) + pauseNs, turn.startNs + Self.pauseNsMax)
        guard known == nil else { return }
        announce(.init(publisher: publisher, isFull: true), to: topic)
        resumeInTime(slowed)
    }

    private mutating func resumeInTime(_ slowed: SlowedPublisher) {
        if let untilNs = live.slowedUntilNs[slowed], untilNs > turn.startNs {
            return after(ms: 1 + (untilNs - turn.startNs) / 1_000_000) { $0.resumeInTime(slowed) }
        }
        live.slowedUntilNs[slowed] = nil
        announce(.init(publisher: slowed.publisher, isFull: false), to: slowed.topic)
    }
}
