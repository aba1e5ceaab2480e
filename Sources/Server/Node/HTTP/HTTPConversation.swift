import HTTPAPI
import Safety
import Wire

/// HTTP/1.1 on a line: requests with their bodies, and event streams.
enum HTTPConversation: Conversation {
    @inline(__always)
    static func receive(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int, in shard: inout Shard
    ) -> Int {
        unsafe line.phase == .body
            ? shard.takeBody(line, RawSpan(unsafeBuffer: .init(start: bytes, count: count)))
            : shard.takeRequest(line, bytes, count: count)
    }

    static func rest(_ line: Line, in shard: inout Shard) {
        if line.phase == .body {
            if line.deadlineMeaning != .body {
                shard.setDeadline(line, .body, after: shard.settings.bodyTimeoutMs)
            }
        } else if line.flags.contains(.awaitsLoading) {
            shard.setDeadline(line, .idle, after: ShardSettings.loadingWaitMs)
        } else if line.phase == .streaming {
            if case .passed = line.stream, line.flags.contains(.peerEnded) {
                shard.endPassedLiveRead(line)
            }
            // The client waits for the node here, so pipelined requests get no header deadline.
            let waitMs =
                shard.owesListHead(line)
                ? 2 * ShardSettings.roomWaitMs : shard.settings.idleTimeoutMs
            shard.setDeadline(line, .idle, after: waitMs)
        } else if line.input.count > 0, !line.flags.contains(.runnable) {
            // Further bytes do not extend the deadline: the whole head must arrive in this time.
            if line.deadlineMeaning != .head {
                shard.setDeadline(line, .head, after: shard.settings.headerTimeoutMs)
            }
        } else {
            shard.setDeadline(line, .idle, after: shard.settings.idleTimeoutMs)
        }
    }

    static func expire(_ line: Line, in shard: inout Shard) {
        switch line.deadlineMeaning {
        case .beat: shard.beat(line)
        case .idle where shard.owesListHead(line): shard.refuseListing(line)
        case .idle:
            // A backup's client waits for a snapshot, however long that takes.
            if case .backup = line.stream { return rest(line, in: &shard) }
            if case .file = line.stream { return rest(line, in: &shard) }
            if case .passed = line.stream { return rest(line, in: &shard) }
            shard.close(line)
        case .send, .linger: shard.close(line)
        case .head:
            shard.refuseRequest(
                line, .requestTimeout, "The request headers took too long to arrive")
        case .body:
            // A minimum number of bytes must arrive in each period. A fast start must not let a
            // client hold the body budget for long.
            if let id = line.arriving {
                let arrived =
                    shard.http.arriving[id].receivedCount
                    - shard.http.arriving[id].receivedBefore
                if arrived >= shard.settings.bodyBytesDue {
                    shard.http.arriving[id].receivedBefore =
                        shard.http.arriving[id].receivedCount
                    return shard.setDeadline(line, .body, after: shard.settings.bodyTimeoutMs)
                }
            }
            if shard.keepsUploading(line) {
                return shard.setDeadline(line, .body, after: shard.settings.bodyTimeoutMs)
            }
            shard.refuseRequest(line, .requestTimeout, "The request body took too long to arrive")
        }
    }

    static func drain(_ line: Line, in shard: inout Shard) {
        if case .events = line.stream {
            shard.endStream(line, goesAway: true)
        } else if case .passed = line.stream {
            shard.endPassedLiveRead(line)
        } else {
            shard.closeIfIdle(line)
        }
    }

    static func close(_ line: Line, in shard: inout Shard) {
        shard.dropListing(line)
        shard.dropBackup(line)
        shard.dropArriving(line)
        shard.dropFile(line)
        if case .passed = line.stream { shard.dropPassedLog(line) }
    }
}
