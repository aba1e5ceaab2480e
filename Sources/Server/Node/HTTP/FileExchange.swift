import Buffers
import Files
import HTTPAPI
import Monitoring
import Safety
import Storage
import Wire

/// A request for a file and its reply. The connection serves nothing else until it is over.
///
/// The connection's phase is `body` while bytes of an upload are wanted, and else `streaming`. So a client
/// that sends faster than the disk writes is not read from.
final class FileExchange {
    let connection: UInt32
    var shape: ReplyShape
    /// The reply has been written, or the connection is closed.
    var isOver = false
    var tokenRefusal: ErrorText?
    /// Who asks for which file, should it be refused.
    var request: ActivityEvent?
    /// Fields that every reply gets, an error too.
    var fields: [(StaticString, String)] = []
    /// The next step that writes to the connection. It runs after all earlier replies.
    var next: ((inout Shard, Connection) -> Void)?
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

    init(_ connection: Connection, _ shape: ReplyShape) {
        self.connection = connection.number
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

    private func exchange(of connection: Connection) -> FileExchange? {
        guard case .file(let id) = connection.stream else { return nil }
        return http.fileExchanges[id]
    }

    mutating func beginExchange(_ exchange: FileExchange, on connection: Connection) {
        connection.phase = .streaming
        connection.stream = .file(http.fileExchanges.insertWithinLimit(exchange))
    }

    mutating func resume(_ exchange: FileExchange) {
        guard !exchange.isOver else { return }
        let connection = transport.connection(exchange.connection)
        connection.phase = .streaming
        makeRunnable(connection)
    }

    /// The receiver of a verb's result. It answers a failure itself.
    static func replying<Value>(
        _ exchange: FileExchange, _ step: @escaping (inout Shard, Connection, Value) -> Void
    ) -> FileReply<Value> {
        { shard, result in
            guard !exchange.isOver else { return }
            exchange.next = { shard, connection in
                switch result {
                case .success(let value): step(&shard, connection, value)
                case .failure(let failure): shard.refuse(exchange, connection, failure)
                }
            }
            shard.resume(exchange)
        }
    }

    @inline(never)
    mutating func continueFile(_ connection: Connection) {
        guard let exchange = exchange(of: connection), !connection.flags.contains(.defersReplies)
        else {
            return
        }
        if exchange.next != nil {
            guard hasReplyRoom(connection) else { return makeRunnable(connection) }
            exchange.next.take()?(&self, connection)
        }
        if let download = exchange.download {
            switch send(download, to: connection) {
            case .more: break
            case .done: endExchange(exchange, connection)
            case .failed: close(connection)
            }
        }
        guard let upload = exchange.upload else { return }
        let taken = unsafe exchange.early.withUnsafeBytes { unsafe upload.write($0.bytes) }
        exchange.early = taken == exchange.early.count ? [] : exchange.early.dropFirst(taken)
        if upload.failure != nil || exchange.hasWholeBody && exchange.early.isEmpty {
            exchange.upload = nil
            storeUpload(
                upload,
                then: Self.replying(exchange) { shard, connection, file in
                    let tag = String(decoding: file.tag, as: UTF8.self)
                    shard.endExchange(
                        exchange, connection, .created, file.entry.json, [("ETag", tag)])
                })
        } else if exchange.early.isEmpty {
            connection.phase = .body
        }
    }

    // MARK: The body of an upload

    /// Whether the parsed head is that of an upload which the node will look at.
    @inline(never)
    func isUpload(_ connection: Connection, _ raw: RawSpan) -> Bool {
        let path = http.head.path
        return http.head.method == .put
            && connection.flags.isDisjoint(with: [.refused, .needsTLS])
            && raw.slice(path).begins(with: "/file/")
    }

    /// Parses a head again whose body is too long for a record. True: it is an upload.
    @inline(never)
    mutating func parsesAsUpload(_ connection: Connection, _ raw: RawSpan) -> Bool {
        HTTPRequestParser.parse(raw, limits: uploadLimits, into: &http.head)
            == .head
            && isUpload(connection, raw)
    }

    /// Routes an upload whose body has not arrived. A reply that comes before the body's end closes
    /// the connection.
    @inline(never)
    mutating func answerUpload(_ connection: Connection, _ raw: RawSpan) {
        let request = unsafe http.request(raw)
        let shape = shape(connection, request)
        connection.flags.insert(.closeAfterReply)
        beginNote(connection, request)
        route(connection, request, shape.union(.closes))
        endNote(connection)
        guard let exchange = exchange(of: connection), !exchange.hasWholeBody else { return }
        exchange.keepsAlive = !shape.contains(.closes)
        connection.flags.remove(.closeAfterReply)
    }

    @inline(never)
    mutating func takeUploadBody(_ connection: Connection, _ bytes: RawSpan) -> Int {
        guard let exchange = exchange(of: connection), let upload = exchange.upload else {
            return 0
        }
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
            dropFile(connection)
            refuseRequest(connection, violation.status, ErrorText(violation.message))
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
        connection.turnBytes &+= Int32(truncatingIfNeeded: taken - taken / 8)
        if taken < data.count { connection.phase = .streaming }
        if exchange.hasWholeBody { resume(exchange) }
        return used
    }

    /// Whether an upload has received the minimum for one period. If not, it is ended.
    mutating func keepsUploading(_ connection: Connection) -> Bool {
        guard let exchange = exchange(of: connection) else { return false }
        defer { exchange.received = 0 }
        if exchange.received < settings.bodyBytesDue { dropFile(connection) }
        return !exchange.isOver
    }

    // MARK: Replies

    mutating func beginHead(
        _ exchange: FileExchange, _ connection: Connection, _ status: HTTPStatus,
        _ fields: [(StaticString, String)],
        length: Int?
    ) {
        var writer = unsafe startHead(exchange, connection, status, fields)
        if let length { HTTPReplyHead.framing(.length(UInt64(length)), into: &writer) }
        if exchange.shape.contains(.withToken) { writeToken(exchange.shape, into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        commit(connection, writer)
    }

    @unsafe @_lifetime(immortal)
    private mutating func startHead(
        _ exchange: FileExchange, _ connection: Connection, _ status: HTTPStatus,
        _ fields: [(StaticString, String)]
    ) -> ByteWriter {
        if exchange.keepsAlive, exchange.hasWholeBody, !acceptsNoMoreRequests {
            exchange.shape.remove(.closes)
        }
        var writer = unsafe beginReply(connection, exchange.shape, status)
        for (name, value) in fields + exchange.fields {
            let bytes = Array(value.utf8)
            HTTPReplyHead.field(name, bytes.bytes, into: &writer)
        }
        return writer
    }

    mutating func endExchange(
        _ exchange: FileExchange, _ connection: Connection, _ status: HTTPStatus, _ body: [UInt8],
        _ fields: [(StaticString, String)] = [], type: String = "application/json"
    ) {
        beginHead(
            exchange, connection, status, [("Content-Type", type)] + fields, length: body.count)
        if !exchange.shape.contains(.headOnly), !append(connection, LongText(body)) {
            close(connection)
        }
        endExchange(exchange, connection)
    }

    mutating func refuse(_ exchange: FileExchange, _ connection: Connection, _ failure: FileFailure)
    {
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
            exchange, connection, status,
            status == .serviceUnavailable ? [("Retry-After", "1")] : [])
        let message = failure == .signedOut ? exchange.tokenRefusal : nil
        if status.isTrouble, let request = exchange.request {
            expectRefusal(of: request, on: connection)
        }
        finishError(
            connection, exchange.shape, status, message ?? ErrorText(failure.message), writer)
        endExchange(exchange, connection)
    }

    mutating func endExchange(_ exchange: FileExchange, _ connection: Connection) {
        if exchange.shape.contains(.closes) { connection.flags.insert(.closeAfterReply) }
        dropFile(connection)
    }

    /// Ends the connection's exchange, if it has one.
    mutating func dropFile(_ connection: Connection) {
        guard case .file(let id) = connection.stream else { return }
        let exchange = http.fileExchanges.remove(id)
        if let upload = exchange.upload.take() { abortUpload(upload) }
        exchange.download?.onReady = nil
        exchange.isOver = true
        exchange.next = nil
        exchange.download = nil
        connection.stream = .none
        connection.phase = .head
    }
}
