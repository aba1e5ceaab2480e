import Accounts
import Buffers
@_spi(Runtime) import FeatureKit
import Files
import HTTPAPI
import HTTPServer
import Pools
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// `/file/…`: turns a request into an operation on files, and its result into a reply.
enum FileRoutes {
    static func declare(in server: inout Declarations) {
        server.route(
            .get, "/file/{path...}", summary: "Download a file, or list a folder",
            query: ["limit", "cursor", "access_token"], access: .reader, handler: serveFile)
        server.route(
            .put, "/file/{path...}", summary: "Upload a file, or make a folder", query: ["ttl"],
            body: .bytes, access: .writer, traits: .streamsBody, handler: serveFile)
        server.route(
            .delete, "/file/{path...}", summary: "Delete a file, or an empty folder",
            access: .writer, handler: serveFile)
        server.route(
            .post, "/cluster/file", summary: "Send part of a file to another node", body: .bytes,
            traits: [.servedWhileLoading, .servedWithoutMemory],
            handler: servePieceToPeer)
    }

    private static func serveFile(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        guard let connection = call.connection else { return }
        guard let target = FileTarget(request, scratch: shard.requestScratch),
            let path = FilePath(target.path)
        else { throw call.refusal(for: .badPath) }
        if let refusal = target.refusal { throw Refusal(.badRequest, refusal.string) }
        let credential = call.credential
        let network = shard.clientNetwork(of: request, on: connection)
        let tenant = Tenant(credential.caller(atMs: shard.turn.wallMs), network: network)
        let client = TransferClient(credential: credential, tenant: tenant)
        let deleted: FileCompletion<Void> = call.onSuccess { shard, _ in
            call.replyToWrite(.ok, json: #"{"deleted":1}"#.utf8, on: shard)
        }
        switch (call.method, target.isFolder) {
        case (.put, false):
            let exchange = UploadExchange(call, request: request, length: target.length)
            exchange.begin(path, target: target, for: client, on: &shard)
        case (.put, true):
            let created: FileCompletion<Void> = call.onSuccess { shard, _ in
                call.replyToWrite(.created, json: #"{"created":1}"#.utf8, on: shard)
            }
            FileCall.begin(as: credential, then: created, on: &shard)?.makeFolder(path, on: &shard)
        case (.delete, false):
            FileCall.begin(as: credential, then: deleted, on: &shard)?.deleteFile(
                path, ifMatch: target.ifMatch, ifNoneMatch: target.ifNoneMatch, on: &shard)
        case (.delete, true):
            FileCall.begin(as: credential, then: deleted, on: &shard)?.removeFolder(
                path, on: &shard)
        case (_, let isFolder):
            let read = FileRead(call: call, path: path, target: target, client: client)
            if isFolder { read.getFolder(on: &shard) } else { read.getFile(on: &shard) }
        }
    }

    /// `POST /cluster/file`: another member asks for a piece.
    private static func servePieceToPeer(
        _ call: Call, request: borrowing Request, on shard: inout Shard
    ) throws {
        let port = shard.filePort
        let files = shard.fileStore
        let memory = shard.clientMemory
        guard let query = port.decryptRequest(request.bodySpan),
            case let tokens = query.text.split(separator: " "),
            tokens.count == 2, let id = VersionID(tokens[0]), let offset = Int(tokens[1])
        else { throw Refusal(.forbidden, "Only nodes of the cluster may request this") }
        if let connection = call.connection { shard.endPacing(connection) }
        guard files.hasStarted, !files.hasFailed else {
            throw Refusal(.notFound, "This node has no files")
        }
        guard memory.tryAcquire(FileStore.pieceBytes, for: .backend) else {
            throw Refusal(.serviceUnavailable, "\(Outcome.outOfClientMemory)")
        }
        let send: FileCompletion<[UInt8]> = call.onSuccess { _, sealed in
            // The piece has had its memory, so it is not refused now.
            call.reply(.ok, length: sealed.count, as: "application/octet-stream") {
                if !$1.appendOutput($0, sealed.bytes, isNeeded: true) { $1.close($0) }
            }
        }
        let reply = shard.inbox.makeCallback(send)
        files.runOnWorker(for: nil) {
            let piece = files.readPieceForPeer(of: id, at: offset)
            reply(piece.map { .success(port.encryptReply($0, to: query)) } ?? .failure(.notFound))
            memory.release(FileStore.pieceBytes, from: .backend)
        }
    }
}

/// A GET or HEAD of a file or a folder.
private struct FileRead {
    private static var entriesMax: Int { 1000 }

    let call: Call
    let path: FilePath
    let target: FileTarget
    let client: TransferClient

    private var limit: Int { min(target.limit, Self.entriesMax) }

    func getFolder(on shard: inout Shard) {
        let fail: FileCompletion<Void> = call.onSuccess { _, _ in }
        guard
            let memory = TransferMemory.reserve(
                forSize: 16 << 10, for: client.tenant, then: fail, on: &shard)
        else { return }
        let then: FileCompletion<FolderPage> = call.onSuccess {
            reply(with: $1, memory: memory, on: &$0)
        }
        FileCall.begin(as: client.credential, then: then, on: &shard)?.listFolder(
            path, after: target.after, limit: limit, in: memory, on: &shard)
    }

    private func reply(with page: FolderPage, memory: TransferMemory, on shard: inout Shard) {
        var listing = JSONText(["entries": page.entries.map { JSONText(unchecked: $0.json) }])
        call.addHeader("Cache-Control", "no-store")
        if let next = page.next {
            var writer = shard.requestScratch
            Cursor.write(next.bytes, into: &writer)
            let cursor = String(decoding: writer.bytes())
            listing = listing.addingFields(of: JSONText(["cursor": cursor]))
            call.addHeader("Link", "<?limit=\(limit)&cursor=\(cursor)>; rel=\"next\"")
        }
        let json = listing.bytes
        let text = memory.makePiece(json.count)
        unsafe UnsafeMutableRawBufferPointer(mutating: text.bytes).copyBytes(from: json)
        call.reply(.ok, length: json.count, as: "application/json") { connection, shard in
            if !shard.appendOutput(connection, part: LongPart(text)) { shard.close(connection) }
        }
    }

    func getFile(on shard: inout Shard) {
        guard call.method == .head else { return findFile(on: &shard) }
        let then: FileCompletion<Int?> = { shard, result in
            if case .success(let size?) = result { call.addHeader("Upload-Offset", "\(size)") }
            findFile(on: &shard)
        }
        FileCall.begin(as: client.credential, then: then, on: &shard)?.fetchPartialSize(
            path, on: &shard)
    }

    private func findFile(on shard: inout Shard) {
        let found: FileCompletion<FileRecord> = call.onSuccess { try replyFile($1, on: &$0) }
        FileCall.begin(as: client.credential, then: found, on: &shard)?.findFile(path, on: &shard)
    }

    private func replyFile(_ file: FileRecord, on shard: inout Shard) throws {
        let entry = file.entry
        var status = HTTPStatus.ok
        var range = 0..<entry.size
        switch target.evaluateConditions(
            size: entry.size, timeMs: entry.timeMs, version: file.version, stamp: file.stamp)
        {
        case .preconditionFailed: throw call.refusal(for: .changed)
        case .notModified:
            addHeaders(of: file)
            return call.reply(.notModified)
        case .rangeNotSatisfiable:
            call.addHeader("Content-Range", "bytes */\(entry.size)")
            throw call.refusal(for: .badOffset)
        case .whole: break
        case .part(let part):
            status = .partialContent
            range = part
        }
        func reply(with download: Download?) {
            addHeaders(of: file)
            if status == .partialContent {
                let bytes = "\(range.lowerBound)-\(range.upperBound - 1)"
                call.addHeader("Content-Range", "bytes \(bytes)/\(entry.size)")
            }
            call.reply(status, length: range.count, as: entry.type) {
                download?.send(to: $0, on: &$1)
            }
        }
        guard call.method != .head else { return reply(with: nil) }
        Download.begin(
            entry, range, at: path, for: client, on: &shard,
            then: call.onSuccess { reply(with: $1) })
    }

    private func addHeaders(of file: FileRecord) {
        call.addHeader("ETag", String(decoding: file.tag, as: UTF8.self))
        call.addHeader("Last-Modified", FileTarget.httpDate(epochMs: file.entry.timeMs))
        call.addHeader("Cache-Control", "private, no-cache")
        // The bytes come from the console's origin, so no browser may run them or guess their type.
        call.addHeader("X-Content-Type-Options", "nosniff")
        call.addHeader("Content-Security-Policy", "sandbox; default-src 'none'")
        call.addHeader("Accept-Ranges", "bytes")
    }
}

extension Call {
    /// The receiver of an operation's result. It answers a failure itself.
    func onSuccess<Value>(_ step: @escaping (inout Shard, Value) throws -> Void)
        -> FileCompletion<Value>
    {
        { [self] shard, result in
            resume(on: &shard) { try step(&$0, result.mapError(refusal(for:)).get()) }
        }
    }

    func replyToWrite(_ status: HTTPStatus, json: some Sequence<UInt8>, on shard: borrowing Shard) {
        if shard.store.isInCluster { format.insert(.withToken) }
        reply(status, body: json, as: "application/json")
    }

    fileprivate func refusal(for failure: FileFailure) -> Refusal {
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
        let blamesToken = failure == .signedOut && !credential.hasSignedIn
        return Refusal(status, blamesToken ? tokenRefusal.string : failure.message)
    }
}

/// A download as the body of a reply.
extension Download: ResponseProducer {
    fileprivate func send(to connection: Connection, on shard: inout Shard) {
        onReady = { $0.makeRunnable(connection) }
        shard.beginResponse(self, on: connection)
        produceOutput(for: connection, on: &shard)
    }

    func produceOutput(for connection: Connection, on shard: inout Shard) {
        switch sendNextPiece(to: connection, on: &shard) {
        case .more: break
        case .done: cancel(for: connection, on: &shard)
        case .failed: shard.close(connection)
        }
    }

    func cancel(for connection: Connection, on shard: inout Shard) {
        onReady = nil
        shard.endResponse(on: connection)
    }
}
