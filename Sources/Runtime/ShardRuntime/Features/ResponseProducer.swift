import Safety

/// A feature's response to an HTTP request, which is produced while the client reads it. The
/// connection serves no other request until `Shard.endResponse`, and has no idle timeout.
public protocol ResponseProducer: AnyObject {
    /// Adds what is ready to the output. Called when output has left, and after `makeRunnable`.
    func produceOutput(for connection: Connection, on shard: inout Shard)

    /// Called when the connection is closed: frees what the response holds, and calls `Shard.endResponse`.
    func cancel(for connection: Connection, on shard: inout Shard)
}

/// A response that begins before the request's body has arrived. Its route has the trait `streamsBody`.
public protocol UploadReceiver: ResponseProducer {
    /// The route has returned. True: the body is still wanted, and then the connection may stay open
    /// as `keepsAlive` says.
    func expectBody(keepingAlive keepsAlive: Bool) -> Bool

    /// Takes bytes of the body while the connection's phase is `body`, and returns how many.
    func receiveBody(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard) -> Int

    /// Whether the body has grown enough since the last call. If not, the response has ended.
    func checkBodyProgress(of connection: Connection, on shard: inout Shard) -> Bool
}

/// A response that may wait for events, and so may never end by itself.
public protocol LiveResponse: ResponseProducer {
    /// Ends the response if it waits for events: its client has left, or the node stops serving.
    func interrupt(on shard: inout Shard)
}

extension Shard {
    /// Hands the connection's present request over to a producer.
    public mutating func beginResponse(_ producer: any ResponseProducer, on connection: Connection)
    {
        connection.phase = .streaming
        connection.stream = .produced(producers.insertAssumingCapacity(producer))
    }

    /// Lets the connection go on with its next request.
    public mutating func endResponse(on connection: Connection) {
        guard case .produced(let id) = connection.stream else { return }
        _ = producers.remove(id)
        connection.stream = .none
        connection.phase = .head
    }

    package func producer(of connection: Connection) -> (any ResponseProducer)? {
        guard case .produced(let id) = connection.stream else { return nil }
        return producers[id]
    }

    @inline(never)
    package func liveResponse(on connection: Connection) -> (any LiveResponse)? {
        producer(of: connection) as? any LiveResponse
    }
}
