@_spi(Runtime) import FeatureKit
import Files
import HTTPAPI
import HTTPServer
import Safety
import ShardRuntime
import Wire

/// The PUT of a file, which reads its body while that arrives.
///
/// The connection's phase is `body` while bytes are wanted, and else `streaming`. So a client that sends
/// faster than the disk writes is not read from.
final class UploadExchange: UploadReceiver {
    private let call: Call
    private var upload: Upload?
    /// A part of the body that was taken from the input. The upload has it up to `bufferedStart`.
    private var bufferedBody: [UInt8]
    private var bufferedStart = 0
    private var remaining: Int
    private var chunks: HTTPChunkedDecoder?
    private var awaitsContinue = false
    /// The connection stays open if the whole body is read.
    private var keepsAlive = false
    /// Bytes since the last check for slow clients.
    private var received = 0

    private var hasWholeBody: Bool { remaining == 0 && chunks == nil }

    init(_ call: Call, request: borrowing Request, length: Int?) {
        self.call = call
        bufferedBody = Array(request.bodySpan)
        remaining = (length ?? 0) - bufferedBody.count
        if length == nil { chunks = HTTPChunkedDecoder() }
        awaitsContinue = request.expectsContinue && !hasWholeBody
    }

    func begin(
        _ path: FilePath, target: FileTarget, for client: TransferClient, on shard: inout Shard
    ) {
        var options = UploadOptions()
        if target.offset > 0 { options.start = .inPartial(target.offset) }
        options.type = target.type
        options.ttlMs = target.ttlMs
        options.ifMatch = target.ifMatch
        options.ifNoneMatch = target.ifNoneMatch
        options.size = target.length.map { target.offset + $0 }
        call.receiveBody(with: self, on: &shard)
        Upload.begin(path, options, for: client, on: &shard) { [self] shard, result in
            switch result {
            case .failure(let failure): reply(with: .failure(failure), on: &shard)
            case .success(let begun) where call.connection == nil: begun.abort()
            case .success(let begun):
                upload = begun
                begun.onReady = { self.resume(on: &$0) }
                resume(on: &shard)
            }
        }
    }

    private func resume(on shard: inout Shard) {
        guard let connection = call.connection else { return }
        connection.phase = .streaming
        shard.makeRunnable(connection)
    }

    func produceOutput(for connection: Connection, on shard: inout Shard) {
        guard !connection.hasPendingReplies, let upload else { return }
        if awaitsContinue {
            awaitsContinue = false
            shard.writeOutput(to: connection) { $0.write(HTTPReplyHead.continueLine) }
        }
        let body = bufferedBody
        bufferedStart += upload.write(body.bytes.extracting(droppingFirst: bufferedStart))
        if bufferedStart == body.count {
            bufferedBody = []
            bufferedStart = 0
        }
        if upload.failure != nil || hasWholeBody && bufferedBody.isEmpty {
            self.upload = nil
            upload.finish { self.reply(with: $1, on: &$0) }
        } else if bufferedBody.isEmpty {
            connection.phase = .body
        }
    }

    private func reply(with result: Result<FileRecord, FileFailure>, on shard: inout Shard) {
        if keepsAlive, hasWholeBody, !shard.acceptsNoMoreRequests { call.format.remove(.closes) }
        if call.format.contains(.closes) { call.connection?.closeAfterReply() }
        let reply: FileCompletion<FileRecord> = call.onSuccess { [call] shard, file in
            call.addHeader("ETag", String(decoding: file.tag, as: UTF8.self))
            call.replyToWrite(.created, json: file.entry.json, on: shard)
        }
        reply(&shard, result)
    }

    func cancel(for connection: Connection, on shard: inout Shard) {
        upload.take()?.abort()
        _ = call.takeOver(on: &shard)
    }

    // MARK: The body

    func expectBody(keepingAlive keepsAlive: Bool) -> Bool {
        if hasWholeBody { return false }
        self.keepsAlive = keepsAlive
        return true
    }

    func receiveBody(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard) -> Int {
        guard let upload else { return 0 }
        var data = 0..<min(bytes.count, remaining)
        var used = bytes.count
        switch chunks?.decode(bytes, limits: shard.settings.limits.forUploads) {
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
            bufferedBody = Array(bytes.extracting(data.dropFirst(written)))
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
        return call.connection != nil
    }
}
