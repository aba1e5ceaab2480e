import Buffers
public import Cluster
public import Keyspace
import Safety
import Wire

/// What subscribers learn of a `TopicMessage`, lent for one call.
public struct BorrowedMessage: ~Escapable {
    let table: RawSpan
    let key: RawSpan
    let value: RawSpan
    let ownerName: RawSpan
    let isJSON: Bool
    let timeMs: Int64

    @_lifetime(copy table, copy key, copy value, copy ownerName)
    public init(
        table: RawSpan, key: RawSpan, value: RawSpan, ownerName: RawSpan, isJSON: Bool,
        timeMs: Int64
    ) {
        self.table = table
        self.key = key
        self.value = value
        self.ownerName = ownerName
        self.isJSON = isJSON
        self.timeMs = timeMs
    }
}

extension TopicMessage {
    fileprivate func withBorrowedMessage<Value>(_ use: (BorrowedMessage) -> Value) -> Value {
        use(
            BorrowedMessage(
                table: table.bytes, key: key.bytes, value: value.bytes, ownerName: ownerName.bytes,
                isJSON: isJSON, timeMs: timeMs))
    }
}

/// A message that is not stored, as subscribers receive it:
/// `{"event":"Published","table":"t","key":"k","value":{"value":V,"timestamp":ms,"owner":"alice"}}`.
enum PublishedText {
    /// More than the names of the fields, the punctuation and the timestamp take.
    private static let fixedBytesMax = 160

    static func make(_ message: TopicMessage) -> [UInt8] {
        message.withBorrowedMessage { make($0) }
    }

    static func make(_ message: BorrowedMessage) -> [UInt8] {
        let isText = UTF8Text.isValid(message.value)
        let valueCount =
            if message.isJSON {
                message.value.count
            } else if isText {
                LossyJSONString.encodedCount(message.value)
            } else {
                Base64.encodedCount(message.value.count, .standard)
            }
        let namesCount =
            LossyJSONString.encodedCount(message.table) + LossyJSONString.encodedCount(message.key)
            + LossyJSONString.encodedCount(message.ownerName)
        var text = [UInt8](capacity: fixedBytesMax + namesCount + valueCount) { writer in
            writer.write("{\"event\":\"Published\",\"table\":")
            LossyJSONString.write(message.table, into: &writer)
            writer.write(",\"key\":")
            LossyJSONString.write(message.key, into: &writer)
            writer.write(",\"value\":{\"value\":")
            if message.isJSON {
                writer.write(message.value)
            } else if isText {
                LossyJSONString.write(message.value, into: &writer)
            } else {
                writer.write("\"")
                Base64.write(message.value, .standard, into: &writer)
                writer.write("\"")
            }
            writer.write(",\"timestamp\":")
            writer.write(decimal: Int(message.timeMs))
            writer.write(",\"owner\":")
            if message.ownerName.isEmpty {
                writer.write("null")
            } else {
                LossyJSONString.write(message.ownerName, into: &writer)
            }
            if !isText { writer.write(",\"encoding\":\"base64\"") }
            writer.write("}}")
        }
        unsafe text.withUnsafeMutableBytes { unsafe EventStream.replaceLineBreaks(in: $0) }
        return text
    }
}

extension Store {
    /// Whether one more message may wait for delivery.
    public var hasCapacityForMessage: Bool {
        mutating get {
            events.recent.bytes <= DeferredEvents.backlogBytesMax
                && replyMemory.client.hasCapacity(for: 0)
        }
    }

    /// Puts a message among the events of its key, which must be on this shard. It goes to the
    /// shards with known subscribers, and to `shards`.
    public mutating func publish(
        _ message: TopicMessage, in table: TableNumber, by owner: Principal, alsoTo shards: ShardSet
    ) {
        if !shards.isEmpty { events.hasSubscribers = true }
        message.withBorrowedMessage {
            publish($0, in: table, by: owner, isLost: message.isLost, alsoTo: shards)
        }
    }

    public mutating func publish(
        _ message: BorrowedMessage, in table: TableNumber, by owner: Principal,
        isLost: Bool = false, alsoTo shards: ShardSet = ShardSet()
    ) {
        guard events.hasSubscribers else { return }
        let key = message.key
        let hash = keyspace.hasher.hash(table, key)
        let interest = events.interest.interestedShards(in: table, hash: hash, key: key)
        guard interest.hasSubscribers || !shards.isEmpty else { return }
        var targets = interest.shards
        targets.formUnion(shards)
        let text = isLost ? [] : PublishedText.make(message)
        var entry = RecentChanges.Entry(
            .updated, stamp: Stamp(rawValue: 0), position: 0, hash: hash, table: table,
            owner: owner, interest: targets, atNs: turnStartNs, keyCount: key.count,
            textCount: text.count)
        entry.isMessage = true
        let memory = unsafe events.recent.append(entry)
        var writer = unsafe ByteWriter(over: .init(start: memory, count: key.count + text.count))
        writer.write(key)
        writer.write(text.bytes)
    }
}
