public import Buffers
public import Safety

/// The interface between a shard and the protocol of a connection. The shard holds a type and no
/// object, so a call counts no reference. A feature's protocol is a `ConnectionHandler` instead.
package protocol ConnectionServer: InputReader {
    /// Called when nothing is being sent. Sets the deadline for the client's next input.
    static func updateDeadline(of connection: Connection, on shard: inout Shard)

    /// The deadline that `updateDeadline` set has passed.
    static func handleTimeout(of connection: Connection, on shard: inout Shard)

    /// The node is shutting down: ends the conversation as the protocol prescribes, or closes the
    /// connection if nothing is in progress.
    static func drain(_ connection: Connection, on shard: inout Shard)

    /// The connection is closed: frees what its session holds.
    static func close(_ connection: Connection, on shard: inout Shard)
}

/// Parses a connection's input. A type implements `consumeNextRequest`, and gets a
/// `consumeRequests` that is compiled for it. So the shard makes one dynamic call for a buffer, and
/// none for a request.
@usableFromInline package protocol InputReader {
    /// Consumes the first request, command or frame, and returns how many bytes it was; 0 when more
    /// bytes are needed.
    static func consumeNextRequest(_ connection: Connection, bytes: RawSpan, on shard: inout Shard)
        -> Int

    /// Consumes as much as the connection may in this turn, and returns how many bytes that was.
    static func consumeRequests(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard)
        -> Int
}

extension InputReader {
    @inlinable @inline(always)
    package static func consumeRequests(
        _ connection: Connection, _ bytes: RawSpan, on shard: inout Shard
    )
        -> Int
    {
        var used = 0
        while used < bytes.count, shard.admitsRequest(from: connection) {
            let count = consumeNextRequest(
                connection, bytes: bytes.extracting(droppingFirst: used), on: &shard)
            // Once a turn has worked on a long value, the clock is read after every request.
            if shard.replyMemory.renderedBytes > 0 { shard.endShareIfTimeIsUp(connection) }
            connection.turnBytes &-= Int32(truncatingIfNeeded: count)
            used &+= count
            if count == 0 { break }
        }
        return used
    }
}
