import Buffers
public import Cluster
public import Keyspace
import Wire

/// A message that is not stored, as subscribers receive it:
/// `{"event":"Published","table":"t","key":"k","value":{"value":V,"timestamp":ms,"owner":"alice"}}`.
public enum PublishedText {
    private static let opening: StaticString = "{\"event\":\"Published\",\"table\":"

    /// Whether an event is such a message. It is not replayed, and replaces no other event.
    @inline(never)
    public static func isMessage(_ text: UnsafeRawBufferPointer) -> Bool {
        unsafe text.bytes.begins(with: opening)
    }

    static func make(_ message: TopicMessage) -> [UInt8] {
        var text = Array("\(opening)".utf8) + quoted(message.table)
        text += ",\"key\":".utf8
        text += quoted(message.key)
        text += ",\"value\":{\"value\":".utf8
        let isText = unsafe message.value.withUnsafeBytes { unsafe UTF8Text.isValid($0) }
        if message.isJSON {
            text += message.value
        } else if isText {
            text += quoted(message.value)
        } else {
            text.append(0x22)
            let value = message.value
            unsafe Base64.append(value.span.bytes, .standard, to: &text)
            text.append(0x22)
        }
        text += ",\"timestamp\":\(message.timeMs),\"owner\":".utf8
        text += message.ownerName.isEmpty ? Array("null".utf8) : quoted(message.ownerName)
        text += (isText ? "}}" : ",\"encoding\":\"base64\"}}").utf8
        unsafe text.withUnsafeMutableBytes { unsafe EventStream.flatten($0) }
        return text
    }

    private static func quoted(_ bytes: [UInt8]) -> [UInt8] {
        unsafe bytes.withUnsafeBytes { bytes in
            let size = unsafe LooseText.byteCount(bytes)
            return unsafe [UInt8](unsafeUninitializedCapacity: size) { room, count in
                var writer = unsafe ByteWriter(room.baseAddress.unsafelyUnwrapped, capacity: size)
                unsafe LooseText.write(bytes, into: &writer)
                count = writer.count
            }
        }
    }
}

extension Store {
    /// Whether one more message may wait for delivery.
    public var hasRoomForMessage: Bool {
        mutating get {
            feed.recent.bytes <= LateEvents.backlogBytesMax && replyMemory.client.hasRoom(0)
        }
    }

    /// Puts a message among the events of its key, which must be on this shard.
    public mutating func publish(
        _ message: TopicMessage, in table: TableNumber, by owner: Principal
    ) {
        guard feed.hasSubscribers else { return }
        unsafe message.key.withUnsafeBytes { key in
            let hash = unsafe keyspace.hashing.hash(table, key)
            let interest = unsafe feed.interest.interest(in: table, hash, key)
            guard interest.hasListeners else { return }
            let text = PublishedText.make(message)
            let memory = unsafe feed.recent.append(
                RecentChanges.Entry(
                    .updated, stamp: Stamp(rawValue: 0), position: 0, hash: hash, table: table,
                    owner: owner, interest: interest.shards, atNs: turnStartNs,
                    keyCount: key.count, textCount: text.count))
            unsafe UnsafeMutableRawBufferPointer(start: memory, count: key.count + text.count)
                .copyBytes(from: message.key + text)
        }
    }
}
