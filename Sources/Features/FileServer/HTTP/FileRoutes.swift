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

/// `/file/…`: turns a request into a verb on files, and its result into a reply.
enum FileRoutes {
    private static var entriesMax: Int { 1000 }

    static func serveFile(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        guard !shard.isLoading else { return connection.replyLoading(shape, on: &shard) }
        let scratch = shard.requestScratch
        guard let target = FileTarget(request, scratch: scratch), let path = FilePath(target.path)
        else {
            return connection.replyError(
                shape, .badRequest, ErrorText(FileFailure.badPath.message), on: &shard)
        }
        if let refusal = target.refusal {
            return connection.replyError(shape, .badRequest, refusal, on: &shard)
        }
        let token = request.parameter("access_token", scratch: scratch).map { Array($0.utf8) }
        let who = Authorization.credential(connection, request, accessToken: token, on: &shard)
        let writes = request.method == .put || request.method == .delete
        let exchange = FileExchange(
            connection, shard.store.isInCluster && writes ? shape.union(.withToken) : shape)
        if !who.hasSignedIn {
            exchange.tokenRefusal = Authorization.tokenRefusal(request, token, on: &shard)
        }
        exchange.request = RefusedRequests.describe(connection, request, on: &shard)
        shard.beginResponse(exchange, on: connection)
        var address = IPAddress(high: 0, low: 0)
        if !who.hasSignedIn {
            address = shard.clientAddress(of: request, on: connection)
        }
        let client = TransferClient(
            who, Tenant(who.caller(atMs: shard.turn.wallMs), network: address.network), on: &shard)
        switch (request.method, target.isFolder) {
        case (.put, false): putFile(path, target, request, for: client, exchange, on: &shard)
        case (.put, true):
            FileTree.makeFolder(
                path, as: who, on: &shard, then: answering(exchange, .created, "{\"created\":1}"))
        case (.delete, false):
            FileTree.deleteFile(
                path, ifMatch: target.ifMatch, ifNoneMatch: target.ifNoneMatch, as: who, on: &shard,
                then: answering(exchange, .ok, "{\"deleted\":1}"))
        case (.delete, true):
            FileTree.removeFolder(
                path, as: who, on: &shard, then: answering(exchange, .ok, "{\"deleted\":1}"))
        case (_, true): getFolder(path, target, for: client, exchange, on: &shard)
        case (_, false): getFile(path, target, for: client, exchange, on: &shard)
        }
    }

    private static func answering(_ exchange: FileExchange, _ status: HTTPStatus, _ json: String)
        -> FileReply<Void>
    {
        exchange.replying { shard, connection, _ in
            exchange.end(connection, status, Array(json.utf8), on: &shard)
        }
    }

    private static func getFolder(
        _ path: FilePath, _ target: FileTarget, for client: TransferClient,
        _ exchange: FileExchange, on shard: inout Shard
    ) {
        let fail: FileReply<Void> = exchange.replying { _, _, _ in }
        guard let memory = TransferMemory.make(of: 16 << 10, for: client.payer, fail, on: &shard)
        else { return }
        let limit = min(target.limit, entriesMax)
        FileTree.listFolder(
            path, after: target.after, limit: limit, in: memory, as: client.who, on: &shard,
            then: exchange.replying { replyPage($2, limit: limit, memory, $1, exchange, on: &$0) })
    }

    private static func replyPage(
        _ page: FolderPage, limit: Int, _ memory: TransferMemory, _ connection: Connection,
        _ exchange: FileExchange, on shard: inout Shard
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
        exchange.beginHead(connection, .ok, fields, length: json.count, on: &shard)
        let text = memory.makePiece(json.count)
        unsafe UnsafeMutableRawBufferPointer(mutating: text.bytes).copyBytes(from: json)
        if !exchange.shape.contains(.headOnly),
            !shard.appendOutput(connection, part: LongPart(text, 0..<json.count))
        {
            shard.close(connection)
        }
        exchange.end(connection, on: &shard)
    }

    // MARK: Reading

    private static func getFile(
        _ path: FilePath, _ target: FileTarget, for client: TransferClient,
        _ exchange: FileExchange, on shard: inout Shard
    ) {
        let who = client.who
        let find = { (shard: inout Shard) in
            FileTree.findFile(
                path, as: who, on: &shard,
                then: exchange.replying {
                    replyFile($2, at: path, target, for: client, $1, exchange, on: &$0)
                })
        }
        guard exchange.shape.contains(.headOnly) else { return find(&shard) }
        Upload.partialSize(path, as: who, on: &shard) { shard, result in
            if case .success(let size?) = result {
                exchange.fields = [("Upload-Offset", "\(size)")]
            }
            find(&shard)
        }
    }

    private static func replyFile(
        _ file: FileRecord, at path: FilePath, _ target: FileTarget, for client: TransferClient,
        _ connection: Connection, _ exchange: FileExchange, on shard: inout Shard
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
        case .preconditionFailed: return exchange.refuse(connection, .changed, on: &shard)
        case .notModified:
            exchange.beginHead(connection, .notModified, fields, length: nil, on: &shard)
            return exchange.end(connection, on: &shard)
        case .rangeNotSatisfiable:
            exchange.fields.append(("Content-Range", "bytes */\(entry.size)"))
            return exchange.refuse(connection, .badOffset, on: &shard)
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
        guard !exchange.shape.contains(.headOnly) else {
            exchange.beginHead(connection, status, fields, length: range.count, on: &shard)
            return exchange.end(connection, on: &shard)
        }
        Download.begin(
            entry, range, at: path, for: client, on: &shard,
            then: exchange.replying { shard, connection, download in
                exchange.beginHead(connection, status, fields, length: range.count, on: &shard)
                download.onReady = { exchange.resume(on: &$0) }
                exchange.download = download
            })
    }

    // MARK: Writing

    private static func putFile(
        _ path: FilePath, _ target: FileTarget, _ request: borrowing Request,
        for client: TransferClient, _ exchange: FileExchange, on shard: inout Shard
    ) {
        var options = UploadOptions()
        options.start = .at(target.offset)
        options.type = target.type
        options.ttlMs = target.ttlMs
        options.ifMatch = target.ifMatch
        options.ifNoneMatch = target.ifNoneMatch
        options.size = target.length.map { target.offset + $0 }
        exchange.early = Array(request.bodySpan)[...]
        exchange.remaining = (target.length ?? 0) - exchange.early.count
        if target.length == nil { exchange.chunks = HTTPChunkedDecoder() }
        let asks = request.expectsContinue && !exchange.hasWholeBody
        let proceed: FileReply<Upload> = exchange.replying { shard, connection, upload in
            upload.onReady = { exchange.resume(on: &$0) }
            guard asks else { return }
            var writer = unsafe shard.outputWriter(for: connection)
            writer.write(HTTPReplyHead.continueLine)
            shard.commitOutput(connection, from: writer)
        }
        Upload.begin(path, options, for: client, on: &shard) { shard, result in
            if case .success(let upload) = result {
                if exchange.isOver { return upload.abort() }
                exchange.upload = upload
            } else {
                exchange.early = []
            }
            proceed(&shard, result)
        }
    }

    // MARK: Other nodes

    /// `POST /cluster/file`: another member asks for a piece.
    static func servePiece(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        let port = shard.filePort
        let files = shard.fileStore
        let memory = shard.clientMemory
        guard let question = port.decryptRequest(request.bodySpan),
            case let words = question.text.split(separator: " "),
            words.count == 2, let id = VersionID(words[0]), let offset = Int(words[1])
        else {
            return connection.replyError(
                shape, .forbidden, "Only nodes of the cluster may request this", on: &shard)
        }
        shard.endPacing(connection)
        guard files.hasStarted, !files.hasFailed else {
            return connection.replyError(shape, .notFound, "This node has no files", on: &shard)
        }
        guard memory.tryAcquire(FileStore.pieceBytes, for: .backend) else {
            return connection.replyError(
                shape, .serviceUnavailable, ErrorText(Outcome.outOfClientMemory), on: &shard)
        }
        let exchange = FileExchange(connection, shape)
        shard.beginResponse(exchange, on: connection)
        let reply = shard.inbox.makeCallback(
            exchange.replying { (shard, connection, sealed: [UInt8]) in
                exchange.end(connection, .ok, sealed, type: "application/octet-stream", on: &shard)
            })
        files.runOnWorker {
            let piece = files.readPieceForPeer(of: id, at: offset)
            reply(
                piece.map { .success(port.encryptReply($0, to: question)) } ?? .failure(.notFound))
            memory.release(FileStore.pieceBytes, from: .backend)
        }
    }
}
