internal import CNghttp2
internal import Glibc
import Safety

/// One HTTP/2 request and its reply, both as HTTP/1.1 text.
///
/// This struct is a handle. No copy may be used after `.closed`, or after the session is freed.
@unsafe public struct HTTP2Stream {
    let state: UnsafeMutablePointer<StreamState>

    /// The owner's number for this stream.
    public var connection: UInt32? {
        get { unsafe state.pointee.connection == .max ? nil : state.pointee.connection }
        nonmutating set { unsafe state.pointee.connection = newValue ?? .max }
    }

    /// The owner's number for the stream's connection.
    public var parentConnection: UInt32 { unsafe state.pointee.owner.pointee.connection }

    /// Sends the session's `heartbeat` as part of the body, before the bytes of any later `send`.
    /// No event follows. It is left out while a send is in flight.
    public func sendHeartbeat() {
        guard unsafe state.pointee.isBodyIdle || state.pointee.isDeferred,
            unsafe !state.pointee.isGone
        else { return }
        unsafe state.pointee.isHeartbeatPending = true
        unsafe resumeBody()
    }

    /// Sends text of the reply. Until `.sent`, the bytes must stay valid and no other send may
    /// start.
    public func send(_ bytes: UnsafePointer<UInt8>, count: Int) {
        unsafe invariant(state.pointee.pending == nil, "a stream has one send in flight")
        guard unsafe !state.pointee.isGone, count > 0 else { return }
        unsafe state.pointee.pending = bytes
        unsafe state.pointee.pendingCount = UInt32(count)
        if unsafe !state.pointee.hasHead {
            let text = unsafe RawSpan(unsafeBuffer: .init(start: bytes, count: count))
            let used = unsafe session.pointee.consumeReplyHead(of: &state.pointee, from: text)
            unsafe state.pointee.advancePendingSend(used)
        }
        unsafe resumeBody()
    }

    /// Marks the reply as complete, even if its body would otherwise end only with the connection.
    public func finishSending() {
        guard unsafe !state.pointee.isGone else { return }
        guard unsafe state.pointee.hasHead else { return unsafe reset(NGHTTP2_INTERNAL_ERROR) }
        if unsafe state.pointee.reader.endsAtClose {
            unsafe state.pointee.reader.endBody()
            unsafe resumeBody()
        } else if unsafe !state.pointee.reader.isDone {
            unsafe reset(NGHTTP2_INTERNAL_ERROR)
        }
    }

    /// Pauses receiving. The client stops sending once the stream's flow-control window is full.
    public func pauseReceiving() { unsafe state.pointee.isPaused = true }

    public func resumeReceiving() {
        unsafe state.pointee.isPaused = false
        unsafe session.pointee.returnFlowCredit(forStream: state.pointee.id)
    }

    /// Abandons the stream; `.closed` follows. The bytes of a pending send are no longer read.
    public func close() {
        guard unsafe !state.pointee.isReleased else { return }
        if unsafe !state.pointee.isGone {
            unsafe reset(state.pointee.isComplete ? NGHTTP2_NO_ERROR : NGHTTP2_CANCEL)
            unsafe nghttp2_session_set_stream_user_data(
                session.pointee.handle, state.pointee.id, nil)
        }
        unsafe session.pointee.returnFlowCredit(forStream: state.pointee.id)
        unsafe state.pointee.isReleased = true
        unsafe state.pointee.pending = nil
        unsafe state.pointee.owner.pointee.events.append(.init(kind: .closed, stream: state))
    }

    // MARK: Parts

    private var session: UnsafeMutablePointer<SessionState> { unsafe state.pointee.owner }

    private func reset(_ code: nghttp2_error_code) {
        unsafe session.pointee.resetStream(state.pointee.id, code: code)
    }

    private func resumeBody() {
        let isRead = unsafe session.pointee.resumeBody(of: &state.pointee)
        if !isRead { unsafe StreamState.completePendingSend(state) }
    }
}

/// A node may have a million of these, so the fields are ordered to leave no gaps: 40 bytes.
///
/// It is safe because only the functions that take a pointer read through `owner` or `pending`.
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
    /// 0: this slot holds no stream.
    var id: Int32
    var connection = UInt32.max
    var pendingCount: UInt32 = 0

    init(owner: UnsafeMutablePointer<SessionState>, id: Int32) {
        unsafe self.owner = owner
        self.id = id
    }

    var isHeadRequest: Bool {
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
    var isBodyIdle: Bool {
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
    var isHeartbeatPending: Bool {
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

    mutating func advancePendingSend(_ count: Int) {
        unsafe pending = pending?.advanced(by: count)
        pendingCount -= UInt32(count)
    }

    /// Completes the pending send.
    static func completePendingSend(_ stream: UnsafeMutablePointer<StreamState>) {
        guard unsafe stream.pointee.pending != nil else { return }
        unsafe stream.pointee.pending = nil
        unsafe stream.pointee.owner.pointee.events.append(.init(kind: .sent, stream: stream))
    }

    /// Copies the available body bytes. It also consumes the framing after them, so that the end of
    /// the body is detected together with its last bytes.
    static func readBody(
        _ stream: UnsafeMutablePointer<StreamState>, into buffer: UnsafeMutablePointer<UInt8>,
        count: Int
    ) -> Int {
        var copied = 0
        if unsafe stream.pointee.isHeartbeatPending {
            unsafe stream.pointee.isHeartbeatPending = false
            let text = unsafe stream.pointee.owner.pointee.limits.heartbeat
            // Half a heartbeat would spoil the next event.
            if text.utf8CodeUnitCount <= count {
                copied = text.utf8CodeUnitCount
                unsafe memcpy(buffer, text.utf8Start, copied)
            }
        }
        while let bytes = unsafe stream.pointee.pending {
            var start = 0
            let text = unsafe RawSpan(
                unsafeBuffer: .init(start: bytes, count: Int(stream.pointee.pendingCount)))
            let payload = unsafe stream.pointee.reader.skipToPayload(in: text, from: &start)
            let part = min(payload, count - copied)
            unsafe stream.pointee.advancePendingSend(start + part)
            if payload == 0 { unsafe completePendingSend(stream) }
            if part == 0 { break }
            unsafe memcpy(buffer + copied, bytes + start, part)
            unsafe stream.pointee.reader.consumePayload(part)
            copied += part
        }
        return copied
    }
}
