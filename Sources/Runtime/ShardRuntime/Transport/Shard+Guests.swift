import Keyspace
import Cluster
import Safety
import Synchronization

/// A guest is a connection without a socket. It serves a client of another node, and a flow carries its
/// input and output.
extension Shard {
    /// The caller sets the connection's session. nil: the node has no room, or is stopping.
    package mutating func admitGuest(on flow: Flow) -> Connection? {
        guard !acceptsNoMoreRequests else { return nil }
        nodeState.shardConnections[number].add(1, ordering: .relaxed)
        guard let connection = admit(on: -1) else { return nil }
        transport.addLayer(.guest(flow), to: connection)
        guard !connection.flags.contains(.refused) else {
            close(connection)
            return nil
        }
        connection.flags.insert(.otherUser)
        flow.handler = { shard, _, event in shard.guest(connection, takes: event) }
        return connection
    }

    /// A guest whose output is a response of HTTP. The flow ends with `endReply`.
    public mutating func admitHTTPGuest(on flow: Flow) -> Connection? {
        let connection = admitGuest(on: flow)
        connection?.session = .http
        return connection
    }

    /// Whether the connection serves a client of another node.
    public mutating func isGuest(_ connection: Connection) -> Bool {
        transport.flow(of: connection) != nil
    }

    /// The tag of the message that follows a guest's whole response. It has the replica's newest stamp.
    public static var endOfReplyTag: UInt8 { 1 }

    /// Tells the first node that the guest's reply is whole.
    public mutating func endReply(on flow: Flow) {
        var packer = Packer()
        packer.put(newestWriteStamp())
        send(packer.bytes, tag: Self.endOfReplyTag, on: flow)
    }

    /// The flow ends before the connection's slot is freed, so its handler may keep the connection.
    package mutating func guest(_ connection: Connection, takes event: FlowEvent) {
        switch event {
        case .message(let bytes, _): feed(guest: connection, bytes)
        case .room: if connection.flags.contains(.sendInFlight) { sent(connection, result: 0) }
        case .ended: close(connection)
        }
    }

    mutating func feed(guest connection: Connection, _ bytes: [UInt8]) {
        if !bytes.isEmpty { received(connection, bytes.bytes) }
    }

    /// Keeps a stopping node from ending, as an open connection does.
    mutating func keepRunning(forMs: UInt64) {
        nodeState.shardConnections[number].add(1, ordering: .sequentiallyConsistent)
        after(ms: forMs) { $0.connectionEnded() }
    }

    /// Does for a guest what the driver does for a socket, at the end of a turn.
    mutating func flushGuest(_ connection: Connection, _ flow: Flow) {
        flushFlowsLater()
        guard connection.state != .open else { return }
        if connection.state == .lingering, case .http = connection.session { endReply(on: flow) }
        close(flow)
        if connection.state == .closing { closed(connection) } else { close(connection) }
    }
}
