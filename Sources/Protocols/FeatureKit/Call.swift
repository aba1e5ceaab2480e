import Accounts
import Buffers
public import HTTPAPI
import HTTPServer
import Identity
import Keyspace
import Live
import Monitoring
import Safety
public import ShardRuntime
public import Wire

/// One HTTP request, from its arrival to its reply. The connection's later requests wait for it.
///
/// A handler replies once, at once or in the closure of an operation. If it ends without a reply,
/// the client gets 500.
public final class Call: Client {
    /// The node writes these itself. A second one could split the reply.
    private static let framingHeaders = ["connection", "content-length", "transfer-encoding"]
    /// Proxies commonly refuse more.
    private static let replyHeadersBytesMax = 8 << 10

    /// The request's method. A HEAD goes to the handler of GET, and its reply loses its body.
    public let method: HTTPMethod
    /// The request's body. It is empty once the reply has been written, or a log's stream has begun.
    public private(set) var body: [UInt8] = []
    /// What the reply's head depends on.
    @_spi(Runtime) public var format: ReplyFormat

    private var parameters: [String: String]?
    private var queryValues: [String: String] = [:]
    private var hasBrokenQuery = false
    private var headers: [String: String] = [:]
    private var replyHeaders = ""
    private let memory: HeldBytes
    /// Who asks for what, should it be refused in a later turn.
    private var activity: ActivityEvent?
    /// A marked handler may go on in a callback of the runtime. A safe one can't.
    private var mayReplyLater = true
    private var isProducing = false
    private var hasSentHead = false
    /// It runs when the client has read most of the output, and all earlier replies have left.
    private var onOutputRead: Callback<(inout Shard) -> Void>?

    /// The call knows nothing else of its request, not even the client's address, until `readHead`.
    init(_ connection: Connection, method: HTTPMethod, format: ReplyFormat, on shard: inout Shard) {
        self.method = method
        self.format = format
        memory = HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        super.init(connection, at: IPAddress(high: 0, low: 0), on: shard)
    }

    // MARK: The request

    /// The decoded parameter of the route's path, as `call["topic"]` for `/notes/{topic}`.
    public subscript(name: String) -> String { parameters?[name] ?? "" }

    /// The decoded value of a query parameter that the route has declared.
    public func query(_ name: String) -> String? { queryValues[name] }

    /// A header of the request. The case of its name does not matter.
    public func header(_ name: String) -> String? { headers[name.lowercased()] }

    /// The body as text. What is not UTF-8 becomes U+FFFD.
    public var text: String { String(decoding: body, as: UTF8.self) }

    // MARK: The reply

    /// Adds a header to the reply, also to an error or a stream. A malformed one, or more than 8 KiB,
    /// gives 500.
    public func addHeader(_ name: String, _ value: String) {
        // An error that is thrown next drops what is enqueued, but must have the header.
        do {
            let line = try Self.headerLine(name, value)
            guard replyHeaders.utf8.count + line.utf8.count <= Self.replyHeadersBytesMax else {
                throw Misuse("a reply has too many bytes of headers")
            }
            replyHeaders += line
        } catch {
            enqueue { _, _ in throw error }
        }
    }

    /// Replies with JSON.
    public func reply(_ status: HTTPStatus = .ok, json: JSON) {
        reply(status, body: json.value.bytes, as: "application/json")
    }

    /// Replies with a body of any size, or with none. If client memory is full, the client gets 503.
    public func reply(
        _ status: HTTPStatus = .ok, body: some Sequence<UInt8> = [UInt8](),
        as type: String = "text/plain; charset=utf-8"
    ) {
        let body = Array(body)
        enqueue { [self] connection, shard in
            try requireNoReplyYet()
            guard status.rawValue >= 200 else { throw Misuse("a reply has the status \(status)") }
            let isSent = status.allowsBody && !format.contains(.headOnly)
            // A short reply may confirm a write, so it is never refused.
            let isShort = body.count <= ShardSettings.replyReserveBytes
            guard !isSent || isShort || shard.hasCapacity(forCopyOf: body.count, to: connection)
            else {
                throw Refusal.outOfMemory
            }
            var fields = ""
            if status.allowsBody {
                fields = try Self.headerLine("Content-Type", type)
                fields += "Content-Length: \(body.count)\r\n"
            }
            finish(with: status, fields: fields, body: isSent ? body : [], on: &shard)
        }
    }

    /// Replies with the pieces that `next` returns, until that is nil. It is called only as fast as the
    /// client reads. If it throws or returns no bytes, or the client's token ends, the reply breaks off.
    public func stream(as type: String, next: @escaping () throws -> [UInt8]?) {
        afterOutputIsRead { [self] connection, shard in
            try requireNoReplyYet()
            try sendStreamHead(of: type, to: connection, on: &shard)
            guard !format.contains(.headOnly) else { return detach(on: &shard) }
            sendPieces(from: next)
        }
    }

    /// Sends the head of a reply, after all earlier replies. `sendBody` then writes exactly `length`
    /// bytes, at once or with a producer. It is not called for HEAD.
    @_spi(Runtime)
    public func reply(
        _ status: HTTPStatus, length: Int, as type: String,
        sendBody: @escaping (Connection, inout Shard) -> Void
    ) {
        afterOutputIsRead { [self] connection, shard in
            let fields = try Self.headerLine("Content-Type", type) + "Content-Length: \(length)\r\n"
            finish(with: status, fields: fields, body: [], on: &shard)
            if connection.isOpen, !format.contains(.headOnly) { sendBody(connection, &shard) }
        }
    }

    /// Lets `receiver` read the request's body. A reply with a whole body ends it. If it is cancelled,
    /// it must call `takeOver`.
    @_spi(Runtime)
    public func receiveBody(with receiver: any UploadReceiver, on shard: inout Shard) {
        guard let connection, !isProducing else { return }
        isProducing = true
        shard.beginResponse(receiver, on: connection)
    }

    /// Ends the call, and leaves the reply to the feature, which writes it to the connection. Later
    /// requests then no longer wait, so the feature must keep the order of replies. nil: the call was
    /// over already.
    @_spi(Runtime)
    public func takeOver(on shard: inout Shard) -> Connection? {
        defer { detach(on: &shard) }
        return connection
    }

    // MARK: Serving

    func serve(
        _ request: borrowing Request, on shard: inout Shard,
        handler: (borrowing Request, inout Shard) throws -> Void
    ) {
        guard let connection else { return }
        resume(on: &shard) { try handler(request, &$0) }
        guard self.connection != nil, !isProducing else { return }
        isProducing = true
        shard.beginResponse(Producer(call: self), on: connection)
        if onOutputRead != nil { shard.makeRunnable(connection) }
    }

    /// Copies what a handler may ask for in a later turn, and identifies the caller.
    func readHead(of request: borrowing Request, at path: PathPattern, on shard: inout Shard)
        throws(Refusal)
    {
        guard let connection else { return }
        parameters = path.parameters(in: request.path)
        headers = request.copiedFields
        address = shard.clientAddress(of: request, on: connection)
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            let name = decodeQuery(request.slice(item.name))
            let value = decodeQuery(request.slice(item.value))
            if queryValues[name] == nil { queryValues[name] = value }
        }
        identifyCaller(of: request, for: connection, on: &shard)
        consistency = request.consistency ?? .inherited
        activity = RefusedRequests.activityEvent(for: connection, request: request, on: &shard)
        try chargeMemory(request.headBytes.count)
    }

    /// For a safe handler: checks the request, and copies its body.
    func accept(_ request: borrowing Request, needsToken: Bool, bodyMax: Int) throws(Refusal) {
        mayReplyLater = false
        if needsToken, !credential.hasSignedIn { throw Refusal(.unauthorized, text: tokenRefusal) }
        if parameters == nil || hasBrokenQuery { throw Refusal(.badRequest, text: .badEscape) }
        if request.consistency == nil { throw Refusal(.badRequest, text: .badConsistency) }
        guard request.bodySpan.count <= bodyMax else {
            throw Refusal(.contentTooLarge, "The request body may have at most \(bodyMax) bytes")
        }
        try chargeMemory(request.bodySpan.count)
        body = Array(request.bodySpan)
    }

    /// A short request is part of what each connection costs, so logins work without memory.
    private func chargeMemory(_ count: Int) throws(Refusal) {
        guard memory.tryGrow(by: count, isNeeded: count <= ReplyMemory.copiedBytesMax) else {
            throw .outOfMemory
        }
    }

    private func identifyCaller(
        of request: borrowing Request, for connection: Connection, on shard: inout Shard
    ) {
        guard !shard.isLoading else { return }
        let token = queryValues["access_token"].map { Array($0.utf8) }
        let credential = Authorization.credential(
            connection, request, accessToken: token, on: &shard)
        signIn(as: credential, on: &shard)
        guard !credential.hasSignedIn else { return }
        tokenRefusal = shard.accounts.tokenRefusal(request, accessToken: token, in: shard.turn)
    }

    override func send(_ refusal: Refusal, to connection: Connection, on shard: inout Shard) {
        // Only a reply that breaks off can still tell the client.
        guard !hasSentHead else { return shard.close(connection) }
        if isProducing, refusal.status.isReportable, let activity {
            shard.describePendingRefusal(as: activity, on: connection)
        }
        if refusal.status.isRefusal {
            shard.reportRefusal(connection, status: refusal.status, error: refusal.text)
        }
        let body = refusal.text.body
        var fields = "Content-Type: application/json\r\nContent-Length: \(body.count)\r\n"
        if refusal.status == .serviceUnavailable || refusal.status == .tooManyRequests {
            fields += "Retry-After: 1\r\n"
        }
        finish(
            with: refusal.status, fields: fields, body: format.contains(.headOnly) ? [] : body,
            on: &shard)
    }

    /// The request's head stays counted for as long as the feature keeps the call.
    override func detach(on shard: inout Shard) {
        guard let connection else { return }
        super.detach(on: &shard)
        // Releasing memory takes a lock that all shards share, even for no bytes.
        if !body.isEmpty { memory.shrink(by: body.count) }
        body = []
        onOutputRead = nil
        guard isProducing else { return }
        shard.endResponse(on: connection)
        if connection.isOpen, connection.subscriber == nil { shard.makeRunnable(connection) }
    }

    override func didBecomeIdle(_ connection: Connection, on shard: inout Shard) {
        guard !mayReplyLater else { return }
        resume(on: &shard) { _ in throw Misuse("a handler has ended without a reply") }
    }

    override func handOver(
        toStreamOf type: String, open: @escaping (Subscriber.Format, inout Shard) throws -> Void
    ) {
        afterOutputIsRead { [self] connection, shard in
            try requireNoReplyYet()
            _ = try Self.headerLine("Content-Type", type)
            let isHead = format.contains(.headOnly)
            shard.endResponse(on: connection)
            if !isHead {
                try open(format.contains(.version10) ? .bare : .chunked, &shard)
                format.insert(.closes)
            }
            try sendStreamHead(of: type, to: connection, on: &shard)
            detach(on: &shard)
            if !isHead { EntryFormat.startStream(connection, on: &shard) }
        }
    }

    // MARK: Writing

    private func requireNoReplyYet() throws {
        if hasSentHead { throw Misuse("a stream has tried to begin a second reply") }
    }

    private func afterOutputIsRead(_ action: @escaping Action) {
        enqueue { [self] connection, shard in
            let resume = suspend()
            onOutputRead = Callback { (shard: inout Shard) in
                resume(&shard) { try action(connection, &$0) }
            }
            shard.makeRunnable(connection)
        }
    }

    private func sendPieces(from next: @escaping () throws -> [UInt8]?) {
        afterOutputIsRead { [self] connection, shard in
            _ = try currentCaller(on: &shard)
            let piece = try next()
            // It would be asked again at once, and never notice that the client has left.
            if piece?.isEmpty == true { throw Misuse("a stream has returned an empty piece") }
            var bytes = piece ?? []
            if !format.contains(.version10) {
                bytes = Array("\(String(bytes.count, radix: 16))\r\n".utf8) + bytes + "\r\n".utf8
            }
            guard shard.appendOutput(connection, bytes.bytes) else { throw Refusal.outOfMemory }
            if piece == nil { detach(on: &shard) } else { sendPieces(from: next) }
        }
    }

    private func sendStreamHead(of type: String, to connection: Connection, on shard: inout Shard)
        throws
    {
        var fields = try Self.headerLine("Content-Type", type)
        fields += "Cache-Control: no-store, no-transform\r\nX-Accel-Buffering: no\r\n"
        if format.contains(.version10) {
            format.insert(.closes)
            connection.closeAfterReply()
        } else {
            fields += "Transfer-Encoding: chunked\r\n"
        }
        sendHead(.ok, fields: fields, to: connection, on: &shard)
    }

    private func sendHead(
        _ status: HTTPStatus, fields: String, to connection: Connection, on shard: inout Shard
    ) {
        hasSentHead = true
        var writer = unsafe connection.beginReply(format, status, on: &shard)
        if format.contains(.withToken) {
            KeyRoute.writeConsistencyToken(format, into: &writer, on: &shard)
        }
        shard.commitOutput(connection, from: writer)
        // The fields may be longer than the buffer of a head. The last one has no line break yet.
        let rest = Array(("\r\n" + fields + replyHeaders + "\r\n").utf8)
        if !shard.appendOutput(connection, rest.bytes, isNeeded: true) { shard.close(connection) }
    }

    private func finish(
        with status: HTTPStatus, fields: String, body: [UInt8], on shard: inout Shard
    ) {
        guard let connection else { return }
        sendHead(status, fields: fields, to: connection, on: &shard)
        if connection.isOpen, !shard.appendOutput(connection, body.bytes, isNeeded: true) {
            shard.close(connection)
        }
        detach(on: &shard)
    }

    private static func headerLine(_ name: String, _ value: String) throws -> String {
        let isName = name.utf8.allSatisfy { $0 > 0x20 && $0 < 0x7F && $0 != UInt8(ascii: ":") }
        guard isName, !name.isEmpty, !framingHeaders.contains(name.lowercased()),
            value.utf8.allSatisfy({ $0 >= 0x20 && $0 != 0x7F })
        else { throw Misuse("a reply has a malformed or reserved header") }
        return name + ": " + value + "\r\n"
    }

    private func decodeQuery(_ raw: RawSpan) -> String {
        let bytes = PercentEncoding.decoded(raw, as: .query)
        if bytes.flatMap({ String(validating: $0, as: UTF8.self) }) == nil { hasBrokenQuery = true }
        return String(decoding: bytes ?? [], as: UTF8.self)
    }

    /// Keeps the call while it waits, and tells it of its connection.
    private final class Producer: ResponseProducer {
        private let call: Call

        init(call: Call) { self.call = call }

        func produceOutput(for connection: Connection, on shard: inout Shard) {
            guard !connection.hasPendingReplies, connection.wantsOutput else { return }
            call.onOutputRead.take()?.invoke(&shard)
        }

        func cancel(for connection: Connection, on shard: inout Shard) { call.detach(on: &shard) }
    }
}

/// A feature's mistake. The log has its text, and the client gets 500.
private struct Misuse: Error, CustomStringConvertible {
    let description: String

    init(_ description: String) { self.description = description }
}
