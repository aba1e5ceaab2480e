import Buffers
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Writes events and control messages in each stream's format, and queues them for its connection.
struct StreamOutput: ~Copyable {
    /// Event data up to this size may be copied for each stream. Longer data is shared, even by
    /// streams whose event ids differ.
    static let copiedDataMax = 8 * 1024
    /// The same while client memory is short: a million copies would each take up to 16 KiB.
    private static let copiedWhenShortMax = 256

    /// An atomic cannot move, so this is passed by address. See docs/internals/compiler-workarounds.md.
    private let pinned = Atomic(false)
    let frames = Immortal(FramePool())
    let memory: ClientMemory
    var pieces: Pieces
    var positions: StreamPositions
    var forms: StreamForms
    private var countedFrameBytes: CountedBytes
    /// The SSE comment that serves as a heartbeat. All streams share it.
    private let heartbeat: Chunk
    /// The empty line that ends a message if no id followed it.
    private let messageEnd: Chunk

    init(positions: StreamPositions, piecesMax: Int, countedIn memory: ClientMemory) {
        self.positions = positions
        self.memory = memory
        pieces = Pieces(countMax: piecesMax)
        forms = StreamForms(countedIn: memory)
        heartbeat = Chunk(in: frames, capacity: 16) { $0.write(EventStream.heartbeat) }
        messageEnd = Chunk(in: frames, capacity: 16) { $0.write("\n") }
        countedFrameBytes = CountedBytes(uncounted: frames.value.bytesInUse)
    }

    // MARK: Memory

    var frameBytes: Int { frames.value.bytesInUse }
    var isMemoryShort: Bool { !memory.hasCapacity(for: memory.bytesMax / 4) }

    /// Call at the end of each turn.
    @inline(__always)
    mutating func countFrameMemory() {
        countedFrameBytes.update(to: frameBytes, in: memory)
    }

    private func shouldCopy(bytes count: Int) -> Bool {
        count <= Self.copiedWhenShortMax || count <= Self.copiedDataMax && !isMemoryShort
    }

    mutating func coalesce(_ queue: OutputQueue, after before: PieceID?) {
        let memory = memory
        pieces.coalesce(queue, after: before, in: frames) { bytes in
            bytes <= Self.copiedWhenShortMax || memory.hasCapacity(for: memory.bytesMax / 4)
        }
    }

    // MARK: Bytes

    /// Queues a frame, or a part of it.
    mutating func enqueue(
        _ frame: Frame, range: Range<Int>? = nil, joinsNext: Bool = false,
        to stream: inout Subscriber, via transport: inout Transport
    ) {
        if stream.output.isUnterminated {
            stream.output.terminateMessage()
            enqueue(messageEnd, to: &stream, via: &transport)
        }
        pieces.append(
            Piece(frame, range ?? 0..<frame.count, joinsNext: joinsNext), to: &stream.output)
        if !stream.headWaits || stream.output.hasOverflowed {
            transport.scheduleFlush(transport.connection(stream.connection))
        }
    }

    @inline(__always)
    private mutating func enqueue(
        _ chunk: Chunk, to stream: inout Subscriber, via transport: inout Transport
    ) {
        switch stream.format {
        case .chunked: enqueue(chunk.frame, to: &stream, via: &transport)
        case .bare: enqueue(chunk.frame, range: chunk.content, to: &stream, via: &transport)
        case .webSocket: break
        }
    }

    /// Sends lines to one stream only, as one HTTP chunk if its reply is chunked: `lagged`, the
    /// event's name, the stream's id, and what `write` writes. `chunkBeyond` is the length of further
    /// data in the same chunk. That data must bring the chunk's end.
    mutating func sendLines(
        skipped: UInt32 = 0, name: StaticString? = nil, withID: Bool = false, capacity: Int = 0,
        chunkBeyond: Int = 0, to stream: inout Subscriber, via transport: inout Transport,
        _ write: (inout ByteWriter) -> Void = { _ in }
    ) {
        guard !stream.isFormatted else { return }
        let isChunk = stream.format == .chunked
        let tailBytes = isChunk && chunkBeyond == 0 ? Chunk.tailBytes : 0
        var capacity = capacity + Chunk.tailBytes
        if skipped > 0 { capacity += EventStream.laggedBytesMax }
        if let name { capacity += name.utf8CodeUnitCount + 8 }
        if withID { capacity += idBytesMax(logCount: stream.logsInID) }
        let frame = Frame.make(in: frames, capacity: capacity, headCapacity: Chunk.headBytesMax) {
            body in
            if skipped > 0 { EventStream.writeLagged(skipped: UInt64(skipped), into: &body) }
            if let name {
                body.write("event: ")
                body.write(name)
                body.write(byte: 0x0A)
            }
            if withID {
                body.write("id: ")
                writeID(of: &stream, into: &body)
                body.write(byte: 0x0A)
            }
            write(&body)
            if tailBytes > 0, body.count > 0 { HTTPChunkWriter.writeChunkEnd(into: &body) }
        } head: { count, head in
            // An empty chunk would end the reply.
            let length = count - tailBytes + chunkBeyond
            if isChunk, length > 0 { HTTPChunkWriter.writeChunkHead(length, into: &head) }
        }
        if frame.count > 0 { enqueue(frame, to: &stream, via: &transport) }
    }

    /// Sends the text of an `EntryFormat`. It is this stream's alone, so its tenant pays for it.
    /// False: there is no memory.
    @discardableResult
    mutating func sendFormatted(
        _ text: [UInt8], to stream: inout Subscriber, replies: inout ReplyMemory,
        via transport: inout Transport
    ) -> Bool {
        guard !text.isEmpty else { return true }
        let isChunk = stream.format == .chunked
        let head = Array((isChunk ? String(text.count, radix: 16) + "\r\n" : "").utf8)
        let bytes = SharedBytes.make(
            head.count + text.count + (isChunk ? 2 : 0), countedIn: memory, for: stream.tenant
        ) {
            $0.write(head.bytes)
            $0.write(text.bytes)
            if isChunk { HTTPChunkWriter.writeChunkEnd(into: &$0) }
        }
        guard let bytes else {
            replies.signalMemoryPressure()
            return false
        }
        enqueue(
            Frame(in: frames, sharing: bytes), range: 0..<bytes.count, to: &stream, via: &transport)
        return true
    }

    // MARK: Events

    /// Sends a stream an event that it has not received.
    @inline(__always)
    mutating func push(
        _ frame: EventFrame, to stream: inout Subscriber, replies: inout ReplyMemory,
        via transport: inout Transport
    ) {
        if stream.format == .webSocket { return pushMessage(frame, to: &stream, via: &transport) }
        if stream.sharesIDs { return enqueue(frame.chunk, to: &stream, via: &transport) }
        let skipped = frame.change.skipped
        if stream.hasForm {
            return sendInForm(
                frame.text, withID: stream.isCurrent, skipped: skipped, of: frame, to: &stream,
                replies: &replies, via: &transport)
        }
        let output = frame.chunk.frame
        let data = frame.data
        if shouldCopy(bytes: data.count) {
            return sendLines(
                skipped: skipped, withID: stream.isCurrent, capacity: data.count, to: &stream,
                via: &transport
            ) { $0.write(output.bytes.extracting(data)) }
        }
        // The id line is written for this stream alone. The data is shared with other streams.
        sendLines(
            skipped: skipped, withID: stream.isCurrent, chunkBeyond: data.count, to: &stream,
            via: &transport)
        let end = stream.format == .chunked ? output.count : data.upperBound
        enqueue(output, range: data.lowerBound..<end, to: &stream, via: &transport)
    }

    /// Sends an event's JSON to one stream.
    mutating func sendEvent(
        _ text: RawSpan, withID: Bool, to stream: inout Subscriber, replies: inout ReplyMemory,
        via transport: inout Transport
    ) {
        if stream.hasForm {
            sendInForm(text, withID: withID, to: &stream, replies: &replies, via: &transport)
        } else if stream.format == .webSocket {
            let message = withID ? makeMessage(text, withIDOf: &stream) : makeMessage(text)
            enqueue(message, to: &stream, via: &transport)
        } else {
            let capacity = text.count + EventStream.dataOverhead
            sendLines(withID: withID, capacity: capacity, to: &stream, via: &transport) {
                EventStream.writeData(text, into: &$0)
            }
        }
    }

    /// The same without an id, but leaves the SSE message open, because the stream's id may still
    /// follow. The next output ends the message.
    mutating func sendUnterminatedEvent(
        _ text: RawSpan, to stream: inout Subscriber, replies: inout ReplyMemory,
        via transport: inout Transport
    ) {
        if stream.format == .webSocket || stream.hasForm {
            return sendEvent(text, withID: false, to: &stream, replies: &replies, via: &transport)
        }
        sendLines(capacity: text.count + EventStream.dataOverhead, to: &stream, via: &transport) {
            EventStream.writeData(text, into: &$0)
            $0.rewind(to: $0.count - 1)
        }
        stream.output.leaveMessageOpen()
    }

    /// Sends a long event to one stream. The id is written for this stream; the data is shared.
    mutating func sendLongEvent(
        _ event: SharedBytes, withID: Bool, to stream: inout Subscriber, replies: inout ReplyMemory,
        via transport: inout Transport
    ) {
        guard stream.hasForm else {
            return sendDataLines(event, withID: withID, to: &stream, via: &transport)
        }
        let text = event.span.extracting(LongEvent.jsonRange(count: event.count))
        sendInForm(
            text, withID: withID, long: event, to: &stream, replies: &replies, via: &transport)
    }

    /// Sends an event's JSON in the stream's form. Many streams may get the event: then it lies in
    /// `frame` or in `long`.
    @inline(never)
    private mutating func sendInForm(
        _ event: RawSpan, withID: Bool, skipped: UInt32 = 0, of frame: EventFrame? = nil,
        long: SharedBytes? = nil, to stream: inout Subscriber, replies: inout ReplyMemory,
        via transport: inout Transport
    ) {
        guard let form = forms.form(of: stream.connection) else { return }
        let name = form.nameLine(of: event)
        let data = forms.data(
            of: event, isRaw: form.isRaw, frame: frame, long: long, replies: &replies)
        // The name must stay with its data, so it follows the lag notice and the end of the last
        // message.
        sendLines(skipped: skipped, capacity: name.count, to: &stream, via: &transport) {
            $0.write(name.bytes)
        }
        sendDataLines(data, withID: withID, to: &stream, via: &transport)
    }

    /// Sends data that is laid out as a `LongEvent`, whatever form the stream has.
    private mutating func sendDataLines(
        _ event: SharedBytes, withID: Bool, to stream: inout Subscriber,
        via transport: inout Transport
    ) {
        let frame = Frame(in: frames, sharing: event)
        if stream.format == .webSocket {
            let json = LongEvent.jsonRange(count: event.count)
            return sendLongMessage(frame, json: json, withID: withID, to: &stream, via: &transport)
        }
        let data = LongEvent.dataRange(count: event.count, isChunk: false)
        sendLines(withID: withID, chunkBeyond: data.count, to: &stream, via: &transport)
        let sent = LongEvent.dataRange(count: event.count, isChunk: stream.format == .chunked)
        enqueue(frame, range: sent, to: &stream, via: &transport)
    }

    // MARK: Control messages

    /// Sends a message that is not an event: `reset`, `bye`.
    mutating func sendControlEvent(
        named name: StaticString, to stream: inout Subscriber, via transport: inout Transport
    ) {
        if stream.isTranslated { return }
        guard stream.format == .webSocket else {
            return sendLines(capacity: 64, to: &stream, via: &transport) {
                EventStream.writeControlEvent(name, data: "{}", into: &$0)
            }
        }
        let message = makeMessage(capacity: 64) { writer in
            writer.write("{\"event\":\"")
            writer.write(name)
            writer.write("\"}")
        }
        enqueue(message, to: &stream, via: &transport)
    }

    mutating func sendLagged(
        skipped: UInt32, to stream: inout Subscriber, via transport: inout Transport
    ) {
        guard stream.format == .webSocket else {
            return sendLines(capacity: EventStream.laggedBytesMax, to: &stream, via: &transport) {
                EventStream.writeLagged(skipped: UInt64(skipped), into: &$0)
            }
        }
        let message = makeMessage(capacity: 64) { writer in
            writer.write("{\"event\":\"lagged\",\"skipped\":")
            writer.write(decimal: UInt64(skipped))
            writer.write("}")
        }
        enqueue(message, to: &stream, via: &transport)
    }

    mutating func sendHeartbeat(
        to stream: inout Subscriber, replies: inout ReplyMemory, via transport: inout Transport
    ) {
        guard stream.isFormatted else { return enqueue(heartbeat, to: &stream, via: &transport) }
        let text = stream.entryFormat?.heartbeat ?? []
        sendFormatted(text, to: &stream, replies: &replies, via: &transport)
    }

    // MARK: Ids

    /// Sends the stream's position as an SSE `id` line. If no data precedes it, a browser stores
    /// the id and fires no event.
    mutating func sendID(to stream: inout Subscriber, via transport: inout Transport) {
        if stream.format == .webSocket { return }
        stream.output.terminateMessage()
        sendLines(withID: true, capacity: 1, to: &stream, via: &transport) { $0.write(byte: 0x0A) }
    }

    func idBytesMax(logCount: Int) -> Int {
        EventStream.idOverhead + EventID.bytesMax(positions: positions.shardCount)
            + logCount * LogPositions.bytesPerLog
    }

    /// It changes nothing. But `inout` passes the subscriber's address, and not a copy.
    private func writeID(of stream: inout Subscriber, into writer: inout ByteWriter) {
        let logCount = stream.logsInID
        if stream.hasPositionInID(besideLogs: logCount) {
            positions.write(shard: stream.shard, seq: stream.seq, into: &writer)
        }
        if logCount > 0, let logs = stream.logs { logs.writeID(into: &writer) }
    }

    // MARK: WebSocket

    /// Sends a WebSocket an event that it has not received. Streams with topics on one shard that
    /// have received the same events share the bytes.
    private mutating func pushMessage(
        _ frame: EventFrame, to stream: inout Subscriber, via transport: inout Transport
    ) {
        if frame.change.skipped > 0 {
            sendLagged(skipped: frame.change.skipped, to: &stream, via: &transport)
        }
        let withID = stream.isCurrent
        if stream.sharesIDs {
            let message = frame.sharedMessage { makeMessage(frame.text, withIDOf: &stream) }
            enqueue(message, to: &stream, via: &transport)
        } else if shouldCopy(bytes: frame.json.count) {
            let text = frame.text
            let message = withID ? makeMessage(text, withIDOf: &stream) : makeMessage(text)
            enqueue(message, to: &stream, via: &transport)
        } else {
            sendLongMessage(
                frame.chunk.frame, json: frame.json, withID: withID, to: &stream, via: &transport)
        }
    }

    /// Sends a long event as a text message, from shared memory.
    private mutating func sendLongMessage(
        _ frame: Frame, json: Range<Int>, withID: Bool, to stream: inout Subscriber,
        via transport: inout Transport
    ) {
        // The id comes after the brace at the beginning of the text.
        let rest = json.dropFirst(withID ? 1 : 0)
        let capacity = idBytesMax(logCount: stream.logsInID) + 16
        let head = makeMessage(capacity: capacity, beyond: rest.count) { writer in
            if withID { writeIDField(of: &stream, into: &writer) }
        }
        enqueue(head, joinsNext: true, to: &stream, via: &transport)
        enqueue(frame, range: rest, to: &stream, via: &transport)
    }

    func makeMessage(_ text: RawSpan) -> Frame {
        makeMessage(capacity: text.count) { $0.write(text) }
    }

    /// An event as a text message, with its id as the first field.
    private func makeMessage(_ text: RawSpan, withIDOf stream: inout Subscriber) -> Frame {
        makeMessage(capacity: text.count + idBytesMax(logCount: stream.logsInID) + 16) { writer in
            writeIDField(of: &stream, into: &writer)
            writer.write(text.extracting(1...))
        }
    }

    private func writeIDField(of stream: inout Subscriber, into writer: inout ByteWriter) {
        writer.write("{\"id\":\"")
        writeID(of: &stream, into: &writer)
        writer.write("\",")
    }

    /// A text message in one frame, or the beginning of a message that has `beyond` more bytes.
    private func makeMessage(capacity: Int, beyond: Int = 0, _ write: (inout ByteWriter) -> Void)
        -> Frame
    {
        Frame.make(
            in: frames, capacity: capacity, headCapacity: WebSocketFrame.headBytesMax, body: write
        ) { count, head in
            WebSocketFrame.writeHead(.text, payloadCount: count + beyond, into: &head)
        }
    }
}
