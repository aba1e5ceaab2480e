internal import CNghttp2
internal import Glibc

/// What a session keeps between calls, and where nghttp2's callbacks write.
@safe struct SessionState {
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
        var flow = 0
    }

    /// The rate limit for frames that cost work but carry no data: burst size and refill interval.
    private static let idleFramesMax = 1000
    private static let idleFrameMs: UInt64 = 20
    /// Reading pauses once this much request text is buffered. A few bytes of compressed fields can
    /// expand to kilobytes.
    static let textBytesMax = 64 * 1024

    /// Streams are allocated this many at a time.
    static let streamsPerBlock = 10

    let limits: HTTP2Session.Limits
    let frameBuffer: HTTP2FrameBuffer
    var line: UInt32 = 0
    var heartbeatDueMs = UInt64.max
    var handle: OpaquePointer
    private(set) var blocks: [UnsafeMutablePointer<StreamState>] = unsafe []
    private var freePlaces: [UnsafeMutablePointer<StreamState>] = unsafe []
    /// The first parts of replies' heads, by stream.
    var partialHeads: [Int32: [UInt8]] = [:]
    /// The bytes delivered to each paused stream. Their flow-control credit has not been returned.
    var unconsumed: [Int32: Int] = [:]
    /// The streams announced to the owner, and those whose request head is incomplete.
    private(set) var streamCount = 0
    private(set) var unfinishedCount = 0
    private(set) var streamCountMost = 0
    /// The length of the unfinished head or trailers so far. nghttp2 keeps a field until it is whole.
    var fieldBytes = 0
    var events: [Event] = []
    private var place = 0
    /// The flow-control credit to return for the last event.
    private var lastStream: Int32 = 0
    private var lastFlow = 0

    var text: [UInt8] = []
    /// The request whose header fields are being received.
    var request = RequestText()

    /// The current reply's head. It is rebuilt for each reply.
    var reply = ReplyHead()
    var lines: [nghttp2_nv] = unsafe []

    /// The rest of a frame that did not fit into the output buffer.
    var unwritten: ArraySlice<UInt8> = []

    private var idleFrames = idleFramesMax
    private var refilledMs: UInt64 = 0
    private(set) var isHostile = false
    /// Nothing more is read from the peer.
    var isRefused = false

    init(limits: HTTP2Session.Limits, frameBuffer: HTTP2FrameBuffer) {
        self.limits = limits
        self.frameBuffer = frameBuffer
        // A placeholder until nghttp2 has created the session.
        unsafe handle = unsafe OpaquePointer(bitPattern: 8).unsafelyUnwrapped
    }

    mutating func add(_ stream: StreamState) -> UnsafeMutablePointer<StreamState> {
        if unsafe freePlaces.isEmpty {
            let block = UnsafeMutablePointer<StreamState>.allocate(capacity: Self.streamsPerBlock)
            unsafe block.initialize(
                repeating: StreamState(owner: stream.owner, id: 0), count: Self.streamsPerBlock)
            unsafe blocks.append(block)
            for place in (0..<Self.streamsPerBlock).reversed() {
                unsafe freePlaces.append(block + place)
            }
        }
        let place = unsafe freePlaces.removeLast()
        unsafe place.pointee = stream
        unfinishedCount += 1
        return unsafe place
    }

    /// Visits the streams. `visit` may use the session, and may free its stream.
    static func forEachStream(
        of state: UnsafeMutablePointer<SessionState>,
        _ visit: (UnsafeMutablePointer<StreamState>) -> Void
    ) {
        for index in unsafe state.pointee.blocks.indices {
            let block = unsafe state.pointee.blocks[index]
            for place in 0..<streamsPerBlock where unsafe block[place].id != 0 {
                unsafe visit(block + place)
            }
        }
    }

    mutating func freeBlocks() {
        for index in unsafe blocks.indices { unsafe blocks[index].deallocate() }
        unsafe blocks = unsafe []
        unsafe freePlaces = unsafe []
    }

    /// Announces a stream whose request head is complete.
    mutating func announce(_ stream: UnsafeMutablePointer<StreamState>) {
        unsafe stream.pointee.isAnnounced = true
        unfinishedCount -= 1
        streamCount += 1
        streamCountMost = max(streamCountMost, streamCount)
    }

    mutating func free(_ stream: UnsafeMutablePointer<StreamState>) {
        if unsafe stream.pointee.isAnnounced { streamCount -= 1 } else { unfinishedCount -= 1 }
        if !partialHeads.isEmpty { unsafe partialHeads[stream.pointee.id] = nil }
        unsafe stream.pointee.id = 0
        unsafe freePlaces.append(stream)
    }

    mutating func refill(_ nowMs: UInt64) {
        let earned = (nowMs &- refilledMs) / Self.idleFrameMs
        guard earned > 0 else { return }
        refilledMs = nowMs
        idleFrames = min(Self.idleFramesMax, idleFrames + Int(clamping: earned))
    }

    /// Counts a frame that costs work but carries nothing: a ping, settings, a reset, empty data or
    /// a malformed request.
    mutating func countIdleFrame() {
        idleFrames -= 1
        if idleFrames < 0 { isHostile = true }
    }

    static func next(_ state: UnsafeMutablePointer<SessionState>) -> HTTP2Event? {
        unsafe state.pointee.settleFlow()
        while unsafe state.pointee.place < state.pointee.events.count {
            let event = unsafe state.pointee.events[state.pointee.place]
            unsafe state.pointee.place += 1
            let stream = unsafe HTTP2Stream(state: event.stream)
            if event.kind == .closed {
                let line = unsafe event.stream.pointee.line
                unsafe state.pointee.free(event.stream)
                if line != .max { return .closed(line: line) }
                continue
            }
            unsafe state.pointee.lastStream = unsafe event.stream.pointee.id
            unsafe state.pointee.lastFlow = event.flow
            if unsafe event.stream.pointee.isReleased {
                unsafe state.pointee.settleFlow()
                continue
            }
            switch event.kind {
            case .received:
                let start =
                    unsafe event.bytes
                    ?? state.pointee.text.withUnsafeBufferPointer {
                        unsafe UnsafePointer($0.baseAddress.unsafelyUnwrapped + event.start)
                    }
                return unsafe .received(
                    stream, UnsafeRawBufferPointer(start: start, count: event.count))
            case .ended: return .ended(stream)
            case .sent: return .sent(stream)
            case .gone: return .gone(stream)
            case .closed: continue
            }
        }
        unsafe state.pointee.forgetEvents()
        return nil
    }

    /// Returns flow-control credit for the bytes delivered last, unless their stream is paused.
    private mutating func settleFlow() {
        guard lastFlow > 0 else { return }
        let flow = lastFlow
        lastFlow = 0
        if let data = unsafe nghttp2_session_get_stream_user_data(handle, lastStream) {
            let stream = unsafe data.assumingMemoryBound(to: StreamState.self)
            if unsafe stream.pointee.isPaused {
                unconsumed[lastStream, default: 0] += flow
                return
            }
        }
        unsafe nghttp2_session_consume(handle, lastStream, flow)
    }

    mutating func dropInput() {
        events.removeSubrange(..<place)
        place = 0
        events.removeAll { $0.kind == .received }
    }

    /// Clears the events. An idle connection keeps no buffers.
    private mutating func forgetEvents() {
        place = 0
        if streamCount + unfinishedCount == 0, unsafe blocks.count > 1 { freeBlocks() }
        (events, text, reply) = ([], [], ReplyHead())
        unsafe lines = unsafe []
        if unfinishedCount == 0 { request = RequestText() }
    }

    // MARK: What nghttp2 reports

    mutating func add(_ stream: UnsafeMutablePointer<StreamState>, _ text: StaticString) {
        unsafe addText(stream) { $0.append(static: text) }
    }

    mutating func addText(
        _ stream: UnsafeMutablePointer<StreamState>, _ write: (inout [UInt8]) -> Void
    ) {
        let start = text.count
        write(&text)
        unsafe events.append(
            Event(kind: .received, stream: stream, start: start, count: text.count - start))
    }
}

extension [UInt8] {
    mutating func append(static text: StaticString) {
        unsafe append(
            contentsOf: UnsafeBufferPointer(start: text.utf8Start, count: text.utf8CodeUnitCount))
    }
}
