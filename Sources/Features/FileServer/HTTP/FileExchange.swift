import Buffers
import Files
import HTTPAPI
import HTTPServer
import Monitoring
import Safety
import ShardRuntime
import Wire

/// A request for a file and its reply. The connection serves nothing else until it is over.
///
/// The connection's phase is `body` while bytes of an upload are wanted, and else `streaming`. So a client
/// that sends faster than the disk writes is not read from.
final class FileExchange: UploadReceiver {
    private let connection: UInt32
    private(set) var format: ReplyFormat
    /// The reply has been written, or the connection is closed.
    private(set) var isOver = false
    var tokenRefusal: ErrorText?
    /// Who asks for which file, should it be refused.
    var request: ActivityEvent?
    /// Fields that every reply gets, an error too.
    var fields: [(StaticString, String)] = []
    /// The next step that writes to the connection. It runs after all earlier replies.
    private var next: ((inout Shard, Connection) -> Void)?
    var download: Download?
    var upload: Upload?

    /// The part of the body that was taken from the input, and not yet by the upload.
    var bufferedBody: ArraySlice<UInt8> = []
    var remaining = 0
    var chunks: HTTPChunkedDecoder?
    /// The connection stays open if the whole body is read.
    private var keepsAlive = false
    /// Bytes since the last check for slow clients.
    private var received = 0

    var hasWholeBody: Bool { remaining == 0 && chunks == nil }

    init(_ connection: Connection, _ format: ReplyFormat) {
        self.connection = connection.number
        self.format = format
    }

    func resume(on shard: inout Shard) {
        guard !isOver else { return }
        let connection = shard.transport.connection(self.connection)
        connection.phase = .streaming
        shard.makeRunnable(connection)
    }

    /// The receiver of an operation's result. It answers a failure itself.
    func replyOnSuccess<Value>(_ step: @escaping (inout Shard, Connection, Value) -> Void)
        -> FileCompletion<
            Value
        >
    {
        { shard, result in
            guard !self.isOver else { return }
            self.next = { shard, connection in
                switch result {
                case .success(let value): step(&shard, connection, value)
                case .failure(let failure): self.sendError(connection, failure: failure, on: &shard)
                }
            }
            self.resume(on: &shard)
        }
    }

    func produceOutput(for connection: Connection, on shard: inout Shard) {
        guard !connection.hasPendingReplies else { return }
        if next != nil {
            guard shard.hasReplyCapacity(connection) else { return shard.makeRunnable(connection) }
            next.take()?(&shard, connection)
        }
        if let download {
            switch download.sendNextPiece(to: connection, on: &shard) {
            case .more: break
            case .done: finish(connection, on: &shard)
            case .failed: shard.close(connection)
            }
        }
        guard let upload else { return }
        let written = unsafe bufferedBody.withUnsafeBytes { unsafe upload.write($0.bytes) }
        bufferedBody = written == bufferedBody.count ? [] : bufferedBody.dropFirst(written)
        if upload.failure != nil || hasWholeBody && bufferedBody.isEmpty {
            self.upload = nil
            upload.finish(
                then: replyOnSuccess { shard, connection, file in
                    let tag = String(decoding: file.tag, as: UTF8.self)
                    self.sendReply(
                        connection, status: .created, body: file.entry.json,
                        fields: [("ETag", tag)], on: &shard)
                })
        } else if bufferedBody.isEmpty {
            connection.phase = .body
        }
    }

    // MARK: The body of an upload

    func expectBody(keepingAlive keepsAlive: Bool) -> Bool {
        if hasWholeBody { return false }
        self.keepsAlive = keepsAlive
        return true
    }

    func receiveBody(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard) -> Int {
        guard let upload else { return 0 }
        var data = 0..<min(bytes.count, remaining)
        var used = bytes.count
        switch chunks?.decode(bytes, limits: Uploads.uploadLimits(on: shard)) {
        case nil: break
        case .needMore: break
        case .data(let start, let count):
            data = start..<start + count
            used = start + count
        case .end(let consumed):
            chunks = nil
            used = consumed
        case .violation(let violation):
            cancel(for: connection, on: &shard)
            connection.refuseRequest(violation.status, ErrorText(violation.message), on: &shard)
            return used
        }
        let written = upload.write(bytes.extracting(data))
        if remaining > 0 {
            remaining = remaining - written
            used = written
        } else if written < data.count {
            // The decoder cannot take bytes back.
            bufferedBody = Array(bytes.extracting(data.dropFirst(written)))[...]
        }
        received += used
        connection.refundTurnShare(copiedBytes: written)
        if written < data.count { connection.phase = .streaming }
        if hasWholeBody { resume(on: &shard) }
        return used
    }

    func checkBodyProgress(of connection: Connection, on shard: inout Shard) -> Bool {
        defer { received = 0 }
        if received < shard.settings.bodyBytesDue { cancel(for: connection, on: &shard) }
        return !isOver
    }

    // MARK: Replies

    func sendHead(
        _ connection: Connection, status: HTTPStatus, fields: [(StaticString, String)],
        length: Int?, on shard: inout Shard
    ) {
        var writer = unsafe beginHead(connection, status: status, fields: fields, on: &shard)
        if let length { HTTPReplyHead.writeFramingField(.length(UInt64(length)), into: &writer) }
        if format.contains(.withToken) {
            KeyRoute.writeConsistencyToken(format, into: &writer, on: &shard)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
    }

    @unsafe @_lifetime(immortal)
    private func beginHead(
        _ connection: Connection, status: HTTPStatus, fields: [(StaticString, String)],
        on shard: inout Shard
    ) -> ByteWriter {
        if keepsAlive, hasWholeBody, !shard.acceptsNoMoreRequests {
            format.remove(.closes)
        }
        var writer = unsafe connection.beginReply(format, status, on: &shard)
        for (name, value) in fields + self.fields {
            let bytes = Array(value.utf8)
            HTTPReplyHead.writeField(name, bytes.bytes, into: &writer)
        }
        return writer
    }

    func sendReply(
        _ connection: Connection, status: HTTPStatus, body: [UInt8],
        fields: [(StaticString, String)] = [], type: String = "application/json",
        on shard: inout Shard
    ) {
        sendHead(
            connection, status: status, fields: [("Content-Type", type)] + fields,
            length: body.count, on: &shard)
        if !format.contains(.headOnly), !shard.appendOutput(connection, text: LongText(body)) {
            shard.close(connection)
        }
        finish(connection, on: &shard)
    }

    func sendError(_ connection: Connection, failure: FileFailure, on shard: inout Shard) {
        let status: HTTPStatus =
            switch failure {
            case .notFound: .notFound
            case .isFolder, .notFolder, .exists, .notEmpty: .conflict
            case .changed: .preconditionFailed
            case .badOffset: .rangeNotSatisfiable
            case .badPath: .badRequest
            case .signedOut: .unauthorized
            case .forbidden: .forbidden
            case .tooLarge, .overQuota, .diskFull, .noCapacity: .insufficientStorage
            case .unavailable: .serviceUnavailable
            }
        let writer = unsafe beginHead(
            connection, status: status,
            fields: status == .serviceUnavailable ? [("Retry-After", "1")] : [], on: &shard)
        let message = failure == .signedOut ? tokenRefusal : nil
        if status.isReportable, let request {
            shard.describePendingRefusal(as: request, on: connection)
        }
        connection.finishErrorReply(
            format, status, message: message ?? ErrorText(failure.message), writer: writer,
            on: &shard)
        finish(connection, on: &shard)
    }

    func finish(_ connection: Connection, on shard: inout Shard) {
        if format.contains(.closes) { connection.closeAfterReply() }
        cancel(for: connection, on: &shard)
    }

    func cancel(for connection: Connection, on shard: inout Shard) {
        guard !isOver else { return }
        if let upload = upload.take() { upload.abort() }
        download?.onReady = nil
        isOver = true
        next = nil
        download = nil
        shard.endResponse(on: connection)
    }
}
