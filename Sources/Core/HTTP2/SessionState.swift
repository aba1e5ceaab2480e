internal import CNghttp2
internal import Glibc
import Safety

/// What a session keeps between calls, and where nghttp2's callbacks write.
///
/// It is safe because it owns nghttp2's session and the streams' memory, and gives out a stream
/// only as a pointer.
@safe struct SessionState: ~Copyable {
    /// It is safe because it only stores its pointers, and each use of them is marked.
    @safe struct Event {
        enum Kind: UInt8 {
            case received, ended, sent, gone, closed
        }

        var kind: Kind
        var stream: UnsafeMutablePointer<StreamState>
        /// Bytes of the connection's input, or of `text` from `start` on.
        var bytes: UnsafePointer<UInt8>?
        var start = 0
        var count = 0
        /// How many bytes count against the flow-control windows.
        var flowControlBytes = 0
    }

    /// The rate limit for frames that cost work but carry no data: burst size and refill interval.
    private static let overheadFramesMax = 1000
    private static let overheadFrameMs: UInt64 = 20
    /// Reading pauses once this much request text is buffered. A few bytes of compressed fields can
    /// expand to kilobytes.
    static let textBytesMax = 64 * 1024

    /// nghttp2 keeps a stream for each number that a priority names. Firefox has named six that
    /// never open.
    private static let idleStreamsMax = 16
    /// nghttp2 allocates for all of a GOAWAY when it begins. A real one has a sentence at most.
    private static let goAwayBytesMax = 1024
    /// A head that is too long by this much still gets its error reply.
    private static let excessHeadBytesMax = 80 * 1024
    /// A session has 12 KB when it is idle, and 40 KB with full tables of fields.
    private static let baseBytesMax = 128 * 1024
    /// A stream, and the head of a reply that its client has not read.
    private static let streamBytesMax = 4096

    /// Streams are allocated this many at a time.
    static let streamsPerBlock = 10
    /// The flow-control windows for one stream and for the whole connection.
    static let streamWindowBytes = 256 * 1024
    static let windowBytes = 1 << 20
    /// The window of a proxy's connection. nghttp2 renews a window when half of it is read, so
    /// this is over twice what all streams can leave unread.
    private static let sharedWindowBytes = 1 << 30

    /// The table that compresses replies' fields. It holds those of a usual reply; a larger one
    /// fills with old dates.
    private static let replyTableBytes = 512
    /// The initial value of SETTINGS_HEADER_TABLE_SIZE (RFC 9113, 6.5.2).
    private static let defaultTableBytes: UInt32 = 4096

    let limits: HTTP2Limits
    let frameBuffer: HTTP2FrameBuffer
    var connection: UInt32 = 0
    var heartbeatDueMs = UInt64.max
    let handle: OpaquePointer
    private let allocator = UnsafeMutablePointer<SessionAllocator>.allocate(capacity: 1)
    private(set) var blocks: [UnsafeMutablePointer<StreamState>] = unsafe []
    private var freeSlots: [UnsafeMutablePointer<StreamState>] = unsafe []
    /// The first parts of replies' heads, by stream.
    var partialHeads: [Int32: [UInt8]] = [:]
    /// The bytes delivered to each paused stream. Their flow-control credit has not been returned.
    var unconsumed: [Int32: Int] = [:]
    /// The streams announced to the owner, and those whose request head is incomplete.
    private(set) var streamCount = 0
    private(set) var unfinishedCount = 0
    private(set) var streamCountPeak = 0
    /// The size of the current head or trailers, as sent and as decoded.
    private var encodedFieldBytes = 0
    private var fieldBytes = 0
    /// The streams that priorities have named before they opened.
    private var idleStreams: [Int32] = []
    var events: [Event] = []
    private var eventIndex = 0
    /// The flow-control credit to return for the last event.
    private var lastStream: Int32 = 0
    private var lastFlowControlBytes = 0

    var text: [UInt8] = []
    /// The request whose header fields are being received.
    var request = RequestText()

    /// The current reply's head. It is rebuilt for each reply.
    var reply = ReplyHead()
    var lines: [nghttp2_nv] = unsafe []

    /// The rest of a frame that did not fit into the output buffer.
    var unwritten: [UInt8] = []

    private var overheadFramesLeft = overheadFramesMax
    private var refilledMs: UInt64 = 0
    private(set) var abuse: HTTP2Session.Abuse?
    /// Nothing more is read from the peer.
    var isRefused = false

    /// The value must be stored at `address`, where the callbacks look for it.
    init(limits: HTTP2Limits, frameBuffer: HTTP2FrameBuffer, at address: UnsafeMutableRawPointer) {
        self.limits = limits
        self.frameBuffer = frameBuffer
        var session: OpaquePointer?
        var options: OpaquePointer?
        unsafe nghttp2_option_new(&options)
        unsafe nghttp2_option_set_no_auto_window_update(options, 1)
        unsafe nghttp2_option_set_no_closed_streams(options, 1)
        unsafe nghttp2_option_set_max_outbound_ack(options, 100)
        unsafe nghttp2_option_set_max_deflate_dynamic_table_size(
            options, limits.avoidsFieldTables ? 0 : Self.replyTableBytes)
        unsafe allocator.initialize(to: SessionAllocator(sharing: frameBuffer))
        let result = unsafe SessionAllocator.createSession(with: allocator) {
            unsafe nghttp2_session_server_new3(&session, Callbacks.shared, address, options, &$0)
        }
        unsafe nghttp2_option_del(options)
        invariant(result == 0, "out of memory for an HTTP/2 connection")
        unsafe handle = session!
        let settings = [
            nghttp2_settings_entry(
                settings_id: Int32(NGHTTP2_SETTINGS_MAX_CONCURRENT_STREAMS.rawValue),
                value: UInt32(limits.streamsMax)),
            nghttp2_settings_entry(
                settings_id: Int32(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE.rawValue),
                value: UInt32(Self.streamWindowBytes)),
            nghttp2_settings_entry(
                settings_id: Int32(NGHTTP2_SETTINGS_MAX_HEADER_LIST_SIZE.rawValue),
                value: UInt32(limits.headBytesMax)),
            nghttp2_settings_entry(
                settings_id: Int32(NGHTTP2_SETTINGS_ENABLE_CONNECT_PROTOCOL.rawValue), value: 1),
        ]
        unsafe nghttp2_submit_settings(
            session, UInt8(NGHTTP2_FLAG_NONE.rawValue), settings, settings.count)
        let windowBytes = limits.isSharedByClients ? Self.sharedWindowBytes : Self.windowBytes
        unsafe nghttp2_session_set_local_window_size(
            session, UInt8(NGHTTP2_FLAG_NONE.rawValue), 0, Int32(windowBytes))
    }

    deinit {
        unsafe nghttp2_session_del(handle)
        unsafe allocator.deallocate()
        unsafe blocks.forEach { unsafe $0.deallocate() }
    }

    var heldBytes: Int {
        var bytes = unsafe Self.ownBytes + allocator.pointee.heldBytes + lines.heapBytes
        bytes += unsafe blocks.count * Self.blockBytes + blocks.heapBytes + freeSlots.heapBytes
        bytes += idleStreams.heapBytes + events.heapBytes + text.heapBytes + request.heapBytes
        bytes += reply.fields.heapBytes + unwritten.heapBytes + unconsumed.heapBytes
        return partialHeads.values.reduce(bytes + partialHeads.heapBytes) { $0 + $1.heapBytes }
    }

    /// This value and its allocator, and a block of streams, with malloc's headers.
    private static var ownBytes: Int { MemoryLayout<Self>.size + 80 }
    private static var blockBytes: Int { streamsPerBlock * MemoryLayout<StreamState>.stride + 16 }

    /// nghttp2 allocates twice the length that a name or a value announces, and a head that is a
    /// little too long still gets its error reply.
    private var bytesMaxWithoutStreams: Int { Self.baseBytesMax + 8 * limits.headBytesMax }

    /// Call after input.
    mutating func checkHeldBytes() {
        let bytesMax = bytesMaxWithoutStreams + streamCountPeak * Self.streamBytesMax
        if unsafe allocator.pointee.heldBytes > bytesMax { abuse = .tooMuchMemory }
    }

    /// One byte can name a field of 4 KB, all of which nghttp2 checks. False: it must stop.
    mutating func admitField(bytes: Int) -> Bool {
        fieldBytes += bytes
        if fieldBytes > bytesMaxWithoutStreams { abuse = .longHead }
        return abuse != .longHead
    }

    mutating func allocateStream(_ stream: StreamState) -> UnsafeMutablePointer<StreamState> {
        if unsafe freeSlots.isEmpty {
            let block = UnsafeMutablePointer<StreamState>.allocate(capacity: Self.streamsPerBlock)
            unsafe block.initialize(
                repeating: StreamState(owner: stream.owner, id: 0), count: Self.streamsPerBlock)
            unsafe blocks.append(block)
            for index in (0..<Self.streamsPerBlock).reversed() {
                unsafe freeSlots.append(block + index)
            }
        }
        let slot = unsafe freeSlots.removeLast()
        unsafe slot.pointee = stream
        unfinishedCount += 1
        return unsafe slot
    }

    /// Visits the streams. `visit` may use the session, and may free its stream.
    static func forEachStream(
        of state: UnsafeMutablePointer<SessionState>,
        _ visit: (UnsafeMutablePointer<StreamState>) -> Void
    ) {
        for index in unsafe state.pointee.blocks.indices {
            let block = unsafe state.pointee.blocks[index]
            for index in 0..<streamsPerBlock where unsafe block[index].id != 0 {
                unsafe visit(block + index)
            }
        }
    }

    private mutating func freeStreamBlocks() {
        for index in unsafe blocks.indices { unsafe blocks[index].deallocate() }
        unsafe blocks = []
        unsafe freeSlots = []
    }

    /// Announces a stream whose request head is complete.
    mutating func announceStream(_ stream: UnsafeMutablePointer<StreamState>) {
        unsafe stream.pointee.isAnnounced = true
        unfinishedCount -= 1
        streamCount += 1
        streamCountPeak = max(streamCountPeak, streamCount)
    }

    mutating func free(_ stream: UnsafeMutablePointer<StreamState>) {
        if unsafe stream.pointee.isAnnounced { streamCount -= 1 } else { unfinishedCount -= 1 }
        if !partialHeads.isEmpty { unsafe partialHeads[stream.pointee.id] = nil }
        unsafe stream.pointee.id = 0
        unsafe freeSlots.append(stream)
    }

    mutating func refillOverheadFrameBudget(nowMs: UInt64) {
        let earned = (nowMs &- refilledMs) / Self.overheadFrameMs
        guard earned > 0 else { return }
        refilledMs = nowMs
        overheadFramesLeft = min(Self.overheadFramesMax, overheadFramesLeft + Int(clamping: earned))
    }

    /// Counts a frame that costs work but carries nothing: a ping, settings, a reset, empty data or
    /// a malformed request.
    mutating func countOverheadFrame() {
        // A proxy sends a reset for each client that leaves early.
        if limits.isSharedByClients { return }
        overheadFramesLeft -= 1
        if overheadFramesLeft < 0 { abuse = .overheadFrames }
    }

    mutating func nextEvent() -> HTTP2Event? {
        returnLastFlowCredit()
        while eventIndex < events.count {
            let event = events[eventIndex]
            eventIndex += 1
            let stream = unsafe HTTP2Stream(state: event.stream)
            if event.kind == .closed {
                let connection = unsafe event.stream.pointee.connection
                unsafe free(event.stream)
                if connection != .max { return unsafe .closed(connection: connection) }
                continue
            }
            unsafe lastStream = event.stream.pointee.id
            lastFlowControlBytes = event.flowControlBytes
            if unsafe event.stream.pointee.isReleased {
                returnLastFlowCredit()
                continue
            }
            switch event.kind {
            case .received:
                let start =
                    unsafe event.bytes
                    ?? text.withUnsafeBufferPointer {
                        unsafe UnsafePointer($0.baseAddress.unsafelyUnwrapped + event.start)
                    }
                return unsafe .received(
                    stream, UnsafeRawBufferPointer(start: start, count: event.count))
            case .ended: return unsafe .ended(stream)
            case .sent: return unsafe .sent(stream)
            case .gone: return unsafe .gone(stream)
            case .closed: continue
            }
        }
        clearEvents()
        return nil
    }

    /// Returns flow-control credit for the bytes delivered last, unless their stream is paused.
    private mutating func returnLastFlowCredit() {
        guard lastFlowControlBytes > 0 else { return }
        let byteCount = lastFlowControlBytes
        lastFlowControlBytes = 0
        if let data = unsafe nghttp2_session_get_stream_user_data(handle, lastStream) {
            let stream = unsafe data.assumingMemoryBound(to: StreamState.self)
            if unsafe stream.pointee.isPaused {
                unconsumed[lastStream, default: 0] += byteCount
                return
            }
        }
        unsafe nghttp2_session_consume(handle, lastStream, byteCount)
    }

    mutating func dropUndeliveredInput() {
        events.removeSubrange(..<eventIndex)
        eventIndex = 0
        events.removeAll { $0.kind == .received }
    }

    /// Clears the events. An idle connection keeps no buffers.
    private mutating func clearEvents() {
        eventIndex = 0
        if streamCount + unfinishedCount == 0, unsafe blocks.count > 1 { freeStreamBlocks() }
        events = []
        text = []
        reply = ReplyHead()
        unsafe lines = []
        if unfinishedCount == 0 { request = RequestText() }
    }

    /// Asks the client to give up the table that compresses its requests, if it is sure to obey.
    ///
    /// Go 1.19 acknowledges the setting and ignores it, so its next request would end the connection.
    /// Chromium and Firefox show that they implement it: they announce a larger table of their own.
    /// A browser's fields prove nothing, because a proxy forwards them.
    private func dropRequestTableIfSupported() {
        let id = NGHTTP2_SETTINGS_HEADER_TABLE_SIZE
        let announcedBytes = unsafe nghttp2_session_get_remote_settings(handle, id)
        guard announcedBytes > Self.defaultTableBytes else { return }
        let settings = [nghttp2_settings_entry(settings_id: Int32(id.rawValue), value: 0)]
        unsafe nghttp2_submit_settings(
            handle, UInt8(NGHTTP2_FLAG_NONE.rawValue), settings, settings.count)
    }

    // MARK: What nghttp2 reports

    mutating func handleFrameStart(_ head: nghttp2_frame_hd) {
        switch nghttp2_frame_type(UInt32(head.type)) {
        case NGHTTP2_HEADERS: (encodedFieldBytes, fieldBytes) = (head.length, 0)
        case NGHTTP2_CONTINUATION:
            encodedFieldBytes += head.length
            if encodedFieldBytes > limits.headBytesMax + Self.excessHeadBytesMax {
                abuse = .longHead
            }
        case NGHTTP2_GOAWAY where head.length > Self.goAwayBytesMax: abuse = .longGoAway
        default: break
        }
    }

    /// A priority has named this stream. 0 is the connection.
    mutating func handlePriority(naming id: Int32) {
        guard id != 0, abuse == nil, !idleStreams.contains(id), isIdle(id) else { return }
        idleStreams = idleStreams.filter { isIdle($0) } + [id]
        if idleStreams.count > Self.idleStreamsMax { abuse = .idleStreams }
    }

    private func isIdle(_ id: Int32) -> Bool {
        guard let stream = unsafe nghttp2_session_find_stream(handle, id) else { return false }
        return unsafe nghttp2_stream_get_state(stream) == NGHTTP2_STREAM_STATE_IDLE
    }

    mutating func handleRequestHead(
        _ stream: UnsafeMutablePointer<StreamState>, endsStream ends: Bool
    ) {
        let request = request
        if request.isForged {
            countOverheadFrame()
            unsafe resetStream(stream.pointee.id, code: NGHTTP2_PROTOCOL_ERROR)
            return
        }
        unsafe stream.pointee.isHeadRequest = request.isHeadRequest
        unsafe stream.pointee.isTunnel = request.isTunnel
        let framing: StreamState.Framing =
            if request.isTunnel { .tunnel } else if ends { .none } else if request.hasLength {
                .length
            } else { .chunks }
        unsafe stream.pointee.framing = framing
        let isFirstRequest = streamCountPeak == 0
        if isFirstRequest, limits.avoidsFieldTables { dropRequestTableIfSupported() }
        unsafe announceStream(stream)
        unsafe queueRequestText(for: stream) { request.write(into: &$0, framing: framing) }
        if ends, request.isTunnel {
            unsafe events.append(.init(kind: .ended, stream: stream))
        }
    }

    mutating func queueRequestText(
        for stream: UnsafeMutablePointer<StreamState>, _ text: StaticString
    ) {
        unsafe queueRequestText(for: stream) { $0.append(static: text) }
    }

    mutating func queueRequestText(
        for stream: UnsafeMutablePointer<StreamState>, writing write: (inout [UInt8]) -> Void
    ) {
        let start = text.count
        write(&text)
        unsafe events.append(
            Event(kind: .received, stream: stream, start: start, count: text.count - start))
    }
}

extension [UInt8] {
    mutating func append(static text: StaticString) {
        append(bytes: text.bytes)
    }
}
