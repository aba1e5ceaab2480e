/// Waits until a shard has few events left to deliver. The job reaches a shard behind the events
/// that its sender has posted, so a writer of many keys can keep pace with the delivery.
struct DeliveryPause: ShardJob {
    private static let queuedMax = 256
    /// Other writers may keep the queue long.
    private static let waitMsMax: UInt64 = 1000

    private var endMs: UInt64?

    init() {}

    mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        let endMs = endMs ?? shard.turn.nowMs + Self.waitMsMax
        self.endMs = endMs
        let isShort = shard.streamServer.queuedEventCount(in: shard.states) <= Self.queuedMax
        return isShort || shard.turn.nowMs >= endMs ? .done(isShort) : .waits
    }
}
