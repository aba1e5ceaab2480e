internal import CNghttp2
internal import Glibc
import Invariant

/// One HTTP/2 connection without its socket, seen as many lines of HTTP/1.1.
///
/// Each request becomes a stream that reads as the text of an HTTP/1.1 request, and whose reply is written
/// as one; so the rest of the node needs to know one form of HTTP. Flow control, header compression and
/// the order of frames are nghttp2's. Extended CONNECT (RFC 8441) reads as an upgrade to WebSocket.
///
/// It is used like a driver of sockets: bytes go in by `receive`, events come out of `next`, each stream has one
/// `send` in flight, and `write` fills what the connection itself sends.
///
/// A handle: copies mean the same session. One thread at a time may use it.
@safe public struct HTTP2Session {
    let state: UnsafeMutablePointer<SessionState>

    public struct Limits: Sendable {
        /// Requests and live streams at once; further ones are refused, and the client tries again.
        public var streamsMax = 1000
        /// A longer head is cut here, and the HTTP parser then refuses it.
        public var headBytesMax = 16 * 1024

        public init() {}
    }

    /// Bytes of a request that may arrive before any are used, for one stream and for all.
    static let streamWindowBytes = 256 * 1024
    static let windowBytes = 1 << 20

    public init(_ limits: Limits) {
        let made = UnsafeMutablePointer<SessionState>.allocate(capacity: 1)
        unsafe made.initialize(to: SessionState(limits: limits))
        unsafe state = unsafe made
        var session: OpaquePointer?
        var options: OpaquePointer?
        unsafe nghttp2_option_new(&options)
        unsafe nghttp2_option_set_no_auto_window_update(options, 1)
        unsafe nghttp2_option_set_no_closed_streams(options, 1)
        unsafe nghttp2_option_set_max_outbound_ack(options, 100)
        let result = unsafe nghttp2_session_server_new2(&session, Callbacks.shared, made, options)
        unsafe nghttp2_option_del(options)
        invariant(result == 0, "out of memory for an HTTP/2 connection")
        unsafe made.pointee.handle = unsafe session.unsafelyUnwrapped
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
        unsafe nghttp2_session_set_local_window_size(
            session, UInt8(NGHTTP2_FLAG_NONE.rawValue), 0, Int32(Self.windowBytes))
    }

    /// Ends the session and frees its streams: no event comes for them any more.
    public func free() {
        unsafe nghttp2_session_del(state.pointee.handle)
        while let stream = unsafe state.pointee.firstStream { unsafe state.pointee.free(stream) }
        unsafe state.deinitialize(count: 1)
        unsafe state.deallocate()
    }

    // MARK: In

    /// Takes bytes that have arrived, and answers how many. After each call, whatever it answers, `next` must be
    /// asked until it has no more events: they may refer to these bytes. nil: the peer is hostile or speaks
    /// something else; `write` still gives a frame that says so, and then the session is over.
    public func receive(_ bytes: UnsafeRawBufferPointer, nowMs: UInt64) -> Int? {
        if unsafe state.pointee.isRefused { return nil }
        unsafe state.pointee.refill(nowMs)
        let start = unsafe bytes.baseAddress?.assumingMemoryBound(to: UInt8.self)
        let used = unsafe nghttp2_session_mem_recv(state.pointee.handle, start, bytes.count)
        guard unsafe used < 0 || state.pointee.isHostile else { return used }
        unsafe state.pointee.isRefused = true
        let speaksOther = used == Int(NGHTTP2_ERR_BAD_CLIENT_MAGIC.rawValue)
        let reason = speaksOther ? NGHTTP2_PROTOCOL_ERROR : NGHTTP2_ENHANCE_YOUR_CALM
        unsafe nghttp2_session_terminate_session(state.pointee.handle, reason.rawValue)
        return nil
    }

    /// What happened to streams, in order.
    public func next() -> HTTP2Event? { unsafe SessionState.next(state) }

    // MARK: Out

    public var hasOutput: Bool {
        unsafe state.pointee.unwritten > 0 || nghttp2_session_want_write(state.pointee.handle) != 0
    }

    /// Fills the room with frames, and answers how many bytes these are. Ask `next` after it: sends of
    /// streams may have left.
    public func write(into room: UnsafeMutableRawBufferPointer) -> Int {
        var count = 0
        while count < room.count {
            if unsafe state.pointee.unwritten == 0 {
                var frame: UnsafePointer<UInt8>?
                let made = unsafe nghttp2_session_mem_send(state.pointee.handle, &frame)
                guard made > 0 else { break }
                unsafe state.pointee.frame = unsafe frame
                unsafe state.pointee.unwritten = made
            }
            let part = unsafe min(state.pointee.unwritten, room.count - count)
            let frame = unsafe state.pointee.frame.unsafelyUnwrapped
            unsafe memcpy(room.baseAddress.unsafelyUnwrapped + count, frame, part)
            unsafe state.pointee.frame = unsafe frame + part
            unsafe state.pointee.unwritten -= part
            count += part
        }
        return count
    }

    /// Asks the client to open no more streams here; those that are open go on. With `isFinal` false it is an
    /// announcement, and requests that are under way still arrive.
    public func goAway(isFinal: Bool) {
        if isFinal {
            unsafe nghttp2_submit_goaway(
                state.pointee.handle, UInt8(NGHTTP2_FLAG_NONE.rawValue),
                nghttp2_session_get_last_proc_stream_id(state.pointee.handle),
                NGHTTP2_NO_ERROR.rawValue, nil, 0)
        } else {
            unsafe nghttp2_submit_shutdown_notice(state.pointee.handle)
        }
    }

    /// Gives up what is open and tells the client: the session is over when that has been written.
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

    /// The head of a request has begun. Until its end nothing else can arrive.
    public var isWithinHead: Bool { unsafe state.pointee.unfinishedCount > 0 }

    /// The connection is lost: `.gone` follows for each stream that is open. Input that was not handed out yet
    /// is dropped, because its bytes may belong to somebody else by now.
    public func end() {
        unsafe state.pointee.dropInput()
        var next = unsafe state.pointee.firstStream
        while let stream = unsafe next {
            unsafe next = unsafe stream.pointee.next
            guard unsafe stream.pointee.isAnnounced else {
                unsafe state.pointee.free(stream)
                continue
            }
            guard unsafe !stream.pointee.isReleased, unsafe !stream.pointee.isGone else { continue }
            unsafe stream.pointee.isGone = true
            unsafe state.pointee.events.append(.init(kind: .gone, stream: stream))
        }
    }
}

/// What happened to one stream of a connection.
@safe public enum HTTP2Event {
    /// Text of an HTTP/1.1 request, or bytes of its body. A stream's first event: its `line` is not set.
    /// The bytes are valid until the next call of `next`.
    case received(HTTP2Stream, UnsafeRawBufferPointer)
    /// The client of an upgraded stream sends no more.
    case ended(HTTP2Stream)
    /// What was given to `send` has left.
    case sent(HTTP2Stream)
    /// The stream is complete, or was given up by the client: close it.
    case gone(HTTP2Stream)
    /// Its `close` is done; the handle is not valid any more.
    case closed(line: UInt32)
}
