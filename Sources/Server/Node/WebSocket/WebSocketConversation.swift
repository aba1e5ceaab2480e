/// WebSocket on a connection that began as HTTP.
enum WebSocketConversation: Conversation {
    @inline(__always)
    static func receive(_ connection: Connection, _ bytes: RawSpan, in shard: inout Shard) -> Int {
        guard let session = connection.webSocket else { return 0 }
        return shard.takeFrame(connection, session, bytes)
    }

    static func rest(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.webSocket else { return }
        shard.settleSocket(connection, session)
    }

    static func expire(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.webSocket else { return }
        shard.socketIsDue(connection, session)
    }

    static func drain(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.webSocket else { return }
        shard.sendGoodbye(to: connection, session)
    }

    static func close(_ connection: Connection, in shard: inout Shard) {
        shard.dropSocket(connection)
    }
}
