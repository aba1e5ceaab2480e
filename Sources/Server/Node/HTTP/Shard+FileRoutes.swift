import Accounts
import Buffers
import Files
import HTTPAPI
import Identity
import Keyspace
import Pools
import Replication
import Safety
import Storage
import Wire

/// `/file/…`: turns a request into a verb on files, and its result into a reply.
extension Shard {
    private static var entriesMax: Int { 1000 }

    @inline(never)
    mutating func routeFile(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard !isLoading else { return replyLoading(connection, shape) }
        let scratch = http.scratch
        guard let target = FileTarget(request, scratch: scratch), let path = FilePath(target.path)
        else {
            return replyError(
                connection, shape, .badRequest, ErrorText(FileFailure.badPath.message))
        }
        if let refusal = target.refusal {
            return replyError(connection, shape, .badRequest, refusal)
        }
        let token = request.parameter("access_token", scratch: scratch).map { Array($0.utf8) }
        let who = credential(connection, request, accessToken: token)
        let writes = request.method == .put || request.method == .delete
        let exchange = FileExchange(
            connection, store.isInCluster && writes ? shape.union(.withToken) : shape)
        if !who.hasSignedIn { exchange.tokenRefusal = tokenRefusal(request, token) }
        exchange.request = describe(connection, request)
        beginExchange(exchange, on: connection)
        var address = IPAddress(high: 0, low: 0)
        if !who.hasSignedIn {
            address = self.client(of: request, on: connection)
        }
        let client = TransferClient(
            who, Payer(who.caller(atMs: turn.wallMs), network: address.network), on: &self)
        switch (request.method, target.isFolder) {
        case (.put, false): putFile(path, target, request, for: client, exchange)
        case (.put, true):
            makeFolder(path, as: who, then: Self.answering(exchange, .created, "{\"created\":1}"))
        case (.delete, false):
            deleteFile(
                path, ifMatch: target.ifMatch, ifNoneMatch: target.ifNoneMatch, as: who,
                then: Self.answering(exchange, .ok, "{\"deleted\":1}"))
        case (.delete, true):
            removeFolder(path, as: who, then: Self.answering(exchange, .ok, "{\"deleted\":1}"))
        case (_, true): getFolder(path, target, for: client, exchange)
        case (_, false): getFile(path, target, for: client, exchange)
        }
    }

    private static func answering(_ exchange: FileExchange, _ status: HTTPStatus, _ json: String)
        -> FileReply<Void>
    {
        replying(exchange) { shard, connection, _ in
            shard.endExchange(exchange, connection, status, Array(json.utf8))
        }
    }

    private mutating func getFolder(
        _ path: FilePath, _ target: FileTarget, for client: TransferClient, _ exchange: FileExchange
    ) {
        let fail: FileReply<Void> = Self.replying(exchange) { _, _, _ in }
        guard let memory = reserveTransfer(of: 16 << 10, for: client.payer, fail) else { return }
        let limit = min(target.limit, Self.entriesMax)
        listFolder(
            path, after: target.after, limit: limit, in: memory, as: client.who,
            then: Self.replying(exchange) { $0.replyPage($2, limit: limit, memory, $1, exchange) })
    }

    private mutating func replyPage(
        _ page: FolderPage, limit: Int, _ memory: TransferMemory, _ connection: Connection,
        _ exchange: FileExchange
    ) {
        var json =
            Array("{\"entries\":[".utf8) + page.entries.map(\.json).joined(separator: [0x2C]) + [
                0x5D
            ]
        var fields: [(StaticString, String)] = [("Cache-Control", "no-store")]
        if let next = page.next {
            var writer = http.scratch
            Cursor.write(next.bytes, into: &writer)
            let cursor = String(decoding: writer.bytes())
            json += ",\"cursor\":\"\(cursor)\"".utf8
            fields.append(("Link", "<?limit=\(limit)&cursor=\(cursor)>; rel=\"next\""))
        }
        json.append(0x7D)
        fields.append(("Content-Type", "application/json"))
        beginHead(exchange, connection, .ok, fields, length: json.count)
        let text = memory.makePiece(json.count)
        unsafe UnsafeMutableRawBufferPointer(mutating: text.bytes).copyBytes(from: json)
        if !exchange.shape.contains(.headOnly), !append(connection, LongPart(text, 0..<json.count))
        {
            close(connection)
        }
        endExchange(exchange, connection)
    }

    // MARK: Reading

    private mutating func getFile(
        _ path: FilePath, _ target: FileTarget, for client: TransferClient, _ exchange: FileExchange
    ) {
        let who = client.who
        let find = { (shard: inout Shard) in
            shard.findFile(
                path, as: who,
                then: Self.replying(exchange) {
                    $0.replyFile($2, at: path, target, for: client, $1, exchange)
                })
        }
        guard exchange.shape.contains(.headOnly) else { return find(&self) }
        partialSize(path, as: who) { shard, result in
            if case .success(let size?) = result {
                exchange.fields = [("Upload-Offset", "\(size)")]
            }
            find(&shard)
        }
    }

    private mutating func replyFile(
        _ file: FileRecord, at path: FilePath, _ target: FileTarget, for client: TransferClient,
        _ connection: Connection, _ exchange: FileExchange
    ) {
        let entry = file.entry
        let tag = String(decoding: file.tag, as: UTF8.self)
        let verdict = target.verdict(
            size: entry.size, timeMs: entry.timeMs, version: file.version, stamp: file.stamp)
        let (status, range): (HTTPStatus, Range<Int>)
        // The bytes come from the console's origin, so no browser may run them or guess their type.
        var fields: [(StaticString, String)] = [
            ("ETag", tag), ("Last-Modified", FileTarget.date(entry.timeMs)),
            ("Cache-Control", "private, no-cache"), ("X-Content-Type-Options", "nosniff"),
            ("Content-Security-Policy", "sandbox; default-src 'none'"), ("Accept-Ranges", "bytes"),
        ]
        switch verdict {
        case .failed: return refuse(exchange, connection, .changed)
        case .notModified:
            beginHead(exchange, connection, .notModified, fields, length: nil)
            return endExchange(exchange, connection)
        case .beyondEnd:
            exchange.fields.append(("Content-Range", "bytes */\(entry.size)"))
            return refuse(exchange, connection, .badOffset)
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
            beginHead(exchange, connection, status, fields, length: range.count)
            return endExchange(exchange, connection)
        }
        beginDownload(
            entry, range, at: path, for: client,
            then: Self.replying(exchange) { shard, connection, download in
                shard.beginHead(exchange, connection, status, fields, length: range.count)
                download.onReady = { $0.resume(exchange) }
                exchange.download = download
            })
    }

    // MARK: Writing

    private mutating func putFile(
        _ path: FilePath, _ target: FileTarget, _ request: borrowing Request,
        for client: TransferClient, _ exchange: FileExchange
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
        let asks = http.head.expectsContinue && !exchange.hasWholeBody
        let proceed: FileReply<Upload> = Self.replying(exchange) { shard, connection, upload in
            upload.onReady = { $0.resume(exchange) }
            guard asks else { return }
            var writer = unsafe shard.writer(connection)
            writer.write(HTTPReplyHead.continueLine)
            shard.commit(connection, writer)
        }
        beginUpload(path, options, for: client) { shard, result in
            if case .success(let upload) = result {
                if exchange.isOver { return shard.abortUpload(upload) }
                exchange.upload = upload
            } else {
                exchange.early = []
            }
            proceed(&shard, result)
        }
    }

    // MARK: Other nodes

    /// `POST /cluster/file`: another member asks for a piece.
    @inline(never)
    mutating func routePiece(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let port = filePort
        let files = fileStore
        let memory = clientMemory
        guard let question = port.open(request.bodySpan),
            case let words = question.text.split(separator: " "),
            words.count == 2, let id = VersionID(words[0]), let offset = Int(words[1])
        else {
            return replyError(
                connection, shape, .forbidden, "Only nodes of the cluster may request this")
        }
        endPacing(connection)
        guard files.hasStarted, !files.hasFailed else {
            return replyError(connection, shape, .notFound, "This node has no files")
        }
        guard memory.take(FileStore.pieceBytes, for: .backend) else {
            return replyError(
                connection, shape, .serviceUnavailable, ErrorText(Outcome.tooMuchHeld))
        }
        let exchange = FileExchange(connection, shape)
        beginExchange(exchange, on: connection)
        let reply = inbox.later(
            Self.replying(exchange) { (shard, connection, sealed: [UInt8]) in
                shard.endExchange(
                    exchange, connection, .ok, sealed, type: "application/octet-stream")
            })
        files.onWorker {
            let piece = files.piece(of: id, at: offset)
            reply(piece.map { .success(port.seal($0, answering: question)) } ?? .failure(.notFound))
            memory.give(FileStore.pieceBytes, from: .backend)
        }
    }
}
