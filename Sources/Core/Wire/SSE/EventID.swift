/// The content of an event's `id:` field: the event's origin, and how far each shard's changes had
/// been delivered when it was sent.
///
/// `origin` names the node and its epoch in sixteen hexadecimal digits. A position follows for each
/// shard that the stream subscribes to: `5f2a91c0a1b2c3d4-0.1a4_1.3f`. Clients treat the id as
/// opaque. A node can't replay from an id with a different origin.
public enum EventID {
    public struct Position: Equatable, Sendable, BitwiseCopyable {
        public var shard: Int
        public var seq: UInt64

        public init(shard: Int, seq: UInt64) {
            self.shard = shard
            self.seq = seq
        }
    }

    public struct Parsed: Equatable, Sendable {
        public var origin: UInt64
        public var positions: [Position]

        public init(origin: UInt64, positions: [Position]) {
            self.origin = origin
            self.positions = positions
        }
    }

    private static let originDigits = 16
    private static let shardDigitsMax = 2
    private static let seqDigitsMax = 16
    private static let shardsMax = 256

    /// The most bytes of an id with this many positions.
    @inlinable
    public static func bytesMax(positions: Int) -> Int { 17 + positions * 20 }

    @inlinable
    public static func write(origin: UInt64, into writer: inout ByteWriter) {
        writer.writeHex(origin, digits: 16)
    }

    /// Appends one position after the origin or the previous position.
    @inlinable @inline(__always)
    public static func writePosition(
        shard: Int, seq: UInt64, isFirst: Bool, into writer: inout ByteWriter
    ) {
        writer.write(byte: isFirst ? 0x2D : 0x5F)
        writer.write(hex: UInt64(truncatingIfNeeded: shard))
        writer.write(byte: 0x2E)
        writer.write(hex: seq)
    }

    /// Parses an id in the format of `write`; nil for anything else.
    public static func parse(_ text: RawSpan) -> Parsed? {
        guard text.byteCount > originDigits, let origin = parseHex(text, in: 0..<originDigits)
        else {
            return nil
        }
        var parsed = Parsed(origin: origin, positions: [])
        var at = originDigits
        while at < text.byteCount {
            let mark: UInt8 = parsed.positions.isEmpty ? 0x2D : 0x5F
            guard text.byte(at) == mark, parsed.positions.count < shardsMax else { return nil }
            let shardEnd = hexDigitsEnd(in: text, from: at + 1)
            guard shardEnd < text.byteCount, text.byte(shardEnd) == 0x2E,
                shardEnd - at - 1 <= shardDigitsMax,
                let shard = parseHex(text, in: at + 1..<shardEnd)
            else { return nil }
            let seqEnd = hexDigitsEnd(in: text, from: shardEnd + 1)
            guard seqEnd - shardEnd - 1 <= seqDigitsMax,
                let seq = parseHex(text, in: shardEnd + 1..<seqEnd)
            else { return nil }
            parsed.positions.append(Position(shard: Int(shard), seq: seq))
            at = seqEnd
        }
        return parsed
    }

    private static func hexDigitsEnd(in text: RawSpan, from: Int) -> Int {
        var at = from
        while at < text.byteCount, isLowercaseHexDigit(text.byte(at)) { at += 1 }
        return at
    }

    private static func isLowercaseHexDigit(_ byte: UInt8) -> Bool {
        byte &- 0x30 < 10 || byte &- 0x61 < 6
    }

    private static func parseHex(_ text: RawSpan, in range: Range<Int>) -> UInt64? {
        guard !range.isEmpty else { return nil }
        var value: UInt64 = 0
        for at in range {
            let byte = text.byte(at)
            guard isLowercaseHexDigit(byte) else { return nil }
            value = value << 4 | UInt64(ByteScan.hexValue(byte))
        }
        return value
    }
}
