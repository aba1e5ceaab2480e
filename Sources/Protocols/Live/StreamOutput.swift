import Buffers
import HTTPAPI
import Keyspace
import Safety
import Storage
import Synchronization
import Wire

/// Writes events and control messages in each stream's format, and queues them for its connection.
/// `Subscribers.write` lends it together with a stream.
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
    mutating func countFrameMemory() { countedFrameBytes.update(to: frameBytes, in: memory) }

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
        to stream: inout Subscriber
    ) {
        if stream.output.isUnterminated {
            stream.output.terminateMessage()
            enqueue(messageEnd, to: &stream)
        }
        pieces.append(
            Piece(frame, range ?? 0..<frame.count, joinsNext: joinsNext), to: &stream.output)
    }

    @inline(__always)
    private mutating func enqueue(_ chunk: Chunk, to stream: inout Subscriber) {
        switch stream.format {
        case .chunked: enqueue(chunk.frame, to: &stream)
        case .bare: enqueue(chunk.frame, range: chunk.content, to: &stream)
        case .webSocket: break
        }
    }

    /// Sends lines to one stream only, as one HTTP chunk if its reply is chunked: `lagged`, the
    /// event's name, the stream's id, and what `write` writes. `chunkBeyond` is the length of further
    /// data in the same chunk. That data must bring the chunk's end.
    mutating func sendLines(
        skipped: UInt32 = 0, name: StaticString? = nil, withID: Bool = false, capacity: Int = 0,
        chunkBeyond: Int = 0, to stream: inout Subscriber,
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
        if frame.count > 0 { enqueue(frame, to: &stream) }
    }

    /// Sends the text of an `EntryFormat`. It is this stream's alone, so its tenant pays for it.
    /// False: there is no memory.
    @discardableResult
    mutating func sendFormatted(_ text: [UInt8], to stream: inout Subscriber, in store: inout Store)
        -> Bool
    {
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
            store.replyMemory.signalMemoryPressure()
            return false
        }
        enqueue(Frame(in: frames, sharing: bytes), range: 0..<bytes.count, to: &stream)
        return true
    }

    // MARK: Events

    /// Sends a stream an event that it has not received. Streams with topics on one shard that have
    /// received the same events share the bytes.
    @inline(__always)
    mutating func push(_ frame: EventFrame, to stream: inout Subscriber, in store: inout Store) {
        var skipped = frame.change.skipped
        if stream.format == .webSocket, skipped > 0 {
            sendLagged(skipped: exchange(&skipped, with: 0), to: &stream)
        }
        let withID = stream.isCurrent
        if stream.sharesIDs {
            guard stream.format == .webSocket else { return enqueue(frame.chunk, to: &stream) }
            enqueue(frame.sharedMessage { makeMessage(frame.text, withIDOf: &stream) }, to: &stream)
        } else if stream.hasForm || shouldCopy(bytes: frame.json.count) {
            sendEvent(
                frame.text, withID: withID, skipped: skipped, of: frame, to: &stream, in: &store)
        } else {
            sendShared(
                frame.chunk.frame, from: frame.data.lowerBound, withID: withID, skipped: skipped,
                to: &stream)
        }
    }

    /// Sends an event's JSON to one stream. If many streams may get the event, it lies in `frame`.
    mutating func sendEvent(
        _ text: RawSpan, withID: Bool, skipped: UInt32 = 0, of frame: EventFrame? = nil,
        to stream: inout Subscriber, in store: inout Store
    ) {
        if stream.hasForm {
            sendInForm(text, withID: withID, skipped: skipped, of: frame, to: &stream, in: &store)
        } else if stream.format == .webSocket {
            enqueue(withID ? makeMessage(text, withIDOf: &stream) : makeMessage(text), to: &stream)
        } else {
            let capacity = text.count + EventStream.dataOverhead
            sendLines(skipped: skipped, withID: withID, capacity: capacity, to: &stream) {
                EventStream.writeData(text, into: &$0)
            }
        }
    }

    /// The same without an id, but leaves the SSE message open, because the stream's id may still
    /// follow. The next output ends the message.
    mutating func sendOpenEvent(_ text: RawSpan, to stream: inout Subscriber, in store: inout Store)
    {
        if stream.format == .webSocket || stream.hasForm {
            return sendEvent(text, withID: false, to: &stream, in: &store)
        }
        sendLines(capacity: text.count + EventStream.dataOverhead, to: &stream) {
            EventStream.writeData(text, into: &$0)
            $0.rewind(to: $0.count - 1)
        }
        stream.output.leaveMessageOpen()
    }

    /// Sends a long event to one stream. The id is written for this stream; the data is shared.
    mutating func sendLongEvent(
        _ event: SharedBytes, withID: Bool, to stream: inout Subscriber, in store: inout Store
    ) {
        guard stream.hasForm else {
            return sendShared(Frame(in: frames, sharing: event), withID: withID, to: &stream)
        }
        let text = event.span.extracting(LongEvent.jsonRange(count: event.count))
        sendInForm(text, withID: withID, long: event, to: &stream, in: &store)
    }

    /// Sends an event's JSON in the stream's form. Many streams may get the event: then it lies in
    /// `frame` or in `long`.
    @inline(never)
    private mutating func sendInForm(
        _ event: RawSpan, withID: Bool, skipped: UInt32 = 0, of frame: EventFrame? = nil,
        long: SharedBytes? = nil, to stream: inout Subscriber, in store: inout Store
    ) {
        guard let form = forms.form(of: stream.connection) else { return }
        let name = form.nameLine(of: event)
        let data = forms.data(
            of: event, isRaw: form.isRaw, frame: frame, long: long, replies: &store.replyMemory)
        // The name must stay with its data, so it follows the lag notice and the end of the last
        // message.
        sendLines(skipped: skipped, capacity: name.count, to: &stream) {
            $0.write(name.bytes)
        }
        sendShared(Frame(in: frames, sharing: data), withID: withID, to: &stream)
    }

    /// Sends an id that is written for this stream alone, and data lines that other streams share.
    /// They lie in the frame from `start` on, before the end of a chunk.
    private mutating func sendShared(
        _ frame: Frame, from start: Int = 0, withID: Bool, skipped: UInt32 = 0,
        to stream: inout Subscriber
    ) {
        let data = start..<(frame.count - Chunk.tailBytes)
        guard stream.format == .webSocket else {
            sendLines(skipped: skipped, withID: withID, chunkBeyond: data.count, to: &stream)
            let end = stream.format == .chunked ? frame.count : data.upperBound
            return enqueue(frame, range: data.lowerBound..<end, to: &stream)
        }
        // The id comes after the brace at the beginning of the text.
        let rest = data.dropFirst(LongEvent.dataPrefix + (withID ? 1 : 0)).dropLast(
            LongEvent.dataSuffix)
        let capacity = idBytesMax(logCount: stream.logsInID) + 16
        let head = makeMessage(capacity: capacity, beyond: rest.count) { writer in
            if withID { writeIDField(of: &stream, into: &writer) }
        }
        enqueue(head, joinsNext: true, to: &stream)
        enqueue(frame, range: rest, to: &stream)
    }

    // MARK: Control messages

    /// Sends a message that is not an event: `reset`, `bye`.
    mutating func sendControlEvent(named name: StaticString, to stream: inout Subscriber) {
        if stream.isTranslated { return }
        guard stream.format == .webSocket else {
            return sendLines(capacity: 64, to: &stream) {
                EventStream.writeControlEvent(name, data: "{}", into: &$0)
            }
        }
        let message = makeMessage(capacity: 64) { writer in
            writer.write("{\"event\":\"")
            writer.write(name)
            writer.write("\"}")
        }
        enqueue(message, to: &stream)
    }

    mutating func sendLagged(skipped: UInt32, to stream: inout Subscriber) {
        guard stream.format == .webSocket else {
            return sendLines(capacity: EventStream.laggedBytesMax, to: &stream) {
                EventStream.writeLagged(skipped: UInt64(skipped), into: &$0)
            }
        }
        let message = makeMessage(capacity: 64) { writer in
            writer.write("{\"event\":\"lagged\",\"skipped\":")
            writer.write(decimal: UInt64(skipped))
            writer.write("}")
        }
        enqueue(message, to: &stream)
    }

    mutating func sendRetry(ms delayMs: UInt64, to stream: inout Subscriber) {
        sendLines(capacity: 32, to: &stream) { EventStream.writeRetry(ms: delayMs, into: &$0) }
    }

    /// Ends a stream of HTTP, with the last chunk if it has chunks.
    mutating func endReply(of stream: inout Subscriber, in store: inout Store) {
        stream.end()
        guard stream.endChunks() else { return }
        sendLines(capacity: 8, to: &stream) { HTTPChunkWriter.writeLastChunk(into: &$0) }
        guard stream.entryFormat?.endsRegularly == true else { return }
        sendFormatted(Array("0\r\n\r\n".utf8), to: &stream, in: &store)
    }

    mutating func sendHeartbeat(to stream: inout Subscriber, in store: inout Store) {
        guard stream.isFormatted else { return enqueue(heartbeat, to: &stream) }
        let text = stream.entryFormat?.heartbeat ?? []
        sendFormatted(text, to: &stream, in: &store)
    }

    // MARK: Ids

    /// Sends the stream's position as an SSE `id` line. If no data precedes it, a browser stores
    /// the id and fires no event.
    mutating func sendID(to stream: inout Subscriber) {
        if stream.format == .webSocket { return }
        stream.output.terminateMessage()
        sendLines(withID: true, capacity: 1, to: &stream) { $0.write(byte: 0x0A) }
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
