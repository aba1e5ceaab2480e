import Keyspace
import Safety

/// One file of a journal, as its name and its header describe it.
///
/// ```
///  0  "ntl-log\n"
///  8  u32  format version
/// 12  u32  bytes of this header, 64
/// 16  u64 × 2  node
/// 32  u64  epoch
/// 40  u64  salt
/// 48  u16  shard, u16 shards
/// 52  u32  sequence: 1, 2, 3… of the shard's segments in this epoch
/// 56  u32  bytes of the file when it was made
/// 60  u32  CRC-32C of bytes 0..<60
/// ```
public struct Segment: Hashable, Sendable {
    public var epoch: Epoch
    public var shard: Int
    public var sequence: UInt32
    /// The file's minimum length, from before its first use until the journal's end is recorded.
    public var bytes: UInt32

    public static let version: UInt32 = 2
    public static let headerBytes = 64
    private static let magic: StaticString = "ntl-log\n"

    public init(_ epoch: Epoch, shard: Int, sequence: UInt32, bytes: UInt32 = 0) {
        self.epoch = epoch
        self.shard = shard
        self.sequence = sequence
        self.bytes = bytes
    }

    public var path: String {
        FileNames.segmentPath(epoch: epoch.number, shard: shard, sequence: sequence)
    }

    /// The encoded header. It is written and synced before the segment is used.
    public var header: [UInt8] {
        var builder = ByteBuilder()
        builder.put(Segment.magic)
        builder.put(Segment.version)
        builder.put(UInt32(Segment.headerBytes))
        builder.put(epoch.node.high)
        builder.put(epoch.node.low)
        builder.put(epoch.number)
        builder.put(epoch.salt)
        builder.put(UInt16(shard))
        builder.put(UInt16(epoch.shards))
        builder.put(sequence)
        builder.put(bytes)
        builder.appendChecksum()
        return builder.bytes
    }

    /// Parses a header without knowing which segment to expect; nil if it is damaged or of an
    /// unknown version.
    init?(reading header: [UInt8]) {
        var parser = ByteParser(header)
        guard parser.readMagic(Segment.magic), parser.read(UInt32.self) != nil,
            parser.read(UInt32.self) != nil, let high = parser.read(UInt64.self),
            let low = parser.read(UInt64.self), let number = parser.read(UInt64.self),
            let salt = parser.read(UInt64.self), let shard = parser.read(UInt16.self),
            let shards = parser.read(UInt16.self), let sequence = parser.read(UInt32.self),
            let bytes = parser.read(UInt32.self), shards > 0, shards <= Slot.shardsMax,
            shard < shards
        else { return nil }
        let epoch = Epoch(
            node: NodeID(high: high, low: low), number: number, salt: salt, shards: Int(shards))
        self.init(epoch, shard: Int(shard), sequence: sequence, bytes: bytes)
        guard header == self.header else { return nil }
    }

    /// The seed of every frame checksum in this segment. So frames from another segment, from an
    /// earlier file, or inside a stored value never pass the check.
    var key: UInt32 { checksum(of: header, count: Segment.headerBytes) }

    enum HeaderVerdict: Equatable { case good, otherVersion(UInt32), bad }

    /// Checks that `header` belongs to this segment. The file size is stored only there, so it is
    /// adopted even from a damaged header. The frames that follow can then still be recognised.
    mutating func validateHeader(_ header: [UInt8]) -> HeaderVerdict {
        guard header.count == Segment.headerBytes else { return .bad }
        var end = ByteParser(Array(header[56...]))
        bytes = end.read(UInt32.self) ?? 0
        if header == self.header { return .good }
        var parser = ByteParser(header)
        guard parser.readMagic(Segment.magic), let version = parser.read(UInt32.self),
            version > 0, version != Segment.version
        else { return .bad }
        return .otherVersion(version)
    }
}

/// The header of a frame, which holds the records that one turn of a shard commits.
///
/// ```
///  0  u32  bytes of the frame, this head included; the highest bit is set in the last frame of a
///          segment that another follows
///  4  u32  CRC-32C of what follows the head, begun with the segment's key
///  8  u64  position of the first change in it
/// 16  u32  how far before that the synced watermark lay when this was written
/// 20  u32  CRC-32C of bytes 0..<20, begun with the segment's key
/// ```
///
/// A frame without records says only how far the journal was synced. The next begins at the next
/// multiple of eight. The head has a checksum of its own, so that its watermark can be trusted even
/// where its records were torn.
struct Frame {
    var bytes: Int
    /// The journal continues in the next segment, which was durable before this frame was written.
    var isLast: Bool
    var sum: UInt32
    var first: CommitPosition
    /// The position that was already synced when this frame was written; nil if it is not recorded.
    var watermark: CommitPosition?

    static let headBytes = 24
    /// Larger than any frame: it fits the largest value inside a transaction, with a wide margin.
    static let bytesMax = 1 << 31
    private static let unknown = UInt32.max
    private static let lastBit: UInt32 = 1 << 31

    @inline(__always)
    static func write(
        _ bytes: Int, first: CommitPosition, watermark: CommitPosition, isLast: Bool, key: UInt32,
        at base: UnsafeMutableRawPointer
    ) {
        let distance = first &- 1 &- watermark
        unsafe base.put(UInt32(truncatingIfNeeded: bytes) | (isLast ? lastBit : 0), at: 0)
        unsafe base.put(checksum(key, start: base + headBytes, count: bytes - headBytes), at: 4)
        unsafe base.put(first, at: 8)
        unsafe base.put(
            distance < UInt64(unknown) ? UInt32(truncatingIfNeeded: distance) : unknown, at: 16)
        unsafe base.put(checksum(key, start: base, count: 20), at: 20)
    }

    /// Parses the frame header in the first `headBytes` of `head`; nil if it is invalid.
    @inline(__always)
    static func decode(_ head: RawSpan, key: UInt32) -> Frame? {
        let opening = head.integer(at: 0, as: UInt32.self)
        let bytes = Int(opening & ~lastBit)
        guard bytes >= headBytes,
            checksum(key, head.slice(at: 0, count: 20)) == head.integer(at: 20, as: UInt32.self)
        else { return nil }
        let first = head.integer(at: 8, as: UInt64.self)
        let distance = head.integer(at: 16, as: UInt32.self)
        let isKnown = distance != unknown && UInt64(distance) < first
        return Frame(
            bytes: bytes, isLast: opening & lastBit != 0, sum: head.integer(at: 4, as: UInt32.self),
            first: first,
            watermark: isKnown ? first - 1 - UInt64(distance) : nil)
    }
}
