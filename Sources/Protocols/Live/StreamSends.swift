import Monitoring
import Pools
import ShardRuntime

/// Hands the output of streams to their connections.
enum StreamSends {
    /// The `SO_SNDBUF` of a stream's socket. The kernel doubles this value, and charges the
    /// buffered bytes to the node.
    static let sendBufferBytes: Int32 = 32 * 1024
    /// The `TCP_NOTSENT_LOWAT` of an HTTP/2 socket with subscribers: one record of TLS.
    static let unsentBytesMax: Int32 = 16 * 1024
    /// The most bytes of a long frame in one send, so that a slow client's progress is visible.
    /// The kernel doubles `sendBufferBytes`, so two sends fit. With only one segment in flight, the
    /// client delays its acknowledgement by 40 ms.
    private static let sendBytesMax = UInt32(sendBufferBytes)

    /// Starts the next send of a stream's connection, unless one is in flight.
    static func flush(_ connection: Connection, stream: SubscriberID, on shard: inout Shard) {
        if shard[.subscribers][stream].output.hasOverflowed {
            shard.recordForcedClose(
                of: connection, because: "The node has no room for more unsent events")
            return shard.close(connection)
        }
        var share = shard.settings.turnBytesMax
        while connection.state == .open, !connection.flags.contains(.sendInFlight) {
            let output = shard[.subscribers][stream].output
            let isSent: Bool
            if connection.firstBlock != ConnectionSlot.noBlock, !output.isMidMessage {
                if shard.turn.isPaused, shard.isNextSendBulkOutput(of: connection) {
                    return shard.postponeConnection(connection, as: .bulk)
                }
                if !output.isEmpty { joinEventsToReply(connection, stream: stream, on: &shard) }
                isSent = shard.sendFirstBlock(connection)
            } else if !output.isEmpty, !shard[.subscribers][stream].headWaits {
                isSent = sendFirstPiece(connection, stream: stream, on: &shard)
            } else {
                return didDrain(connection, stream: stream, on: &shard)
            }
            share &-= Int32(truncatingIfNeeded: connection.sendCount)
            guard isSent else { return }
            if share <= 0 { return shard.scheduleFlush(connection) }
        }
    }

    /// Lets a few events leave in the send of the reply before them, such as the stream's head. A
    /// second send would be a fifth of what a new subscriber costs.
    @inline(never)
    private static func joinEventsToReply(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        let output = shard[.subscribers][stream].output
        guard output.heldBytes <= Pieces.coalescedBytesMax, !shard[.subscribers][stream].headWaits
        else { return }
        shard[.subscribers].output.coalesce(output, after: nil)
        guard let piece = shard[.subscribers].output.pieces.onlyPiece(of: output, after: nil),
            !piece.joinsNext
        else { return }
        let frame = piece.frame
        guard shard.addToNextSend(frame.bytes.extracting(piece.range), of: connection) else {
            return
        }
        shard.states[.subscribers].removeOutput(
            output.heldBytes, of: stream, countingIn: &shard.metrics.counters)
    }

    /// True: the send completed at once.
    private static func sendFirstPiece(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        let output = shard[.subscribers][stream].output
        shard[.subscribers].output.coalesce(output, after: nil)
        let count = UInt32(shard[.subscribers].output.pieces.firstCount(of: output))
        guard shard.admitSend(connection, count: min(count, sendBytesMax)) else { return false }
        shard[.subscribers][stream].output.beginSend()
        let start = unsafe shard[.subscribers].output.pieces.firstBytes(of: output)
        if unsafe shard.transport.sendBytes(connection, start, count: Int(connection.sendCount)) {
            shard.states[.subscribers].didSend(
                connection.sendCount, of: stream, countingIn: &shard.metrics.counters)
            return true
        }
        shard.didBeginSend(on: connection)
        shard.setDeadline(connection, .send, after: shard[.subscribers][stream].sendTimeoutMs)
        return false
    }

    /// Called when the driver has completed a send of the stream.
    static func didSend(_ connection: Connection, stream: SubscriberID, on shard: inout Shard) {
        if shard[.subscribers][stream].output.isSending {
            shard.states[.subscribers].didSend(
                connection.sendCount, of: stream, countingIn: &shard.metrics.counters)
        } else {
            shard.releaseSentOutput(connection)
        }
        if shard[.subscribers][stream].hasTokenExpired(atMs: shard.turn.wallMs),
            !shard[.subscribers][stream].hasEnded
        {
            StreamTokens.expire(connection, stream: stream, on: &shard)
            // A long poll is over now.
            guard case .events(stream) = connection.stream else { return }
        }
        // A reply may confirm a write of this turn, so it must wait for the commit point.
        if connection.firstBlock != ConnectionSlot.noBlock {
            return shard.scheduleFlush(connection)
        }
        flush(connection, stream: stream, on: &shard)
    }

    /// Called when all output of the stream has been sent.
    private static func didDrain(
        _ connection: Connection, stream: SubscriberID, on shard: inout Shard
    ) {
        if shard[.subscribers][stream].hasEnded {
            Streams.releaseStream(connection, on: &shard)
            // A WebSocket ends with Close frames from both sides.
            if case .http = connection.session { connection.closeAfterReply() }
            return shard.updateState(of: connection)
        }
        if shard[.subscribers][stream].catchUpCount > 0 || shard[.subscribers][stream].skipped > 0 {
            CatchUps.continueCatchUp(of: stream, on: &shard)
        }
        // The client of a WebSocket may send further requests.
        guard case .http = connection.session else {
            return shard.resumeAfterOutputDrained(connection)
        }
        if connection.deadlineMeaning != .heartbeat {
            Streams.setDeadline(connection, stream: stream, on: &shard)
        }
    }
}

extension Subscribers {
    fileprivate mutating func didSend(
        _ count: UInt32, of stream: SubscriberID, countingIn counters: inout ShardCounters
    ) {
        removeOutput(count, of: stream, countingIn: &counters)
        counters.sentBytes &+= UInt64(count)
    }

    @inline(always)
    fileprivate mutating func removeOutput(
        _ count: UInt32, of stream: SubscriberID, countingIn counters: inout ShardCounters
    ) {
        output.pieces.didSend(count, of: &streams[stream].output)
        counters.streamBytes &+= UInt64(count)
    }
}
