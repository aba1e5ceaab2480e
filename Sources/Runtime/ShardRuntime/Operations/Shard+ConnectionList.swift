import Accounts
public import Cluster
import Keyspace
import Machine
import Monitoring
import Replication
import Safety
import Storage
import Wire

/// Lists and closes connections for an operator. A connection is named by its client's
/// address, which no other has at the same time.
extension Shard {
    /// The rows of one node. They may have to fit into one message to another node.
    private static var rowBytesMax: Int { 1 << 20 }
    /// The topics that one row names.
    private static var shownTopicsMax: Int { 16 }

    /// Gives `then` this node's reply.
    public mutating func handleAdminQuery(
        _ question: AdminQuestion, then: @escaping (inout Shard, ConnectionRows) -> Void
    ) {
        switch question {
        case .connections(let search):
            runOnAllShards(ConnectionListJob(search: search)) {
                then(&$0, $1.reduce(ConnectionRows(), +))
            }
        case .close(let address):
            runOnAllShards(SingleStep { $0.closeConnections(fromAddress: address) }) {
                then(&$0, ConnectionRows(count: $1.reduce(0, +)))
            }
        case .activity(let search, let limit):
            let activity = nodeState.activity.withLock { $0 }
            let lines = activity.jsonLines(
                matching: search, limit: limit, node: ownAddress, bytesMax: Self.rowBytesMax)
            then(&self, ConnectionRows(text: lines))
        }
    }

    /// The address under which the other nodes know this one.
    public var ownAddress: String {
        mutating get {
            clusterNodes.first(where: \.isMe)?.address ?? nodeState.info.address
        }
    }

    private mutating func isClientConnection(_ connection: Connection) -> Bool {
        connection.state == .open && protocolName(of: connection) != nil
            && transport.flow(of: connection) == nil
    }

    private func protocolName(of connection: Connection) -> String? {
        switch connection.session {
        case .unknown, .http: "http"
        case .http2: "http2"
        case .resp: "resp"
        case .handler(let id): handlers[id].handler.describeClient(of: connection).protocolName
        }
    }

    private mutating func peerAddress(of connection: Connection) -> String {
        SocketAddress.peer(of: transport.fd(of: connection))?.text ?? ""
    }

    private mutating func closeConnections(fromAddress wanted: String) -> Int {
        var count = 0
        for index in transport.connectionNumbers {
            let connection = transport.connection(index)
            guard isClientConnection(connection), peerAddress(of: connection) == wanted else {
                continue
            }
            if transport.hasSocket(connection) {
                recordForcedClose(of: connection, because: "The admin closed the connection")
            }
            close(connection)
            count += 1
        }
        return count
    }

    fileprivate mutating func addConnectionRows(
        _ connections: Range<UInt32>, matching search: ClientSearch, to rows: inout ConnectionRows
    ) {
        let node = ownAddress
        for index in connections {
            let connection = transport.connection(index)
            guard isClientConnection(connection),
                search.names.isEmpty || search.matches(user: userName(of: connection)),
                search.topic.isEmpty || !topicNames(of: connection, matching: search).isEmpty
            else { continue }
            rows.count += 1
            if rows.text.count < Self.rowBytesMax / store.shardCount {
                rows.text += connectionRowJSON(connection, search: search, node: node)
            }
        }
    }

    private mutating func topicNames(of connection: Connection, matching search: ClientSearch)
        -> [[UInt8]]
    {
        subscribedTopics(of: connection, limit: search.topic.isEmpty ? Self.shownTopicsMax : .max)
            .map { store.fullName(of: $0) }
            .filter { search.matches(topic: String(decoding: $0, as: UTF8.self)) }
    }

    /// One connection as JSON, with a comma behind it.
    private mutating func connectionRowJSON(
        _ connection: Connection, search: ClientSearch, node: String
    )
        -> [UInt8]
    {
        var text = JSONText([
            "address": peerAddress(of: connection), "protocol": protocolName(of: connection) ?? "",
            "user": JSONText(logged: userName(of: connection)), "node": node,
        ])
        var topicCount = 0
        if case .events(let stream) = connection.stream {
            let subscriber = streamServer.summary(of: stream, in: states)
            let expiresMs = subscriber.credential.endsAtMs
            topicCount = subscriber.subscriptionCount
            let ageMs = 1000 * (turn.nowMs / 1000 - subscriber.openedS)
            let times = JSONText([
                "age_ms": ageMs,
                "last_event": subscriber.lastEventMs == 0 ? JSONText.null : subscriber.lastEventMs,
                "token_expires": expiresMs == .max ? JSONText.null : expiresMs,
            ])
            text = text.addingFields(of: times)
            if !search.isEmpty {
                text = text.addingFields(
                    of: tokenTopicLists(of: subscriber.credential.caller(atMs: turn.wallMs))?.json)
            }
        }
        let topics = topicNames(of: connection, matching: search).prefix(Self.shownTopicsMax)
        let shown = topics.map { JSONText(string: $0) }
        return text.addingFields(of: JSONText(["topic_count": topicCount, "topics": shown])).bytes
            + ",".utf8
    }
}

/// Lists one shard's connections in steps, so that a search among many delays no event.
private struct ConnectionListJob: ShardJob {
    private static let connectionsPerStep = 64

    let search: ClientSearch
    var next: UInt32 = 0
    var rows = ConnectionRows()

    mutating func step(on shard: inout Shard) -> JobStep<ConnectionRows> {
        let connections = shard.transport.connectionNumbers.clamped(to: next..<UInt32.max)
            .prefix(Self.connectionsPerStep)
        if connections.isEmpty { return .done(rows) }
        shard.addConnectionRows(connections, matching: search, to: &rows)
        next = connections.upperBound
        return .more
    }
}

extension Store {
    /// `table/key` or `table/prefix*`, at full length.
    fileprivate mutating func fullName(of topic: Topic) -> [UInt8] {
        var name = displayName(of: topic.table) + "/".utf8
        name += topic.key
        return topic.isKey ? name : name + "*".utf8
    }
}
