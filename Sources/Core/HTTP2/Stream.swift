internal import CNghttp2
internal import Glibc
import Safety

/// One HTTP/2 request and its reply, both as HTTP/1.1 text.
@safe public struct HTTP2Stream {
    let state: UnsafeMutablePointer<StreamState>

    /// The owner's number for this stream.
    public var line: UInt32? {
        get { unsafe state.pointee.line == .max ? nil : state.pointee.line }
        nonmutating set { unsafe state.pointee.line = newValue ?? .max }
    }

    /// The owner's number for the stream's connection.
    public var carrier: UInt32 { unsafe state.pointee.owner.pointee.line }

    /// Sends the session's `heartbeat` as part of the body, before the bytes of any later `send`.
    /// No event follows. It is left out while a send is in flight.
    public func sendHeartbeat() {
        guard unsafe state.pointee.isResting || state.pointee.isDeferred,
            unsafe !state.pointee.isGone
        else { return }
        unsafe state.pointee.owesHeartbeat = true
        resumeBody()
    }

    /// Sends text of the reply. Until `.sent`, the bytes must stay valid and no other send may
    /// start.
    public func send(_ bytes: UnsafePointer<UInt8>, count: Int) {
        unsafe invariant(state.pointee.pending == nil, "a stream has one send in flight")
        guard unsafe !state.pointee.isGone, count > 0 else { return }
        unsafe state.pointee.pending = unsafe bytes
        unsafe state.pointee.pendingCount = UInt32(count)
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
        returnCredit()
    }

    /// Abandons the stream; `.closed` follows. The bytes of a pending send are no longer read.
    public func close() {
        guard unsafe !state.pointee.isReleased else { return }
        if unsafe !state.pointee.isGone {
            unsafe reset(state.pointee.isComplete ? NGHTTP2_NO_ERROR : NGHTTP2_CANCEL)
            unsafe nghttp2_session_set_stream_user_data(session, state.pointee.id, nil)
        }
        returnCredit()
        unsafe state.pointee.isReleased = true
        unsafe state.pointee.pending = nil
        unsafe state.pointee.owner.pointee.events.append(.init(kind: .closed, stream: state))
    }

    // MARK: Parts

    private var session: OpaquePointer { unsafe state.pointee.owner.pointee.handle }

    private func returnCredit() {
        let (owner, id) = unsafe (state.pointee.owner, state.pointee.id)
        guard unsafe !owner.pointee.unconsumed.isEmpty,
            let count = unsafe owner.pointee.unconsumed.removeValue(forKey: id)
        else { return }
        unsafe nghttp2_session_consume(session, id, count)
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
        } else if unsafe state.pointee.isResting {
            unsafe state.pointee.isResting = false
            var provider = unsafe nghttp2_data_provider()
            unsafe provider.read_callback = unsafe Callbacks.readBody
            let result = unsafe nghttp2_submit_data(
                session, UInt8(NGHTTP2_FLAG_END_STREAM.rawValue), state.pointee.id, &provider)
            if result != 0 { reset(NGHTTP2_INTERNAL_ERROR) }
        } else if unsafe !state.pointee.hasBody || state.pointee.reader.isDone {
            // nghttp2 will never read these bytes.
            unsafe StreamState.dropPending(state)
        }
    }

    /// Takes the reply's head from the pending bytes. Earlier sends may have brought part of it.
    private func readHead() {
        let (owner, id) = unsafe (state.pointee.owner, state.pointee.id)
        while let bytes = unsafe state.pointee.pending, unsafe state.pointee.pendingCount > 0,
            unsafe !state.pointee.hasHead
        {
            var head = unsafe owner.pointee.partialHeads.removeValue(forKey: id) ?? []
            let part = unsafe UnsafeBufferPointer(
                start: bytes, count: Int(state.pointee.pendingCount))
            let end = unsafe Self.endOfHead(head, part)
            let count = end.map { $0 - head.count } ?? part.count
            unsafe head += part[..<count]
            unsafe state.pointee.skipPending(count)
            if end == nil {
                unsafe owner.pointee.partialHeads[id] = head
            } else {
                submit(&head)
            }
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

    private func submit(_ head: inout [UInt8]) {
        let owner = unsafe state.pointee.owner
        let isToHead = unsafe state.pointee.isToHead
        let isTunnel = unsafe state.pointee.isTunnel
        let id = unsafe state.pointee.id
        let result = unsafe head.withUnsafeMutableBufferPointer { bytes -> Int32 in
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

/// A node may have a million of these, so the fields are ordered to leave no gaps: 40 bytes.
@safe struct StreamState {
    /// The HTTP/1.1 framing of the request's body.
    enum Framing {
        case none, length, chunks, tunnel
    }

    let owner: UnsafeMutablePointer<SessionState>
    /// The bytes being sent. They belong to the stream's owner.
    var pending: UnsafePointer<UInt8>?
    var reader = ReplyReader()
    var framing = Framing.none
    private var bits: UInt16 = 0
    /// 0: this place holds no stream.
    var id: Int32
    var line = UInt32.max
    var pendingCount: UInt32 = 0

    init(owner: UnsafeMutablePointer<SessionState>, id: Int32) {
        unsafe self.owner = unsafe owner
        self.id = id
    }

    var isToHead: Bool {
        get { self[0] }
        set { self[0] = newValue }
    }
    var isTunnel: Bool {
        get { self[1] }
        set { self[1] = newValue }
    }
    /// The request head is complete, so the stream is reported to the owner.
    var isAnnounced: Bool {
        get { self[2] }
        set { self[2] = newValue }
    }
    /// nghttp2 has closed the stream.
    var isGone: Bool {
        get { self[3] }
        set { self[3] = newValue }
    }
    /// The owner has closed the stream.
    var isReleased: Bool {
        get { self[4] }
        set { self[4] = newValue }
    }
    /// The last frame of the reply has been sent.
    var isComplete: Bool {
        get { self[5] }
        set { self[5] = newValue }
    }
    var isPaused: Bool {
        get { self[6] }
        set { self[6] = newValue }
    }
    /// All of the body so far is sent. nghttp2 keeps nothing for the rest until `resumeBody`.
    var isResting: Bool {
        get { self[7] }
        set { self[7] = newValue }
    }
    /// Whether the reply's head was submitted, and whether a body follows it.
    var hasHead: Bool {
        get { self[8] }
        set { self[8] = newValue }
    }
    var hasBody: Bool {
        get { self[9] }
        set { self[9] = newValue }
    }
    var owesHeartbeat: Bool {
        get { self[10] }
        set { self[10] = newValue }
    }
    /// nghttp2 asked for more of the body and got nothing. It waits for `resumeBody`.
    var isDeferred: Bool {
        get { self[11] }
        set { self[11] = newValue }
    }

    private subscript(bit: UInt16) -> Bool {
        get { bits >> bit & 1 != 0 }
        set { bits = newValue ? bits | 1 << bit : bits & ~(1 << bit) }
    }

    mutating func skipPending(_ count: Int) {
        unsafe pending = unsafe pending?.advanced(by: count)
        pendingCount -= UInt32(count)
    }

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
        if unsafe stream.pointee.owesHeartbeat {
            unsafe stream.pointee.owesHeartbeat = false
            let text = unsafe stream.pointee.owner.pointee.limits.heartbeat
            // Half a heartbeat would spoil the next event.
            if text.utf8CodeUnitCount <= count {
                copied = text.utf8CodeUnitCount
                unsafe memcpy(room, text.utf8Start, copied)
            }
        }
        while let bytes = unsafe stream.pointee.pending {
            var start = 0
            let payload = unsafe stream.pointee.reader.payload(
                bytes, &start, end: Int(stream.pointee.pendingCount))
            let part = min(payload, count - copied)
            unsafe stream.pointee.skipPending(start + part)
            if payload == 0 { unsafe dropPending(stream) }
            if part == 0 { break }
            unsafe memcpy(room + copied, bytes + start, part)
            unsafe stream.pointee.reader.took(part)
            copied += part
        }
        return copied
    }
}
