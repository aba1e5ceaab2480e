import Safety
/// RESP, the protocol of Redis, on a connection.
enum RESPConversation: Conversation {
    @inline(__always)
    static func receive(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int, in shard: inout Shard
    ) -> Int {
        guard let session = line.resp else { return 0 }
        return unsafe shard.takeCommands(
            line, session, UnsafeRawBufferPointer(start: bytes, count: count).bytes)
    }

    static func rest(_ line: Line, in shard: inout Shard) {
        guard let session = line.resp else { return }
        shard.settleSession(line, session)
    }

    static func expire(_ line: Line, in shard: inout Shard) {
        guard let session = line.resp else { return }
        shard.sessionIsDue(line, session)
    }

    static func drain(_ line: Line, in shard: inout Shard) {
        if let session = line.resp, shard.sessions[session].isGuest {
            return shard.dismissGuest(line)
        }
        shard.closeIfIdle(line)
    }

    static func close(_ line: Line, in shard: inout Shard) { shard.endSession(line) }
}
