import Buffers
import Files
import HTTPAPI
import Monitoring
import Safety
import Storage
import Wire

/// A request for a file and its reply. The connection serves nothing else until it is over.
///
/// The line's phase is `body` while bytes of an upload are wanted, and else `streaming`. So a client
/// that sends faster than the disk writes is not read from.
final class FileExchange {
    let line: UInt32
    var shape: ReplyShape
    /// The reply has been written, or the connection is closed.
    var isOver = false
    var tokenRefusal: ErrorText?
    /// Who asks for which file, should it be refused.
    var request: ActivityEvent?
    /// Fields that every reply gets, an error too.
    var fields: [(StaticString, String)] = []
    /// The next step that writes to the line. It runs after all earlier replies.
    var next: ((inout Shard, Line) -> Void)?
    var download: Download?
    var upload: Upload?

    /// The part of the body that was taken from the input, and not yet by the upload.
    var early: ArraySlice<UInt8> = []
    var remaining = 0
    var chunks: HTTPChunkedDecoder?
    /// The connection stays open if the whole body is read.
    var keepsAlive = false
    /// Bytes since the last check for slow clients.
    var received = 0

    var hasWholeBody: Bool { remaining == 0 && chunks == nil }

    init(_ line: Line, _ shape: ReplyShape) {
        self.line = line.number
        self.shape = shape
    }
}

extension Shard {
    /// `--max-file` bounds the body of an upload.
    private var uploadLimits: HTTPLimits {
        var limits = settings.limits
        limits.bodyBytesMax = 1 << 60
        return limits
    }

    private func exchange(of line: Line) -> FileExchange? {
        guard case .file(let id) = line.stream else { return nil }
        return http.fileExchanges[id]
    }

    mutating func beginExchange(_ exchange: FileExchange, on line: Line) {
        line.phase = .streaming
        line.stream = .file(http.fileExchanges.insertWithinLimit(exchange))
    }

    mutating func resume(_ exchange: FileExchange) {
        guard !exchange.isOver else { return }
        let line = transport.line(exchange.line)
        line.phase = .streaming
        makeRunnable(line)
    }

    /// The receiver of a verb's result. It answers a failure itself.
    static func replying<Value>(
        _ exchange: FileExchange, _ step: @escaping (inout Shard, Line, Value) -> Void
    ) -> FileReply<Value> {
        { shard, result in
            guard !exchange.isOver else { return }
            exchange.next = { shard, line in
                switch result {
                case .success(let value): step(&shard, line, value)
                case .failure(let failure): shard.refuse(exchange, line, failure)
                }
            }
            shard.resume(exchange)
        }
    }

    @inline(never)
    mutating func continueFile(_ line: Line) {
        guard let exchange = exchange(of: line), !line.flags.contains(.defersReplies) else {
            return
        }
        if exchange.next != nil {
            guard hasReplyRoom(line) else { return makeRunnable(line) }
            exchange.next.take()?(&self, line)
        }
        if let download = exchange.download {
            switch send(download, to: line) {
            case .more: break
            case .done: endExchange(exchange, line)
            case .failed: close(line)
            }
        }
        guard let upload = exchange.upload else { return }
        let taken = unsafe exchange.early.withUnsafeBytes { unsafe upload.write($0.bytes) }
        exchange.early = taken == exchange.early.count ? [] : exchange.early.dropFirst(taken)
        if upload.failure != nil || exchange.hasWholeBody && exchange.early.isEmpty {
            exchange.upload = nil
            storeUpload(
                upload,
                then: Self.replying(exchange) { shard, line, file in
                    let tag = String(decoding: file.tag, as: UTF8.self)
                    shard.endExchange(exchange, line, .created, file.entry.json, [("ETag", tag)])
                })
        } else if exchange.early.isEmpty {
            line.phase = .body
        }
    }

    // MARK: The body of an upload

    /// Whether the parsed head is that of an upload which the node will look at.
    @inline(never)
    func isUpload(_ line: Line, _ raw: RawSpan) -> Bool {
        let path = http.head.path
        return http.head.method == .put
            && line.flags.isDisjoint(with: [.refused, .needsTLS])
            && raw.slice(path).begins(with: "/file/")
    }

    /// Parses a head again whose body is too long for a record. True: it is an upload.
    @inline(never)
    mutating func parsesAsUpload(_ line: Line, _ raw: RawSpan) -> Bool {
        HTTPRequestParser.parse(raw, limits: uploadLimits, into: &http.head)
            == .head
            && isUpload(line, raw)
    }

    /// Routes an upload whose body has not arrived. A reply that comes before the body's end closes
    /// the connection.
    @inline(never)
    mutating func answerUpload(_ line: Line, _ raw: RawSpan) {
        let request = unsafe http.request(raw)
        let shape = shape(line, request)
        line.flags.insert(.closeAfterReply)
        beginNote(line, request)
        route(line, request, shape.union(.closes))
        endNote(line)
        guard let exchange = exchange(of: line), !exchange.hasWholeBody else { return }
        exchange.keepsAlive = !shape.contains(.closes)
        line.flags.remove(.closeAfterReply)
    }

    @inline(never)
    mutating func takeUploadBody(_ line: Line, _ bytes: RawSpan) -> Int {
        guard let exchange = exchange(of: line), let upload = exchange.upload else { return 0 }
        var data = 0..<min(bytes.count, exchange.remaining)
        var used = bytes.count
        switch exchange.chunks?.decode(bytes, limits: uploadLimits) {
        case nil: break
        case .needMore: break
        case .data(let start, let count):
            data = start..<start + count
            used = start + count
        case .end(let consumed):
            exchange.chunks = nil
            used = consumed
        case .violation(let violation):
            dropFile(line)
            refuseRequest(line, violation.status, ErrorText(violation.message))
            return used
        }
        let taken = upload.write(bytes.extracting(data))
        if exchange.remaining > 0 {
            exchange.remaining = exchange.remaining - taken
            used = taken
        } else if taken < data.count {
            // The decoder cannot take bytes back.
            exchange.early = Array(bytes.extracting(data.dropFirst(taken)))[...]
        }
        exchange.received += used
        // Setting bytes aside for the next turn would cost more than copying them now.
        line.turnBytes &+= Int32(truncatingIfNeeded: taken - taken / 8)
        if taken < data.count { line.phase = .streaming }
        if exchange.hasWholeBody { resume(exchange) }
        return used
    }

    /// Whether an upload has received the minimum for one period. If not, it is ended.
    mutating func keepsUploading(_ line: Line) -> Bool {
        guard let exchange = exchange(of: line) else { return false }
        defer { exchange.received = 0 }
        if exchange.received < settings.bodyBytesDue { dropFile(line) }
        return !exchange.isOver
    }

    // MARK: Replies

    mutating func beginHead(
        _ exchange: FileExchange, _ line: Line, _ status: HTTPStatus,
        _ fields: [(StaticString, String)],
        length: Int?
    ) {
        var writer = unsafe startHead(exchange, line, status, fields)
        if let length { HTTPReplyHead.framing(.length(UInt64(length)), into: &writer) }
        if exchange.shape.contains(.withToken) { writeToken(exchange.shape, into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
    }

    @unsafe @_lifetime(immortal)
    private mutating func startHead(
        _ exchange: FileExchange, _ line: Line, _ status: HTTPStatus,
        _ fields: [(StaticString, String)]
    ) -> ByteWriter {
        if exchange.keepsAlive, exchange.hasWholeBody, !acceptsNoMoreRequests {
            exchange.shape.remove(.closes)
        }
        var writer = unsafe beginReply(line, exchange.shape, status)
        for (name, value) in fields + exchange.fields {
            let bytes = Array(value.utf8)
            HTTPReplyHead.field(name, bytes.bytes, into: &writer)
        }
        return writer
    }

    mutating func endExchange(
        _ exchange: FileExchange, _ line: Line, _ status: HTTPStatus, _ body: [UInt8],
        _ fields: [(StaticString, String)] = [], type: String = "application/json"
    ) {
        beginHead(exchange, line, status, [("Content-Type", type)] + fields, length: body.count)
        if !exchange.shape.contains(.headOnly), !append(line, LongText(body)) { close(line) }
        endExchange(exchange, line)
    }

    mutating func refuse(_ exchange: FileExchange, _ line: Line, _ failure: FileFailure) {
        let status: HTTPStatus =
            switch failure {
            case .notFound: .notFound
            case .isFolder, .notFolder, .exists, .notEmpty: .conflict
            case .changed: .preconditionFailed
            case .badOffset: .rangeNotSatisfiable
            case .badPath: .badRequest
            case .signedOut: .unauthorized
            case .forbidden: .forbidden
            case .tooLarge, .overQuota, .diskFull, .noRoom: .insufficientStorage
            case .unavailable: .serviceUnavailable
            }
        let writer = unsafe startHead(
            exchange, line, status, status == .serviceUnavailable ? [("Retry-After", "1")] : [])
        let message = failure == .signedOut ? exchange.tokenRefusal : nil
        if status.isTrouble, let request = exchange.request { expectRefusal(of: request, on: line) }
        finishError(line, exchange.shape, status, message ?? ErrorText(failure.message), writer)
        endExchange(exchange, line)
    }

    mutating func endExchange(_ exchange: FileExchange, _ line: Line) {
        if exchange.shape.contains(.closes) { line.flags.insert(.closeAfterReply) }
        dropFile(line)
    }

    /// Ends the connection's exchange, if it has one.
    mutating func dropFile(_ line: Line) {
        guard case .file(let id) = line.stream else { return }
        let exchange = http.fileExchanges.remove(id)
        if let upload = exchange.upload.take() { abortUpload(upload) }
        exchange.download?.onReady = nil
        exchange.isOver = true
        exchange.next = nil
        exchange.download = nil
        line.stream = .none
        line.phase = .head
    }
}
