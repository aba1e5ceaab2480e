public import Keyspace
import Safety
public import Wire

/// The part of an event id that resumes logs on any node: for each log `~`, a hash of its table and
/// key, and the offset if the stream has one yet, as in `~5f2a91c0.1a2b3c4d5e6f7081.0`.
///
/// It follows the `EventID`, which a stream of logs alone leaves out.
public struct LogPositions: Equatable, Sendable {
    /// The id of this many logs still fits a header field.
    public static let countMax = 64
    public static let bytesPerLog = 1 + 8 + 1 + 16 + 1 + 8

    private var offsets: [UInt32: LogOffset?] = [:]

    public init() {}

    /// Splits an id. nil: the part with the logs is malformed.
    public static func split(_ id: [UInt8]) -> (rest: [UInt8], positions: LogPositions)? {
        let parts = id.split(separator: UInt8(ascii: "~"), omittingEmptySubsequences: false)
        guard parts.count <= countMax + 1 else { return nil }
        var positions = LogPositions()
        for part in parts.dropFirst() {
            let tokens = part.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false)
                .map { String(decoding: $0, as: UTF8.self) }
            guard let name = UInt32(tokens[0], radix: 16) else { return nil }
            var offset: LogOffset? = nil
            if tokens.count > 1 {
                guard tokens.count == 3, let stamp = UInt64(tokens[1], radix: 16),
                    let ordinal = UInt32(tokens[2], radix: 16)
                else { return nil }
                offset = LogOffset(stamp: Stamp(rawValue: stamp), ordinal: ordinal)
            }
            positions.offsets.updateValue(offset, forKey: name)
        }
        return (Array(parts[0]), positions)
    }

    public func contains(_ name: UInt32) -> Bool { offsets[name] != nil }

    public func offset(of name: UInt32) -> LogOffset? { offsets[name] ?? nil }

    /// FNV-1a, which is the same on every node. If two logs of a stream share a name, one of them
    /// gets an offset that it does not have, and a `reset`.
    public static func nameHash(table: RawSpan, key: RawSpan) -> UInt32 {
        var hash: UInt32 = 0x811C_9DC5
        func add(_ byte: UInt8) { hash = (hash ^ UInt32(byte)) &* 0x0100_0193 }
        for index in 0..<table.count { add(table[index]) }
        add(UInt8(ascii: "/"))
        for index in 0..<key.count { add(key[index]) }
        return hash
    }

    public static func write(_ name: UInt32, _ offset: LogOffset?, into writer: inout ByteWriter) {
        writer.write(byte: UInt8(ascii: "~"))
        writer.write(hex: UInt64(name))
        guard let offset else { return }
        writer.write(byte: UInt8(ascii: "."))
        writer.write(hex: offset.stamp.rawValue)
        writer.write(byte: UInt8(ascii: "."))
        writer.write(hex: UInt64(offset.ordinal))
    }
}
