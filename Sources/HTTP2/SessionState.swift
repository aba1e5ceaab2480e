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

    let limits: HTTP2Session.Limits
    var handle: OpaquePointer
    private(set) var firstStream: UnsafeMutablePointer<StreamState>?
    /// The streams announced to the owner, and those whose request head is incomplete.
    private(set) var streamCount = 0
    private(set) var unfinishedCount = 0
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
    var frame: UnsafePointer<UInt8>?
    var unwritten = 0

    private var idleFrames = idleFramesMax
    private var refilledMs: UInt64 = 0
    private(set) var isHostile = false
    /// Nothing more is read from the peer.
    var isRefused = false

    init(limits: HTTP2Session.Limits) {
        self.limits = limits
        // A placeholder until nghttp2 has created the session.
        unsafe handle = unsafe OpaquePointer(bitPattern: 8).unsafelyUnwrapped
    }

    mutating func add(_ stream: UnsafeMutablePointer<StreamState>) {
        unsafe stream.pointee.next = unsafe firstStream
        unsafe firstStream?.pointee.previous = unsafe stream
        unsafe firstStream = unsafe stream
        unfinishedCount += 1
    }

    /// Announces a stream whose request head is complete.
    mutating func announce(_ stream: UnsafeMutablePointer<StreamState>) {
        unsafe stream.pointee.isAnnounced = true
        unfinishedCount -= 1
        streamCount += 1
    }

    mutating func free(_ stream: UnsafeMutablePointer<StreamState>) {
        unsafe stream.pointee.next?.pointee.previous = unsafe stream.pointee.previous
        if let previous = unsafe stream.pointee.previous {
            unsafe previous.pointee.next = unsafe stream.pointee.next
        } else {
            unsafe firstStream = unsafe stream.pointee.next
        }
        if unsafe stream.pointee.isAnnounced { streamCount -= 1 } else { unfinishedCount -= 1 }
        unsafe stream.deinitialize(count: 1)
        unsafe stream.deallocate()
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
                unsafe stream.pointee.unconsumed += flow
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

    /// Clears the events. An idle connection keeps no large buffers for them.
    private mutating func forgetEvents() {
        place = 0
        events.removeAll(keepingCapacity: events.capacity <= 16)
        text.removeAll(keepingCapacity: text.capacity <= 1024)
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
