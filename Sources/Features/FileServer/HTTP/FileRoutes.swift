import Accounts
import Buffers
@_spi(Runtime) import FeatureKit
import Files
import HTTPAPI
import HTTPServer
import Identity
import Pools
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// `/file/…`: turns a request into an operation on files, and its result into a reply.
enum FileRoutes {
    private static var entriesMax: Int { 1000 }

    static func declare(in server: inout Declarations) {
        server.route(
            .get, "/file/{path...}", summary: "Download a file, or list a folder",
            query: ["limit", "cursor", "access_token"], access: .reader, handler: serveFile)
        server.route(
            .put, "/file/{path...}", summary: "Upload a file, or make a folder", query: ["ttl"],
            body: .bytes, access: .writer, handler: serveFile)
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
        let network = shard.clientAddress(of: request, on: connection).network
        let tenant = Tenant(credential.caller(atMs: shard.turn.wallMs), network: network)
        let client = TransferClient(credential, tenant, on: &shard)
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
            FileTree.makeFolder(path, as: credential, on: &shard, then: created)
        case (.delete, false):
            FileTree.deleteFile(
                path, ifMatch: target.ifMatch, ifNoneMatch: target.ifNoneMatch, as: credential,
                on: &shard, then: deleted)
        case (.delete, true): FileTree.removeFolder(path, as: credential, on: &shard, then: deleted)
        case (_, true): getFolder(path, target: target, for: client, call: call, on: &shard)
        case (_, false): getFile(path, target: target, for: client, call: call, on: &shard)
        }
    }

    private static func getFolder(
        _ path: FilePath, target: FileTarget, for client: TransferClient, call: Call,
        on shard: inout Shard
    ) {
        let fail: FileCompletion<Void> = call.onSuccess { _, _ in }
        guard
            let memory = TransferMemory.reserve(
                forSize: 16 << 10, for: client.tenant, then: fail, on: &shard)
        else { return }
        let limit = min(target.limit, entriesMax)
        FileTree.listFolder(
            path, after: target.after, limit: limit, in: memory, as: client.credential, on: &shard,
            then: call.onSuccess { shard, page in
                replyFolderPage(page, limit: limit, memory: memory, to: call, on: &shard)
            })
    }

    private static func replyFolderPage(
        _ page: FolderPage, limit: Int, memory: TransferMemory, to call: Call, on shard: inout Shard
    ) {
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

    private static func getFile(
        _ path: FilePath, target: FileTarget, for client: TransferClient, call: Call,
        on shard: inout Shard
    ) {
        let credential = client.credential
        let found: FileCompletion<FileRecord> = call.onSuccess { shard, file in
            try replyFile(file, at: path, target: target, for: client, to: call, on: &shard)
        }
        guard call.method == .head else {
            return FileTree.findFile(path, as: credential, on: &shard, then: found)
        }
        Upload.fetchPartialSize(path, as: credential, on: &shard) { shard, result in
            if case .success(let size?) = result { call.addHeader("Upload-Offset", "\(size)") }
            FileTree.findFile(path, as: credential, on: &shard, then: found)
        }
    }

    private static func replyFile(
        _ file: FileRecord, at path: FilePath, target: FileTarget, for client: TransferClient,
        to call: Call, on shard: inout Shard
    ) throws {
        let entry = file.entry
        var status = HTTPStatus.ok
        var range = 0..<entry.size
        switch target.evaluateConditions(
            size: entry.size, timeMs: entry.timeMs, version: file.version, stamp: file.stamp)
        {
        case .preconditionFailed: throw call.refusal(for: .changed)
        case .notModified:
            addHeaders(of: file, to: call)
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
            addHeaders(of: file, to: call)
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

    private static func addHeaders(of file: FileRecord, to call: Call) {
        call.addHeader("ETag", String(decoding: file.tag, as: UTF8.self))
        call.addHeader("Last-Modified", FileTarget.httpDate(epochMs: file.entry.timeMs))
        call.addHeader("Cache-Control", "private, no-cache")
        // The bytes come from the console's origin, so no browser may run them or guess their type.
        call.addHeader("X-Content-Type-Options", "nosniff")
        call.addHeader("Content-Security-Policy", "sandbox; default-src 'none'")
        call.addHeader("Accept-Ranges", "bytes")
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
        files.runOnWorker {
            let piece = files.readPieceForPeer(of: id, at: offset)
            reply(piece.map { .success(port.encryptReply($0, to: query)) } ?? .failure(.notFound))
            memory.release(FileStore.pieceBytes, from: .backend)
        }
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
