import Safety

/// RESP, the protocol of Redis, on a connection.
enum RESPConversation: Conversation {
    @inline(__always)
    static func receive(_ connection: Connection, _ bytes: RawSpan, in shard: inout Shard) -> Int {
        guard let session = connection.resp else { return 0 }
        return shard.takeCommands(connection, session, bytes)
    }

    static func rest(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.resp else { return }
        shard.settleSession(connection, session)
    }

    static func expire(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.resp else { return }
        shard.sessionIsDue(connection, session)
    }

    static func drain(_ connection: Connection, in shard: inout Shard) {
        if let session = connection.resp, shard.sessions[session].isGuest {
            return shard.dismissGuest(connection)
        }
        shard.closeIfIdle(connection)
    }

    static func close(_ connection: Connection, in shard: inout Shard) {
        shard.endSession(connection)
    }
}
