import CBytes
import Safety

/// Maps a key to one of 16,384 slots, one of 128 placement groups, and one shard of a node.
///
/// The slot of a key in the shared table `default` is what every Redis Cluster client computes
/// (CRC16-XMODEM of the key or of its `{hash tag}`). Other tables and users' spaces add an offset
/// of their own, so that equal keys of many tables don't meet on one core.
public enum Slot {
    public static let count = 16_384
    public static let groups = 128
    public static let slotsPerGroup = count / groups
    /// A group lives on one shard, so more shards than groups would idle.
    public static let shardsMax = groups

    public static func forKey(_ key: RawSpan, offset: UInt16 = 0) -> UInt16 {
        (crc16(hashTag(key)) &+ offset) & 16_383
    }

    @inlinable @inline(__always)
    public static func group(of slot: UInt16) -> Int { Int(slot) / slotsPerGroup }

    @inlinable @inline(__always)
    public static func shard(ofGroup group: Int, shards: Int) -> Int { group % shards }

    /// The part of a key that decides its slot: the text between the first `{` and the next `}`,
    /// when that is not empty; else all of it.
    @inline(__always) @_lifetime(copy key)
    static func hashTag(_ key: RawSpan) -> RawSpan {
        guard let base = unsafe key.unsafeBuffer.baseAddress,
            unsafe nt_has_brace(base.assumingMemoryBound(to: UInt8.self), key.count)
        else { return key }
        return textInBraces(key)
    }

    @inline(never) @_lifetime(copy key)
    private static func textInBraces(_ key: RawSpan) -> RawSpan {
        guard let open = key.firstIndex(of: UInt8(ascii: "{")),
            let end = key.firstIndex(of: UInt8(ascii: "}"), from: open + 1), end > open + 1
        else { return key }
        return key.extracting(open + 1..<end)
    }

    public static func crc16(_ bytes: RawSpan) -> UInt16 {
        guard let base = unsafe bytes.unsafeBuffer.baseAddress else { return 0 }
        return unsafe nt_crc16(base.assumingMemoryBound(to: UInt8.self), bytes.count)
    }

    /// A table's slot offset. It depends only on the space and the name, so every node and release
    /// computes the same value. It is 0 for the table `default` of the shared space.
    public static func offset(_ space: Space, table name: RawSpan) -> UInt16 {
        if space == .shared, name.equals("default") { return 0 }
        var hash: UInt64 = 0xCBF2_9CE4_8422_2325
        for shift in stride(from: 0, to: 64, by: 8) {
            hash = (hash ^ space.rawValue >> UInt64(shift) & 0xFF) &* 0x100_0000_01B3
        }
        for index in 0..<name.count {
            hash = (hash ^ UInt64(name[index])) &* 0x100_0000_01B3
        }
        hash ^= hash >> 32
        hash = hash &* 0xD6E8_FEB8_6659_FD93
        return UInt16(truncatingIfNeeded: hash >> 40) & 16_383
    }
}

/// A namespace of tables: the shared one, or a user's own.
public struct Space: RawRepresentable, Hashable, Sendable, BitwiseCopyable {
    /// 0 is the shared space; a user's space has the user's number, which never changes.
    public var rawValue: UInt64

    @inlinable public init(rawValue: UInt64) { self.rawValue = rawValue }

    @inlinable public static var shared: Space { Space(rawValue: 0) }
}
