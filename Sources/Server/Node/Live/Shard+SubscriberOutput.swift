import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Monitoring
import Pools
public import Safety
import Storage
import Wire

/// The output of a stream: a queue of parts of frames. Subscribers that get the same bytes share
/// them.
///
/// Small parts that wait are combined before they are sent: copying 32 KiB costs less than a second
/// system call.
extension Shard {
    /// Parts up to `gatheredPieceMax` are combined until they reach `batchBytesMax`.
    static let gatheredPieceMax = 4 * 1024
    /// With its head, such a frame takes 32 KiB.
    static let batchBytesMax = 32 * 1024 - 256
    /// The most bytes of a long frame in one send, so that a slow client's progress is visible.
    /// The kernel doubles `sendBufferBytes`, so two sends fit. With only one segment in flight, the
    /// client delays its acknowledgement by 40 ms.
    private static let sendBytesMax = UInt32(Subscribers.sendBufferBytes)
    /// Event data up to this size may be copied for each stream. Longer data is shared, even by
    /// streams whose event ids differ.
    private static let copiedDataMax = 8 * 1024
    /// The same while client memory is short: a million copies would each take up to 16 KiB.
    private static let copiedWhenShortMax = 256
    /// A stream that holds no more than this counts as empty: a heartbeat is shorter, and any
    /// event is longer.
    private static let emptyBytesMax: UInt32 = 32
    /// With the usual buffer this gives 4 MiB, which is more than a shard accepts in one turn.
    private static let burstBuffers = 16
    /// With the usual buffer, a stream may fall 1 MiB behind on messages.
    private static let messageBuffers = 4
    /// A client whose send has waited for so long has stopped reading.
    private static let stoppedMs: UInt64 = 1000
    /// While memory is short, a stream may buffer this part of what is free.
    private static let reservePart = 256

    private var isMemoryShort: Bool { !clientMemory.hasRoom(clientMemory.bytesMax / 4) }

    private func isCopied(_ count: Int) -> Bool {
        count <= Self.copiedWhenShortMax || count <= Self.copiedDataMax && !isMemoryShort
    }

    /// The timer of a stream that is behind watches its sends, not its token.
    func hasExpired(_ stream: SubscriberID) -> Bool {
        subscribers[stream].flags.contains(.needsToken)
            && subscribers[stream].credential.endsAtMs <= turn.wallMs
    }

    /// Whether a stream may buffer `count` more bytes. An empty stream may buffer an event of any
    /// length, unless client memory is used up. A stream whose token has expired may buffer none.
    mutating func canHold(_ stream: SubscriberID, _ count: Int) -> Bool {
        if hasExpired(stream) { return false }
        let heldBytes = subscribers[stream].heldBytes
        if heldBytes <= Self.emptyBytesMax {
            return count <= Self.copiedDataMax || clientMemory.hasRoom(0)
        }
        guard Int(heldBytes) + count <= settings.streamBufferBytes else { return false }
        if !isMemoryShort, subscribers.pieces.count < settings.capacities.eventPieces / 2 {
            return true
        }
        return mayUseReserve(stream, count)
    }

    /// The last quarter of client memory is not for backlogs, but for the streams that keep up.
    @inline(never)
    private mutating func mayUseReserve(_ stream: SubscriberID, _ count: Int) -> Bool {
        let connection = transport.connection(subscribers[stream].connection)
        let bytes = Int(subscribers[stream].heldBytes) + count
        return !hasStopped(connection) && bytes <= 2 * Self.batchBytesMax
            && clientMemory.hasRoom(Self.reservePart * bytes)
            && subscribers.pieces.count < settings.capacities.eventPieces / 4 * 3
    }

    /// Whether messages may go beyond a stream's buffer: unlike records, they can't be asked for later.
    @inline(never)
    mutating func canHoldMessages(_ stream: SubscriberID, _ count: Int) -> Bool {
        if hasExpired(stream) { return false }
        // To keep their order, a stream gets the waiting messages of all its topics at once, and at
        // a drain all that are left. One batch of Pusher's can be 2 MB. No client reads that fast.
        let isBurst =
            subscribers[stream].subscriptionCount > 1 || subscribers[stream].isTranslated
            || takesNoStreams
        let buffers = isBurst ? Self.burstBuffers : Self.messageBuffers
        let bytesMax = min(buffers * settings.streamBufferBytes + live.advancedBytes, 1 << 30)
        guard Int(subscribers[stream].heldBytes) + count <= bytesMax,
            subscribers.pieces.count < settings.capacities.eventPieces / 4
        else { return false }
        if clientMemory.hasRoom(clientMemory.bytesMax / 2) { return true }
        let connection = transport.connection(subscribers[stream].connection)
        return !hasStopped(connection)
            && clientMemory.admitsBacklog(count, for: payer(of: connection))
    }

    private mutating func hasStopped(_ connection: Connection) -> Bool {
        connection.flags.contains(.sendInFlight)
            && connection.deadlineMs < turn.nowMs + ShardSettings.sendStallMs - Self.stoppedMs
    }

    // MARK: Adding

    /// Queues a frame, or a part of it.
    mutating func add(
        _ frame: Frame, _ part: Range<Int>? = nil, to stream: SubscriberID, joinsNext: Bool = false
    ) {
        if subscribers[stream].flags.contains(.isUnended) {
            subscribers[stream].flags.remove(.isUnended)
            add(subscribers.messageEnd, to: stream)
        }
        let range = part ?? 0..<frame.count
        guard let piece = subscribers.pieces.insert(Piece(frame, range, joinsNext: joinsNext))
        else { return closeWithoutRoom(stream) }
        if let last = lastPiece(of: stream) {
            subscribers.pieces[last].next = piece
        } else {
            subscribers[stream].firstPiece = piece
        }
        subscribers.pieces[subscribers[stream].firstPiece].last = piece
        subscribers[stream].heldBytes += UInt32(range.count)
        if !subscribers[stream].flags.contains(.headWaits) {
            makeDirty(transport.connection(subscribers[stream].connection))
        }
    }

    @inline(never)
    private mutating func closeWithoutRoom(_ stream: SubscriberID) {
        let connection = transport.connection(subscribers[stream].connection)
        recordEnding(connection, because: "The node has no room for more unsent events")
        close(connection)
    }

    /// The piece that follows `before`, or the first one.
    func piece(of stream: SubscriberID, after before: PieceID?) -> PieceID {
        guard let before else { return subscribers[stream].firstPiece }
        return subscribers.pieces[before].next
    }

    func lastPiece(of stream: SubscriberID) -> PieceID? {
        let first = subscribers[stream].firstPiece
        return first == .null ? nil : subscribers.pieces[first].last
    }

    /// Sends a stream an event that it has not received.
    mutating func push(_ frame: EventFrame, to stream: SubscriberID) {
        metrics.counters.eventsPushed &+= 1
        subscribers[stream].lastEventMs = turn.wallMs
        if subscribers[stream].format == .webSocket {
            if subscribers[stream].isTranslated {
                return pushTranslated(frame, to: stream)
            }
            return pushMessage(frame, to: stream)
        }
        if subscribers[stream].sharesIDs { return add(frame.chunk, to: stream) }
        let output = frame.chunk.frame
        let data = frame.data
        let withID = subscribers[stream].flags.contains(.isCurrent)
        let skipped = frame.change.skipped
        if subscribers[stream].flags.contains(.hasForm) {
            return sendInForm(stream, frame.text, withID: withID, skipped: skipped, of: frame)
        }
        if isCopied(data.count) {
            return sendEvent(
                stream, capacity: data.count + idRoom(stream) + EventStream.laggedBytesMax
            ) {
                shard, writer in
                if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
                if withID { shard.writeIDLine(stream, into: &writer) }
                writer.write(output.bytes.extracting(data))
            }
        }
        // The id line is written for this stream alone. The data is shared with other streams.
        sendEvent(
            stream, capacity: idRoom(stream) + EventStream.laggedBytesMax, chunkBeyond: data.count
        ) { shard, writer in
            if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
            if withID { shard.writeIDLine(stream, into: &writer) }
        }
        let end = subscribers[stream].format == .chunked ? output.count : data.upperBound
        add(output, data.lowerBound..<end, to: stream)
    }

    /// Sends bytes to one stream only, as one HTTP chunk if its reply is chunked. `chunkBeyond` is
    /// the length of further data in the same chunk. That data must bring the chunk's end.
    mutating func sendEvent(
        _ stream: SubscriberID, capacity: Int, chunkBeyond: Int = 0,
        _ write: (inout Shard, inout ByteWriter) -> Void
    ) {
        let isChunk = subscribers[stream].format == .chunked
        let tailBytes = isChunk && chunkBeyond == 0 ? Chunk.tailBytes : 0
        let frame = Frame(
            in: subscribers.frames, capacity: capacity + Chunk.tailBytes,
            headCapacity: Chunk.headBytesMax
        ) { body in
            write(&self, &body)
            if tailBytes > 0, body.count > 0 { HTTPChunkWriter.tail(into: &body) }
        } head: { count, head in
            // An empty chunk would end the reply.
            let length = count - tailBytes + chunkBeyond
            if isChunk, length > 0 { HTTPChunkWriter.head(length, into: &head) }
        }
        if frame.count > 0 { add(frame, to: stream) }
    }

    /// Sends an event's JSON to one stream.
    mutating func sendEvent(
        _ stream: SubscriberID, _ text: RawSpan, withID: Bool, skipped: UInt32 = 0
    ) {
        if subscribers[stream].flags.contains(.hasForm) {
            return sendInForm(stream, text, withID: withID, skipped: skipped)
        }
        let capacity =
            text.count + idRoom(stream) + EventStream.dataOverhead + EventStream.laggedBytesMax
        if subscribers[stream].format == .webSocket {
            if skipped > 0 { sendLagged(stream, UInt64(skipped)) }
            return sendMessage(stream, text, withID: withID)
        }
        sendEvent(stream, capacity: capacity) { shard, writer in
            if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
            if withID { shard.writeIDLine(stream, into: &writer) }
            EventStream.data(text, into: &writer)
        }
    }

    /// Sends a long event to one stream. The id is written for this stream; the data is shared.
    mutating func sendEvent(_ stream: SubscriberID, _ event: SharedBytes, withID: Bool) {
        guard subscribers[stream].flags.contains(.hasForm) else {
            return sendData(stream, event, withID: withID)
        }
        let text = event.span.extracting(LongEvent.json(event.count))
        sendInForm(stream, text, withID: withID, long: event)
    }

    /// Sends data that is laid out as a `LongEvent`, whatever form the stream has.
    mutating func sendData(_ stream: SubscriberID, _ event: SharedBytes, withID: Bool) {
        let frame = Frame(in: subscribers.frames, sharing: event)
        let count = event.count
        let format = subscribers[stream].format
        if format == .webSocket {
            sendMessage(stream, frame, LongEvent.json(count), withID: withID)
        } else {
            let data = LongEvent.data(count, isChunk: false)
            sendEvent(stream, capacity: idRoom(stream), chunkBeyond: data.count) { shard, writer in
                if withID { shard.writeIDLine(stream, into: &writer) }
            }
            let sent = LongEvent.data(count, isChunk: format == .chunked)
            add(frame, sent, to: stream)
        }
    }

    /// Sends a message that is not an event: `reset`, `bye`.
    public mutating func sendControl(_ stream: SubscriberID, _ name: StaticString) {
        if subscribers[stream].isTranslated { return }
        if subscribers[stream].format == .webSocket {
            return sendMessage(stream, capacity: 64) { writer in
                writer.write("{\"event\":\"")
                writer.write(name)
                writer.write("\"}")
            }
        }
        sendEvent(stream, capacity: 64) { EventStream.control(name, "{}", into: &$1) }
    }

    mutating func sendLagged(_ stream: SubscriberID, _ skipped: UInt64) {
        if let translator = translator(of: stream) { return translator.miss(in: &self) }
        if subscribers[stream].format == .webSocket {
            return sendMessage(stream, capacity: 64) { writer in
                writer.write("{\"event\":\"lagged\",\"skipped\":")
                writer.write(decimal: skipped)
                writer.write("}")
            }
        }
        sendEvent(stream, capacity: EventStream.laggedBytesMax) {
            EventStream.lagged(skipped, into: &$1)
        }
    }

    /// Sends an event's JSON but leaves the SSE message open, because the stream's id may still
    /// follow. The next output ends the message.
    mutating func sendEvent(unended text: RawSpan, _ stream: SubscriberID) {
        if subscribers[stream].format == .webSocket || subscribers[stream].flags.contains(.hasForm)
        {
            return sendEvent(stream, text, withID: false)
        }
        sendEvent(stream, capacity: text.count + EventStream.dataOverhead) { shard, writer in
            EventStream.data(text, into: &writer)
            writer.rewind(to: writer.count - 1)
        }
        subscribers[stream].flags.insert(.isUnended)
    }

    /// Sends the stream's position as an SSE `id` line. If no data precedes it, a browser stores
    /// the id and fires no event.
    mutating func sendID(_ stream: SubscriberID) {
        if subscribers[stream].format == .webSocket { return }
        subscribers[stream].flags.remove(.isUnended)
        sendEvent(stream, capacity: idRoom(stream) + 1) { shard, writer in
            shard.writeIDLine(stream, into: &writer)
            writer.write(byte: 0x0A)
        }
    }

    mutating func sendHeartbeat(_ stream: SubscriberID) {
        add(subscribers.heartbeat, to: stream)
    }

    private mutating func add(_ chunk: Chunk, to stream: SubscriberID) {
        switch subscribers[stream].format {
        case .chunked: add(chunk.frame, to: stream)
        case .bare: add(chunk.frame, chunk.content, to: stream)
        case .webSocket: break
        }
    }

    // MARK: Ids

    mutating func idRoom(_ stream: SubscriberID) -> Int {
        EventStream.idOverhead + EventID.bytesMax(positions: nodeState.shardCount)
            + subscribers[stream].logsInID * LogPlaces.bytesPerLog
    }

    mutating func writeIDLine(_ stream: SubscriberID, into writer: inout ByteWriter) {
        writer.write("id: ")
        writeID(stream, into: &writer)
        writer.write(byte: 0x0A)
    }

    mutating func writeID(_ stream: SubscriberID, into writer: inout ByteWriter) {
        let logs = subscribers[stream].logsInID
        defer { if logs > 0 { subscribers[stream].logs?.writeID(into: &writer) } }
        guard subscribers[stream].hasPositionInID(besideLogs: logs) else { return }
        EventID.write(origin: subscribers.origin, into: &writer)
        guard subscribers[stream].spansShards else {
            EventID.write(
                Int(subscribers[stream].shard), subscribers[stream].seq, isFirst: true,
                into: &writer)
            return
        }
        for shard in 0..<nodeState.shardCount {
            let seq = subscribers.position(of: stream, on: shard)
            EventID.write(shard, seq, isFirst: shard == 0, into: &writer)
        }
    }

    // MARK: WebSocket

    /// Sends a WebSocket an event that it has not received. Streams with topics on one shard that
    /// have received the same events share the bytes.
    private mutating func pushMessage(_ frame: EventFrame, to stream: SubscriberID) {
        if frame.change.skipped > 0 { sendLagged(stream, UInt64(frame.change.skipped)) }
        let withID = subscribers[stream].flags.contains(.isCurrent)
        if subscribers[stream].sharesIDs {
            if let message = frame.message { return add(message, to: stream) }
            let message = makeMessage(frame.text, withIDOf: stream)
            frame.message = message
            add(message, to: stream)
        } else if isCopied(frame.json.count) {
            sendMessage(stream, frame.text, withID: withID)
        } else {
            sendMessage(stream, frame.chunk.frame, frame.json, withID: withID)
        }
    }

    /// Sends an event as a text message, with its id as the first member.
    private mutating func sendMessage(_ stream: SubscriberID, _ text: RawSpan, withID: Bool) {
        guard withID else {
            return sendMessage(stream, capacity: text.count) { $0.write(text) }
        }
        let message = makeMessage(text, withIDOf: stream)
        add(message, to: stream)
    }

    /// Sends a long event as a text message, from shared memory.
    private mutating func sendMessage(
        _ stream: SubscriberID, _ frame: Frame, _ json: Range<Int>, withID: Bool
    ) {
        // The id comes after the brace at the beginning of the text.
        let start = withID ? json.lowerBound + 1 : json.lowerBound
        let head = makeMessage(capacity: idRoom(stream) + 16, beyond: json.upperBound - start) {
            shard, writer in
            guard withID else { return }
            writer.write("{\"id\":\"")
            shard.writeID(stream, into: &writer)
            writer.write("\",")
        }
        add(head, to: stream, joinsNext: true)
        add(frame, start..<json.upperBound, to: stream)
    }

    private mutating func makeMessage(_ text: RawSpan, withIDOf stream: SubscriberID) -> Frame {
        makeMessage(capacity: text.count + idRoom(stream) + 16) { shard, writer in
            writer.write("{\"id\":\"")
            shard.writeID(stream, into: &writer)
            writer.write("\",")
            writer.write(text.extracting(1...))
        }
    }

    mutating func sendMessage(
        _ stream: SubscriberID, capacity: Int, _ write: (inout ByteWriter) -> Void
    ) {
        let message = makeMessage(capacity: capacity) { write(&$1) }
        add(message, to: stream)
    }

    /// A text message in one frame, or the beginning of a message that has `beyond` more bytes.
    mutating func makeMessage(
        capacity: Int, beyond: Int = 0, _ write: (inout Shard, inout ByteWriter) -> Void
    ) -> Frame {
        Frame(in: subscribers.frames, capacity: capacity, headCapacity: WebSocketFrame.headBytesMax)
        { body in
            write(&self, &body)
        } head: { count, head in
            WebSocketFrame.head(.text, count + beyond, into: &head)
        }
    }

    // MARK: Sending

    /// Starts the next send of a stream's connection, unless one is in flight.
    mutating func flushStream(_ connection: Connection, _ stream: SubscriberID) {
        var share = settings.turnBytesMax
        while connection.state == .open, !connection.flags.contains(.sendInFlight) {
            let hasLeft: Bool
            if connection.firstBlock != ConnectionSlot.noBlock,
                !subscribers[stream].flags.contains(.midPiece)
            {
                if turn.isPaused, mayPauseOutput(of: connection) {
                    return postpone(connection, as: .bulk)
                }
                hasLeft = sendBlock(connection)
            } else if subscribers[stream].firstPiece != .null,
                !subscribers[stream].flags.contains(.headWaits)
            {
                hasLeft = sendPiece(connection, stream)
            } else {
                return streamDrained(connection, stream)
            }
            share &-= Int32(truncatingIfNeeded: connection.sendCount)
            guard hasLeft else { return }
            if share <= 0 { return makeDirty(connection) }
        }
    }

    /// Sends the first queued part of a frame. True: the send completed at once.
    private mutating func sendPiece(_ connection: Connection, _ stream: SubscriberID) -> Bool {
        gatherPieces(stream, after: nil)
        let piece = subscribers.pieces[subscribers[stream].firstPiece]
        let count = min(piece.end - piece.start, Self.sendBytesMax)
        guard admitSend(connection, count: count) else { return false }
        subscribers[stream].flags.insert(.sendingPiece)
        // The piece keeps its frame until `pieceSent`, or until the driver has closed the socket.
        let start = unsafe piece.frame.address(at: Int(piece.start))
        if unsafe transport.sendBytes(connection, start, count: Int(connection.sendCount)) {
            pieceSent(connection, stream)
            return true
        }
        connection.flags.insert(.sendInFlight)
        let isEnding = subscribers[stream].flags.contains(.ended)
        setDeadline(
            connection, .send, after: isEnding ? ShardSettings.lingerMs : ShardSettings.sendStallMs)
        return false
    }

    /// Removes the sent bytes from the first queued part.
    private mutating func pieceSent(_ connection: Connection, _ stream: SubscriberID) {
        let count = connection.sendCount
        invariant(count <= subscribers[stream].heldBytes, "a stream has sent more than it held")
        subscribers[stream].flags.remove(.sendingPiece)
        let piece = subscribers[stream].firstPiece
        subscribers.pieces[piece].start += count
        subscribers[stream].heldBytes -= count
        metrics.counters.sentBytes &+= UInt64(count)
        metrics.counters.streamBytes &+= UInt64(count)
        if subscribers.pieces[piece].start < subscribers.pieces[piece].end {
            subscribers[stream].flags.insert(.midPiece)
            return
        }
        if subscribers.pieces[piece].joinsNext {
            subscribers[stream].flags.insert(.midPiece)
        } else {
            subscribers[stream].flags.remove(.midPiece)
        }
        dropPiece(stream)
    }

    private mutating func dropPiece(_ stream: SubscriberID) {
        let piece = subscribers.pieces.remove(subscribers[stream].firstPiece)
        subscribers[stream].firstPiece = piece.next
        if piece.next != .null {
            subscribers.pieces[piece.next].last = piece.last
        }
    }

    /// Combines the small parts that follow `before`, or those at the front, into one.
    mutating func gatherPieces(_ stream: SubscriberID, after before: PieceID?) {
        let first = piece(of: stream, after: before)
        var count = 0
        var total = 0
        var rest = first
        while rest != .null {
            let size = subscribers.pieces[rest].range.count
            guard size <= Self.gatheredPieceMax, total + size <= Self.batchBytesMax else { break }
            count += 1
            total += size
            rest = subscribers.pieces[rest].next
        }
        guard count > 1, total <= Self.copiedWhenShortMax || !isMemoryShort else { return }
        let last = rest == .null ? first : lastPiece(of: stream) ?? first
        var joinsNext = false
        let frame = Frame(in: subscribers.frames, capacity: total) { writer in
            var next = first
            while next != rest {
                let piece =
                    next == first ? subscribers.pieces[next] : subscribers.pieces.remove(next)
                let source = piece.frame
                writer.write(source.bytes.extracting(piece.range))
                joinsNext = piece.joinsNext
                next = piece.next
            }
        }
        subscribers.pieces[first] = Piece(frame, 0..<total, joinsNext: joinsNext)
        subscribers.pieces[first].next = rest
        subscribers.pieces[subscribers[stream].firstPiece].last = last
    }

    /// Called when the driver has completed a send of the stream.
    mutating func streamSent(_ connection: Connection, _ stream: SubscriberID) {
        if subscribers[stream].flags.contains(.sendingPiece) {
            pieceSent(connection, stream)
        } else {
            dropSent(connection)
        }
        if hasExpired(stream), !subscribers[stream].flags.contains(.ended) {
            expireStream(connection, stream)
            // A long poll is over now.
            guard case .events(stream) = connection.stream else { return }
        }
        flushStream(connection, stream)
    }

    mutating func releasePieces(_ stream: SubscriberID) {
        while subscribers[stream].firstPiece != .null { dropPiece(stream) }
        subscribers[stream].heldBytes = 0
    }

    /// Called when all output of the stream has been sent.
    private mutating func streamDrained(_ connection: Connection, _ stream: SubscriberID) {
        if subscribers[stream].flags.contains(.ended) { return finishStream(connection) }
        if subscribers[stream].pending > 0 || subscribers[stream].skipped > 0 {
            continueCatchUp(of: stream)
        }
        // The client of a WebSocket may send further requests.
        guard case .http = connection.session else { return outputLeft(connection) }
        if connection.deadlineMeaning != .beat {
            setStreamDeadline(connection, stream)
        }
    }
}
