import CNghttp2

/// nghttp2's own client, with memory for a socket: what it wants to send comes from `output`, what a server
/// has sent goes into `receive`.
public final class HTTP2Client {
    public struct Reply {
        public init() {}

        public var status = ""
        /// Of heads before the last: 100, 103.
        public var interimStatuses: [String] = []
        public var fields: [String: String] = [:]
        public var body: [UInt8] = []
        public var text: String { String(decoding: body, as: UTF8.self) }
        /// Ended by the server's last frame, not by a reset.
        public var isWhole = false
        /// What the stream was closed with.
        public var code: UInt32?
    }

    /// What a request still has to send.
    private final class Upload {
        var bytes: [UInt8]
        var ends: Bool
        init(_ bytes: [UInt8], ends: Bool) {
            self.bytes = bytes
            self.ends = ends
        }
    }

    public private(set) var handle: OpaquePointer!
    public var replies: [Int32: Reply] = [:]
    private var uploads: [Int32: Upload] = [:]
    public private(set) var goAwayCode: UInt32?
    public private(set) var settings: [Int32: UInt32] = [:]
    /// Whether received data is consumed, which opens the flow-control window again.
    public var reads = true
    /// The method and path of the last request, until a link sends it.
    fileprivate var unsentRequest: String?

    public init() {
        var callbacks: OpaquePointer?
        nghttp2_session_callbacks_new(&callbacks)
        nghttp2_session_callbacks_set_on_header_callback(callbacks) {
            _, frame, name, nameCount, value, valueCount, _, data in
            let client = HTTP2Client.fromUserData(data)
            let id = frame!.pointee.hd.stream_id
            let name = String(
                decoding: UnsafeBufferPointer(start: name, count: nameCount), as: UTF8.self)
            let value = String(
                decoding: UnsafeBufferPointer(start: value, count: valueCount), as: UTF8.self)
            if name == ":status" {
                if let before = client.replies[id]?.status, !before.isEmpty {
                    client.replies[id]?.interimStatuses.append(before)
                }
                client.replies[id, default: Reply()].status = value
            } else {
                client.replies[id, default: Reply()].fields[name] = value
            }
            return 0
        }
        nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks) {
            _, _, id, bytes, count, data in
            let client = HTTP2Client.fromUserData(data)
            client.replies[id, default: Reply()].body += UnsafeBufferPointer(
                start: bytes, count: count)
            if client.reads { nghttp2_session_consume(client.handle, id, count) }
            return 0
        }
        nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks) { _, frame, data in
            let client = HTTP2Client.fromUserData(data)
            let head = frame!.pointee.hd
            if UInt32(head.type) == NGHTTP2_GOAWAY.rawValue {
                client.goAwayCode = frame!.pointee.goaway.error_code
            }
            if UInt32(head.type) == NGHTTP2_SETTINGS.rawValue {
                for index in 0..<frame!.pointee.settings.niv {
                    let entry = frame!.pointee.settings.iv[index]
                    client.settings[entry.settings_id] = entry.value
                }
            }
            let carries =
                UInt32(head.type) == NGHTTP2_DATA.rawValue
                || UInt32(head.type) == NGHTTP2_HEADERS.rawValue
            if carries, head.flags & 1 != 0 { client.replies[head.stream_id]?.isWhole = true }
            return 0
        }
        nghttp2_session_callbacks_set_on_stream_close_callback(callbacks) { _, id, code, data in
            HTTP2Client.fromUserData(data).replies[id, default: Reply()].code = code
            return 0
        }
        var options: OpaquePointer?
        nghttp2_option_new(&options)
        nghttp2_option_set_no_auto_window_update(options, 1)
        nghttp2_session_client_new2(
            &handle, callbacks, Unmanaged.passUnretained(self).toOpaque(), options)
        nghttp2_option_del(options)
        nghttp2_session_callbacks_del(callbacks)
        nghttp2_submit_settings(handle, 0, nil, 0)
    }

    deinit { nghttp2_session_del(handle) }

    private static func fromUserData(_ data: UnsafeMutableRawPointer?) -> HTTP2Client {
        Unmanaged.fromOpaque(data!).takeUnretainedValue()
    }

    /// Submits a request; with `body` it sends that, and keeps the stream open while `ends` is
    /// false.
    @discardableResult
    public func submit(
        _ method: String, _ path: String?, _ fields: [(String, String)] = [],
        body: [UInt8]? = nil, ends: Bool = true
    ) -> Int32 {
        unsentRequest = "\(method) \(path ?? "") over HTTP/2"
        var all = [(":method", method), (":scheme", "https"), (":authority", "localhost")]
        if let path { all.append((":path", path)) }
        all += fields
        let lines = Fields(all)
        guard let body else {
            return nghttp2_submit_request(handle, nil, lines.all, lines.all.count, nil, nil)
        }
        var provider = nghttp2_data_provider()
        provider.read_callback = { _, id, buffer, count, flags, _, data in
            let client = HTTP2Client.fromUserData(data)
            guard let upload = client.uploads[id] else {
                return Int(NGHTTP2_ERR_DEFERRED.rawValue)
            }
            let part = min(count, upload.bytes.count)
            for index in 0..<part { buffer![index] = upload.bytes[index] }
            upload.bytes.removeFirst(part)
            if upload.bytes.isEmpty, upload.ends {
                flags!.pointee |= NGHTTP2_DATA_FLAG_EOF.rawValue
            } else if part == 0 {
                return Int(NGHTTP2_ERR_DEFERRED.rawValue)
            }
            return part
        }
        let id = nghttp2_submit_request(handle, nil, lines.all, lines.all.count, &provider, nil)
        uploads[id] = Upload(body, ends: ends)
        return id
    }

    public func continueUpload(_ id: Int32, _ body: [UInt8], ends: Bool = false) {
        uploads[id]!.bytes += body
        uploads[id]!.ends = ends
        nghttp2_session_resume_data(handle, id)
    }

    public func output(limit: Int = .max) -> [UInt8] {
        var all: [UInt8] = []
        var frame: UnsafePointer<UInt8>?
        while all.count < limit {
            let count = nghttp2_session_mem_send(handle, &frame)
            guard count > 0 else { break }
            all += UnsafeBufferPointer(start: frame, count: count)
        }
        return all
    }

    public func receive(_ bytes: [UInt8]) {
        if !bytes.isEmpty { nghttp2_session_mem_recv(handle, bytes, bytes.count) }
    }
}

/// Fields as nghttp2 takes them, in memory that lives as long.
final class Fields {
    private(set) var all: [nghttp2_nv] = []

    init(_ fields: [(String, String)]) {
        for (name, value) in fields {
            all.append(
                nghttp2_nv(
                    name: Self.copy(name), value: Self.copy(value), namelen: name.utf8.count,
                    valuelen: value.utf8.count, flags: 0))
        }
    }

    deinit {
        for field in all {
            field.name.deallocate()
            field.value.deallocate()
        }
    }

    private static func copy(_ text: String) -> UnsafeMutablePointer<UInt8> {
        let bytes = UnsafeMutablePointer<UInt8>.allocate(capacity: text.utf8.count + 1)
        bytes.update(from: Array(text.utf8) + [0], count: text.utf8.count + 1)
        return bytes
    }
}

/// An HTTP/2 connection to a server under test, in the clear (by prior knowledge) or over TLS.
public final class HTTP2Link {
    public let http = HTTP2Client()
    public let client: Client

    public init(_ client: Client) { self.client = client }

    /// Sends what is to be sent and takes what arrives, until a condition holds. False: it did not in time, or
    /// the server has ended the connection.
    public func run(
        withinMs: Int = waitMsMax, until isDone: (HTTP2Client) -> Bool
    ) throws(ClientError) -> Bool {
        let deadline = Deadline.after(ms: withinMs)
        while true {
            let output = http.output()
            if let request = http.unsentRequest.take() { client.recordRequest(request.utf8) }
            if !output.isEmpty { try client.transmit(output) }
            if isDone(http) { return true }
            guard !deadline.isOver, try client.waitForData(withinMs: Int(deadline.leftMs)) else {
                return false
            }
            http.receive(try client.readAvailable(withinMs: 0))
        }
    }

    /// The reply to one request, once it is whole.
    public func request(
        _ method: String = "GET", _ path: String, _ fields: [(String, String)] = [],
        body: String? = nil, file: String = #fileID, line: Int = #line
    ) throws(ClientError) -> HTTP2Client.Reply {
        client.recordCallSite(file: file, line: line)
        let id = http.submit(method, path, fields, body: body.map { Array($0.utf8) })
        return try reply(to: id, withinMs: waitMsMax)
    }

    func reply(to id: Int32, withinMs: Int) throws(ClientError) -> HTTP2Client.Reply {
        let deadline = Deadline.after(ms: withinMs)
        let isWhole = try run(withinMs: withinMs) { $0.replies[id]?.code != nil }
        guard isWhole, let reply = http.replies[id] else {
            if deadline.isOver { throw .timedOut("a reply for \(withinMs) ms", client.report()) }
            throw .ended(unfinished: "stream \(id)", client.report())
        }
        return reply
    }
}
