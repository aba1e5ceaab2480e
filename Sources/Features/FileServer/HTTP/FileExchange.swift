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
    private(set) var shape: ReplyFormat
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
    var early: ArraySlice<UInt8> = []
    var remaining = 0
    var chunks: HTTPChunkedDecoder?
    /// The connection stays open if the whole body is read.
    private var keepsAlive = false
    /// Bytes since the last check for slow clients.
    private var received = 0

    var hasWholeBody: Bool { remaining == 0 && chunks == nil }

    init(_ connection: Connection, _ shape: ReplyFormat) {
        self.connection = connection.number
        self.shape = shape
    }

    func resume(on shard: inout Shard) {
        guard !isOver else { return }
        let connection = shard.transport.connection(self.connection)
        connection.phase = .streaming
        shard.makeRunnable(connection)
    }

    /// The receiver of a verb's result. It answers a failure itself.
    func replying<Value>(_ step: @escaping (inout Shard, Connection, Value) -> Void) -> FileReply<
        Value
    > {
        { shard, result in
            guard !self.isOver else { return }
            self.next = { shard, connection in
                switch result {
                case .success(let value): step(&shard, connection, value)
                case .failure(let failure): self.refuse(connection, failure, on: &shard)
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
            switch download.send(to: connection, on: &shard) {
            case .more: break
            case .done: end(connection, on: &shard)
            case .failed: shard.close(connection)
            }
        }
        guard let upload else { return }
        let taken = unsafe early.withUnsafeBytes { unsafe upload.write($0.bytes) }
        early = taken == early.count ? [] : early.dropFirst(taken)
        if upload.failure != nil || hasWholeBody && early.isEmpty {
            self.upload = nil
            upload.finish(
                then: replying { shard, connection, file in
                    let tag = String(decoding: file.tag, as: UTF8.self)
                    self.end(connection, .created, file.entry.json, [("ETag", tag)], on: &shard)
                })
        } else if early.isEmpty {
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
        let taken = upload.write(bytes.extracting(data))
        if remaining > 0 {
            remaining = remaining - taken
            used = taken
        } else if taken < data.count {
            // The decoder cannot take bytes back.
            early = Array(bytes.extracting(data.dropFirst(taken)))[...]
        }
        received += used
        connection.refundTurnShare(copiedBytes: taken)
        if taken < data.count { connection.phase = .streaming }
        if hasWholeBody { resume(on: &shard) }
        return used
    }

    func checkBodyProgress(of connection: Connection, on shard: inout Shard) -> Bool {
        defer { received = 0 }
        if received < shard.settings.bodyBytesDue { cancel(for: connection, on: &shard) }
        return !isOver
    }

    // MARK: Replies

    func beginHead(
        _ connection: Connection, _ status: HTTPStatus, _ fields: [(StaticString, String)],
        length: Int?, on shard: inout Shard
    ) {
        var writer = unsafe startHead(connection, status, fields, on: &shard)
        if let length { HTTPReplyHead.writeFramingField(.length(UInt64(length)), into: &writer) }
        if shape.contains(.withToken) { KeyRoute.writeToken(shape, into: &writer, on: &shard) }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
    }

    @unsafe @_lifetime(immortal)
    private func startHead(
        _ connection: Connection, _ status: HTTPStatus, _ fields: [(StaticString, String)],
        on shard: inout Shard
    ) -> ByteWriter {
        if keepsAlive, hasWholeBody, !shard.acceptsNoMoreRequests {
            shape.remove(.closes)
        }
        var writer = unsafe connection.beginReply(shape, status, on: &shard)
        for (name, value) in fields + self.fields {
            let bytes = Array(value.utf8)
            HTTPReplyHead.writeField(name, bytes.bytes, into: &writer)
        }
        return writer
    }

    func end(
        _ connection: Connection, _ status: HTTPStatus, _ body: [UInt8],
        _ fields: [(StaticString, String)] = [], type: String = "application/json",
        on shard: inout Shard
    ) {
        beginHead(
            connection, status, [("Content-Type", type)] + fields, length: body.count, on: &shard)
        if !shape.contains(.headOnly), !shard.appendOutput(connection, text: LongText(body)) {
            shard.close(connection)
        }
        end(connection, on: &shard)
    }

    func refuse(_ connection: Connection, _ failure: FileFailure, on shard: inout Shard) {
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
        let writer = unsafe startHead(
            connection, status, status == .serviceUnavailable ? [("Retry-After", "1")] : [],
            on: &shard)
        let message = failure == .signedOut ? tokenRefusal : nil
        if status.isReportable, let request {
            shard.describePendingRefusal(as: request, on: connection)
        }
        connection.finishError(
            shape, status, message ?? ErrorText(failure.message), writer, on: &shard)
        end(connection, on: &shard)
    }

    func end(_ connection: Connection, on shard: inout Shard) {
        if shape.contains(.closes) { connection.closeAfterReply() }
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
