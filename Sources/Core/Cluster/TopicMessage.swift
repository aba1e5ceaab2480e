public import Keyspace

/// A published message for the subscribers of a key, as it travels between nodes. It is not stored,
/// and reaches each node at most once.
public struct TopicMessage: Equatable, Sendable {
    /// The first byte of the encoding. Messages of Redis channels use the same NATS subject and
    /// begin with `Batch.format`, so the two values must differ.
    private static let format: UInt8 = 0x80
    /// The limit is low because messages are never conflated, so a shard may have to queue many.
    public static let valueBytesMax = 64 * 1024

    public var table: [UInt8]
    public var key: [UInt8]
    public var value: [UInt8]
    /// Whether the value is JSON. If not, it may be any bytes.
    public var isJSON: Bool
    public var timeMs: Int64
    /// The sender's identifier and name.
    public var ownerHigh: UInt64
    public var ownerLow: UInt64
    public var ownerName: [UInt8]

    public init(
        table: [UInt8], key: [UInt8], value: [UInt8], isJSON: Bool, timeMs: Int64,
        ownerHigh: UInt64, ownerLow: UInt64, ownerName: [UInt8]
    ) {
        self.table = table
        self.key = key
        self.value = value
        self.isJSON = isJSON
        self.timeMs = timeMs
        self.ownerHigh = ownerHigh
        self.ownerLow = ownerLow
        self.ownerName = ownerName
    }

    public init?(from: inout Unpacker) {
        guard from.read(UInt8.self) == Self.format else { return nil }
        self.init(
            table: from.readBytes(), key: from.readBytes(), value: from.readBytes(),
            isJSON: from.readFlag(), timeMs: from.read(Int64.self),
            ownerHigh: from.read(UInt64.self), ownerLow: from.read(UInt64.self),
            ownerName: from.readBytes())
        guard from.isValid else { return nil }
    }

    public func pack(into packer: inout Packer) {
        packer.put(Self.format)
        for bytes in [table, key, value] { packer.put(bytes) }
        packer.put(isJSON)
        packer.put(timeMs)
        packer.put(ownerHigh)
        packer.put(ownerLow)
        packer.put(ownerName)
    }

    /// A small notice that replaces a message which the node has to drop. The message's subscribers
    /// then get `lagged`.
    public var lost: TopicMessage {
        var notice = self
        notice.value = []
        notice.isJSON = true
        return notice
    }

    /// Whether this is such a notice. No real message looks like one, because valid JSON is never
    /// empty.
    public var isLost: Bool { isJSON && value.isEmpty }

    /// About how much memory it takes in a queue.
    public var byteCount: Int { table.count + key.count + value.count + 256 }
}
