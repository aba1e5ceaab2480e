import Safety

/// The topics of a token or an API key: `table/key`, or a prefix followed by `*`. The keyspace's
/// `Grants` decides which keys they match.
public struct TopicList: Equatable, Sendable {
    /// A token is sent with each request, so its lists are short by nature.
    public static let topicsMax = 64
    /// The longest table, the slash and the longest key.
    public static let topicBytesMax = 128 + 1 + 1024

    public private(set) var topics: [[UInt8]] = []

    public init() {}

    /// Adds a topic. False: it is empty or too long, or there are too many.
    public mutating func add(_ topic: RawSpan) -> Bool {
        guard topic.byteCount > 0, topic.byteCount <= Self.topicBytesMax,
            topics.count < Self.topicsMax
        else { return false }
        topics.append(Array(topic))
        return true
    }
}
