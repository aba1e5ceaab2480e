import Accounts
import Cluster
import HTTPAPI
import Keyspace
import Machine
import RedisCommands
import Replication
import Storage
import Wire

/// `GET /admin/connections` and `DELETE /admin/connections/{address}`. A connection is named by its client's
/// address, which no other has at the same time.
extension Shard {
    /// The rows of one node. They may have to fit into one message to another node.
    private static var connectionBytesMax: Int { 1 << 20 }
    /// The topics that one row names.
    private static var shownTopicsMax: Int { 16 }

    @inline(never)
    mutating func routeConnections(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let scratch = unsafe ByteWriter(http.scratch, capacity: HTTPState.scratchBytes)
        guard request.method == .delete else {
            let all = request.parameter("all", scratch: scratch) ?? "0"
            guard all == "0" || all == "1" else {
                return replyError(line, shape, .badRequest, "all is 1 or 0")
            }
            return listConnections(ofAll: all == "1", ticket: awaitAnswer(line, shape))
        }
        let prefix = "/admin/connections/".utf8.count
        let name = request.path.extracting(min(prefix, request.path.byteCount)...)
        var writer = scratch
        guard Percent.decode(name, as: .path, into: &writer) != nil else {
            return replyError(line, shape, .badRequest, .badEscape)
        }
        let address = unsafe String(decoding: writer.written, as: UTF8.self)
        guard let node = request.parameter("node", scratch: scratch), node != ownAddress else {
            let ticket = awaitAnswer(line, shape)
            return gatherConnections(closing: address) { $0.replyClosed($1, ticket: ticket) }
        }
        guard let member = clusterNodes.first(where: { $0.address == node })?.origin else {
            return replyError(line, shape, .notFound, "There is no such node: see GET /membership")
        }
        let ticket = awaitAnswer(line, shape)
        askPeers(member, closing: address) { $0.replyClosed($1[member], ticket: ticket) }
    }

    /// `closed` is nil if the node did not answer.
    private mutating func replyClosed(_ closed: ConnectionRows?, ticket: UInt64) {
        let outcome: Outcome =
            switch closed?.count {
            case nil: .error(.serviceUnavailable, "That node did not answer")
            case 0: .error(.notFound, "There is no such connection")
            default: Outcome(status: .ok, body: .text("{\"message\":\"Closed\"}"))
            }
        deliver(ticket) { $0.replyOutcome($1, $2, outcome) }
    }

    private mutating func listConnections(ofAll: Bool, ticket: UInt64) {
        let others = ofAll ? clusterNodes.filter { !$0.isMe } : []
        let finish = { (shard: inout Shard, answers: [Origin: ConnectionRows]) in
            shard.gatherConnections(closing: nil) { shard, own in
                let rows = others.compactMap { answers[$0.origin] }.reduce(own, +)
                let silent = others.filter { answers[$0.origin] == nil }
                var body = Array("{\"count\":\(rows.count),\"connections\":[".utf8)
                body += rows.text.dropLast()
                body += "],\"silent\":[".utf8
                body += silent.map { Self.quoted(Array($0.address.utf8)) }.joined(separator: [0x2C])
                body += "]}".utf8
                shard.sendAnswer(
                    .ok, AnswerExtras(noStore: true), body, to: shard.number, ticket: ticket)
            }
        }
        if others.isEmpty { finish(&self, [:]) } else { askPeers(nil, closing: nil, finish) }
    }

    /// Lists this node's connections, or closes the one with an address.
    mutating func gatherConnections(
        closing: String?, then: @escaping (inout Shard, ConnectionRows) -> Void
    ) {
        runOnAllShards(SingleStep { $0.connections(closing: closing) }) {
            then(&$0, $1.reduce(ConnectionRows(), +))
        }
    }

    /// The address under which the other nodes know this one.
    private var ownAddress: String {
        mutating get {
            unsafe clusterNodes.first(where: \.isMe)?.address ?? state.pointee.facts.address
        }
    }

    private mutating func connections(closing: String?) -> ConnectionRows {
        var rows = ConnectionRows()
        let (node, bytesMax) = (ownAddress, Self.connectionBytesMax / store.shardCount)
        for index in transport.lineNumbers where transport.line(index).state == .open {
            let line = transport.line(index)
            if line.ftp?.passive == index || transport.flow(of: line) != nil { continue }
            if closing == nil { rows.count += 1 }
            guard rows.text.count < bytesMax else { continue }
            let address = SocketAddress.peer(of: transport.fd(of: line))?.text ?? ""
            if closing == nil {
                rows.text += row(line, address, node: node)
            } else if closing == address {
                close(line)
                rows.count += 1
            }
        }
        return rows
    }

    /// One connection as JSON, with a comma behind it.
    private mutating func row(_ line: Line, _ address: String, node: String) -> [UInt8] {
        var asker = Asker.nobody
        var topicCount = 0
        var topics: [Topic] = []
        if case .events(let number) = line.stream {
            let stream = unsafe live.subscribers.slots.place(number)
            asker = unsafe stream.pointee.credential.asker
            topicCount = unsafe Int(stream.pointee.subscriptionCount)
            live.subscribers.forEachTopic(of: number, most: Self.shownTopicsMax) {
                topics.append($0)
            }
        }
        let name: StaticString
        switch line.session {
        case .unknown, .http: name = "http"
        case .http2: name = "http2"
        case .ftp:
            name = line.ftp?.control == line.number ? "ftp" : "ftp-data"
            asker = line.ftp?.credential.asker ?? .nobody
        case .resp(let session):
            name = "resp"
            asker = unsafe session.pointee.context.asker
        case .webSocket(let session):
            name = "websocket"
            asker = unsafe session.pointee.credential.asker
        }
        var row = Array("{\"address\":\"\(address)\",\"protocol\":\"\(name)\",\"user\":".utf8)
        let user = unsafe Array(store.owners.name(of: asker.principal.rawValue))
        row += asker.isSignedIn ? Self.quoted(user) : Array("null".utf8)
        row += ",\"node\":".utf8
        row += Self.quoted(Array(node.utf8))
        row += ",\"topic_count\":\(topicCount),\"topics\":[".utf8
        row += topics.map { Self.quoted(store.name(of: $0)) }.joined(separator: [0x2C])
        return row + "]},".utf8
    }

    private static func quoted(_ text: [UInt8]) -> [UInt8] {
        unsafe text.withUnsafeBytes { text in
            let count = unsafe LooseText.byteCount(text)
            return unsafe Array(unsafeUninitializedCapacity: count) { place, written in
                var writer = unsafe ByteWriter(place.baseAddress.unsafelyUnwrapped, capacity: count)
                unsafe LooseText.write(text, into: &writer)
                written = writer.count
            }
        }
    }
}

extension Store {
    /// `table/key` or `table/prefix*`. A private space shows as `v1`, which is no table's name.
    fileprivate mutating func name(of topic: Topic) -> [UInt8] {
        var name =
            space(of: topic.table) == .shared
            ? unsafe Array(tableName(topic.table)) : Array("v1".utf8)
        name.append(UInt8(ascii: "/"))
        unsafe name += topic.bytes
        return topic.isKey ? name : name + "*".utf8
    }
}
