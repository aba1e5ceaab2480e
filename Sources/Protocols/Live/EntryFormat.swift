import Buffers
import Keyspace
import Machine
import Pools
import Safety
package import ShardRuntime
import Storage
import Wire

extension Subscriber {
    /// Such a stream gets no event, id or control message of Live's own.
    var isFormatted: Bool { flags.contains(.hasForm) && logs?.dialect == .formatted }

    var entryFormat: EntryFormat? { flags.contains(.hasForm) ? logs?.format : nil }

    /// A client that does not even read its goodbye must not hold up a drain.
    var sendTimeoutMs: UInt64 {
        flags.contains(.ended) && entryFormat?.isComplete != true
            ? ShardSettings.lingerMs : ShardSettings.sendStallMs
    }
}

/// Writes the entries of one log for one stream, in a feature's words.
package final class EntryFormat {
    /// Gets an entry's offset, and its value as JSON. An error breaks the stream off.
    package typealias Render = (_ offset: String, _ value: [UInt8]) throws -> [UInt8]

    private let render: Render
    let follows: Bool
    private let heartbeat: [UInt8]
    private var hasBegun = false
    private var hasFailed = false
    /// All entries are in the output, so the client gets its usual time to read them.
    private(set) var isComplete = false

    /// Unless it `follows`, the stream ends after the last stored entry.
    package init(follows: Bool, heartbeat: [UInt8], render: @escaping Render) {
        self.render = render
        self.follows = follows
        self.heartbeat = heartbeat
    }

    /// Only a read tells that a client has left, and without a heartbeat only the kernel's probes do.
    package static func startStream(_ connection: Connection, on shard: inout Shard) {
        shard.resumeReceiving(connection)
        KernelBuffers.enableKeepAlive(of: shard.transport.fd(of: connection))
        Streams.startStream(connection, options: Streams.SubscriberOptions(), on: &shard)
        shard.updateState(of: connection)
    }

    /// False: the stream has to end.
    func send(_ page: EventPage, to stream: SubscriberID, on shard: inout Shard) -> Bool {
        var text: [UInt8] = []
        for entry in page.entries where !hasFailed {
            let head = LogEventHead(in: entry.text.bytes)
            switch head?.kind {
            // The log was deleted, or has dropped entries.
            case nil, .reset: hasFailed = hasBegun && !follows
            case .closed: isComplete = true
            case .following: isComplete = isComplete || !follows
            case .appended:
                do {
                    text += try render(head?.after.text ?? "", Self.value(of: entry))
                } catch {
                    shard.log.error("feature failed", ("error", "\(error)"))
                    hasFailed = true
                }
            case .wake, .marked, .removed: break
            }
        }
        if !page.entries.isEmpty { hasBegun = true }
        if !Self.send(text, to: stream, on: &shard) { hasFailed = true }
        return !hasFailed && !isComplete
    }

    static func sendHeartbeat(to stream: SubscriberID, on shard: inout Shard) {
        _ = send(shard[.subscribers][stream].entryFormat?.heartbeat ?? [], to: stream, on: &shard)
    }

    /// Without it, the client sees that its reply has broken off. The stream's framing is off by now.
    func sendLastChunk(to stream: SubscriberID, on shard: inout Shard) {
        guard !hasFailed, follows || isComplete else { return }
        _ = Self.send(Array("0\r\n\r\n".utf8), to: stream, on: &shard)
    }

    private static func value(of entry: EventPage.Entry) -> [UInt8] {
        var event = Array(entry.text.dropFirst(LogEventHead.byteCount))
        if let long = entry.long {
            event = Array(long.span.extracting(LongEvent.jsonRange(count: long.count)))
        }
        return (JSONText.field("value", of: event) ?? .null).bytes
    }

    /// The text is this stream's alone, so its tenant pays for it. False: there is no memory.
    private static func send(_ text: [UInt8], to stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        guard !text.isEmpty else { return true }
        let isChunk = shard[.subscribers][stream].format == .chunked
        let head = Array((isChunk ? String(text.count, radix: 16) + "\r\n" : "").utf8)
        let bytes = SharedBytes.make(
            head.count + text.count + (isChunk ? 2 : 0), countedIn: shard.clientMemory,
            for: shard[.subscribers][stream].tenant
        ) {
            $0.write(head.bytes)
            $0.write(text.bytes)
            if isChunk { HTTPChunkWriter.writeChunkEnd(into: &$0) }
        }
        guard let bytes else {
            shard.replyMemory.signalMemoryPressure()
            return false
        }
        let frame = Frame(in: shard[.subscribers].frames, sharing: bytes)
        StreamOutput.enqueue(frame, range: 0..<bytes.count, to: stream, on: &shard)
        return true
    }
}
