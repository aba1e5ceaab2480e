import Buffers
public import Cluster
public import Keyspace
import Safety
import Wire

/// A message that is not stored, as subscribers receive it:
/// `{"event":"Published","table":"t","key":"k","value":{"value":V,"timestamp":ms,"owner":"alice"}}`.
enum PublishedText {
    static func make(_ message: TopicMessage) -> [UInt8] {
        var text =
            Array("{\"event\":\"Published\",\"table\":".utf8) + LooseText.quoted(message.table)
        text += ",\"key\":".utf8
        text += LooseText.quoted(message.key)
        text += ",\"value\":{\"value\":".utf8
        let isText = unsafe message.value.withUnsafeBytes { unsafe UTF8Text.isValid($0.bytes) }
        if message.isJSON {
            text += message.value
        } else if isText {
            text += LooseText.quoted(message.value)
        } else {
            text.append(0x22)
            let value = message.value
            Base64.append(value.bytes, .standard, to: &text)
            text.append(0x22)
        }
        text += ",\"timestamp\":\(message.timeMs),\"owner\":".utf8
        text += message.ownerName.isEmpty ? Array("null".utf8) : LooseText.quoted(message.ownerName)
        text += (isText ? "}}" : ",\"encoding\":\"base64\"}}").utf8
        unsafe text.withUnsafeMutableBytes { unsafe EventStream.flatten($0) }
        return text
    }
}

extension Store {
    /// Whether one more message may wait for delivery.
    public var hasRoomForMessage: Bool {
        mutating get {
            events.recent.bytes <= LateEvents.backlogBytesMax && replyMemory.client.hasRoom(0)
        }
    }

    /// Puts a message among the events of its key, which must be on this shard.
    public mutating func publish(
        _ message: TopicMessage, in table: TableNumber, by owner: Principal
    ) {
        guard events.hasSubscribers else { return }
        unsafe message.key.withUnsafeBytes { key in
            let hash = unsafe keyspace.hashing.hash(table, key.bytes)
            let interest = unsafe events.interest.interest(in: table, hash, key.bytes)
            guard interest.hasListeners else { return }
            let text = message.isLost ? [] : PublishedText.make(message)
            var entry = RecentChanges.Entry(
                .updated, stamp: Stamp(rawValue: 0), position: 0, hash: hash, table: table,
                owner: owner, interest: interest.shards, atNs: turnStartNs, keyCount: key.count,
                textCount: text.count)
            entry.isMessage = true
            let memory = unsafe events.recent.append(entry)
            unsafe UnsafeMutableRawBufferPointer(start: memory, count: key.count + text.count)
                .copyBytes(from: message.key + text)
        }
    }
}
