import Glibc

/// How a connection came to its end.
public enum Ending: Equatable, Sendable {
    case closed
    case reset
    case stillOpen
    /// Bytes arrived where none were due.
    case unexpected(String)

    public var isOver: Bool { self == .closed || self == .reset }
}

/// One TCP connection to the server under test.
///
/// Sends what a test gives it and no more: no header is added, no mistake repaired. Every
/// wait ends at a deadline.
///
/// One thread may send while another receives: they share only the descriptor and a locked report.
public final class Client: @unchecked Sendable {
    public private(set) var fd: Int32
    private var unread: [UInt8] = []
    private var start = 0
    private var channel: SecureChannel?
    private let node: NodeProcess?
    private let history = Guarded(ConnectionReport())
    let port: UInt16
    /// The second connection, which carries `request` under `NEEDLETAIL_VIA=h2`.
    var http2: HTTP2Link?

    /// - Parameter receiveBuffer: A small one makes the server feel back-pressure early. It has
    ///   to be set before connecting, since the window is agreed on then.
    ///   - segmentBytes: The longest TCP segment. The kernel sizes the server's send buffer by it,
    ///     so the long segments of loopback let that buffer grow to megabytes.
    ///   - tls: Speaks TLS, of this version if one is given.
    ///   - host: Connects from 127.0.0.`host`, which the server takes for another client.
    public init(
        port: UInt16, receiveBuffer: Int32? = nil, segmentBytes: Int32? = nil,
        tls: TLSOptions? = .suiteDefault, from host: UInt32? = nil
    ) throws(ClientError) {
        self.port = port
        node = NodeProcess.listening(on: port)
        node?.recordCurrentTest()
        fd = socket(
            AF_INET, Int32(SOCK_STREAM.rawValue) | Int32(SOCK_CLOEXEC.rawValue), 0)
        guard fd >= 0 else { throw .system("socket", errno) }
        if var size = receiveBuffer {
            setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &size, 4)
        }
        if var size = segmentBytes {
            setsockopt(fd, Int32(IPPROTO_TCP), TCP_MAXSEG, &size, 4)
        }
        var on: Int32 = 1
        setsockopt(fd, Int32(IPPROTO_TCP), TCP_NODELAY, &on, 4)
        var address = sockaddr_in()
        address.sin_family = sa_family_t(AF_INET)
        if let host {
            address.sin_addr.s_addr = (0x7F00_0000 | host).bigEndian
            let outcome = withUnsafePointer(to: &address) {
                $0.withMemoryRebound(to: sockaddr.self, capacity: 1) {
                    bind(fd, $0, socklen_t(MemoryLayout<sockaddr_in>.size))
                }
            }
            guard outcome == 0 else { throw .system("bind", errno) }
        }
        address.sin_port = port.bigEndian
        address.sin_addr.s_addr = UInt32(0x7F00_0001).bigEndian
        let outcome = withUnsafePointer(to: &address) {
            $0.withMemoryRebound(to: sockaddr.self, capacity: 1) {
                connect(fd, $0, socklen_t(MemoryLayout<sockaddr_in>.size))
            }
        }
        guard outcome == 0 else {
            let code = errno
            Glibc.close(fd)
            fd = -1
            throw .system("connect", code, report())
        }
        if let tls {
            channel = try SecureChannel(fd, version: tls.version, applications: tls.applications)
        }
    }

    /// How a client speaks TLS.
    public struct TLSOptions: Sendable {
        public var version: Int32?
        public var applications: [String]

        public init(version: Int32? = nil, applications: [String] = []) {
            self.version = version
            self.applications = applications
        }

        /// What clients do that are not told otherwise.
        public static let suiteDefault = SecureChannel.isUsedByAll ? TLSOptions() : nil
    }

    /// `TLSv1.3`, say.
    public var tlsVersion: String? { channel?.version }

    deinit { close() }

    // MARK: Sending

    public func send(_ text: String, file: String = #fileID, line: Int = #line) throws(ClientError)
    {
        recordCallSite(file: file, line: line)
        try send(Array(text.utf8))
    }

    /// Sends all of it, waiting while the server does not read.
    public func send(
        _ bytes: [UInt8], withinMs: Int = waitMsMax, file: String = #fileID, line: Int = #line
    ) throws(ClientError) {
        recordCallSite(file: file, line: line)
        recordRequest(bytes)
        try transmit(bytes, withinMs: withinMs)
    }

    /// Like `send`, but a failure names the request that was recorded before.
    func transmit(_ bytes: [UInt8], withinMs: Int = waitMsMax) throws(ClientError) {
        let deadline = Deadline.after(ms: withinMs)
        var sent = 0
        while sent < bytes.count {
            let count = sendOnce(bytes[sent...])
            if count >= 0 {
                sent += count
            } else if errno == EAGAIN {
                try wait(for: Int16(POLLOUT), until: deadline, "the server to read")
            } else {
                throw systemError(in: "send")
            }
        }
    }

    /// Sends as much as the kernel takes at once; how much that was.
    public func sendWhatFits(_ bytes: [UInt8]) throws(ClientError) -> Int {
        recordRequest(bytes)
        let count = sendOnce(bytes[...])
        if count >= 0 { return count }
        if errno == EAGAIN { return 0 }
        throw systemError(in: "send")
    }

    /// Sends in pieces of one byte, each its own segment.
    ///
    /// The server may refuse half-way and close: what is left is then not sent. In the middle of something very long the pieces are
    /// larger: the thousandth filler byte shows nothing that the first hundred did not.
    public func sendByteByByte(_ bytes: [UInt8], ends: Int = 600) throws(ClientError) {
        recordRequest(bytes)
        var at = 0
        while at < bytes.count {
            let inMiddle = at >= ends && at < bytes.count - ends
            let size = inMiddle ? min(997, bytes.count - ends - at) : 1
            do throws(ClientError) {
                try transmit(Array(bytes[at..<at + size]))
            } catch .reset {
                return
            }
            at += size
        }
    }

    /// Half-closes: the server sees the end of what we send, and can still answer.
    public func finishSending() {
        channel?.finishSending()
        if channel == nil { shutdown(fd, Int32(SHUT_WR)) }
    }

    /// Ends with a RST instead of a FIN.
    public func reset() {
        var hard = linger(l_onoff: 1, l_linger: 0)
        setsockopt(fd, SOL_SOCKET, SO_LINGER, &hard, socklen_t(MemoryLayout<linger>.size))
        close()
    }

    public func close() {
        if fd >= 0 { Glibc.close(fd) }
        fd = -1
    }

    // MARK: Receiving

    /// Reads one answer, with the interim ones before it.
    public func reply(
        toHead: Bool = false, withinMs: Int = waitMsMax, file: String = #fileID, line: Int = #line
    ) throws(ClientError) -> Reply {
        recordCallSite(file: file, line: line)
        let deadline = Deadline.after(ms: withinMs)
        var interim: [Int] = []
        while true {
            let head = try readHead(deadline)
            if (100...199).contains(head.status) && head.status != 101 {
                _ = try head.framing(toHead: false)
                interim.append(head.status)
                continue
            }
            let body = try readBody(head.framing(toHead: toHead), deadline)
            return Reply(
                status: head.status, version: head.version, headers: head.headers, body: body,
                interim: interim)
        }
    }

    /// Reads a head and nothing of what follows: the start of a stream. The body is empty.
    public func replyHead(withinMs: Int = waitMsMax) throws(ClientError) -> Reply {
        let head = try readHead(Deadline.after(ms: withinMs))
        return Reply(
            status: head.status, version: head.version, headers: head.headers, body: [],
            interim: [])
    }

    /// Whatever has arrived, waiting for something if nothing has; empty at the end.
    public func readAvailable(withinMs: Int, waitingFor what: String = "anything")
        throws(ClientError)
        -> [UInt8]
    {
        if start == unread.count { _ = try receive(.after(ms: withinMs), what) }
        defer { start = unread.count }
        return Array(unread[start...])
    }

    /// Waits until something has arrived, and leaves it to be read; false at the end.
    public func waitForData(withinMs: Int = waitMsMax, waitingFor what: String = "anything")
        throws(ClientError) -> Bool
    {
        guard start == unread.count else { return true }
        return try receive(.after(ms: withinMs), what)
    }

    /// Reads one answer of any size without keeping it; nil where a byte of its body was not
    /// `filler`.
    public func replySize(
        of filler: UInt8, withinMs: Int = waitMsMax
    ) throws(ClientError) -> (status: Int, bytes: Int?) {
        let deadline = Deadline.after(ms: withinMs)
        let head = try readHead(deadline)
        var total = 0
        var isPure = true
        func count(_ size: Int) throws(ClientError) {
            var left = size
            while left > 0 {
                let piece = try readBytes(min(left, 65536), deadline)
                left -= piece.count
                total += piece.count
                if !isAll(piece, filler) { isPure = false }
            }
        }
        switch try head.framing(toHead: false) {
        case .none: break
        case .length(let size): try count(size)
        case .chunked: try forEachChunk(deadline, count)
        case .untilEnd:
            while true {
                let ready = unread.count - start
                try count(ready)
                guard try receive(deadline, "the end of a body") else { break }
            }
        }
        return (head.status, isPure ? total : nil)
    }

    /// Reads one head and nothing of what follows: an interim answer, or the start of a stream.
    public func interimStatus(withinMs: Int = waitMsMax) throws(ClientError) -> Int {
        try readHead(Deadline.after(ms: withinMs)).status
    }

    /// Sends a request without a body and reads its answer.
    public func request(
        _ method: String = "GET", _ target: String, _ headers: String = "",
        withinMs: Int = waitMsMax, file: String = #fileID, line: Int = #line
    ) throws(ClientError) -> Reply {
        recordCallSite(file: file, line: line)
        if Self.usesHTTP2 {
            return try requestOverHTTP2(
                method, target, headers: headers, body: nil, withinMs: withinMs)
        }
        try send("\(method) \(target) HTTP/1.1\r\nHost: localhost\r\n\(headers)\r\n")
        return try reply(toHead: method == "HEAD", withinMs: withinMs)
    }

    /// Waits for the server to close; anything else it does in that time is reported.
    public func waitForEnd(withinMs: Int = waitMsMax) -> Ending {
        let deadline = Deadline.after(ms: withinMs)
        while true {
            if start < unread.count {
                return .unexpected(String(decoding: unread[start...].prefix(200), as: UTF8.self))
            }
            do throws(ClientError) {
                guard try receive(deadline, "the end") else { return .closed }
            } catch {
                switch error {
                case .timedOut: return .stillOpen
                case .reset: return .reset
                default: return .unexpected(error.description)
                }
            }
        }
    }

    /// Drops what has arrived, waiting for something if nothing has; how many bytes, 0 at the end.
    public func discardAvailable(withinMs: Int = waitMsMax) throws(ClientError) -> Int {
        if start == unread.count { _ = try receive(.after(ms: withinMs), "anything") }
        defer { start = unread.count }
        return unread.count - start
    }

    /// The next bytes, as many as are asked for.
    public func readBytes(_ count: Int, withinMs: Int = waitMsMax) throws(ClientError) -> [UInt8] {
        try readBytes(count, .after(ms: withinMs))
    }

    // MARK: Explaining a failure

    /// Remembers where the test is. Calls within this module don't count.
    ///
    /// The methods take `#fileID` and `#line`, because `#_sourceLocation` would expand a macro for
    /// each of thousands of calls.
    func recordCallSite(file: String, line: Int) {
        if file.hasPrefix("TestClient/") { return }
        history.withLock { $0.call = (file, line) }
    }

    /// Remembers the start of a request, in the form that a failure shows.
    func recordRequest(_ bytes: some Sequence<UInt8>) {
        history.withLock { $0.recordRequest(bytes) }
    }

    func report() -> ConnectionReport {
        var report = history.withLock { $0 }
        report.failedAtMs = monotonicMs()
        report.node = node?.description
        return report
    }

    // MARK: Private parts

    private func recordReceived(count: Int) {
        history.withLock { $0.recordReceived(unread.suffix(count)) }
    }

    private func systemError(in call: String) -> ClientError {
        let code = errno
        let isReset = code == EPIPE || code == ECONNRESET
        return isReset ? .reset(report()) : .system(call, code, report())
    }

    private func sendOnce(_ bytes: ArraySlice<UInt8>) -> Int {
        bytes.withUnsafeBytes {
            if let channel { return channel.send($0) }
            return Glibc.send(
                fd, $0.baseAddress, $0.count, Int32(MSG_NOSIGNAL) | Int32(MSG_DONTWAIT))
        }
    }

    private func wait(
        for events: Int16, until deadline: Deadline, _ what: String
    ) throws(ClientError) {
        var entry = pollfd(fd: fd, events: events, revents: 0)
        while true {
            let count = poll(&entry, 1, deadline.leftMs)
            if count > 0 { return }
            if count == 0 && deadline.isOver {
                throw .timedOut("\(what) for \(deadline.lengthMs) ms", report())
            }
            if count < 0 && errno != EINTR { throw systemError(in: "poll") }
        }
    }

    /// Receives a piece; false at the end of the stream.
    private func receive(_ deadline: Deadline, _ what: String) throws(ClientError) -> Bool {
        if start == unread.count {
            unread.removeAll(keepingCapacity: true)
            start = 0
        } else if start > 1 << 20 {
            unread.removeFirst(start)
            start = 0
        }
        if let channel { return try receive(from: channel, deadline, what) }
        try wait(for: Int16(POLLIN), until: deadline, what)
        let count = withUnsafeTemporaryAllocation(byteCount: 65536, alignment: 16) { piece in
            let count = recv(fd, piece.baseAddress, piece.count, 0)
            // Rebased, or a debug build copies byte by byte.
            if count > 0 {
                unread.append(contentsOf: UnsafeRawBufferPointer(rebasing: piece[..<count]))
            }
            return count
        }
        if count < 0 { throw systemError(in: "recv") }
        recordReceived(count: count)
        return count > 0
    }

    /// A record may arrive in pieces, or carry nothing for us.
    private func receive(
        from channel: SecureChannel, _ deadline: Deadline, _ what: String
    ) throws(ClientError) -> Bool {
        while true {
            let count = withUnsafeTemporaryAllocation(byteCount: 65536, alignment: 16) { piece in
                let count = channel.receive(piece)
                if count > 0 {
                    unread.append(contentsOf: UnsafeRawBufferPointer(rebasing: piece[..<count]))
                }
                return count
            }
            if count >= 0 {
                recordReceived(count: count)
                return count > 0
            }
            guard errno == EAGAIN else {
                throw systemError(in: "TLS")
            }
            try wait(for: Int16(POLLIN), until: deadline, what)
        }
    }

    private func readHead(_ deadline: Deadline) throws(ClientError) -> ReplyHead {
        // Relative to `start`, since receiving may move what is unread to the front.
        var scanned = 0
        while true {
            if let end = endOfHead(from: start + max(0, scanned - 3)) {
                let head = try ReplyHead(unread[start..<end])
                start = end + 4
                return head
            }
            scanned = unread.count - start
            if scanned > 65536 { throw .malformed("an endless head", report()) }
            guard try receive(deadline, "a reply") else {
                throw .ended(
                    unfinished: String(decoding: unread[start...], as: UTF8.self), report())
            }
        }
    }

    private func endOfHead(from: Int) -> Int? {
        unread.withUnsafeBufferPointer { bytes in
            var at = from
            while at + 3 < bytes.count {
                if bytes[at] == 13 && bytes[at + 1] == 10 && bytes[at + 2] == 13
                    && bytes[at + 3] == 10
                {
                    return at
                }
                at += 1
            }
            return nil
        }
    }

    private func readBody(
        _ framing: ReplyHead.Framing, _ deadline: Deadline
    ) throws(ClientError) -> [UInt8] {
        switch framing {
        case .none: return []
        case .length(let count): return try readBytes(count, deadline)
        case .chunked: return try readChunks(deadline)
        case .untilEnd:
            while try receive(deadline, "the end of a body") {}
            defer { start = unread.count }
            return Array(unread[start...])
        }
    }

    private func readChunks(_ deadline: Deadline) throws(ClientError) -> [UInt8] {
        var body: [UInt8] = []
        try forEachChunk(deadline) { size throws(ClientError) in
            body += try readBytes(size, deadline)
        }
        return body
    }

    private func forEachChunk(
        _ deadline: Deadline, _ data: (Int) throws(ClientError) -> Void
    ) throws(ClientError) {
        while true {
            let line = try readLine(deadline)
            guard let size = Int(line, radix: 16), size >= 0, line.first != "+"
            else { throw .malformed("chunk size \(line)", report()) }
            if size == 0 { break }
            try data(size)
            guard try readBytes(2, deadline) == [13, 10] else {
                throw .malformed("chunk end", report())
            }
        }
        while try !readLine(deadline).isEmpty {}
    }

    private func isAll(_ bytes: [UInt8], _ filler: UInt8) -> Bool {
        bytes.withUnsafeBytes { piece in
            piece.isEmpty
                || piece[0] == filler
                    && memcmp(piece.baseAddress!, piece.baseAddress! + 1, piece.count - 1) == 0
        }
    }

    private func readLine(_ deadline: Deadline) throws(ClientError) -> String {
        var line: [UInt8] = []
        while true {
            let byte = try readBytes(1, deadline)[0]
            if byte == 10 && line.last == 13 {
                return String(decoding: line.dropLast(), as: UTF8.self)
            }
            line.append(byte)
        }
    }

    func readBytes(_ count: Int, _ deadline: Deadline) throws(ClientError) -> [UInt8] {
        while unread.count - start < count {
            guard try receive(deadline, "\(count) bytes of a body") else {
                throw .ended(unfinished: "\(unread.count - start) of \(count) body bytes", report())
            }
        }
        defer { start += count }
        return Array(unread[start..<start + count])
    }
}
