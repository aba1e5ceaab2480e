import Buffers
import HTTP2
import Pools
import Safety
import ShardRuntime
import Synchronization
import Wire

/// What the runtime asks of HTTP/2.
extension HTTPConversation {
    static var http2: any ConnectionServer.Type { HTTP2Conversation.self }

    static func beginHTTP2(for connection: Connection, on shard: inout Shard) {
        var limits = shard.settings.http2
        limits.isSharedByClients = shard.isFromTrustedProxy(connection)
        // A proxy's connection carries many clients, so it loses last.
        if limits.isSharedByClients { shard.setTenant(.backend, of: connection) }
        limits.heartbeat = EventStream.heartbeat
        // Browsers come over TLS, each on a socket of its own. A proxy's many requests repay the tables.
        limits.avoidsFieldTables = shard.transport.isSecure(connection)
        let session = unsafe HTTP2Session(limits, frameBuffer: shard.transport.frameBuffer)
        unsafe session.connection = connection.number
        connection.session = unsafe .http2(session)
    }

    static func produceFrames(
        of session: HTTP2Session, for connection: Connection, on shard: inout Shard
    ) {
        unsafe shard.streamServer.sendHeartbeats(in: session, on: &shard)
        unsafe HTTP2Connections.handleStreamEvents(connection, session, on: &shard)
        // A write without output may still unblock a stream, so stop only after two in a row.
        var idleCalls = 0
        while connection.state == .open, connection.blockCount < ShardSettings.frameBlocksMax,
            idleCalls < 2,
            unsafe session.hasOutput
        {
            let count = unsafe session.writeFrames(into: shard.transport.frameScratch.memory)
            unsafe HTTP2Connections.handleStreamEvents(connection, session, on: &shard)
            guard count > 0 else {
                idleCalls += 1
                continue
            }
            idleCalls = 0
            let buffer = shard.transport.frameScratch
            let frames = buffer.span.extracting(0..<count)
            guard shard.appendOutput(connection, frames) else { return shard.close(connection) }
        }
        guard connection.state == .open, unsafe !session.hasOutput else { return }
        if unsafe session.isOver || shard.acceptsNoMoreRequests && session.streamCount == 0 {
            connection.closeAfterReply()
        }
        shard.updateState(of: connection)
    }
}

/// The connections that the streams of an HTTP/2 connection carry.
enum HTTP2Connections {
    /// Handles the stream events of an HTTP/2 connection.
    static func handleStreamEvents(
        _ parent: Connection, _ session: HTTP2Session, on shard: inout Shard
    ) {
        while let event = unsafe session.nextEvent() {
            switch unsafe event {
            case .received(let stream, let bytes):
                guard let connection = unsafe connection(of: stream, in: parent, on: &shard) else {
                    unsafe stream.close()
                    continue
                }
                unsafe shard.handleInput(connection, bytes.bytes)
            case .ended(let stream):
                if let number = unsafe stream.connection {
                    shard.handlePeerEnd(shard.transport.connection(number), result: 0)
                }
            case .sent(let stream):
                if let number = unsafe stream.connection {
                    shard.didSend(on: shard.transport.connection(number), result: 0)
                }
            case .gone(let stream):
                if let number = unsafe stream.connection {
                    shard.close(shard.transport.connection(number))
                } else {
                    unsafe stream.close()
                }
            case .closed(let number):
                shard.releaseClosedConnection(shard.transport.connection(number))
            }
        }
    }

    /// The connection of a stream, created when its first bytes arrive. nil: the node accepts no more
    /// connections.
    private static func connection(
        of stream: HTTP2Stream, in parent: Connection, on shard: inout Shard
    ) -> Connection? {
        if let number = unsafe stream.connection { return shard.transport.connection(number) }
        guard parent.state == .open else { return nil }
        parent.turnRequests &-= 1
        // This head is complete, so the next one gets the full timeout.
        if parent.deadlineMeaning == .head {
            shard.setDeadline(parent, .head, after: shard.settings.headerTimeoutMs)
        }
        // A stream burdens its shard as much as a socket does.
        shard.nodeState.shardConnections[shard.shardIndex].add(1, ordering: .relaxed)
        guard
            let connection = shard.admitConnection(
                fd: shard.transport.fd(of: parent), parentConnection: parent)
        else {
            return nil
        }
        unsafe shard.transport.attach(stream, to: connection)
        connection.session = .http
        connection.inheritSettings(from: parent)
        return connection
    }

}
