/// Divides the buffers of a shard among the lines that refer to them. Those that share one pay equal parts.
public struct BufferCount {
    private var own: [UInt32: Int] = [:]
    private var shared: [ObjectIdentifier: (bytes: Int, lines: [UInt32])] = [:]
    private var events: [UInt32: Int] = [:]

    public init() {}

    public mutating func add(ownBytes bytes: Int, to line: UInt32) {
        if bytes > 0 { own[line, default: 0] += bytes }
    }

    public mutating func add(_ buffer: SharedBytes, to line: UInt32) {
        shared[ObjectIdentifier(buffer), default: (buffer.count, [])].lines.append(line)
    }

    /// The events that a stream has yet to send.
    public mutating func add(eventBytes bytes: Int, to line: UInt32) {
        if bytes > 0 { events[line] = bytes }
    }

    /// The bytes of each line. Streams share their events, which take `frameBytes` in all.
    public func bytes(frameBytes: Int) -> [UInt32: Int] {
        var all = own
        for (bytes, lines) in shared.values {
            for line in lines { all[line, default: 0] += bytes / lines.count }
        }
        let unsent = events.values.reduce(0, +)
        let part = min(1, Double(frameBytes) / Double(max(1, unsent)))
        for (line, bytes) in events { all[line, default: 0] += Int(Double(bytes) * part) }
        return all
    }
}
