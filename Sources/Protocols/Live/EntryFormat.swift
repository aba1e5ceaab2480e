import Buffers
import Keyspace
import Machine
import Safety
package import ShardRuntime
import Storage
import Wire

extension Subscriber {
    /// Such a stream gets no event, id or control message of Live's own.
    var isFormatted: Bool { hasForm && logs?.dialect == .formatted }

    var entryFormat: EntryFormat? { hasForm ? logs?.format : nil }

    /// A client that does not even read its goodbye must not hold up a drain.
    var sendTimeoutMs: UInt64 {
        hasEnded && entryFormat?.isComplete != true
            ? ShardSettings.lingerMs : ShardSettings.sendStallMs
    }
}

/// Writes the entries of one log for one stream, in a feature's words.
package final class EntryFormat {
    /// Gets an entry's offset, and its value as JSON. An error breaks the stream off.
    package typealias Render = (_ offset: String, _ value: [UInt8]) throws -> [UInt8]

    private let render: Render
    let follows: Bool
    let heartbeat: [UInt8]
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
    var goesOn: Bool { !hasFailed && !isComplete }

    /// Without a last chunk, the client sees that its reply has broken off.
    var endsRegularly: Bool { !hasFailed && (follows || isComplete) }

    /// The text could not be sent.
    func fail() { hasFailed = true }

    func text(of page: EventPage, log: Logger) -> [UInt8] {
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
                    log.error("feature failed", ("error", "\(error)"))
                    hasFailed = true
                }
            case .wake, .marked, .removed: break
            }
        }
        if !page.entries.isEmpty { hasBegun = true }
        return text
    }

    private static func value(of entry: EventPage.Entry) -> [UInt8] {
        var event = Array(entry.text.dropFirst(LogEventHead.byteCount))
        if let long = entry.long {
            event = Array(long.span.extracting(LongEvent.jsonRange(count: long.count)))
        }
        return (JSONText.field("value", of: event) ?? .null).bytes
    }
}
