import HTTPAPI
import Safety
import Wire

/// HTTP/1.1 on a connection: requests with their bodies, and event streams.
enum HTTPConversation: Conversation {
    @inline(always)
    static func receive(_ connection: Connection, _ bytes: RawSpan, in shard: inout Shard) -> Int {
        if connection.phase == .body { return shard.takeBody(connection, bytes) }
        return shard.takeRequest(connection, bytes)
    }

    static func rest(_ connection: Connection, in shard: inout Shard) {
        if connection.phase == .body {
            if connection.deadlineMeaning != .body {
                shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            }
        } else if connection.flags.contains(.awaitsLoading) {
            shard.setDeadline(connection, .idle, after: ShardSettings.loadingWaitMs)
        } else if connection.phase == .streaming {
            if connection.flags.contains(.peerEnded) {
                shard.liveResponse(on: connection)?.interrupt(on: &shard)
            }
            // The client waits for the node here, so pipelined requests get no header deadline.
            let waitMs =
                shard.owesListHead(connection)
                ? 2 * ShardSettings.roomWaitMs : shard.settings.idleTimeoutMs
            shard.setDeadline(connection, .idle, after: waitMs)
        } else if connection.input.count > 0, !connection.flags.contains(.runnable) {
            // Further bytes do not extend the deadline: the whole head must arrive in this time.
            if connection.deadlineMeaning != .head {
                shard.setDeadline(connection, .head, after: shard.settings.headerTimeoutMs)
            }
        } else {
            shard.setDeadline(connection, .idle, after: shard.settings.idleTimeoutMs)
        }
    }

    static func expire(_ connection: Connection, in shard: inout Shard) {
        switch connection.deadlineMeaning {
        case .beat: shard.beat(connection)
        case .idle where shard.owesListHead(connection): shard.refuseListing(connection)
        case .idle:
            // The client waits for the node, as for the snapshot of a backup, however long that takes.
            if case .produced = connection.stream { return rest(connection, in: &shard) }
            shard.close(connection)
        case .send, .linger: shard.close(connection)
        case .head:
            shard.refuseRequest(
                connection, .requestTimeout, "The request headers took too long to arrive")
        case .body:
            // A minimum number of bytes must arrive in each period. A fast start must not let a
            // client hold the body budget for long.
            if let id = connection.arriving {
                let arrived =
                    shard.http.arriving[id].receivedCount
                    - shard.http.arriving[id].receivedBefore
                if arrived >= shard.settings.bodyBytesDue {
                    shard.http.arriving[id].receivedBefore = shard.http.arriving[id].receivedCount
                    return shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
                }
            }
            if shard.upload(on: connection)?.checkProgress(of: connection, on: &shard) == true {
                return shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            }
            shard.refuseRequest(
                connection, .requestTimeout, "The request body took too long to arrive")
        }
    }

    static func drain(_ connection: Connection, in shard: inout Shard) {
        if case .events = connection.stream {
            shard.endStream(connection, goesAway: true)
        } else if let response = shard.liveResponse(on: connection) {
            response.interrupt(on: &shard)
        } else {
            shard.closeIfIdle(connection)
        }
    }

    static func close(_ connection: Connection, in shard: inout Shard) {
        shard.dropListing(connection)
        shard.dropArriving(connection)
        shard.producer(of: connection)?.cancel(for: connection, on: &shard)
    }
}
