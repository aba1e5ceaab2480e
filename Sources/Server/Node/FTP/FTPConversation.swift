import Safety

/// FTP on a line, which is a session's control connection, its passive listener or its data
/// connection.
enum FTPConversation: Conversation {
    @inline(never)
    static func receive(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int, in shard: inout Shard
    ) -> Int {
        guard let session = line.ftp, !session.isOver else { return count }
        let bytes = unsafe RawSpan(unsafeBuffer: .init(start: bytes, count: count))
        if line.number == session.control {
            return shard.takeFTPCommand(line, session, bytes)
        }
        if line.number == session.data?.line {
            return shard.takeFTPData(line, session, bytes)
        }
        return count
    }

    @inline(never)
    static func rest(_ line: Line, in shard: inout Shard) {
        guard let session = line.ftp, !session.isOver else { return }
        if line.number == session.control { return shard.settleControl(line, session) }
        if line.number == session.data?.line { shard.continueTransfer(session) }
    }

    static func expire(_ line: Line, in shard: inout Shard) {
        guard let session = line.ftp, !session.isOver else { return shard.close(line) }
        if line.number == session.control { return shard.controlIsDue(line, session) }
        if line.number == session.data?.line { return shard.dataIsDue(line, session) }
        shard.close(line)
    }

    static func drain(_ line: Line, in shard: inout Shard) {
        guard let session = line.ftp, !session.isOver, line.number == session.control else {
            return
        }
        shard.settleControl(line, session)
    }

    static func close(_ line: Line, in shard: inout Shard) {
        guard case .ftp(let reference) = line.session else { return }
        line.session = .unknown
        shard.ftpLineClosed(line, unsafe reference.takeRetainedValue())
    }
}
