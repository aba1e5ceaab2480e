internal import CNghttp2
internal import Glibc
import Invariant

/// One HTTP/2 request and its reply, both as HTTP/1.1 text.
@safe public struct HTTP2Stream {
    let state: UnsafeMutablePointer<StreamState>

    /// The owner's number for this stream.
    public var line: UInt32? {
        get { unsafe state.pointee.line == .max ? nil : state.pointee.line }
        nonmutating set { unsafe state.pointee.line = newValue ?? .max }
    }

    /// Sends text of the reply. Until `.sent`, the bytes must stay valid and no other send may
    /// start.
    public func send(_ bytes: UnsafePointer<UInt8>, count: Int) {
        unsafe invariant(state.pointee.pending == nil, "a stream has one send in flight")
        guard unsafe !state.pointee.isGone, count > 0 else { return }
        unsafe state.pointee.pending = unsafe bytes
        unsafe state.pointee.pendingStart = 0
        unsafe state.pointee.pendingEnd = count
        if unsafe !state.pointee.hasHead { readHead() }
        resumeBody()
    }

    /// Marks the reply as complete, even if its body would otherwise end only with the connection.
    public func finishSending() {
        guard unsafe !state.pointee.isGone else { return }
        guard unsafe state.pointee.hasHead else { return reset(NGHTTP2_INTERNAL_ERROR) }
        if unsafe state.pointee.reader.goesToTheEnd {
            unsafe state.pointee.reader.end()
            resumeBody()
        } else if unsafe !state.pointee.reader.isDone {
            reset(NGHTTP2_INTERNAL_ERROR)
        }
    }

    /// Pauses receiving. The client stops sending once the stream's flow-control window is full.
    public func pause() { unsafe state.pointee.isPaused = true }

    public func receive() {
        unsafe state.pointee.isPaused = false
        unsafe consume(state.pointee.unconsumed)
        unsafe state.pointee.unconsumed = 0
    }

    /// Abandons the stream; `.closed` follows. The bytes of a pending send are no longer read.
    public func close() {
        guard unsafe !state.pointee.isReleased else { return }
        if unsafe !state.pointee.isGone {
            unsafe reset(state.pointee.isComplete ? NGHTTP2_NO_ERROR : NGHTTP2_CANCEL)
            unsafe nghttp2_session_set_stream_user_data(session, state.pointee.id, nil)
        }
        unsafe consume(state.pointee.unconsumed)
        unsafe state.pointee.isReleased = true
        unsafe state.pointee.pending = nil
        unsafe state.pointee.owner.pointee.events.append(.init(kind: .closed, stream: state))
    }

    // MARK: Parts

    private var session: OpaquePointer { unsafe state.pointee.owner.pointee.handle }

    private func consume(_ count: Int) {
        if count > 0 { unsafe nghttp2_session_consume(session, state.pointee.id, count) }
    }

    private func reset(_ code: nghttp2_error_code) {
        unsafe nghttp2_submit_rst_stream(
            session, UInt8(NGHTTP2_FLAG_NONE.rawValue), state.pointee.id, code.rawValue)
    }

    /// Tells nghttp2 that there may be more of the body, or that it has ended.
    private func resumeBody() {
        if unsafe state.pointee.isDeferred {
            unsafe state.pointee.isDeferred = false
            unsafe nghttp2_session_resume_data(session, state.pointee.id)
        } else if unsafe !state.pointee.hasBody || state.pointee.reader.isDone {
            // nghttp2 will never read these bytes.
            unsafe StreamState.dropPending(state)
        }
    }

    /// Takes the reply's head from the pending bytes. Earlier sends may have brought part of it.
    private func readHead() {
        while let bytes = unsafe state.pointee.pending, unsafe !state.pointee.hasHead {
            let start = unsafe state.pointee.pendingStart
            let count = unsafe state.pointee.pendingEnd - start
            let before = unsafe state.pointee.head.count
            let part = unsafe UnsafeBufferPointer(start: bytes + start, count: count)
            guard let end = unsafe Self.endOfHead(state.pointee.head, part) else {
                unsafe state.pointee.head += part
                unsafe state.pointee.pendingStart = unsafe state.pointee.pendingEnd
                return
            }
            unsafe state.pointee.head += part[..<(end - before)]
            unsafe state.pointee.pendingStart += end - before
            submitHead()
            unsafe state.pointee.head = []
            if unsafe state.pointee.pendingStart == state.pointee.pendingEnd { return }
        }
    }

    /// The offset after the head's closing empty line, counted from the start of `before`.
    private static func endOfHead(
        _ before: [UInt8], _ part: UnsafeBufferPointer<UInt8>
    ) -> Int? {
        let total = before.count + part.count
        func byte(_ place: Int) -> UInt8 {
            unsafe place < before.count ? before[place] : part[place - before.count]
        }
        var place = max(3, before.count)
        while place < total {
            if byte(place) == 0x0A, byte(place - 1) == 0x0D, byte(place - 2) == 0x0A,
                byte(place - 3) == 0x0D
            {
                return place + 1
            }
            place += 1
        }
        return nil
    }

    private func submitHead() {
        let owner = unsafe state.pointee.owner
        let isToHead = unsafe state.pointee.isToHead
        let isTunnel = unsafe state.pointee.isTunnel
        let id = unsafe state.pointee.id
        let result = unsafe state.pointee.head.withUnsafeMutableBufferPointer { bytes -> Int32 in
            guard unsafe owner.pointee.reply.read(bytes, isToHead: isToHead) else { return -1 }
            var status = unsafe owner.pointee.reply.status
            // In HTTP/2, an upgraded protocol is sent as an ordinary body (RFC 8441, 5).
            if status == 101, isTunnel { status = 200 }
            let isInformal = status < 200
            let start = unsafe bytes.baseAddress.unsafelyUnwrapped
            var digits: (UInt8, UInt8, UInt8) = (
                UInt8(0x30 + status / 100), UInt8(0x30 + status / 10 % 10),
                UInt8(0x30 + status % 10)
            )
            return unsafe withUnsafeMutableBytes(of: &digits) { digits in
                unsafe owner.pointee.lines.removeAll(keepingCapacity: true)
                unsafe owner.pointee.lines.append(
                    Self.line(
                        UnsafeMutablePointer(mutating: StaticString(":status").utf8Start), 7,
                        digits.baseAddress.unsafelyUnwrapped.assumingMemoryBound(to: UInt8.self), 3)
                )
                for field in unsafe owner.pointee.reply.fields {
                    unsafe owner.pointee.lines.append(
                        Self.line(
                            start + field.name.lowerBound, field.name.count,
                            start + field.value.lowerBound, field.value.count))
                }
                if isInformal {
                    return unsafe nghttp2_submit_headers(
                        owner.pointee.handle, UInt8(NGHTTP2_FLAG_NONE.rawValue), id, nil,
                        owner.pointee.lines, owner.pointee.lines.count, nil)
                }
                unsafe state.pointee.hasHead = true
                unsafe state.pointee.reader.begin(owner.pointee.reply.body)
                guard unsafe !state.pointee.reader.isDone else {
                    return unsafe nghttp2_submit_response(
                        owner.pointee.handle, id, owner.pointee.lines, owner.pointee.lines.count,
                        nil)
                }
                unsafe state.pointee.hasBody = true
                var provider = unsafe nghttp2_data_provider()
                unsafe provider.read_callback = unsafe Callbacks.readBody
                return unsafe nghttp2_submit_response(
                    owner.pointee.handle, id, owner.pointee.lines, owner.pointee.lines.count,
                    &provider)
            }
        }
        if result != 0 { reset(NGHTTP2_INTERNAL_ERROR) }
    }

    private static func line(
        _ name: UnsafeMutablePointer<UInt8>, _ nameCount: Int,
        _ value: UnsafeMutablePointer<UInt8>, _ valueCount: Int
    ) -> nghttp2_nv {
        unsafe nghttp2_nv(
            name: name, value: value, namelen: nameCount, valuelen: valueCount,
            flags: UInt8(NGHTTP2_NV_FLAG_NONE.rawValue))
    }
}

@safe struct StreamState {
    /// The HTTP/1.1 framing of the request's body.
    enum Framing {
        case none, length, chunks, tunnel
    }

    let owner: UnsafeMutablePointer<SessionState>
    let id: Int32
    var line = UInt32.max
    var framing = Framing.none
    var isToHead = false
    var isTunnel = false

    /// Neighbours in the list of the session's streams.
    var next: UnsafeMutablePointer<StreamState>?
    var previous: UnsafeMutablePointer<StreamState>?

    /// The request head is complete, so the stream is reported to the owner.
    var isAnnounced = false
    /// nghttp2 has closed the stream.
    var isGone = false
    /// The owner has closed the stream.
    var isReleased = false
    /// The last frame of the reply has been sent.
    var isComplete = false
    var isPaused = false
    /// nghttp2 has deferred the body until `resumeBody` is called.
    var isDeferred = false
    /// Whether the reply's head was submitted, and whether a body follows it.
    var hasHead = false
    var hasBody = false

    /// Bytes delivered while paused. Their flow-control credit has not been returned.
    var unconsumed = 0
    /// The buffered part of an incomplete reply head.
    var head: [UInt8] = []
    var reader = ReplyReader()
    /// The bytes being sent. They belong to the stream's owner.
    var pending: UnsafePointer<UInt8>?
    var pendingStart = 0
    var pendingEnd = 0

    /// Completes the pending send.
    static func dropPending(_ stream: UnsafeMutablePointer<StreamState>) {
        guard unsafe stream.pointee.pending != nil else { return }
        unsafe stream.pointee.pending = nil
        unsafe stream.pointee.owner.pointee.events.append(.init(kind: .sent, stream: stream))
    }

    /// Copies the available body bytes. It also consumes the framing after them, so that the end of
    /// the body is detected together with its last bytes.
    static func readBody(
        _ stream: UnsafeMutablePointer<StreamState>, into room: UnsafeMutablePointer<UInt8>,
        count: Int
    ) -> Int {
        var copied = 0
        while let bytes = unsafe stream.pointee.pending {
            var start = unsafe stream.pointee.pendingStart
            let payload = unsafe stream.pointee.reader.payload(
                bytes, &start, end: stream.pointee.pendingEnd)
            let part = min(payload, count - copied)
            unsafe stream.pointee.pendingStart = start + part
            if payload == 0 { unsafe dropPending(stream) }
            if part == 0 { break }
            unsafe memcpy(room + copied, bytes + start, part)
            unsafe stream.pointee.reader.took(part)
            copied += part
        }
        return copied
    }
}
