import HTTP2

/// An HTTP/2 connection (a carrier). Each of its streams is a line that speaks HTTP/1.1.
enum HTTP2Conversation: Conversation {
    /// The most bytes parsed in one step, so that the connection's share of the turn is checked
    /// between requests.
    private static let stepBytesMax = 4096

    static func receive(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int, in shard: inout Shard
    ) -> Int {
        guard case .http2(let session) = line.session else { return 0 }
        let part = unsafe UnsafeRawBufferPointer(start: bytes, count: min(count, stepBytesMax))
        let used = unsafe session.receive(part, nowMs: shard.turn.nowMs)
        // Handle the events first, even if the client is refused. They point into this buffer,
        // which the next connection will reuse.
        unsafe shard.takeStreamEvents(line, session)
        shard.transport.awaitFrames(of: line.number)
        // A refused client gets a frame that says why. Then the session is over, which ends the connection.
        return used ?? count
    }

    static func rest(_ line: Line, in shard: inout Shard) {
        guard case .http2(let session) = line.session else { return }
        guard unsafe shard.countMemory(of: session, on: line) else { return shard.close(line) }
        // A send has a deadline of its own, and a refused connection keeps its first one.
        if line.isSending || line.flags.contains(.refused) { return }
        guard unsafe session.isWithinHead else {
            if unsafe session.streamCount > 0, unsafe session.heartbeatDueMs != .max {
                let dueMs = unsafe max(session.heartbeatDueMs, shard.turn.nowMs)
                return shard.setDeadline(line, .beat, after: dueMs - shard.turn.nowMs)
            }
            return shard.setDeadline(line, .idle, after: shard.settings.idleTimeoutMs)
        }
        // Further bytes do not extend the deadline: the whole head must arrive in this time.
        if line.deadlineMeaning != .head {
            shard.setDeadline(line, .head, after: shard.settings.headerTimeoutMs)
        }
    }

    /// Streams have their own deadlines, so only a connection without streams is idle. An
    /// incomplete head blocks all streams.
    static func expire(_ line: Line, in shard: inout Shard) {
        guard case .http2(let session) = line.session else { return }
        let isStuck = unsafe line.deadlineMeaning == .head && session.isWithinHead
        if line.deadlineMeaning == .beat {
            // The heartbeats are made with this turn's frames.
            shard.transport.awaitFrames(of: line.number)
            return rest(line, in: &shard)
        }
        if unsafe session.streamCount > 0, !isStuck, !line.flags.contains(.refused) {
            return rest(line, in: &shard)
        }
        unsafe session.terminate()
        shard.transport.awaitFrames(of: line.number)
        shard.setDeadline(line, .linger, after: ShardSettings.lingerMs)
    }

    static func drain(_ line: Line, in shard: inout Shard) {
        guard case .http2(let session) = line.session else { return }
        unsafe session.goAway(isFinal: true)
        shard.transport.awaitFrames(of: line.number)
    }

    static func close(_ line: Line, in shard: inout Shard) {
        guard case .http2(let session) = line.session else { return }
        unsafe session.end()
        unsafe shard.takeStreamEvents(line, session)
        unsafe session.free()
        shard.transport.carrierMemory[line.number] = nil
        line.session = .unknown
    }
}
