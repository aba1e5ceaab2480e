import Accounts
import Cluster
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import RedisCommands
import Replication
import Storage
import Wire

/// Lists and closes connections for an operator. A connection is named by its client's
/// address, which no other has at the same time.
extension Shard {
    /// The rows of one node. They may have to fit into one message to another node.
    private static var connectionBytesMax: Int { 1 << 20 }
    /// The topics that one row names.
    private static var shownTopicsMax: Int { 16 }

    /// Lists this node's connections, or closes the one with an address.
    mutating func gatherConnections(
        closing: String?, then: @escaping (inout Shard, ConnectionRows) -> Void
    ) {
        runOnAllShards(SingleStep { $0.connections(closing: closing) }) {
            then(&$0, $1.reduce(ConnectionRows(), +))
        }
    }

    /// The address under which the other nodes know this one.
    var ownAddress: String {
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
            asker = unsafe stream.pointee.credential.asker(atMs: turn.wallMs)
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
            asker = line.ftp?.credential.asker(atMs: turn.wallMs) ?? .nobody
        case .resp(let session):
            name = "resp"
            asker = unsafe session.pointee.context.asker
        case .webSocket(let session):
            name = unsafe session.pointee.purpose == .pusher ? "pusher" : "websocket"
            asker = unsafe session.pointee.credential.asker(atMs: turn.wallMs)
        }
        var row = Array("{\"address\":\"\(address)\",\"protocol\":\"\(name)\",\"user\":".utf8)
        let user = unsafe Array(store.owners.name(of: asker.principal.rawValue))
        row += asker.isSignedIn ? LooseText.quoted(user) : Array("null".utf8)
        row += ",\"node\":".utf8
        row += LooseText.quoted(Array(node.utf8))
        row += ",\"topic_count\":\(topicCount),\"topics\":[".utf8
        row += topics.map { LooseText.quoted(store.name(of: $0)) }.joined(separator: [0x2C])
        return row + "]},".utf8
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
