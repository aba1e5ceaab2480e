import Safety

/// FTP on a connection, which is a session's control connection, its passive listener or its data
/// connection.
enum FTPConversation: Conversation {
    @inline(never)
    static func receive(_ connection: Connection, _ bytes: RawSpan, in shard: inout Shard) -> Int {
        guard let session = connection.ftp, !session.isOver else { return bytes.count }
        if connection.number == session.control {
            return shard.takeFTPCommand(connection, session, bytes)
        }
        if connection.number == session.data?.connection {
            return shard.takeFTPData(connection, session, bytes)
        }
        return bytes.count
    }

    @inline(never)
    static func rest(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.ftp, !session.isOver else { return }
        if connection.number == session.control { return shard.settleControl(connection, session) }
        if connection.number == session.data?.connection { shard.continueTransfer(session) }
    }

    static func expire(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.ftp, !session.isOver else { return shard.close(connection) }
        if connection.number == session.control { return shard.controlIsDue(connection, session) }
        if connection.number == session.data?.connection {
            return shard.dataIsDue(connection, session)
        }
        shard.close(connection)
    }

    static func drain(_ connection: Connection, in shard: inout Shard) {
        guard let session = connection.ftp, !session.isOver, connection.number == session.control
        else {
            return
        }
        shard.settleControl(connection, session)
    }

    static func close(_ connection: Connection, in shard: inout Shard) {
        guard case .ftp(let reference) = connection.session else { return }
        connection.session = .unknown
        shard.ftpConnectionClosed(connection, unsafe reference.takeRetainedValue())
    }
}
