/// Divides the buffers of a shard among the connections that refer to them. Those that share one pay equal parts.
public struct BufferCount {
    private var own: [UInt32: Int] = [:]
    private var shared: [ObjectIdentifier: (bytes: Int, connections: [UInt32])] = [:]
    private var events: [UInt32: Int] = [:]

    public init() {}

    public mutating func add(ownBytes bytes: Int, to connection: UInt32) {
        if bytes > 0 { own[connection, default: 0] += bytes }
    }

    public mutating func add(_ buffer: SharedBytes, to connection: UInt32) {
        shared[ObjectIdentifier(buffer), default: (buffer.count, [])].connections.append(connection)
    }

    /// The events that a stream has yet to send.
    public mutating func add(eventBytes bytes: Int, to connection: UInt32) {
        if bytes > 0 { events[connection] = bytes }
    }

    /// The bytes of each connection. Streams share their events, which take `frameBytes` in all.
    public func bytesByConnection(frameBytes: Int) -> [UInt32: Int] {
        var all = own
        for (bytes, connections) in shared.values {
            for connection in connections {
                all[connection, default: 0] += bytes / connections.count
            }
        }
        let unsent = events.values.reduce(0, +)
        let part = min(1, Double(frameBytes) / Double(max(1, unsent)))
        for (connection, bytes) in events {
            all[connection, default: 0] += Int(Double(bytes) * part)
        }
        return all
    }
}
