/// How much of its memory the index of hooks takes, and who may add to it.
///
/// A hook is never taken away to make room. So the last fifth is kept for the users who have little,
/// or a few with very many topics could keep everybody else from adding a device.
public struct HookIndexSpace {
    /// Room for a million devices. Shard 0 pauses each time the index doubles.
    private static let largestBytes = 256 << 20
    /// What one user may hold of the last fifth: one push hook with 64 topics, or 32 with one.
    private static let shareBytes = 65 * HookIndex.topicBytes

    private let usedBytes: Int
    private let bytesMax: Int

    public init(usedBytes: Int, clientBytesMax: Int) {
        self.usedBytes = usedBytes
        bytesMax = min(clientBytesMax / 4, Self.largestBytes)
    }

    public var isFull: Bool { usedBytes > bytesMax }
    public var isNearlyFull: Bool { usedBytes > bytesMax / 5 * 4 }

    /// Whether a user with these hooks takes no more than her share of a nearly full index.
    public static func isWithinShare(_ hooks: [Hook]) -> Bool {
        // A push hook's browser has an entry too.
        let entries = hooks.reduce(0) { $0 + $1.topics.count + ($1.isPush ? 1 : 0) }
        return entries * HookIndex.topicBytes <= shareBytes
    }

    /// Whether the other nodes, which believe `bytes`, should get a newer number.
    public func differsNoticeably(from bytes: Int) -> Bool {
        abs(usedBytes - bytes) > bytesMax / 100
    }
}
