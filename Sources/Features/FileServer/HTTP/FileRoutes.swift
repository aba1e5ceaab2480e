import Accounts
import Buffers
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

    static func serveFile(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        guard !shard.isLoading else { return connection.replyLoading(format, on: &shard) }
        let scratch = shard.requestScratch
        guard let target = FileTarget(request, scratch: scratch), let path = FilePath(target.path)
        else {
            return connection.replyError(
                format, .badRequest, message: ErrorText(FileFailure.badPath.message), on: &shard)
        }
        if let refusal = target.refusal {
            return connection.replyError(format, .badRequest, message: refusal, on: &shard)
        }
        let token = request.parameter("access_token", scratch: scratch).map { Array($0.utf8) }
        let credential = Authorization.credential(
            connection, request, accessToken: token, on: &shard)
        let writes = request.method == .put || request.method == .delete
        let exchange = FileExchange(
            connection, shard.store.isInCluster && writes ? format.union(.withToken) : format)
        if !credential.hasSignedIn {
            exchange.tokenRefusal = Authorization.tokenRefusal(
                request, accessToken: token, on: &shard)
        }
        exchange.request = RefusedRequests.activityEvent(
            for: connection, request: request, on: &shard)
        shard.beginResponse(exchange, on: connection)
        var address = IPAddress(high: 0, low: 0)
        if !credential.hasSignedIn {
            address = shard.clientAddress(of: request, on: connection)
        }
        let client = TransferClient(
            credential,
            Tenant(credential.caller(atMs: shard.turn.wallMs), network: address.network), on: &shard
        )
        switch (request.method, target.isFolder) {
        case (.put, false):
            putFile(
                path, target: target, request: request, for: client, exchange: exchange, on: &shard)
        case (.put, true):
            FileTree.makeFolder(
                path, as: credential, on: &shard,
                then: replyOnSuccess(to: exchange, status: .created, json: "{\"created\":1}"))
        case (.delete, false):
            FileTree.deleteFile(
                path, ifMatch: target.ifMatch, ifNoneMatch: target.ifNoneMatch, as: credential,
                on: &shard, then: replyOnSuccess(to: exchange, status: .ok, json: "{\"deleted\":1}")
            )
        case (.delete, true):
            FileTree.removeFolder(
                path, as: credential, on: &shard,
                then: replyOnSuccess(to: exchange, status: .ok, json: "{\"deleted\":1}"))
        case (_, true): getFolder(path, target: target, for: client, exchange: exchange, on: &shard)
        case (_, false): getFile(path, target: target, for: client, exchange: exchange, on: &shard)
        }
    }

    private static func replyOnSuccess(to exchange: FileExchange, status: HTTPStatus, json: String)
        -> FileCompletion<Void>
    {
        exchange.replyOnSuccess { shard, connection, _ in
            exchange.sendReply(connection, status: status, body: Array(json.utf8), on: &shard)
        }
    }

    private static func getFolder(
        _ path: FilePath, target: FileTarget, for client: TransferClient,
        exchange: FileExchange, on shard: inout Shard
    ) {
        let fail: FileCompletion<Void> = exchange.replyOnSuccess { _, _, _ in }
        guard
            let memory = TransferMemory.reserve(
                forSize: 16 << 10, for: client.tenant, then: fail, on: &shard)
        else { return }
        let limit = min(target.limit, entriesMax)
        FileTree.listFolder(
            path, after: target.after, limit: limit, in: memory, as: client.credential, on: &shard,
            then: exchange.replyOnSuccess { shard, connection, page in
                replyFolderPage(
                    page, limit: limit, memory: memory, to: connection, exchange: exchange,
                    on: &shard)
            })
    }

    private static func replyFolderPage(
        _ page: FolderPage, limit: Int, memory: TransferMemory, to connection: Connection,
        exchange: FileExchange, on shard: inout Shard
    ) {
        var listing = JSONText(["entries": page.entries.map { JSONText(unchecked: $0.json) }])
        var fields: [(StaticString, String)] = [("Cache-Control", "no-store")]
        if let next = page.next {
            var writer = shard.requestScratch
            Cursor.write(next.bytes, into: &writer)
            let cursor = String(decoding: writer.bytes())
            listing = listing.addingFields(of: JSONText(["cursor": cursor]))
            fields.append(("Link", "<?limit=\(limit)&cursor=\(cursor)>; rel=\"next\""))
        }
        let json = listing.bytes
        fields.append(("Content-Type", "application/json"))
        exchange.sendHead(connection, status: .ok, fields: fields, length: json.count, on: &shard)
        let text = memory.makePiece(json.count)
        unsafe UnsafeMutableRawBufferPointer(mutating: text.bytes).copyBytes(from: json)
        if !exchange.format.contains(.headOnly),
            !shard.appendOutput(connection, part: LongPart(text, 0..<json.count))
        {
            shard.close(connection)
        }
        exchange.finish(connection, on: &shard)
    }

    // MARK: Reading

    private static func getFile(
        _ path: FilePath, target: FileTarget, for client: TransferClient,
        exchange: FileExchange, on shard: inout Shard
    ) {
        let credential = client.credential
        let find = { (shard: inout Shard) in
            FileTree.findFile(
                path, as: credential, on: &shard,
                then: exchange.replyOnSuccess { shard, connection, file in
                    replyFile(
                        file, at: path, target: target, for: client, to: connection,
                        exchange: exchange, on: &shard)
                })
        }
        guard exchange.format.contains(.headOnly) else { return find(&shard) }
        Upload.fetchPartialSize(path, as: credential, on: &shard) { shard, result in
            if case .success(let size?) = result {
                exchange.fields = [("Upload-Offset", "\(size)")]
            }
            find(&shard)
        }
    }

    private static func replyFile(
        _ file: FileRecord, at path: FilePath, target: FileTarget, for client: TransferClient,
        to connection: Connection, exchange: FileExchange, on shard: inout Shard
    ) {
        let entry = file.entry
        let tag = String(decoding: file.tag, as: UTF8.self)
        let verdict = target.evaluateConditions(
            size: entry.size, timeMs: entry.timeMs, version: file.version, stamp: file.stamp)
        let (status, range): (HTTPStatus, Range<Int>)
        // The bytes come from the console's origin, so no browser may run them or guess their type.
        var fields: [(StaticString, String)] = [
            ("ETag", tag), ("Last-Modified", FileTarget.httpDate(epochMs: entry.timeMs)),
            ("Cache-Control", "private, no-cache"), ("X-Content-Type-Options", "nosniff"),
            ("Content-Security-Policy", "sandbox; default-src 'none'"), ("Accept-Ranges", "bytes"),
        ]
        switch verdict {
        case .preconditionFailed:
            return exchange.sendError(connection, failure: .changed, on: &shard)
        case .notModified:
            exchange.sendHead(
                connection, status: .notModified, fields: fields, length: nil, on: &shard)
            return exchange.finish(connection, on: &shard)
        case .rangeNotSatisfiable:
            exchange.fields.append(("Content-Range", "bytes */\(entry.size)"))
            return exchange.sendError(connection, failure: .badOffset, on: &shard)
        case .whole:
            status = .ok
            range = 0..<entry.size
        case .part(let part):
            status = .partialContent
            range = part
            fields.append(
                ("Content-Range", "bytes \(part.lowerBound)-\(part.upperBound - 1)/\(entry.size)"))
        }
        fields.append(("Content-Type", entry.type))
        guard !exchange.format.contains(.headOnly) else {
            exchange.sendHead(
                connection, status: status, fields: fields, length: range.count, on: &shard)
            return exchange.finish(connection, on: &shard)
        }
        Download.begin(
            entry, range, at: path, for: client, on: &shard,
            then: exchange.replyOnSuccess { shard, connection, download in
                exchange.sendHead(
                    connection, status: status, fields: fields, length: range.count, on: &shard)
                download.onReady = { exchange.resume(on: &$0) }
                exchange.download = download
            })
    }

    // MARK: Writing

    private static func putFile(
        _ path: FilePath, target: FileTarget, request: borrowing Request,
        for client: TransferClient, exchange: FileExchange, on shard: inout Shard
    ) {
        var options = UploadOptions()
        options.start = .at(target.offset)
        options.type = target.type
        options.ttlMs = target.ttlMs
        options.ifMatch = target.ifMatch
        options.ifNoneMatch = target.ifNoneMatch
        options.size = target.length.map { target.offset + $0 }
        exchange.bufferedBody = Array(request.bodySpan)[...]
        exchange.remaining = (target.length ?? 0) - exchange.bufferedBody.count
        if target.length == nil { exchange.chunks = HTTPChunkedDecoder() }
        let awaitsContinue = request.expectsContinue && !exchange.hasWholeBody
        let proceed: FileCompletion<Upload> = exchange.replyOnSuccess { shard, connection, upload in
            upload.onReady = { exchange.resume(on: &$0) }
            guard awaitsContinue else { return }
            var writer = unsafe shard.outputWriter(for: connection)
            writer.write(HTTPReplyHead.continueLine)
            shard.commitOutput(connection, from: writer)
        }
        Upload.begin(path, options, for: client, on: &shard) { shard, result in
            if case .success(let upload) = result {
                if exchange.isOver { return upload.abort() }
                exchange.upload = upload
            } else {
                exchange.bufferedBody = []
            }
            proceed(&shard, result)
        }
    }

    // MARK: Other nodes

    /// `POST /cluster/file`: another member asks for a piece.
    static func servePieceToPeer(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        let port = shard.filePort
        let files = shard.fileStore
        let memory = shard.clientMemory
        guard let query = port.decryptRequest(request.bodySpan),
            case let tokens = query.text.split(separator: " "),
            tokens.count == 2, let id = VersionID(tokens[0]), let offset = Int(tokens[1])
        else {
            return connection.replyError(
                format, .forbidden, message: "Only nodes of the cluster may request this",
                on: &shard)
        }
        shard.endPacing(connection)
        guard files.hasStarted, !files.hasFailed else {
            return connection.replyError(
                format, .notFound, message: "This node has no files", on: &shard)
        }
        guard memory.tryAcquire(FileStore.pieceBytes, for: .backend) else {
            return connection.replyError(
                format, .serviceUnavailable, message: ErrorText(Outcome.outOfClientMemory),
                on: &shard)
        }
        let exchange = FileExchange(connection, format)
        shard.beginResponse(exchange, on: connection)
        let reply = shard.inbox.makeCallback(
            exchange.replyOnSuccess { (shard, connection, sealed: [UInt8]) in
                exchange.sendReply(
                    connection, status: .ok, body: sealed, type: "application/octet-stream",
                    on: &shard)
            })
        files.runOnWorker {
            let piece = files.readPieceForPeer(of: id, at: offset)
            reply(piece.map { .success(port.encryptReply($0, to: query)) } ?? .failure(.notFound))
            memory.release(FileStore.pieceBytes, from: .backend)
        }
    }
}
