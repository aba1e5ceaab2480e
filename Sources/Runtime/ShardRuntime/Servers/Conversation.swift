/// The interface between a shard and the protocol of a connection. The shard holds a type and no
/// object, so a call counts no reference. A feature's protocol is a `ConnectionHandler` instead.
package protocol Conversation {
    /// Consumes requests, commands or frames with `Shard.serveEach`, and returns how many bytes they were.
    static func receive(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard) -> Int

    /// Called when nothing is being sent. Sets the deadline for the client's next input.
    static func rest(_ connection: Connection, on shard: inout Shard)

    /// The deadline that `rest` set has passed.
    static func expire(_ connection: Connection, on shard: inout Shard)

    /// The node is shutting down: ends the conversation as the protocol prescribes, or closes the
    /// connection if nothing is in progress.
    static func drain(_ connection: Connection, on shard: inout Shard)

    /// The connection is closed: frees what its session holds.
    static func close(_ connection: Connection, on shard: inout Shard)
}
