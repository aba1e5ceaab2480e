/// WebSocket on a connection that began as HTTP.
enum WebSocketConversation: Conversation {
    @inline(__always)
    static func receive(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int, in shard: inout Shard
    ) -> Int {
        guard let session = line.webSocket else { return 0 }
        return unsafe shard.takeFrame(line, session, bytes, count: count)
    }

    static func rest(_ line: Line, in shard: inout Shard) {
        guard let session = line.webSocket else { return }
        shard.settleSocket(line, session)
    }

    static func expire(_ line: Line, in shard: inout Shard) {
        guard let session = line.webSocket else { return }
        shard.socketIsDue(line, session)
    }

    static func drain(_ line: Line, in shard: inout Shard) {
        guard let session = line.webSocket else { return }
        shard.sendGoodbye(to: line, session)
    }

    static func close(_ line: Line, in shard: inout Shard) { shard.dropSocket(line) }
}
