import Keyspace
import Safety
import Synchronization

/// A proxied session is a connection without a socket. It serves a client of another node, and a
/// flow carries its input and output.
extension Shard {
    /// The caller sets the connection's session. nil: the node has no capacity, or is stopping.
    package mutating func admitProxiedSession(on flow: Flow) -> Connection? {
        guard !acceptsNoMoreRequests else { return nil }
        nodeState.shardConnections[shardIndex].add(1, ordering: .relaxed)
        guard let connection = admitConnection(fd: -1) else { return nil }
        transport.layers.add(.proxiedSession(flow), to: connection)
        guard !connection.flags.contains(.refused) else {
            close(connection)
            return nil
        }
        connection.didCheckOSUser(isSame: false)
        flow.handler = { shard, _, event in
            shard.handleProxiedSessionEvent(connection, event: event)
        }
        return connection
    }

    /// A proxied session whose output is an HTTP reply. The flow ends with `sendEndOfReply`.
    public mutating func admitHTTPProxiedSession(on flow: Flow) -> Connection? {
        let connection = admitProxiedSession(on: flow)
        connection?.session = .http
        return connection
    }

    /// Whether the connection serves a client of another node.
    public mutating func isProxiedSession(_ connection: Connection) -> Bool {
        transport.flow(of: connection) != nil
    }

    /// The tag of the message that follows a proxied session's whole reply. It has the replica's
    /// newest stamp.
    public static var endOfReplyTag: UInt8 { 1 }

    /// Tells the first node that the proxied session's reply is complete.
    public mutating func sendEndOfReply(on flow: Flow) {
        var packer = Packer()
        packer.put(newestWriteStamp())
        sendFlowMessage(packer.bytes, tag: Self.endOfReplyTag, on: flow)
    }

    /// The flow ends before the connection's slot is freed, so its handler may keep the connection.
    package mutating func handleProxiedSessionEvent(_ connection: Connection, event: FlowEvent) {
        switch event {
        case .message(let bytes, _): receiveProxiedInput(connection, bytes: bytes)
        case .writable:
            if connection.flags.contains(.sendInFlight) { didSend(on: connection, result: 0) }
        case .ended: close(connection)
        }
    }

    mutating func receiveProxiedInput(_ connection: Connection, bytes: [UInt8]) {
        if !bytes.isEmpty { handleInput(connection, bytes.bytes) }
    }

    /// Keeps a stopping node from ending, as an open connection does.
    mutating func delayShutdown(forMs: UInt64) {
        nodeState.shardConnections[shardIndex].add(1, ordering: .sequentiallyConsistent)
        after(ms: forMs) { $0.decrementConnectionCount() }
    }

    /// Does for a proxied session what the driver does for a socket, at the end of a turn.
    mutating func flushProxiedSession(_ connection: Connection, flow: Flow) {
        flushFlowsLater()
        guard connection.state != .open else { return }
        if connection.state == .lingering, case .http = connection.session {
            sendEndOfReply(on: flow)
        }
        closeFlow(flow)
        if connection.state == .closing {
            releaseClosedConnection(connection)
        } else {
            close(connection)
        }
    }
}
