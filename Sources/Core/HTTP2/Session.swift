internal import CNghttp2
internal import Glibc

/// One HTTP/2 connection without its socket. Each stream looks like an HTTP/1.1 connection.
///
/// A stream delivers its request as HTTP/1.1 text and takes its reply as HTTP/1.1 text, so the rest
/// of the node handles only one form of HTTP. nghttp2 does flow control, header compression and
/// frame ordering. Extended CONNECT (RFC 8441) appears as an upgrade to WebSocket.
///
/// It is used like a socket driver: `receive` takes bytes, `nextEvent` returns events, and
/// `writeFrames` produces the connection's output. Each stream has at most one `send` in flight.
///
/// This struct is a handle: its copies refer to the same session. One thread at a time may use it.
/// No copy, and none of its streams, may be used after `free`.
@unsafe public struct HTTP2Session {
    /// What no real client does.
    public enum Abuse: String, Sendable {
        case overheadFrames = "It sends a flood of HTTP/2 frames that carry nothing"
        case idleStreams = "It gives priorities to many HTTP/2 streams that it does not open"
        case longGoAway = "Its GOAWAY is longer than any real one"
        case longHead = "Its HTTP/2 fields are, or expand to, many times the longest head"
        case tooMuchMemory = "Its HTTP/2 session holds far more memory than any real one"
    }

    let state: UnsafeMutablePointer<SessionState>

    public init(_ limits: HTTP2Limits, frameBuffer: HTTP2FrameBuffer = HTTP2FrameBuffer()) {
        unsafe state = .allocate(capacity: 1)
        unsafe state.initialize(
            to: SessionState(limits: limits, frameBuffer: frameBuffer, at: state))
    }

    /// Ends the session and frees its streams: no event comes for them any more.
    public func free() {

        unsafe state.deinitialize(count: 1)
        unsafe state.deallocate()
    }

    /// The owner's number for this connection.
    public var connection: UInt32 {
        get { unsafe state.pointee.connection }
        nonmutating set { unsafe state.pointee.connection = newValue }
    }

    /// When the owner next sends heartbeats; `.max`: no stream needs any.
    public var heartbeatDueMs: UInt64 {
        get { unsafe state.pointee.heartbeatDueMs }
        nonmutating set { unsafe state.pointee.heartbeatDueMs = newValue }
    }

    /// Visits the streams that have a connection and are not closed.
    public func forEachStream(_ visit: (HTTP2Stream, _ connection: UInt32) -> Void) {
        unsafe SessionState.forEachStream(of: state) { stream in
            guard unsafe stream.pointee.connection != .max, unsafe !stream.pointee.isReleased else {
                return
            }
            unsafe visit(HTTP2Stream(state: stream), stream.pointee.connection)
        }
    }

    // MARK: In

    /// Consumes received bytes and returns their count. After every call, drain `nextEvent`,
    /// because its events may point into these bytes. nil means that the peer is hostile or does
    /// not speak HTTP/2. `writeFrames` then produces a last error frame, and the session is over.
    public func receive(_ bytes: UnsafeRawBufferPointer, nowMs: UInt64) -> Int? {
        if unsafe state.pointee.isRefused { return nil }
        unsafe state.pointee.refillOverheadFrameBudget(nowMs: nowMs)
        let start = unsafe bytes.baseAddress?.assumingMemoryBound(to: UInt8.self)
        let used = unsafe nghttp2_session_mem_recv(state.pointee.handle, start, bytes.count)
        unsafe state.pointee.checkHeldBytes()
        guard unsafe used < 0 || abuse != nil else { return used }
        unsafe state.pointee.isRefused = true
        let speaksOther = used == Int(NGHTTP2_ERR_BAD_CLIENT_MAGIC.rawValue)
        let reason = speaksOther ? NGHTTP2_PROTOCOL_ERROR : NGHTTP2_ENHANCE_YOUR_CALM
        unsafe nghttp2_session_terminate_session(state.pointee.handle, reason.rawValue)
        return nil
    }

    /// Set if that is why `receive` has refused the peer.
    public var abuse: Abuse? { unsafe state.pointee.abuse }

    /// The next stream event, in order.
    public func nextEvent() -> HTTP2Event? { unsafe state.pointee.nextEvent() }

    // MARK: Out

    public var hasOutput: Bool {
        unsafe !state.pointee.unwritten.isEmpty
            || nghttp2_session_want_write(state.pointee.handle) != 0
    }

    /// Fills `buffer` with frames and returns the byte count. Call `nextEvent` afterwards, because
    /// stream sends may have completed.
    public func writeFrames(into buffer: UnsafeMutableRawBufferPointer) -> Int {
        var count = unsafe min(state.pointee.unwritten.count, buffer.count)
        if count > 0 {
            unsafe state.pointee.unwritten.prefix(count).withUnsafeBytes {
                unsafe buffer.copyMemory(from: $0)
            }
            unsafe state.pointee.unwritten = Array(state.pointee.unwritten.dropFirst(count))
        }
        while count < buffer.count {
            var start: UnsafePointer<UInt8>?
            let made = unsafe nghttp2_session_mem_send(state.pointee.handle, &start)
            guard made > 0, let frame = unsafe start else { break }
            let part = min(made, buffer.count - count)
            unsafe memcpy(buffer.baseAddress.unsafelyUnwrapped + count, frame, part)
            count += part
            if part < made {
                // Another session may use the frame buffer next.
                unsafe state.pointee.unwritten = Array(
                    UnsafeBufferPointer(start: frame + part, count: made - part))
            }
        }
        return count
    }

    /// Sends GOAWAY: the client must open no more streams, and open streams continue. If `isFinal`
    /// is false, this is only a notice, and requests in flight are still accepted.
    public func sendGoAway(isFinal: Bool) {
        if isFinal {
            unsafe nghttp2_submit_goaway(
                state.pointee.handle, UInt8(NGHTTP2_FLAG_NONE.rawValue),
                nghttp2_session_get_last_proc_stream_id(state.pointee.handle),
                NGHTTP2_NO_ERROR.rawValue, nil, 0)
        } else {
            unsafe nghttp2_submit_shutdown_notice(state.pointee.handle)
        }
    }

    /// Abandons all open streams and queues GOAWAY. The session is over once that is written.
    public func terminate() {
        unsafe nghttp2_session_terminate_session(
            state.pointee.handle, NGHTTP2_NO_ERROR.rawValue)
    }

    /// Nothing more will be read or written: the connection can end.
    public var isOver: Bool {
        unsafe !hasOutput && nghttp2_session_want_read(state.pointee.handle) == 0
    }

    /// Streams whose request has arrived.
    public var streamCount: Int { unsafe state.pointee.streamCount }

    /// Whether a request head is partly received. No other frame may arrive until it ends.
    public var isWithinHead: Bool { unsafe state.pointee.unfinishedCount > 0 }

    /// All the memory that the session has now, also for its streams.
    public var heldBytes: Int { unsafe state.pointee.heldBytes }

    /// Call this when the connection is lost. `.gone` follows for each open stream. Undelivered
    /// input is dropped, because its buffer may have been reused.
    public func handleDisconnect() {
        unsafe state.pointee.dropUndeliveredInput()
        unsafe SessionState.forEachStream(of: state) { stream in
            guard unsafe stream.pointee.isAnnounced else {
                return unsafe state.pointee.free(stream)
            }
            guard unsafe !stream.pointee.isReleased, unsafe !stream.pointee.isGone else { return }
            unsafe stream.pointee.isGone = true
            unsafe state.pointee.events.append(.init(kind: .gone, stream: stream))
        }
    }
}

/// An event on one stream of a connection.
@unsafe public enum HTTP2Event {
    /// Text of an HTTP/1.1 request, or bytes of its body. In a stream's first event, `connection` is not
    /// set yet. The bytes are valid until the next call of `nextEvent`.
    case received(HTTP2Stream, UnsafeRawBufferPointer)
    /// The client of an upgraded stream sends no more.
    case ended(HTTP2Stream)
    /// The stream's `send` has completed.
    case sent(HTTP2Stream)
    /// The stream has completed, or the client cancelled it. The owner must close it.
    case gone(HTTP2Stream)
    /// The stream's `close` has completed. Its handle is no longer valid.
    case closed(connection: UInt32)
}

public struct HTTP2Limits: Sendable {
    /// The most concurrent streams. Further streams are refused, and the client retries.
    public var streamsMax = 1000
    /// A longer head is cut here, and the HTTP parser then refuses it.
    public var headBytesMax = 16 * 1024
    /// What `HTTP2Stream.sendHeartbeat` sends.
    public var heartbeat: StaticString = ""
    /// HPACK remembers no fields, as far as the client supports that. Its tables take about 4 KB of
    /// a browser's connection.
    public var avoidsFieldTables = false
    /// The peer is a trusted proxy. One of its clients must not use up a limit of the whole
    /// connection, because all the others would lose with it.
    public var isSharedByClients = false

    public init() {}
}
