import Keyspace
import Safety
import Storage
import Wire

/// One change on its way to a shard's subscribers, framed as an up-to-date stream sends it.
///
/// ```
/// chunk head │ lagged · id line │ data: {…}⏎⏎ │ chunk end
///                               ▲ dataStart
/// ```
final class EventFrame {

    /// The memory of this object and its key, besides the key's bytes.
    private static let ownBytes = 272

    private let pool: Immortal<FramePool>
    let change: RecentChanges.Entry
    /// The shard that published the change.
    let shard: Int
    let topic: Topic
    /// Set if the event is about a log.
    let logHead: LogEventHead?
    let chunk: Chunk
    let dataStart: Int
    /// The same event as a WebSocket message, made when it is first needed.
    var message: Frame?
    /// The same from a `StreamTranslator`, and the one client that does not get it.
    var translation: (message: Frame, except: UInt64)?

    init(
        _ change: RecentChanges.Entry, key: RawSpan, text: RawSpan, from shard: Int, origin: UInt64,
        in pool: Immortal<FramePool>
    ) {
        self.change = change
        self.shard = shard
        topic = Topic(change.table, isKey: true, hash: change.hash, Array(key))
        logHead = LogEventHead(in: text)
        let dataCount = text.count + EventStream.dataOverhead
        var capacity = EventStream.idOverhead + EventID.bytesMax(positions: 1) + dataCount
        if change.skipped > 0 { capacity += EventStream.laggedBytesMax }
        chunk = Chunk(in: pool, capacity: capacity) { writer in
            if change.skipped > 0 {
                EventStream.writeLagged(skipped: UInt64(change.skipped), into: &writer)
            }
            writer.write("id: ")
            EventID.write(origin: origin, into: &writer)
            EventID.writePosition(shard: shard, seq: change.seq, isFirst: true, into: &writer)
            writer.write(byte: 0x0A)
            EventStream.writeData(text, into: &writer)
        }
        dataStart = chunk.content.upperBound - dataCount
        self.pool = pool
        unsafe pool.unsafeValue.bytesInUse += Self.ownBytes + key.count
    }

    deinit { unsafe pool.unsafeValue.bytesInUse -= Self.ownBytes + topic.key.count }

    /// Where the data line and the empty line behind it lie in the chunk's frame.
    var data: Range<Int> { dataStart..<chunk.content.upperBound }

    /// Where the event's JSON lies. It is empty if the key's record has to be asked for.
    var json: Range<Int> {
        (data.lowerBound + LongEvent.dataPrefix)..<(data.upperBound - LongEvent.dataSuffix)
    }

    var text: RawSpan {
        // The compiler does not see that a constant lives as long as its object.
        @_lifetime(borrow self) borrowing get {
            let frame = chunk.frame
            return unsafe RawSpan(unsafeBuffer: frame.bytes.extracting(json).unsafeBuffer)
        }
    }
}

/// A frame that is one chunk of HTTP/1.1. A stream without chunks sends only its content.
struct Chunk {
    static var headBytesMax: Int { 10 }
    static var tailBytes: Int { 2 }

    let frame: Frame
    let content: Range<Int>

    init(in pool: Immortal<FramePool>, capacity: Int, _ write: (inout ByteWriter) -> Void) {
        var start = 0
        frame = Frame(
            in: pool, capacity: capacity + Self.tailBytes, headCapacity: Self.headBytesMax
        ) { body in
            write(&body)
            HTTPChunkWriter.writeChunkEnd(into: &body)
        } head: { count, head in
            HTTPChunkWriter.writeChunkHead(count - Self.tailBytes, into: &head)
            start = head.count
        }
        content = start..<(frame.count - Self.tailBytes)
    }
}
