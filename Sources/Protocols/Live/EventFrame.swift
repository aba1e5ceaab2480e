package import Keyspace
package import Safety
import ShardRuntime
import Storage
import Wire

/// One change on its way to a shard's subscribers, framed as an up-to-date stream sends it.
///
/// ```
/// chunk head │ lagged · id line │ data: {…}⏎⏎ │ chunk end
///                               ▲ dataStart
/// ```
package final class EventFrame {
    /// The memory of this object and its key, besides the key's bytes.
    private static let ownBytes = 272
    private static let spareKeyBytesMax = 48

    private let pool: Immortal<FramePool>
    private(set) var change: RecentChanges.Entry
    /// The shard that published the change.
    private(set) var shard = 0
    private(set) var key: [UInt8] = []
    /// Set if the event is about a log.
    private(set) var logHead: LogEventHead?
    /// nil only while the object waits to be used again.
    private(set) var chunk: Chunk!
    private var dataStart = 0
    /// The same event as a WebSocket message, made when it is first needed.
    private var message: Frame?
    /// The same from a `StreamTranslator`, and the one client that does not get it.
    private var translation: (message: Frame, except: UInt64)?

    private init(_ change: RecentChanges.Entry, in pool: Immortal<FramePool>) {
        self.change = change
        self.pool = pool
    }

    deinit { unsafe pool.unsafeValue.countEvent(bytes: -(Self.ownBytes + key.capacity)) }

    package static func make(
        _ change: RecentChanges.Entry, key: RawSpan, text: RawSpan, from shard: Int, origin: UInt64,
        in pool: Immortal<FramePool>
    ) -> EventFrame {
        let dataCount = text.count + EventStream.dataOverhead
        var capacity = EventStream.idOverhead + EventID.bytesMax(positions: 1) + dataCount
        if change.skipped > 0 { capacity += EventStream.laggedBytesMax }
        let chunk = Chunk(in: pool, capacity: capacity) { writer in
            if change.skipped > 0 {
                EventStream.writeLagged(skipped: UInt64(change.skipped), into: &writer)
            }
            writer.write("id: ")
            EventID.write(origin: origin, into: &writer)
            EventID.writePosition(shard: shard, seq: change.seq, isFirst: true, into: &writer)
            writer.write(byte: 0x0A)
            EventStream.writeData(text, into: &writer)
        }
        let frame = unsafe pool.unsafeValue.takeSpareEvent() ?? EventFrame(change, in: pool)
        var ownKey = exchange(&frame.key, with: [])
        // A slow stream may keep this array, and pays only for the key's length.
        if ownKey.capacity > key.count + spareKeyBytesMax { ownKey = [] }
        unsafe ownKey.replaceSubrange(ownKey.indices, with: key.unsafeBuffer)
        unsafe pool.unsafeValue.countEvent(bytes: ownBytes + ownKey.capacity)
        frame.key = ownKey
        frame.change = change
        frame.shard = shard
        frame.logHead = LogEventHead(in: text)
        frame.dataStart = chunk.content.upperBound - dataCount
        frame.chunk = chunk
        return frame
    }

    /// Drops a reference. If it is the last one, the object waits for the next `make`.
    static func recycle(_ frame: consuming EventFrame) {
        let pool = frame.pool
        guard isKnownUniquelyReferenced(&frame), pool.value.wantsSpareEvent else { return }
        if let bytes = frame.chunk.take()?.frame { Frame.recycle(bytes) }
        if let message = frame.message.take() { Frame.recycle(message) }
        frame.translation = nil
        unsafe pool.unsafeValue.countEvent(bytes: -(ownBytes + frame.key.capacity))
        unsafe pool.unsafeValue.keepSpareEvent(frame)
    }

    /// The event as a WebSocket message. Only the first call makes it.
    @inline(__always)
    func sharedMessage(_ make: () -> Frame) -> Frame {
        if let message { return message }
        let made = make()
        message = made
        return made
    }

    /// The same from a translator. nil: each client must translate the event by itself.
    func translation(by translator: any StreamTranslator, in output: borrowing StreamOutput) -> (
        message: Frame, except: UInt64
    )? {
        if let translation { return translation }
        guard let (text, except) = translator.translateEvent(Array(text), of: key) else {
            return nil
        }
        let made = (output.makeMessage(text.bytes), except)
        translation = made
        return made
    }

    /// Whose share a message takes.
    var publisher: Principal { MessageShares.publisher(of: text, owner: change.owner) }

    var topic: Topic { Topic(change.table, isKey: true, hash: change.hash, key) }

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
        frame = Frame.make(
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
