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
    func withBorrowedMessage<Value>(_ use: (BorrowedMessage) -> Value) -> Value {
        use(
            BorrowedMessage(
                table: table.bytes, key: key.bytes, value: value.bytes, ownerName: ownerName.bytes,
                isJSON: isJSON, timeMs: timeMs))
    }
}

/// A message that is not stored, as subscribers receive it:
/// `{"event":"Published","table":"t","key":"k","value":{"value":V,"timestamp":ms,"owner":"alice"}}`.
struct PublishedText: ~Escapable {
    private static let tableName: StaticString = "{\"event\":\"Published\",\"table\":"
    private static let keyName: StaticString = ",\"key\":"
    private static let valueName: StaticString = ",\"value\":{\"value\":"
    private static let noOwner: StaticString = "null"
    private static let end: StaticString = "}}"

    private let message: BorrowedMessage

    @_lifetime(copy message)
    init(_ message: BorrowedMessage) { self.message = message }

    /// Exactly how many bytes `write` writes.
    var byteCount: Int {
        let namesCount =
            Self.tableName.utf8CodeUnitCount + Self.keyName.utf8CodeUnitCount
            + Self.valueName.utf8CodeUnitCount + RecordText.timestampName.utf8CodeUnitCount
            + RecordText.ownerName.utf8CodeUnitCount + Self.end.utf8CodeUnitCount
        let valueCount =
            message.isJSON ? message.value.count : RecordText.encodedByteCount(message.value)
        let ownerCount =
            message.ownerName.isEmpty
            ? Self.noOwner.utf8CodeUnitCount : LossyJSONString.encodedCount(message.ownerName)
        return namesCount + LossyJSONString.encodedCount(message.table)
            + LossyJSONString.encodedCount(message.key) + valueCount
            + RecordText.decimalByteCount(of: message.timeMs) + ownerCount
    }

    /// Writes the event as one line.
    func write(into writer: inout ByteWriter) {
        writer.write(Self.tableName)
        LossyJSONString.write(message.table, into: &writer)
        writer.write(Self.keyName)
        LossyJSONString.write(message.key, into: &writer)
        writer.write(Self.valueName)
        var isBase64 = false
        if message.isJSON {
            let start = writer.count
            writer.write(message.value)
            EventStream.replaceLineBreaks(in: &writer, from: start)
        } else {
            isBase64 = RecordText.writeAsTextOrBase64(message.value, into: &writer)
        }
        writer.write(RecordText.timestampName)
        writer.write(decimal: Int(message.timeMs))
        writer.write(RecordText.ownerName)
        if message.ownerName.isEmpty {
            writer.write(Self.noOwner)
        } else {
            LossyJSONString.write(message.ownerName, into: &writer)
        }
        if isBase64 { writer.write(RecordText.encoding) }
        writer.write(Self.end)
    }
}

extension Store {
    /// Whether one more message may wait for delivery.
    public var hasCapacityForMessage: Bool {
        events.recent.bytes <= DeferredEvents.backlogBytesMax
            && replyMemory.client.hasCapacity(for: 0)
    }

    /// Puts a message among the events of its key, which must be on this shard. It goes to the
    /// shards with known subscribers, and to `shards`.
    public mutating func publish(
        _ message: TopicMessage, in table: TableNumber, by owner: Principal, alsoTo shards: ShardSet
    ) {
        if !shards.isEmpty { events.beginRecording() }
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
        let text = PublishedText(message)
        let textCount = isLost ? 0 : text.byteCount
        var entry = RecentChanges.Entry(
            .updated, stamp: Stamp(rawValue: 0), position: 0, hash: hash, table: table,
            owner: owner, interest: targets, atNs: turn.startNs, keyCount: key.count,
            textCount: textCount)
        entry.isMessage = true
        let memory = unsafe events.recent.append(entry)
        var writer = unsafe ByteWriter(over: .init(start: memory, count: key.count + textCount))
        writer.write(key)
        if !isLost { text.write(into: &writer) }
    }
}
