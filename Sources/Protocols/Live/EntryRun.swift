import Buffers
import HTTPAPI
import Keyspace
import Storage
import Wire

/// Describes consecutive entries of a log that are framed as streams send them. It is the `source`
/// of those bytes, which the pages of many readers share.
final class EntryRun {
    /// What a stream puts around each entry.
    struct Framing: Equatable, BitwiseCopyable {
        /// Enough for an id, and the head and tail of a chunk or message.
        static let bytesMax = LogPositions.bytesPerLog + 32

        let format: Subscriber.Format
        /// The log's name in the ids. nil: the entries have no ids.
        let logName: UInt32?

        /// Writes the same bytes as `StreamOutput` sends for an event. The text has `count` bytes.
        @unsafe func write(_ text: LogEventText, count: Int, into writer: inout ByteWriter) {
            let logName = format == .webSocket && text.logHead.hasEntryID ? nil : logName
            // The head needs the id's length.
            let start = writer.count
            writeID(text.logHead.after, in: logName, into: &writer)
            let length = writer.count - start + count
            writer.rewind(to: start)
            switch format {
            case .webSocket: WebSocketFrame.writeHead(.text, payloadCount: length, into: &writer)
            case .chunked:
                HTTPChunkWriter.writeChunkHead(length + EventStream.dataOverhead, into: &writer)
            case .bare: break
            }
            writeID(text.logHead.after, in: logName, into: &writer)
            if format == .webSocket {
                let brace = unsafe UnsafeMutableRawBufferPointer(
                    start: writer.appendUninitialized(0), count: 1)
                unsafe text.write(into: &writer)
                // The id has opened the object already.
                if logName != nil { unsafe brace[0] = UInt8(ascii: ",") }
                return
            }
            writer.write("data: ")
            unsafe text.write(into: &writer)
            writer.write("\n\n")
            if format == .chunked { HTTPChunkWriter.writeChunkEnd(into: &writer) }
        }

        private func writeID(
            _ offset: LogOffset, in logName: UInt32?, into writer: inout ByteWriter
        ) {
            guard let logName else { return }
            if format == .webSocket { writer.write("{\"id\":\"") } else { writer.write("id: ") }
            LogPositions.write(logName, offset, into: &writer)
            if format == .webSocket { writer.write("\"") } else { writer.write("\n") }
        }
    }

    /// What decides the bytes, besides the entries.
    struct Name: Equatable {
        let hash: UInt64
        let table: TableNumber
        let isJSON: Bool
        let framing: Framing
    }

    struct Mark {
        let offset: LogOffset
        /// The length of the entry in the log, and its offset in the run's bytes.
        let entryBytes: Int
        let start: Int
    }

    let marks: [Mark]
    private let held: HeldBytes

    /// nil: there is no memory for the marks.
    init?(_ marks: [Mark], heldBy held: HeldBytes) {
        guard held.tryGrow(by: marks.capacity * MemoryLayout<Mark>.stride) else { return nil }
        self.marks = marks
        self.held = held
    }
}
