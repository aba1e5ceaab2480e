/// What a feature may know of a connection, and change in it.
extension Connection {
    /// False once the connection has begun to close.
    public var isOpen: Bool { state == .open }

    /// The node has no capacity for the connection, so its client gets only a refusal.
    public var isOverLimit: Bool { flags.contains(.refused) }

    /// Whether some output has not left yet.
    public var hasOutput: Bool { firstBlock != ConnectionSlot.noBlock }

    /// Whether a long reply should go on, because its client has read most of it so far.
    public var wantsOutput: Bool { blockCount < ShardSettings.streamBlocksMax }

    /// Whether earlier requests still wait for their replies.
    public var hasPendingReplies: Bool { flags.contains(.defersReplies) }

    /// How many bytes were received and not consumed.
    public var unreadCount: Int { input.count }

    /// The connection's stream of events, if it has one.
    public var subscriber: SubscriberID? {
        guard case .events(let stream) = stream else { return nil }
        return stream
    }

    /// Whether its requests are recorded, so that their refusals can be logged.
    public var logsRefusals: Bool { flags.contains(.logsRefusals) }

    /// Subtracts `count` requests from the connection's share of this turn.
    public func chargeTurnShare(requests count: Int32) { turnRequests &-= count }

    /// Input that was only copied counts for an eighth. Setting it aside for the next turn would cost
    /// more than copying it now.
    public func refundTurnShare(copiedBytes count: Int) {
        turnBytes &+= Int32(truncatingIfNeeded: count - count / 8)
    }
}
