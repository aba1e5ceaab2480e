import Accounts
import HTTPAPI
import Keyspace
import Machine
import RedisCommands
import Storage
import Wire

/// `GET /admin/connections` and `DELETE /admin/connections/{address}`. A connection is named by its client's
/// address, which no other has at the same time.
extension Shard {
    /// Rows of one shard: half a megabyte of text.
    private static var connectionRowsMax: Int { 4096 }

    mutating func routeConnections(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        var closing: String?
        if request.method == .delete {
            let prefix = "/admin/connections/".utf8.count
            let name = request.path.extracting(min(prefix, request.path.byteCount)...)
            var writer = unsafe ByteWriter(http.scratch, capacity: HTTPState.scratchBytes)
            guard Percent.decode(name, as: .path, into: &writer) != nil else {
                return replyError(line, shape, .badRequest, .badEscape)
            }
            closing = unsafe String(decoding: writer.written, as: UTF8.self)
        }
        let ticket = awaitAnswer(line, shape)
        askAllShards { [closing] in
            $0.connections(closing: closing)
        } then: { shard, answers in
            let count = answers.reduce(0) { sum, answer in
                sum + (unsafe answer.withUnsafeBytes { unsafe $0.loadUnaligned(as: Int.self) })
            }
            let rows = answers.flatMap { $0.dropFirst(MemoryLayout<Int>.size) }.dropLast()
            let (status, body): (HTTPStatus, [UInt8]) =
                if closing == nil {
                    (
                        .ok,
                        Array("{\"count\":\(count),\"connections\":[".utf8) + rows
                            + Array("]}".utf8)
                    )
                } else if count > 0 {
                    (.ok, Array("{\"message\":\"Closed\"}".utf8))
                } else {
                    (.notFound, Array("{\"error\":\"There is no such connection\"}".utf8))
                }
            shard.sendAnswer(
                status, AnswerExtras(noStore: true), body, to: shard.number, ticket: ticket)
        }
    }

    /// Lists this shard's connections, or closes the one with an address. Returns their number as an
    /// `Int`, and then their rows.
    private mutating func connections(closing: String?) -> [UInt8] {
        var rows: [UInt8] = []
        var count = 0
        for index in transport.lineNumbers where transport.line(index).state == .open {
            let line = transport.line(index)
            if closing == nil { count += 1 }
            guard count <= Self.connectionRowsMax else { continue }
            let address = SocketAddress.peer(of: transport.fd(of: line))?.text ?? ""
            if closing == nil {
                rows += row(line, address)
            } else if closing == address {
                close(line)
                count += 1
            }
        }
        return unsafe withUnsafeBytes(of: count) { unsafe Array($0) } + rows
    }

    /// One connection as JSON, with a comma behind it. Neither addresses nor users' names need escapes.
    private mutating func row(_ line: Line, _ address: String) -> [UInt8] {
        var asker = Asker.nobody
        var topics = 0
        if case .events(let number) = line.stream {
            let stream = unsafe live.subscribers.slots.place(number)
            asker = unsafe stream.pointee.credential.asker
            topics = unsafe Int(stream.pointee.subscriptionCount)
        }
        let name: StaticString
        switch line.session {
        case .unknown, .http: name = "http"
        case .http2: name = "http2"
        case .resp(let session):
            name = "resp"
            asker = unsafe session.pointee.context.asker
        case .webSocket(let session):
            name = "websocket"
            asker = unsafe session.pointee.credential.asker
        }
        var row = Array("{\"address\":\"\(address)\",\"protocol\":\"\(name)\",\"user\":".utf8)
        if asker.isSignedIn {
            row.append(0x22)
            unsafe row += store.owners.name(of: asker.principal.rawValue)
            row.append(0x22)
        } else {
            row += Array("null".utf8)
        }
        return row + Array(",\"topics\":\(topics)},".utf8)
    }
}
