import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Monitoring
import Pools
public import Safety
public import ShardRuntime
import Storage
import Wire

/// The output of a stream: a queue of parts of frames. Subscribers that get the same bytes share
/// them.
///
/// Small parts that wait are combined before they are sent: copying 32 KiB costs less than a second
/// system call.
public enum StreamOutput {
    /// Parts up to `coalescedPieceBytesMax` are combined until they reach `batchBytesMax`.
    static let coalescedPieceBytesMax = 4 * 1024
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

    private static func isMemoryShort(on shard: borrowing Shard) -> Bool {
        !shard.clientMemory.hasCapacity(for: shard.clientMemory.bytesMax / 4)
    }

    private static func shouldCopy(bytes count: Int, on shard: borrowing Shard) -> Bool {
        count <= copiedWhenShortMax || count <= copiedDataMax && !isMemoryShort(on: shard)
    }

    /// The timer of a stream that is behind watches its sends, not its token.
    static func hasTokenExpired(of stream: SubscriberID, on shard: borrowing Shard) -> Bool {
        shard[.subscribers][stream].flags.contains(.needsToken)
            && shard[.subscribers][stream].credential.endsAtMs <= shard.turn.wallMs
    }

    /// Whether a stream may buffer `count` more bytes. An empty stream may buffer an event of any
    /// length, unless client memory is used up. A stream whose token has expired may buffer none.
    static func canBuffer(_ stream: SubscriberID, bytes count: Int, on shard: inout Shard) -> Bool {
        if hasTokenExpired(of: stream, on: shard) { return false }
        let heldBytes = shard[.subscribers][stream].heldBytes
        if heldBytes <= emptyBytesMax {
            return count <= copiedDataMax || shard.clientMemory.hasCapacity(for: 0)
        }
        guard Int(heldBytes) + count <= shard.settings.streamBufferBytes else { return false }
        if !isMemoryShort(on: shard),
            shard[.subscribers].pieces.count < shard.settings.capacities.eventPieces / 2
        {
            return true
        }
        return mayUseReserve(stream, bytes: count, on: &shard)
    }

    /// The last quarter of client memory is not for backlogs, but for the streams that keep up.
    @inline(never)
    private static func mayUseReserve(
        _ stream: SubscriberID, bytes count: Int, on shard: inout Shard
    )
        -> Bool
    {
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        let bytes = Int(shard[.subscribers][stream].heldBytes) + count
        return !hasStoppedReading(connection, on: &shard) && bytes <= 2 * batchBytesMax
            && shard.clientMemory.hasCapacity(for: reservePart * bytes)
            && shard[.subscribers].pieces.count < shard.settings.capacities.eventPieces / 4 * 3
    }

    /// Whether messages may go beyond a stream's buffer: unlike records, they can't be asked for later.
    @inline(never)
    static func canBufferMessages(_ stream: SubscriberID, bytes count: Int, on shard: inout Shard)
        -> Bool
    {
        if hasTokenExpired(of: stream, on: shard) { return false }
        // To keep their order, a stream gets the waiting messages of all its topics at once, and at
        // a drain all that are left. One batch of Pusher's can be 2 MB. No client reads that fast.
        let isBurst =
            shard[.subscribers][stream].subscriptionCount > 1
            || shard[.subscribers][stream].isTranslated
            || shard.refusesNewStreams
        let buffers = isBurst ? burstBuffers : messageBuffers
        let bytesMax = min(
            buffers * shard.settings.streamBufferBytes + shard[.live].advancedBytes, 1 << 30)
        guard Int(shard[.subscribers][stream].heldBytes) + count <= bytesMax,
            shard[.subscribers].pieces.count < shard.settings.capacities.eventPieces / 4
        else { return false }
        if shard.clientMemory.hasCapacity(for: shard.clientMemory.bytesMax / 2) { return true }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        return !hasStoppedReading(connection, on: &shard)
            && shard.clientMemory.admitsBacklog(count, for: shard.tenant(of: connection))
    }

    private static func hasStoppedReading(_ connection: Connection, on shard: inout Shard) -> Bool {
        connection.flags.contains(.sendInFlight)
            && connection.deadlineMs < shard.turn.nowMs + ShardSettings.sendStallMs - stoppedMs
    }

    // MARK: Adding

    /// Queues a frame, or a part of it.
    static func enqueue(
        _ frame: Frame, range part: Range<Int>? = nil, to stream: SubscriberID,
        joinsNext: Bool = false, on shard: inout Shard
    ) {
        if shard[.subscribers][stream].flags.contains(.isUnterminated) {
            shard[.subscribers][stream].flags.remove(.isUnterminated)
            enqueue(shard[.subscribers].messageEnd, to: stream, on: &shard)
        }
        let range = part ?? 0..<frame.count
        guard
            let piece = shard[.subscribers].pieces.insert(Piece(frame, range, joinsNext: joinsNext))
        else { return closeForFullQueue(stream, on: &shard) }
        if let last = lastPiece(of: stream, on: shard) {
            shard[.subscribers].pieces[last].next = piece
        } else {
            shard[.subscribers][stream].firstPiece = piece
        }
        shard[.subscribers].pieces[shard[.subscribers][stream].firstPiece].last = piece
        shard[.subscribers][stream].heldBytes += UInt32(range.count)
        if !shard[.subscribers][stream].flags.contains(.headWaits) {
            shard.scheduleFlush(shard.transport.connection(shard[.subscribers][stream].connection))
        }
    }

    @inline(never)
    private static func closeForFullQueue(_ stream: SubscriberID, on shard: inout Shard) {
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        shard.recordForcedClose(
            of: connection, because: "The node has no room for more unsent events")
        shard.close(connection)
    }

    /// The piece that follows `before`, or the first one.
    static func piece(of stream: SubscriberID, after before: PieceID?, on shard: borrowing Shard)
        -> PieceID
    {
        guard let before else { return shard[.subscribers][stream].firstPiece }
        return shard[.subscribers].pieces[before].next
    }

    static func lastPiece(of stream: SubscriberID, on shard: borrowing Shard) -> PieceID? {
        let first = shard[.subscribers][stream].firstPiece
        return first == .null ? nil : shard[.subscribers].pieces[first].last
    }

    /// Sends a stream an event that it has not received.
    static func pushEvent(_ frame: EventFrame, to stream: SubscriberID, on shard: inout Shard) {
        shard.metrics.counters.eventsPushed &+= 1
        shard[.subscribers][stream].lastEventMs = shard.turn.wallMs
        if shard[.subscribers][stream].format == .webSocket {
            if shard[.subscribers][stream].isTranslated {
                return Translation.pushTranslatedEvent(frame, to: stream, on: &shard)
            }
            return pushWebSocketEvent(frame, to: stream, on: &shard)
        }
        if shard[.subscribers][stream].sharesIDs {
            return enqueue(frame.chunk, to: stream, on: &shard)
        }
        let output = frame.chunk.frame
        let data = frame.data
        let withID = shard[.subscribers][stream].flags.contains(.isCurrent)
        let skipped = frame.change.skipped
        if shard[.subscribers][stream].flags.contains(.hasForm) {
            return StreamForms.sendEventInForm(
                to: stream, text: frame.text, withID: withID, skipped: skipped, of: frame,
                on: &shard)
        }
        if shouldCopy(bytes: data.count, on: shard) {
            return sendBytes(
                to: stream,
                capacity: data.count + idBytesMax(for: stream, on: &shard)
                    + EventStream.laggedBytesMax, on: &shard
            ) {
                shard, writer in
                if skipped > 0 { EventStream.writeLagged(skipped: UInt64(skipped), into: &writer) }
                if withID { writeIDLine(of: stream, into: &writer, on: &shard) }
                writer.write(output.bytes.extracting(data))
            }
        }
        // The id line is written for this stream alone. The data is shared with other streams.
        sendBytes(
            to: stream, capacity: idBytesMax(for: stream, on: &shard) + EventStream.laggedBytesMax,
            chunkBeyond: data.count, on: &shard
        ) { shard, writer in
            if skipped > 0 { EventStream.writeLagged(skipped: UInt64(skipped), into: &writer) }
            if withID { writeIDLine(of: stream, into: &writer, on: &shard) }
        }
        let end = shard[.subscribers][stream].format == .chunked ? output.count : data.upperBound
        enqueue(output, range: data.lowerBound..<end, to: stream, on: &shard)
    }

    /// Sends bytes to one stream only, as one HTTP chunk if its reply is chunked. `chunkBeyond` is
    /// the length of further data in the same chunk. That data must bring the chunk's end.
    static func sendBytes(
        to stream: SubscriberID, capacity: Int, chunkBeyond: Int = 0, on shard: inout Shard,
        _ write: (inout Shard, inout ByteWriter) -> Void
    ) {
        guard !shard[.subscribers][stream].isFormatted else { return }
        let isChunk = shard[.subscribers][stream].format == .chunked
        let tailBytes = isChunk && chunkBeyond == 0 ? Chunk.tailBytes : 0
        let frame = Frame.make(
            in: shard[.subscribers].frames, capacity: capacity + Chunk.tailBytes,
            headCapacity: Chunk.headBytesMax
        ) { body in
            write(&shard, &body)
            if tailBytes > 0, body.count > 0 { HTTPChunkWriter.writeChunkEnd(into: &body) }
        } head: { count, head in
            // An empty chunk would end the reply.
            let length = count - tailBytes + chunkBeyond
            if isChunk, length > 0 { HTTPChunkWriter.writeChunkHead(length, into: &head) }
        }
        if frame.count > 0 { enqueue(frame, to: stream, on: &shard) }
    }

    /// Sends an event's JSON to one stream.
    static func sendEvent(
        to stream: SubscriberID, text: RawSpan, withID: Bool, skipped: UInt32 = 0,
        on shard: inout Shard
    ) {
        if shard[.subscribers][stream].flags.contains(.hasForm) {
            return StreamForms.sendEventInForm(
                to: stream, text: text, withID: withID, skipped: skipped, on: &shard)
        }
        let capacity =
            text.count + idBytesMax(for: stream, on: &shard) + EventStream.dataOverhead
            + EventStream.laggedBytesMax
        if shard[.subscribers][stream].format == .webSocket {
            if skipped > 0 { sendLaggedEvent(to: stream, skipped: UInt64(skipped), on: &shard) }
            return sendWebSocketEvent(to: stream, text: text, withID: withID, on: &shard)
        }
        sendBytes(to: stream, capacity: capacity, on: &shard) { shard, writer in
            if skipped > 0 { EventStream.writeLagged(skipped: UInt64(skipped), into: &writer) }
            if withID { writeIDLine(of: stream, into: &writer, on: &shard) }
            EventStream.writeData(text, into: &writer)
        }
    }

    /// Sends a long event to one stream. The id is written for this stream; the data is shared.
    static func sendLongEvent(
        to stream: SubscriberID, bytes event: SharedBytes, withID: Bool, on shard: inout Shard
    ) {
        guard shard[.subscribers][stream].flags.contains(.hasForm) else {
            return sendDataLines(to: stream, bytes: event, withID: withID, on: &shard)
        }
        let text = event.span.extracting(LongEvent.jsonRange(count: event.count))
        StreamForms.sendEventInForm(to: stream, text: text, withID: withID, long: event, on: &shard)
    }

    /// Sends data that is laid out as a `LongEvent`, whatever form the stream has.
    static func sendDataLines(
        to stream: SubscriberID, bytes event: SharedBytes, withID: Bool, on shard: inout Shard
    ) {
        let frame = Frame(in: shard[.subscribers].frames, sharing: event)
        let count = event.count
        let format = shard[.subscribers][stream].format
        if format == .webSocket {
            sendLongWebSocketEvent(
                to: stream, frame: frame, json: LongEvent.jsonRange(count: count), withID: withID,
                on: &shard)
        } else {
            let data = LongEvent.dataRange(count: count, isChunk: false)
            sendBytes(
                to: stream, capacity: idBytesMax(for: stream, on: &shard), chunkBeyond: data.count,
                on: &shard
            ) { shard, writer in
                if withID { writeIDLine(of: stream, into: &writer, on: &shard) }
            }
            let sent = LongEvent.dataRange(count: count, isChunk: format == .chunked)
            enqueue(frame, range: sent, to: stream, on: &shard)
        }
    }

    /// Sends a message that is not an event: `reset`, `bye`.
    public static func sendControlEvent(
        to stream: SubscriberID, named name: StaticString, on shard: inout Shard
    ) {
        if shard[.subscribers][stream].isTranslated { return }
        if shard[.subscribers][stream].format == .webSocket {
            return sendWebSocketMessage(to: stream, capacity: 64, on: &shard) { writer in
                writer.write("{\"event\":\"")
                writer.write(name)
                writer.write("\"}")
            }
        }
        sendBytes(to: stream, capacity: 64, on: &shard) {
            EventStream.writeControlEvent(name, data: "{}", into: &$1)
        }
    }

    static func sendLaggedEvent(to stream: SubscriberID, skipped: UInt64, on shard: inout Shard) {
        if let translator = Translation.translator(of: stream, on: &shard) {
            return translator.didMissEvent(in: &shard)
        }
        if shard[.subscribers][stream].format == .webSocket {
            return sendWebSocketMessage(to: stream, capacity: 64, on: &shard) { writer in
                writer.write("{\"event\":\"lagged\",\"skipped\":")
                writer.write(decimal: skipped)
                writer.write("}")
            }
        }
        sendBytes(to: stream, capacity: EventStream.laggedBytesMax, on: &shard) {
            EventStream.writeLagged(skipped: skipped, into: &$1)
        }
    }

    /// Sends an event's JSON but leaves the SSE message open, because the stream's id may still
    /// follow. The next output ends the message.
    static func sendUnterminatedEvent(
        _ text: RawSpan, to stream: SubscriberID, on shard: inout Shard
    ) {
        if shard[.subscribers][stream].format == .webSocket
            || shard[.subscribers][stream].flags.contains(.hasForm)
        {
            return sendEvent(to: stream, text: text, withID: false, on: &shard)
        }
        sendBytes(to: stream, capacity: text.count + EventStream.dataOverhead, on: &shard) {
            shard, writer in
            EventStream.writeData(text, into: &writer)
            writer.rewind(to: writer.count - 1)
        }
        shard[.subscribers][stream].flags.insert(.isUnterminated)
    }

    /// Sends the stream's position as an SSE `id` line. If no data precedes it, a browser stores
    /// the id and fires no event.
    static func sendID(to stream: SubscriberID, on shard: inout Shard) {
        if shard[.subscribers][stream].format == .webSocket { return }
        shard[.subscribers][stream].flags.remove(.isUnterminated)
        sendBytes(to: stream, capacity: idBytesMax(for: stream, on: &shard) + 1, on: &shard) {
            shard, writer in
            writeIDLine(of: stream, into: &writer, on: &shard)
            writer.write(byte: 0x0A)
        }
    }

    static func sendHeartbeat(to stream: SubscriberID, on shard: inout Shard) {
        if shard[.subscribers][stream].isFormatted {
            return EntryFormat.sendHeartbeat(to: stream, on: &shard)
        }
        enqueue(shard[.subscribers].heartbeat, to: stream, on: &shard)
    }

    private static func enqueue(_ chunk: Chunk, to stream: SubscriberID, on shard: inout Shard) {
        switch shard[.subscribers][stream].format {
        case .chunked: enqueue(chunk.frame, to: stream, on: &shard)
        case .bare: enqueue(chunk.frame, range: chunk.content, to: stream, on: &shard)
        case .webSocket: break
        }
    }

    // MARK: Ids

    static func idBytesMax(for stream: SubscriberID, on shard: inout Shard) -> Int {
        EventStream.idOverhead + EventID.bytesMax(positions: shard.shardCount)
            + shard[.subscribers][stream].logsInID * LogPositions.bytesPerLog
    }

    static func writeIDLine(
        of stream: SubscriberID, into writer: inout ByteWriter, on shard: inout Shard
    ) {
        writer.write("id: ")
        writeID(of: stream, into: &writer, on: &shard)
        writer.write(byte: 0x0A)
    }

    static func writeID(
        of stream: SubscriberID, into writer: inout ByteWriter, on shard: inout Shard
    ) {
        let logCount = shard[.subscribers][stream].logsInID
        if shard[.subscribers][stream].hasPositionInID(besideLogs: logCount) {
            shard[.subscribers].writePositions(of: stream, into: &writer)
        }
        if logCount > 0, let logs = shard[.subscribers][stream].logs { logs.writeID(into: &writer) }
    }

    // MARK: WebSocket

    /// Sends a WebSocket an event that it has not received. Streams with topics on one shard that
    /// have received the same events share the bytes.
    private static func pushWebSocketEvent(
        _ frame: EventFrame, to stream: SubscriberID, on shard: inout Shard
    ) {
        if frame.change.skipped > 0 {
            sendLaggedEvent(to: stream, skipped: UInt64(frame.change.skipped), on: &shard)
        }
        let withID = shard[.subscribers][stream].flags.contains(.isCurrent)
        if shard[.subscribers][stream].sharesIDs {
            if let message = frame.message { return enqueue(message, to: stream, on: &shard) }
            let message = makeWebSocketEvent(frame.text, withIDOf: stream, on: &shard)
            frame.message = message
            enqueue(message, to: stream, on: &shard)
        } else if shouldCopy(bytes: frame.json.count, on: shard) {
            sendWebSocketEvent(to: stream, text: frame.text, withID: withID, on: &shard)
        } else {
            sendLongWebSocketEvent(
                to: stream, frame: frame.chunk.frame, json: frame.json, withID: withID, on: &shard)
        }
    }

    /// Sends an event as a text message, with its id as the first member.
    private static func sendWebSocketEvent(
        to stream: SubscriberID, text: RawSpan, withID: Bool, on shard: inout Shard
    ) {
        guard withID else {
            return sendWebSocketMessage(to: stream, capacity: text.count, on: &shard) {
                $0.write(text)
            }
        }
        let message = makeWebSocketEvent(text, withIDOf: stream, on: &shard)
        enqueue(message, to: stream, on: &shard)
    }

    /// Sends a long event as a text message, from shared memory.
    private static func sendLongWebSocketEvent(
        to stream: SubscriberID, frame: Frame, json: Range<Int>, withID: Bool,
        on shard: inout Shard
    ) {
        // The id comes after the brace at the beginning of the text.
        let start = withID ? json.lowerBound + 1 : json.lowerBound
        let head = makeWebSocketMessage(
            capacity: idBytesMax(for: stream, on: &shard) + 16, beyond: json.upperBound - start,
            on: &shard
        ) {
            shard, writer in
            guard withID else { return }
            writer.write("{\"id\":\"")
            writeID(of: stream, into: &writer, on: &shard)
            writer.write("\",")
        }
        enqueue(head, to: stream, joinsNext: true, on: &shard)
        enqueue(frame, range: start..<json.upperBound, to: stream, on: &shard)
    }

    private static func makeWebSocketEvent(
        _ text: RawSpan, withIDOf stream: SubscriberID, on shard: inout Shard
    ) -> Frame {
        makeWebSocketMessage(
            capacity: text.count + idBytesMax(for: stream, on: &shard) + 16, on: &shard
        ) {
            shard, writer in
            writer.write("{\"id\":\"")
            writeID(of: stream, into: &writer, on: &shard)
            writer.write("\",")
            writer.write(text.extracting(1...))
        }
    }

    static func sendWebSocketMessage(
        to stream: SubscriberID, capacity: Int, on shard: inout Shard,
        _ write: (inout ByteWriter) -> Void
    ) {
        let message = makeWebSocketMessage(capacity: capacity, on: &shard) { write(&$1) }
        enqueue(message, to: stream, on: &shard)
    }

    /// A text message in one frame, or the beginning of a message that has `beyond` more bytes.
    static func makeWebSocketMessage(
        capacity: Int, beyond: Int = 0, on shard: inout Shard,
        _ write: (inout Shard, inout ByteWriter) -> Void
    ) -> Frame {
        Frame.make(
            in: shard[.subscribers].frames, capacity: capacity,
            headCapacity: WebSocketFrame.headBytesMax
        ) { body in
            write(&shard, &body)
        } head: { count, head in
            WebSocketFrame.writeHead(.text, payloadCount: count + beyond, into: &head)
        }
    }

    // MARK: Sending

    /// Starts the next send of a stream's connection, unless one is in flight.
    static func flush(_ connection: Connection, stream: SubscriberID, on shard: inout Shard) {
        var share = shard.settings.turnBytesMax
        while connection.state == .open, !connection.flags.contains(.sendInFlight) {
            let isSent: Bool
            if connection.firstBlock != ConnectionSlot.noBlock,
                !shard[.subscribers][stream].flags.contains(.midPiece)
            {
                if shard.turn.isPaused, shard.isNextSendBulkOutput(of: connection) {
                    return shard.postponeConnection(connection, as: .bulk)
                }
                isSent = shard.sendFirstBlock(connection)
            } else if shard[.subscribers][stream].firstPiece != .null,
                !shard[.subscribers][stream].flags.contains(.headWaits)
            {
                isSent = sendFirstPiece(connection, stream: stream, on: &shard)
            } else {
                return didDrainOutput(connection, stream: stream, on: &shard)
            }
            share &-= Int32(truncatingIfNeeded: connection.sendCount)
            guard isSent else { return }
            if share <= 0 { return shard.scheduleFlush(connection) }
        }
    }

    /// Sends the first queued part of a frame. True: the send completed at once.
    private static func sendFirstPiece(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        coalescePieces(of: stream, after: nil, on: &shard)
        let piece = shard[.subscribers][stream].firstPiece
        let count = min(UInt32(shard[.subscribers].pieces[piece].range.count), sendBytesMax)
        guard shard.admitSend(connection, count: count) else { return false }
        shard[.subscribers][stream].flags.insert(.sendingPiece)
        // The piece keeps its frame until `didSendPiece`, or until the driver has closed the
        // socket.
        let start = unsafe shard[.subscribers].pieces[piece].address
        if unsafe shard.transport.sendBytes(connection, start, count: Int(connection.sendCount)) {
            didSendPiece(connection, stream: stream, on: &shard)
            return true
        }
        connection.flags.insert(.sendInFlight)
        shard.chargeSessionAfterOutput(connection)
        shard.setDeadline(connection, .send, after: shard[.subscribers][stream].sendTimeoutMs)
        return false
    }

    /// Removes the sent bytes from the first queued part.
    private static func didSendPiece(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        let count = connection.sendCount
        invariant(
            count <= shard[.subscribers][stream].heldBytes, "a stream has sent more than it held")
        shard[.subscribers][stream].flags.remove(.sendingPiece)
        let piece = shard[.subscribers][stream].firstPiece
        shard[.subscribers].pieces[piece].start += count
        shard[.subscribers][stream].heldBytes -= count
        shard.metrics.counters.sentBytes &+= UInt64(count)
        shard.metrics.counters.streamBytes &+= UInt64(count)
        if shard[.subscribers].pieces[piece].start < shard[.subscribers].pieces[piece].end {
            shard[.subscribers][stream].flags.insert(.midPiece)
            return
        }
        if shard[.subscribers].pieces[piece].joinsNext {
            shard[.subscribers][stream].flags.insert(.midPiece)
        } else {
            shard[.subscribers][stream].flags.remove(.midPiece)
        }
        dropFirstPiece(of: stream, on: &shard)
    }

    private static func dropFirstPiece(of stream: SubscriberID, on shard: inout Shard) {
        let piece = shard[.subscribers].pieces.remove(shard[.subscribers][stream].firstPiece)
        shard[.subscribers][stream].firstPiece = piece.next
        if piece.next != .null {
            shard[.subscribers].pieces[piece.next].last = piece.last
        }
        piece.recycleFrame()
    }

    /// Combines the small parts that follow `before`, or those at the front, into one.
    static func coalescePieces(
        of stream: SubscriberID, after before: PieceID?, on shard: inout Shard
    ) {
        let first = Self.piece(of: stream, after: before, on: shard)
        var count = 0
        var total = 0
        var rest = first
        while rest != .null {
            let size = shard[.subscribers].pieces[rest].range.count
            guard size <= coalescedPieceBytesMax, total + size <= batchBytesMax else { break }
            count += 1
            total += size
            rest = shard[.subscribers].pieces[rest].next
        }
        guard count > 1, total <= copiedWhenShortMax || !isMemoryShort(on: shard) else { return }
        let last = rest == .null ? first : lastPiece(of: stream, on: shard) ?? first
        var joinsNext = false
        let frame = Frame.make(in: shard[.subscribers].frames, capacity: total) { writer in
            var next = first
            while next != rest {
                let piece =
                    next == first
                    ? shard[.subscribers].pieces[next] : shard[.subscribers].pieces.remove(next)
                piece.write(into: &writer)
                joinsNext = piece.joinsNext
                next = piece.next
                piece.recycleFrame()
            }
        }
        let combined = Piece(frame, 0..<total, joinsNext: joinsNext)
        exchange(&shard[.subscribers].pieces[first], with: combined).recycleFrame()
        shard[.subscribers].pieces[first].next = rest
        shard[.subscribers].pieces[shard[.subscribers][stream].firstPiece].last = last
    }

    /// Called when the driver has completed a send of the stream.
    static func didCompleteSend(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        if shard[.subscribers][stream].flags.contains(.sendingPiece) {
            didSendPiece(connection, stream: stream, on: &shard)
        } else {
            shard.releaseSentOutput(connection)
        }
        if hasTokenExpired(of: stream, on: shard),
            !shard[.subscribers][stream].flags.contains(.ended)
        {
            StreamTokens.expireStream(connection, stream: stream, on: &shard)
            // A long poll is over now.
            guard case .events(stream) = connection.stream else { return }
        }
        flush(connection, stream: stream, on: &shard)
    }

    static func releasePieces(of stream: SubscriberID, on shard: inout Shard) {
        while shard[.subscribers][stream].firstPiece != .null {
            dropFirstPiece(of: stream, on: &shard)
        }
        shard[.subscribers][stream].heldBytes = 0
    }

    /// Called when all output of the stream has been sent.
    private static func didDrainOutput(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        if shard[.subscribers][stream].flags.contains(.ended) {
            return Streams.finishStream(connection, on: &shard)
        }
        if shard[.subscribers][stream].catchUpCount > 0 || shard[.subscribers][stream].skipped > 0 {
            CatchUps.continueCatchUp(of: stream, on: &shard)
        }
        // The client of a WebSocket may send further requests.
        guard case .http = connection.session else {
            return shard.resumeAfterOutputDrained(connection)
        }
        if connection.deadlineMeaning != .heartbeat {
            Streams.setStreamDeadline(connection, stream: stream, on: &shard)
        }
    }
}
