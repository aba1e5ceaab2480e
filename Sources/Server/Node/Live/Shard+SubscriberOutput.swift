import Accounts
import HTTPAPI
import Monitoring
import Safety
import Storage
import Buffers
import Keyspace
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
    private static let chunkRoom = 10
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
    func hasExpired(_ stream: UnsafeMutablePointer<Subscriber>) -> Bool {
        unsafe stream.pointee.flags.contains(.needsToken)
            && stream.pointee.credential.endsAtMs <= turn.wallMs
    }

    /// Whether a stream may buffer `count` more bytes. An empty stream may buffer an event of any
    /// length, unless client memory is used up. A stream whose token has expired may buffer none.
    mutating func canHold(_ stream: UnsafeMutablePointer<Subscriber>, _ count: Int) -> Bool {
        if unsafe hasExpired(stream) { return false }
        let heldBytes = unsafe stream.pointee.heldBytes
        if heldBytes <= Self.emptyBytesMax {
            return count <= Self.copiedDataMax || clientMemory.hasRoom(0)
        }
        guard Int(heldBytes) + count <= settings.streamBufferBytes else { return false }
        if !isMemoryShort, live.subscribers.pieces.count < Subscribers.piecesMax / 2 { return true }
        return unsafe mayUseReserve(stream, count)
    }

    /// The last quarter of client memory is not for backlogs, but for the streams that keep up.
    @inline(never)
    private mutating func mayUseReserve(_ stream: UnsafeMutablePointer<Subscriber>, _ count: Int)
        -> Bool
    {
        let line = unsafe transport.line(stream.pointee.connection)
        let bytes = unsafe Int(stream.pointee.heldBytes) + count
        return !hasStopped(line) && bytes <= 2 * Self.batchBytesMax
            && clientMemory.hasRoom(Self.reservePart * bytes)
            && live.subscribers.pieces.count < Subscribers.piecesMax / 4 * 3
    }

    /// Whether messages may go beyond a stream's buffer: unlike records, they can't be asked for later.
    @inline(never)
    mutating func canHoldMessages(_ stream: UnsafeMutablePointer<Subscriber>, _ count: Int) -> Bool
    {
        if unsafe hasExpired(stream) { return false }
        // To keep their order, a stream gets the waiting messages of all its topics at once, and at
        // a drain all that are left. One batch of Pusher's can be 2 MB. No client reads that fast.
        let isBurst =
            unsafe stream.pointee.subscriptionCount > 1 || stream.pointee.isTranslated
            || takesNoStreams
        let buffers = isBurst ? Self.burstBuffers : Self.messageBuffers
        let bytesMax = min(buffers * settings.streamBufferBytes + live.advancedBytes, 1 << 30)
        guard unsafe Int(stream.pointee.heldBytes) + count <= bytesMax,
            live.subscribers.pieces.count < Subscribers.piecesMax / 4
        else { return false }
        if clientMemory.hasRoom(clientMemory.bytesMax / 2) { return true }
        let line = unsafe transport.line(stream.pointee.connection)
        return !hasStopped(line) && clientMemory.admitsBacklog(count, for: payer(of: line))
    }

    private mutating func hasStopped(_ line: Line) -> Bool {
        line.flags.contains(.sendInFlight)
            && line.deadlineMs < turn.nowMs + ShardSettings.sendStallMs - Self.stoppedMs
    }

    // MARK: Adding

    /// Adds a part of a frame. The stream has a reference to the frame from now on.
    mutating func add(
        _ frame: UnsafeMutablePointer<Frame>, _ start: UInt32, _ end: UInt32, to number: UInt32,
        joinsNext: Bool = false
    ) {
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.flags.contains(.isUnended) {
            unsafe stream.pointee.flags.remove(.isUnended)
            unsafe sendStatic(live.subscribers.messageEnd, number)
        }
        guard
            let piece = unsafe live.subscribers.pieces.take(
                Piece(
                    next: Slab<Piece>.none, start: start, end: end, frame: frame,
                    joinsNext: joinsNext))
        else { return closeWithoutRoom(number) }
        unsafe frame.pointee.references += 1
        if let last = unsafe lastPiece(of: stream) {
            unsafe live.subscribers.pieces.place(last).pointee.next = piece
        } else {
            unsafe stream.pointee.firstPiece = piece
        }
        unsafe live.subscribers.pieces.place(stream.pointee.firstPiece).pointee.last = piece
        unsafe stream.pointee.heldBytes += end - start
        if unsafe !stream.pointee.flags.contains(.headWaits) {
            unsafe makeDirty(transport.line(stream.pointee.connection))
        }
    }

    @inline(never)
    private mutating func closeWithoutRoom(_ number: UInt32) {
        let line = transport.line(live.subscribers[number].connection)
        recordEnding(line, because: "The node has no room for more unsent events")
        close(line)
    }

    func lastPiece(of stream: UnsafeMutablePointer<Subscriber>) -> UInt32? {
        let first = unsafe stream.pointee.firstPiece
        return first == Slab<Piece>.none
            ? nil : unsafe live.subscribers.pieces.place(first).pointee.last
    }

    /// Sends a stream an event that it has not received.
    mutating func push(_ frame: UnsafeMutablePointer<Frame>, to number: UInt32) {
        metrics.counters.eventsPushed &+= 1
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.lastEventMs = turn.wallMs
        if unsafe stream.pointee.format == .webSocket {
            if unsafe stream.pointee.isTranslated {
                return unsafe pushTranslated(frame, to: number)
            }
            return unsafe pushMessage(frame, to: number)
        }
        let isShared = unsafe stream.pointee.sharesIDs
        if isShared {
            if unsafe stream.pointee.format == .chunked {
                return unsafe add(
                    frame, frame.pointee.chunkStart, frame.pointee.dataEnd + 2, to: number)
            }
            return unsafe add(frame, frame.pointee.textStart, frame.pointee.dataEnd, to: number)
        }
        let data = unsafe FramePool.data(frame)
        let withID = unsafe stream.pointee.flags.contains(.isCurrent)
        let skipped = unsafe frame.pointee.skipped
        if unsafe stream.pointee.flags.contains(.hasForm) {
            return unsafe sendInForm(
                number, FramePool.text(frame), withID: withID, skipped: skipped, of: frame)
        }
        if isCopied(data.count) {
            return sendEvent(
                number, capacity: data.count + idRoom(number) + EventStream.laggedBytesMax
            ) {
                shard, writer in
                if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
                if withID { shard.writeIDLine(number, into: &writer) }
                unsafe writer.write(data)
            }
        }
        // The id line is written for this stream alone. The data is shared with other streams.
        sendEvent(
            number, capacity: idRoom(number) + EventStream.laggedBytesMax, chunkBeyond: data.count
        ) { shard, writer in
            if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
            if withID { shard.writeIDLine(number, into: &writer) }
        }
        let tail: UInt32 = unsafe stream.pointee.format == .chunked ? 2 : 0
        unsafe add(frame, frame.pointee.dataStart, frame.pointee.dataEnd + tail, to: number)
    }

    /// Sends bytes to one stream only, as one HTTP chunk if its reply is chunked. `chunkBeyond` is
    /// the length of further data in the same chunk. That data must bring the chunk's end.
    mutating func sendEvent(
        _ number: UInt32, capacity: Int, chunkBeyond: Int = 0,
        _ write: (inout Shard, inout ByteWriter) -> Void
    ) {
        let frame = unsafe live.subscribers.frames.make(capacity + Self.chunkRoom + 2)
        let bytes = unsafe FramePool.bytes(frame)
        var writer = unsafe ByteWriter(bytes + Self.chunkRoom, capacity: capacity + 2)
        write(&self, &writer)
        var start = Self.chunkRoom
        if unsafe live.subscribers.slots.place(number).pointee.format == .chunked,
            writer.count + chunkBeyond > 0
        {
            var head = InlineArray<16, UInt8>(repeating: 0)
            var span = head.mutableSpan
            unsafe span.withUnsafeMutableBufferPointer { room in
                var headWriter = unsafe ByteWriter(
                    room.baseAddress.unsafelyUnwrapped, capacity: room.count)
                HTTPChunkWriter.head(writer.count + chunkBeyond, into: &headWriter)
                start -= headWriter.count
                unsafe (bytes + start).update(
                    from: room.baseAddress.unsafelyUnwrapped, count: headWriter.count)
            }
            if chunkBeyond == 0 { HTTPChunkWriter.tail(into: &writer) }
        }
        let end = Self.chunkRoom + writer.count
        if end > start { unsafe add(frame, UInt32(start), UInt32(end), to: number) }
        unsafe live.subscribers.frames.release(frame)
    }

    /// Sends an event's JSON to one stream.
    mutating func sendEvent(
        _ number: UInt32, _ text: UnsafeRawBufferPointer, withID: Bool, skipped: UInt32 = 0
    ) {
        if unsafe live.subscribers.slots.place(number).pointee.flags.contains(.hasForm) {
            return unsafe sendInForm(number, text, withID: withID, skipped: skipped)
        }
        let capacity =
            text.count + idRoom(number) + EventStream.dataOverhead + EventStream.laggedBytesMax
        if unsafe live.subscribers.slots.place(number).pointee.format == .webSocket {
            if skipped > 0 { sendLagged(number, UInt64(skipped)) }
            return unsafe sendMessage(number, text, withID: withID)
        }
        sendEvent(number, capacity: capacity) { shard, writer in
            if skipped > 0 { EventStream.lagged(UInt64(skipped), into: &writer) }
            if withID { shard.writeIDLine(number, into: &writer) }
            unsafe EventStream.data(text, into: &writer)
        }
    }

    /// Sends a long event to one stream. The id is written for this stream; the data is shared.
    mutating func sendEvent(_ number: UInt32, _ event: SharedBytes, withID: Bool) {
        guard unsafe live.subscribers.slots.place(number).pointee.flags.contains(.hasForm) else {
            return sendData(number, event, withID: withID)
        }
        let text = unsafe UnsafeRawBufferPointer(rebasing: event.bytes[LongEvent.json(event.count)])
        unsafe sendInForm(number, text, withID: withID, long: event)
        withExtendedLifetime(event) {}
    }

    /// Sends data that is laid out as a `LongEvent`, whatever form the stream has.
    mutating func sendData(_ number: UInt32, _ event: SharedBytes, withID: Bool) {
        let frame = unsafe live.subscribers.frames.make(of: event)
        let count = event.count
        let format = unsafe live.subscribers.slots.place(number).pointee.format
        if format == .webSocket {
            unsafe sendMessage(number, frame, LongEvent.json(count), withID: withID)
        } else {
            let data = LongEvent.data(count, isChunk: false)
            sendEvent(number, capacity: idRoom(number), chunkBeyond: data.count) { shard, writer in
                if withID { shard.writeIDLine(number, into: &writer) }
            }
            let sent = LongEvent.data(count, isChunk: format == .chunked)
            unsafe add(frame, UInt32(sent.lowerBound), UInt32(sent.upperBound), to: number)
        }
        unsafe live.subscribers.frames.release(frame)
    }

    /// Sends a message that is not an event: `reset`, `bye`.
    mutating func sendControl(_ number: UInt32, _ name: StaticString) {
        if unsafe live.subscribers.slots.place(number).pointee.isTranslated { return }
        if unsafe live.subscribers.slots.place(number).pointee.format == .webSocket {
            return sendMessage(number, capacity: 64) { writer in
                writer.write("{\"event\":\"")
                writer.write(name)
                writer.write("\"}")
            }
        }
        sendEvent(number, capacity: 64) { EventStream.control(name, "{}", into: &$1) }
    }

    mutating func sendLagged(_ number: UInt32, _ skipped: UInt64) {
        if let translator = translator(of: number) { return translator.miss(in: &self) }
        if unsafe live.subscribers.slots.place(number).pointee.format == .webSocket {
            return sendMessage(number, capacity: 64) { writer in
                writer.write("{\"event\":\"lagged\",\"skipped\":")
                writer.write(decimal: skipped)
                writer.write("}")
            }
        }
        sendEvent(number, capacity: EventStream.laggedBytesMax) {
            EventStream.lagged(skipped, into: &$1)
        }
    }

    /// Sends an event's JSON but leaves the SSE message open, because the stream's id may still
    /// follow. The next output ends the message.
    mutating func sendEvent(unended text: UnsafeRawBufferPointer, _ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.format == .webSocket || stream.pointee.flags.contains(.hasForm) {
            return unsafe sendEvent(number, text, withID: false)
        }
        sendEvent(number, capacity: text.count + EventStream.dataOverhead) { shard, writer in
            unsafe EventStream.data(text, into: &writer)
            writer.rewind(to: writer.count - 1)
        }
        unsafe stream.pointee.flags.insert(.isUnended)
    }

    /// Sends the stream's position as an SSE `id` line. If no data precedes it, a browser stores
    /// the id and fires no event.
    mutating func sendID(_ number: UInt32) {
        if unsafe live.subscribers.slots.place(number).pointee.format == .webSocket { return }
        unsafe live.subscribers.slots.place(number).pointee.flags.remove(.isUnended)
        sendEvent(number, capacity: idRoom(number) + 1) { shard, writer in
            shard.writeIDLine(number, into: &writer)
            writer.write(byte: 0x0A)
        }
    }

    mutating func sendHeartbeat(_ number: UInt32) {
        unsafe sendStatic(live.subscribers.heartbeat, number)
    }

    private mutating func sendStatic(_ frame: UnsafeMutablePointer<Frame>, _ number: UInt32) {
        switch unsafe live.subscribers.slots.place(number).pointee.format {
        case .chunked: unsafe add(frame, 0, frame.pointee.dataEnd + 2, to: number)
        case .bare:
            unsafe add(frame, frame.pointee.textStart, frame.pointee.dataEnd, to: number)
        case .webSocket: break
        }
    }

    // MARK: Ids

    mutating func idRoom(_ number: UInt32) -> Int {
        unsafe EventStream.idOverhead + EventID.bytesMax(positions: nodeState.shardCount)
            + live.subscribers.slots.place(number).pointee.logsInID * LogPlaces.bytesPerLog
    }

    mutating func writeIDLine(_ number: UInt32, into writer: inout ByteWriter) {
        writer.write("id: ")
        writeID(number, into: &writer)
        writer.write(byte: 0x0A)
    }

    mutating func writeID(_ number: UInt32, into writer: inout ByteWriter) {
        let stream = unsafe live.subscribers.slots.place(number)
        let logs = unsafe stream.pointee.logsInID
        defer { if logs > 0 { unsafe stream.pointee.logs?.writeID(into: &writer) } }
        guard unsafe stream.pointee.hasPositionInID(besideLogs: logs) else { return }
        EventID.write(origin: live.subscribers.origin, into: &writer)
        guard let positions = unsafe stream.pointee.positions else {
            unsafe EventID.write(
                Int(stream.pointee.shard), stream.pointee.seq, isFirst: true, into: &writer)
            return
        }
        for shard in 0..<nodeState.shardCount {
            unsafe EventID.write(shard, positions[shard], isFirst: shard == 0, into: &writer)
        }
    }

    // MARK: WebSocket

    /// Sends a WebSocket an event that it has not received. Streams with topics on one shard that
    /// have received the same events share the bytes.
    private mutating func pushMessage(
        _ frame: UnsafeMutablePointer<Frame>, to number: UInt32
    ) {
        let stream = unsafe live.subscribers.slots.place(number)
        let isShared = unsafe stream.pointee.sharesIDs
        if unsafe frame.pointee.skipped > 0 {
            unsafe sendLagged(number, UInt64(frame.pointee.skipped))
        }
        if !isShared, unsafe !isCopied(FramePool.text(frame).count) {
            let start = unsafe Int(frame.pointee.dataStart) + LongEvent.dataPrefix
            let end = unsafe Int(frame.pointee.dataEnd) - LongEvent.dataSuffix
            return unsafe sendMessage(
                number, frame, start..<end, withID: stream.pointee.flags.contains(.isCurrent))
        }
        guard isShared else {
            return unsafe sendMessage(
                number, FramePool.text(frame), withID: stream.pointee.flags.contains(.isCurrent))
        }
        if unsafe frame.pointee.message == nil {
            unsafe frame.pointee.message = unsafe makeMessage(
                FramePool.text(frame), withIDOf: number)
        }
        guard let message = unsafe frame.pointee.message else { return }
        unsafe add(message, message.pointee.textStart, message.pointee.dataEnd, to: number)
    }

    /// Sends an event as a text message, with its id as the first member.
    private mutating func sendMessage(
        _ number: UInt32, _ text: UnsafeRawBufferPointer, withID: Bool
    ) {
        guard withID else {
            return sendMessage(number, capacity: text.count) { unsafe $0.write(text) }
        }
        let message = unsafe makeMessage(text, withIDOf: number)
        unsafe add(message, message.pointee.textStart, message.pointee.dataEnd, to: number)
        unsafe live.subscribers.frames.release(message)
    }

    /// Sends a long event as a text message, from shared memory.
    private mutating func sendMessage(
        _ number: UInt32, _ frame: UnsafeMutablePointer<Frame>, _ json: Range<Int>, withID: Bool
    ) {
        // The id comes after the brace at the beginning of the text.
        let start = withID ? json.lowerBound + 1 : json.lowerBound
        let head = unsafe makeMessage(
            capacity: idRoom(number) + 16, beyond: json.upperBound - start
        ) {
            shard, writer in
            guard withID else { return }
            writer.write("{\"id\":\"")
            shard.writeID(number, into: &writer)
            writer.write("\",")
        }
        unsafe add(
            head, head.pointee.textStart, head.pointee.dataEnd, to: number, joinsNext: true)
        unsafe live.subscribers.frames.release(head)
        unsafe add(frame, UInt32(start), UInt32(json.upperBound), to: number)
    }

    private mutating func makeMessage(
        _ text: UnsafeRawBufferPointer, withIDOf number: UInt32
    ) -> UnsafeMutablePointer<Frame> {
        unsafe makeMessage(capacity: text.count + idRoom(number) + 16) { shard, writer in
            writer.write("{\"id\":\"")
            shard.writeID(number, into: &writer)
            writer.write("\",")
            unsafe writer.write(UnsafeRawBufferPointer(rebasing: text[1...]))
        }
    }

    mutating func sendMessage(
        _ number: UInt32, capacity: Int, _ write: (inout ByteWriter) -> Void
    ) {
        let message = unsafe makeMessage(capacity: capacity) { write(&$1) }
        unsafe add(message, message.pointee.textStart, message.pointee.dataEnd, to: number)
        unsafe live.subscribers.frames.release(message)
    }

    /// A text message in one frame, or the beginning of a message that has `beyond` more bytes.
    mutating func makeMessage(
        capacity: Int, beyond: Int = 0, _ write: (inout Shard, inout ByteWriter) -> Void
    ) -> UnsafeMutablePointer<Frame> {
        let headRoom = WebSocketFrame.headBytesMax
        let frame = unsafe live.subscribers.frames.make(capacity + headRoom)
        let bytes = unsafe FramePool.bytes(frame)
        var writer = unsafe ByteWriter(bytes + headRoom, capacity: capacity)
        write(&self, &writer)
        let headCount = WebSocketFrame.headCount(writer.count + beyond)
        let start = headRoom - headCount
        var head = unsafe ByteWriter(bytes + start, capacity: headCount)
        WebSocketFrame.head(.text, writer.count + beyond, into: &head)
        unsafe frame.pointee.textStart = UInt32(start)
        unsafe frame.pointee.dataEnd = UInt32(headRoom + writer.count)
        return unsafe frame
    }

    // MARK: Sending

    /// Starts the next send of a stream's connection, unless one is in flight.
    mutating func flushStream(_ line: Line, _ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        var share = settings.turnBytesMax
        while line.state == .open,
            !line.flags.contains(.sendInFlight)
        {
            let hasLeft: Bool
            if line.firstBlock != Connection.noBlock,
                unsafe !stream.pointee.flags.contains(.midPiece)
            {
                hasLeft = sendBlock(line)
            } else if unsafe stream.pointee.firstPiece != Slab<Piece>.none,
                unsafe !stream.pointee.flags.contains(.headWaits)
            {
                hasLeft = sendPiece(line, number)
            } else {
                return streamDrained(line, number)
            }
            share &-= Int32(truncatingIfNeeded: line.sendCount)
            guard hasLeft else { return }
            if share <= 0 { return makeDirty(line) }
        }
    }

    /// Sends the first queued part of a frame. True: the send completed at once.
    private mutating func sendPiece(_ line: Line, _ number: UInt32) -> Bool {
        let stream = unsafe live.subscribers.slots.place(number)
        _ = unsafe gatherPieces(stream, after: nil)
        let piece = unsafe live.subscribers.pieces.place(stream.pointee.firstPiece)
        let count = unsafe min(piece.pointee.end - piece.pointee.start, Self.sendBytesMax)
        guard admitSend(line, count: count) else { return false }
        unsafe stream.pointee.flags.insert(.sendingPiece)
        let start = unsafe FramePool.sentBytes(piece.pointee.frame) + Int(piece.pointee.start)
        if unsafe transport.sendBytes(line, start, count: Int(line.sendCount)) {
            pieceSent(line, number)
            return true
        }
        line.flags.insert(.sendInFlight)
        let isEnding = unsafe stream.pointee.flags.contains(.ended)
        setDeadline(
            line, .send, after: isEnding ? ShardSettings.lingerMs : ShardSettings.sendStallMs)
        return false
    }

    /// Removes the sent bytes from the first queued part.
    private mutating func pieceSent(_ line: Line, _ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        let count = line.sendCount
        unsafe stream.pointee.flags.remove(.sendingPiece)
        let piece = unsafe live.subscribers.pieces.place(stream.pointee.firstPiece)
        unsafe piece.pointee.start += count
        unsafe stream.pointee.heldBytes -= count
        metrics.counters.sentBytes &+= UInt64(count)
        metrics.counters.streamBytes &+= UInt64(count)
        if unsafe piece.pointee.start < piece.pointee.end {
            unsafe stream.pointee.flags.insert(.midPiece)
            return
        }
        if unsafe piece.pointee.joinsNext {
            unsafe stream.pointee.flags.insert(.midPiece)
        } else {
            unsafe stream.pointee.flags.remove(.midPiece)
        }
        unsafe dropPiece(stream)
    }

    private mutating func dropPiece(_ stream: UnsafeMutablePointer<Subscriber>) {
        let number = unsafe stream.pointee.firstPiece
        let piece = unsafe live.subscribers.pieces.place(number).pointee
        unsafe stream.pointee.firstPiece = piece.next
        if piece.next != Slab<Piece>.none {
            unsafe live.subscribers.pieces.place(piece.next).pointee.last = piece.last
        }
        unsafe live.subscribers.frames.release(piece.frame)
        live.subscribers.pieces.give(number)
    }

    /// Combines the small parts that follow `before`, or those at the front, into one. Returns that
    /// part; nil if there was nothing to combine.
    mutating func gatherPieces(_ stream: UnsafeMutablePointer<Subscriber>, after before: UInt32?)
        -> Piece?
    {
        var first = unsafe stream.pointee.firstPiece
        if let before { first = unsafe live.subscribers.pieces.place(before).pointee.next }
        var (count, total, at) = (0, 0, first)
        while at != Slab<Piece>.none {
            let piece = unsafe live.subscribers.pieces.place(at).pointee
            let size = Int(piece.end - piece.start)
            guard size <= Self.gatheredPieceMax, total + size <= Self.batchBytesMax else {
                break
            }
            (count, total, at) = (count + 1, total + size, piece.next)
        }
        guard count > 1, total <= Self.copiedWhenShortMax || !isMemoryShort else { return nil }
        let frame = unsafe live.subscribers.frames.make(total)
        var writer = unsafe ByteWriter(FramePool.bytes(frame), capacity: total)
        let last = unsafe at == Slab<Piece>.none ? first : lastPiece(of: stream) ?? first
        var gathered = unsafe Piece(next: at, start: 0, end: UInt32(total), frame: frame)
        at = first
        for _ in 0..<count {
            let piece = unsafe live.subscribers.pieces.place(at).pointee
            let start = unsafe FramePool.sentBytes(piece.frame) + Int(piece.start)
            unsafe writer.write(
                UnsafeRawBufferPointer(start: start, count: Int(piece.end - piece.start)))
            unsafe live.subscribers.frames.release(piece.frame)
            if at != first { live.subscribers.pieces.give(at) }
            (gathered.joinsNext, at) = (piece.joinsNext, piece.next)
        }
        unsafe live.subscribers.pieces.place(first).pointee = gathered
        unsafe live.subscribers.pieces.place(stream.pointee.firstPiece).pointee.last = last
        return gathered
    }

    /// Called when the driver has completed a send of the stream.
    mutating func streamSent(_ line: Line, _ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.flags.contains(.sendingPiece) {
            pieceSent(line, number)
        } else {
            dropSent(line)
        }
        if unsafe hasExpired(stream), unsafe !stream.pointee.flags.contains(.ended) {
            expireStream(line, number)
            // A long poll is over now.
            guard case .events = line.stream else { return }
        }
        flushStream(line, number)
    }

    mutating func releasePieces(_ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        while unsafe stream.pointee.firstPiece != Slab<Piece>.none { unsafe dropPiece(stream) }
        unsafe stream.pointee.heldBytes = 0
    }

    /// Called when all output of the stream has been sent.
    private mutating func streamDrained(_ line: Line, _ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        if unsafe stream.pointee.flags.contains(.ended) { return finishStream(line) }
        if unsafe stream.pointee.pending > 0 || stream.pointee.skipped > 0 { askNext(number) }
        // The client of a WebSocket may send further requests.
        guard case .http = line.session else { return outputLeft(line) }
        if line.deadlineMeaning != .beat {
            setStreamDeadline(line, number)
        }
    }
}
