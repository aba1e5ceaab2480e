import CBytes
import Glibc

/// The type of a value. The first three are stored in two bits of the record. The others are
/// collections and logs, which store their kind in the value's first byte.
public enum ValueKind: UInt8, Sendable {
    /// JSON text as it was sent.
    case json = 0
    /// Bytes with an interned content type.
    case bytes = 1
    /// A list, encoded as `ListEncoding` describes.
    case list = 2
    /// A hash, a set and a sorted set, which `Members` reads.
    case hash = 3
    case set = 4
    case sortedSet = 5
    /// The head of a log, which `Log` reads.
    case log = 6

    /// Whether it is text or bytes: what Redis calls a string.
    @inlinable public var isString: Bool { rawValue < ValueKind.list.rawValue }

    /// Whether the value is a hash, a set or a sorted set.
    @inlinable public var hasMembers: Bool { rawValue &- ValueKind.hash.rawValue < 3 }
}

/// Identifies a record of a shard by its offset in the arena, in units of eight bytes. Zero means
/// no record.
typealias Ref = UInt32

/// An in-place view of one record in its shard's arena: a single pointer.
///
/// It is valid until the next call that changes the keyspace (a write, `runUpkeep`, a removal): that
/// call may move records. A caller that needs the bytes longer copies them; replies do, so the
/// arena never has to pin anything.
///
/// ```
///  0  value length     u32
///  4  key length       11 bits, flags 5 bits
///  6  value kind       2 bits, upper 6 bits of the version
///  7  recency          u8, see `Keyspace.evictOne`
///  8  stamp            u64
/// 16  version          lower 32 bits
/// 20  owner            28 bits
///     table            20 bits
/// 26  content type     u16, only of bytes
///     expiry           i64 ms, u32 next, u32 previous in the wheel: only with an expiry
///     creation stamp   u64, only when it differs from the stamp
///     key, value
/// ```
///
/// Every record has 26 bytes of header; optional fields take space only where they are used.
/// Nothing is aligned, so all access is by unaligned loads, which cost the same on the machines we
/// serve.
@unsafe public struct Record: Equatable {
    @usableFromInline let base: UnsafeMutableRawPointer

    @inlinable @inline(__always)
    init(at base: UnsafeMutableRawPointer) {
        unsafe self.base = base
    }

    /// The value's bytes, as they were written.
    @inlinable public var value: UnsafeRawBufferPointer {
        @inline(__always) get {
            unsafe UnsafeRawBufferPointer(
                start: base + (keyOffset &+ keyCount), count: valueCount)
        }
    }

    /// The key's bytes.
    @inlinable public var key: UnsafeRawBufferPointer {
        @inline(__always) get {
            unsafe UnsafeRawBufferPointer(start: base + keyOffset, count: keyCount)
        }
    }

    @inlinable public var valueCount: Int { unsafe Int(read(at: 0, as: UInt32.self)) }
    @inlinable public var keyCount: Int { unsafe Int(read(at: 4, as: UInt16.self) & 0x7FF) }

    /// The order of this write among all writes anywhere.
    @inlinable public var stamp: Stamp { unsafe Stamp(rawValue: read(at: 8, as: UInt64.self)) }

    /// A number that differs after every change of the value. The stamp alone is not enough,
    /// because a field's expiry does not change it.
    @inlinable public var revision: UInt64 {
        unsafe stamp.rawValue &+ (kind == .hash ? version &* 0x9E37_79B9 : 0)
    }

    /// When the record was written, in milliseconds since 1970, by the hybrid logical clock.
    @inlinable public var timestamp: Int64 { unsafe stamp.milliseconds }

    /// 1, 2, 3… for each key. Stays at its maximum (2^38 - 1) should it ever get there.
    @inlinable public var version: UInt64 {
        unsafe UInt64(read(at: 16, as: UInt32.self)) | UInt64(read(at: 6, as: UInt8.self) >> 2)
            << 32
    }

    /// The interned number of the owner's name.
    @inlinable public var owner: Principal {
        unsafe Principal(rawValue: read(at: 20, as: UInt32.self) & 0xFFF_FFFF)
    }

    @inlinable public var table: TableNumber { unsafe read(at: 22, as: UInt32.self) >> 12 }

    @inlinable public var kind: ValueKind {
        @inline(__always) get {
            let kind = unsafe read(at: 6, as: UInt8.self) & 3
            return unsafe ValueKind(rawValue: kind < Record.membersKind ? kind : membersKind)
                ?? .json
        }
    }

    /// The collection's kind: hash, set or sorted set.
    @inlinable var membersKind: UInt8 { unsafe read(at: keyOffset + keyCount, as: UInt8.self) & 15 }

    /// The interned content type of bytes; 0 for the other kinds.
    @inlinable public var contentType: UInt16 {
        unsafe read(at: 6, as: UInt8.self) & 3 == ValueKind.bytes.rawValue
            ? read(at: Record.fixedBytes, as: UInt16.self) : 0
    }

    /// When the record stops being visible, in milliseconds since 1970; 0 is never. A long value
    /// may have the field even without an expiry.
    @inlinable public var expiresAt: Int64 {
        unsafe hasFlag(Flag.expires) ? read(at: expiryOffset, as: Int64.self) : 0
    }

    /// The stamp of the write that created the key. Ownership dates from that write.
    @inlinable public var created: Stamp {
        @inline(__always) get {
            guard unsafe hasFlag(Flag.created) else { return unsafe stamp }
            return unsafe Stamp(
                rawValue: read(at: expiryOffset + (hasFlag(Flag.expires) ? 16 : 0), as: UInt64.self)
            )
        }
    }

    /// Whether the record marks a deleted key. It has no value, but keeps the key's version.
    @inlinable public var isTombstone: Bool { unsafe hasFlag(Flag.tombstone) }

    /// For the tombstone of a record that has expired: when that was. The tombstone has the record's
    /// stamp, so this time is stored in place of the creation stamp.
    public var expiry: Stamp? { unsafe isTombstone && created > stamp ? created : nil }

    /// The `expiryStamp` of a record with this stamp and `expiresAt`.
    public static func expiryStamp(of stamp: Stamp, atMs expiresAt: Int64) -> Stamp {
        Stamp(milliseconds: max(expiresAt, stamp.milliseconds + 1), counter: 0, origin: 0)
    }

    // MARK: Layout

    @usableFromInline enum Flag {
        @usableFromInline static let dead: UInt16 = 1 << 11
        @usableFromInline static let tombstone: UInt16 = 1 << 12
        @usableFromInline static let expires: UInt16 = 1 << 13
        @usableFromInline static let created: UInt16 = 1 << 14
    }

    @safe @usableFromInline static let fixedBytes = 26
    /// The fourth kind: a collection of members. With the tombstone flag it marks a filler instead:
    /// the space left over where a record shrank.
    @usableFromInline static let membersKind: UInt8 = 3
    /// From this size on, a record's header always has fields for an expiry and a creation stamp.
    /// So a new expiry neither rewrites the value nor journals it.
    @safe public static let fullHeaderThreshold = 2048
    /// 38 bits hold the version.
    @safe public static let versionMax: UInt64 = 1 << 38 - 1

    @inlinable @inline(__always)
    func read<T: BitwiseCopyable>(at offset: Int, as type: T.Type) -> T {
        unsafe base.loadUnaligned(fromByteOffset: offset, as: type)
    }

    @inlinable @inline(__always)
    func hasFlag(_ flag: UInt16) -> Bool { unsafe read(at: 4, as: UInt16.self) & flag != 0 }

    @inlinable @inline(__always)
    var expiryOffset: Int {
        unsafe Record.fixedBytes
            + (read(at: 6, as: UInt8.self) & 3 == ValueKind.bytes.rawValue ? 2 : 0)
    }

    @inlinable @inline(__always)
    var keyOffset: Int {
        let flags = unsafe read(at: 4, as: UInt16.self)
        let expiry = Int(flags >> 13 & 1) << 4
        let created = Int(flags >> 14 & 1) << 3
        return unsafe expiryOffset + expiry + created
    }

    @inlinable
    public static func == (one: Record, other: Record) -> Bool {
        unsafe one.base == other.base
    }
}

extension Record {
    /// A record's metadata: everything except its key and value.
    struct Head {
        var kind = ValueKind.json
        var contentType: UInt16 = 0
        var stamp = Stamp(rawValue: 0)
        var created = Stamp(rawValue: 0)
        var version: UInt64 = 0
        var owner = Principal.anonymous
        var table: TableNumber = 0
        var expiresAt: Int64 = 0
        var isTombstone = false

        /// The block's size in the arena for a key and a value of these lengths.
        @inline(__always)
        func blockBytes(keyBytes keyCount: Int, valueBytes valueCount: Int) -> Int {
            let hasFullHeader = hasFullHeader(valueBytes: valueCount)
            return unsafe Record.alignedSize(
                Record.fixedBytes + (kind == .bytes ? 2 : 0)
                    + (expiresAt != 0 || hasFullHeader ? 16 : 0)
                    + (created != stamp || hasFullHeader ? 8 : 0) + keyCount + valueCount)
        }

        @inline(__always)
        func hasFullHeader(valueBytes valueCount: Int) -> Bool {
            valueCount >= Record.fullHeaderThreshold
        }
    }

    @inline(__always)
    static func alignedSize(_ bytes: Int) -> Int { (bytes + 7) & ~7 }

    var head: Head {
        unsafe Head(
            kind: kind, contentType: contentType, stamp: stamp, created: created,
            version: version, owner: owner, table: table, expiresAt: expiresAt,
            isTombstone: isTombstone)
    }

    /// The distance in bytes to the next block of the segment, for records and fillers alike.
    @inline(__always)
    public var blockBytes: Int {
        if unsafe read(at: 6, as: UInt8.self) & 3 == Record.membersKind, unsafe isTombstone {
            return unsafe valueCount
        }
        return unsafe Record.alignedSize(keyOffset + keyCount + valueCount)
    }

    @inline(__always) var isDead: Bool { unsafe hasFlag(Flag.dead) }

    @inline(__always)
    func write<T: BitwiseCopyable>(at offset: Int, _ value: T) {
        unsafe base.storeBytes(of: value, toByteOffset: offset, as: T.self)
    }

    /// Writes a whole record here. The key and the value may lie in this very block: a record that
    /// shrinks, or only changes its expiry, is rewritten over itself. To write the value later,
    /// pass its length as `valueBytes`.
    @inline(always)
    func write(
        _ head: Head, recency: UInt8, key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer,
        valueBytes: Int? = nil
    ) {
        let hasFullHeader = head.hasFullHeader(valueBytes: valueBytes ?? value.count)
        let hasExpiry = head.expiresAt != 0 || hasFullHeader
        let hasCreated = head.created != head.stamp || hasFullHeader
        var flags = UInt16(truncatingIfNeeded: key.count)
        if head.isTombstone { flags |= Flag.tombstone }
        if hasExpiry { flags |= Flag.expires }
        if hasCreated { flags |= Flag.created }
        let expiryAt = Record.fixedBytes + (head.kind == .bytes ? 2 : 0)
        let createdAt = expiryAt + (hasExpiry ? 16 : 0)
        let keyAt = createdAt + (hasCreated ? 8 : 0)
        let valueAt = keyAt &+ key.count

        // Order the moves of key and value so that neither overwrites the other.
        if let start = key.baseAddress, let from = value.baseAddress {
            if unsafe UnsafeRawPointer(base) + keyAt > start {
                unsafe memmove(base + valueAt, from, value.count)
                unsafe nt_move(base + keyAt, start, key.count)
            } else {
                unsafe nt_move(base + keyAt, start, key.count)
                unsafe memmove(base + valueAt, from, value.count)
            }
        } else if let start = key.baseAddress {
            unsafe nt_move(base + keyAt, start, key.count)
        }
        unsafe write(at: 0, UInt32(truncatingIfNeeded: value.count))
        unsafe write(at: 4, flags)
        let kind = unsafe min(head.kind.rawValue, Record.membersKind)
        unsafe write(at: 6, kind | UInt8(truncatingIfNeeded: head.version >> 32) << 2)
        unsafe write(at: 7, recency)
        unsafe write(at: 8, head.stamp.rawValue)
        unsafe write(at: 16, UInt32(truncatingIfNeeded: head.version))
        unsafe write(at: 20, head.owner.rawValue & 0xFFF_FFFF | head.table << 28)
        unsafe write(at: 24, UInt16(truncatingIfNeeded: head.table >> 4))
        if head.kind == .bytes { unsafe write(at: Record.fixedBytes, head.contentType) }
        if hasExpiry {
            unsafe write(at: expiryAt, head.expiresAt)
            unsafe write(at: expiryAt + 8, UInt64(0))
        }
        if hasCreated { unsafe write(at: createdAt, head.created.rawValue) }
    }

    /// Reserves space for a value in a record that was written without one.
    func reserveValue(bytes valueBytes: Int) -> UnsafeMutableRawPointer {
        unsafe write(at: 0, UInt32(truncatingIfNeeded: valueBytes))
        return unsafe UnsafeMutableRawPointer(
            mutating: value.baseAddress.unsafelyUnwrapped)
    }

    /// Gives a record that was changed in place another stamp and version. The record must already
    /// store a creation stamp; otherwise the new stamp would count as its creation.
    func update(stamp: Stamp, version: UInt64, recency: UInt8) {
        unsafe write(
            at: 6, read(at: 6, as: UInt8.self) & 3 | UInt8(truncatingIfNeeded: version >> 32) << 2)
        unsafe write(at: 7, recency)
        unsafe write(at: 8, stamp.rawValue)
        unsafe write(at: 16, UInt32(truncatingIfNeeded: version))
    }

    /// Whether the header has fields for both an expiry and a creation stamp.
    var hasExpiryFields: Bool { unsafe hasFlag(Flag.expires) && hasFlag(Flag.created) }

    /// Changes the expiry. The record must have an expiry field and must not be linked into the
    /// wheel.
    func setExpiry(_ time: Int64) { unsafe write(at: expiryOffset, time) }

    /// The used part of the value. The rest is spare capacity that need not be persisted.
    @inlinable public var usedValue: UnsafeRawBufferPointer {
        @inline(__always) get {
            let value = unsafe value
            guard unsafe read(at: 6, as: UInt8.self) & 3 == Record.membersKind else {
                return unsafe value
            }
            return unsafe UnsafeRawBufferPointer(rebasing: value[..<membersBytes])
        }
    }

    @usableFromInline var membersBytes: Int {
        unsafe membersKind == ValueKind.log.rawValue
            ? Log(self).usedBytes : Members.usedBytes(of: value.bytes)
    }

    /// Marks this block as unused space.
    func writeFiller(_ bytes: Int) {
        unsafe write(at: 0, UInt32(truncatingIfNeeded: bytes))
        unsafe write(at: 4, Flag.dead | Flag.tombstone)
        unsafe write(at: 6, Record.membersKind)
        unsafe write(at: 7, UInt8(0))
    }

    func markDead() { unsafe write(at: 4, read(at: 4, as: UInt16.self) | Flag.dead) }

    @inline(__always) var recency: UInt8 { unsafe read(at: 7, as: UInt8.self) }

    @inline(__always)
    func touch(_ recency: UInt8) {
        if unsafe self.recency != recency { unsafe write(at: 7, recency) }
    }

    // The wheel's links are stored after the expiry.
    var wheelNext: Ref {
        get { unsafe read(at: expiryOffset + 8, as: Ref.self) }
        nonmutating set { unsafe write(at: expiryOffset + 8, newValue) }
    }
    var wheelPrevious: Ref {
        get { unsafe read(at: expiryOffset + 12, as: Ref.self) }
        nonmutating set { unsafe write(at: expiryOffset + 12, newValue) }
    }

    /// Orders keys by their bytes; negative when this record's key comes before `other`.
    @inline(__always)
    func compareKey(with other: UnsafeRawBufferPointer) -> Int {
        let mine = unsafe key
        let shared = min(mine.count, other.count)
        if shared > 0, let left = mine.baseAddress, let right = other.baseAddress {
            let order = unsafe memcmp(left, right, shared)
            if order != 0 { return Int(order) }
        }
        return mine.count - other.count
    }

    @inline(__always)
    func matches(table: TableNumber, key other: UnsafeRawBufferPointer) -> Bool {
        guard unsafe self.table == table, unsafe keyCount == other.count,
            let start = other.baseAddress
        else { return false }
        return unsafe nt_same(base + keyOffset, start, other.count)
    }
}

/// Turns a `Ref` into the record it names.
@unsafe struct RecordSpace {
    let base: UnsafeMutableRawPointer

    init(_ base: UnsafeMutableRawPointer) {
        unsafe self.base = base
    }

    @inline(__always)
    subscript(_ ref: Ref) -> Record {
        unsafe Record(at: base + Int(ref) << 3)
    }
}
