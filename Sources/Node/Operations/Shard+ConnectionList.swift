import Storage
import Keyspace
import Machine
import Wire

/// Collects the connection lists of all shards. The last shard to answer assembles the result.
final class ConnectionRoster: Sendable {
    /// Rows of one shard: half a megabyte of text.
    static let rowsMax = 4096

    struct Gathered {
        var rows: [UInt8] = []
        var count = 0
        var closed = 0
        var missing: Int
    }

    /// The address of the connection to close; nil to list the connections.
    let closing: String?
    let gathered: Guarded<Gathered>

    init(closing: String?, shards: Int) {
        self.closing = closing
        gathered = Guarded(Gathered(missing: shards))
    }
}

extension Message {
    /// Asks a shard for its connections. `roster` is a reference that the shard takes over.
    @safe struct Connections {
        var kind = Kind.connections
        var ticket: UInt64
        var roster: UnsafeMutableRawPointer
    }
}

/// `GET /admin/connections` and `DELETE /admin/connections/{address}`. A connection is named by its client's
/// address, which no other has at the same time.
extension Shard {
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
        let shards = unsafe state.pointee.shardCount
        let roster = ConnectionRoster(closing: closing, shards: shards)
        let ticket = awaitAnswer(line, shape)
        for shard in 0..<shards where shard != number {
            var message = unsafe Message.Connections(
                ticket: ticket, roster: Unmanaged.passRetained(roster).toOpaque())
            unsafe withUnsafeBytes(of: &message) { unsafe postCopy($0, to: shard) }
        }
        add(to: roster, ticket: ticket, of: number)
    }

    mutating func receiveConnectionsRequest(_ message: UnsafeRawBufferPointer, from shard: Int) {
        let head = unsafe message.load(as: Message.Connections.self)
        let roster = unsafe Unmanaged<ConnectionRoster>.fromOpaque(head.roster).takeRetainedValue()
        add(to: roster, ticket: head.ticket, of: shard)
    }

    private mutating func add(to roster: ConnectionRoster, ticket: UInt64, of shard: Int) {
        var rows: [UInt8] = []
        var count = 0
        var closed = 0
        for index in transport.lineNumbers where transport.line(index).state == .open {
            let line = transport.line(index)
            count += 1
            guard roster.closing != nil || count <= ConnectionRoster.rowsMax else { continue }
            let address = SocketAddress.peer(of: transport.fd(of: line))?.text ?? ""
            if roster.closing == address {
                close(line)
                closed += 1
            } else if roster.closing == nil {
                rows += row(line, address)
            }
        }
        let answer = roster.gathered.withLock { gathered -> (HTTPStatus, [UInt8])? in
            gathered.rows += rows
            gathered.count += count
            gathered.closed += closed
            gathered.missing -= 1
            guard gathered.missing == 0 else { return nil }
            if roster.closing != nil {
                return gathered.closed > 0
                    ? (.ok, Array("{\"message\":\"Closed\"}".utf8))
                    : (.notFound, Array("{\"error\":\"There is no such connection\"}".utf8))
            }
            return (
                .ok,
                Array("{\"count\":\(gathered.count),\"connections\":[".utf8)
                    + gathered.rows.dropLast() + Array("]}".utf8)
            )
        }
        guard let (status, body) = answer else { return }
        sendAnswer(status, AnswerExtras(noStore: true), body, to: shard, ticket: ticket)
    }

    /// One connection as JSON, with a comma behind it. Neither addresses nor users' names need escapes.
    private mutating func row(_ line: Line, _ address: String) -> [UInt8] {
        var asker = Asker.nobody
        var topics = 0
        if case .events(let number) = line.stream {
            let stream = unsafe streams.audience.streams.place(number)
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
