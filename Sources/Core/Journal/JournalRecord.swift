public import Keyspace
import Safety

/// An owner's permanent id: the 16 bytes of the user's id. Zero means no owner.
public struct OwnerID: Hashable, Sendable, BitwiseCopyable {
    public var high: UInt64
    public var low: UInt64

    public init(high: UInt64, low: UInt64) {
        self.high = high
        self.low = low
    }

    public static let anonymous = OwnerID(high: 0, low: 0)
    /// The node itself. A user's id is random and never this small.
    public static let system = OwnerID(high: 0, low: 1)
}

/// One change as stored in a journal or a snapshot. It uses names where the keyspace uses numbers, so
/// it means the same to another run or another node.
///
/// The caller owns the bytes. When reading, they are valid until the next record is read.
///
/// ```
///  0  u32  bytes of the record
///  4  u8   kind
///  5  u8   value kind
///  6  u16  which of the optional parts there are
///  8  u64  stamp
/// 16  u48  version
/// 22  u16  slot
/// 24  u16  key length
/// 26  u8   table name length; 0 is `default`
/// 27  u8   zero
///     16   owner
///     u64  space
///     u64  creation stamp, when it isn't the stamp
///     i64  expiry, milliseconds since 1970
///     u64  term, u64 index of a group's replicated log
///     u16  length of the content type
///     u64  the transaction it is part of
///     u64  the list's stamp before, u32 offset, u32 bytes removed, i32 elements more
///     table name, content type, key, value
/// ```
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe
public struct JournalRecord {
    public enum Kind: UInt8, Sendable {
        /// The record's new state.
        case updated = 1
        /// The record was deleted. The key's version continues from this record.
        case deleted = 2
        /// The record was evicted and leaves no tombstone.
        case evicted = 3
        /// An annotation that changes no data. It takes no position.
        case note = 4
        /// A group's log is cut back to `index`: entries after it are discarded. Reserved.
        case cut = 5
        // Kinds 6 and 8 are transaction heads and ends, which have their own formats.
        /// A part of the value was replaced, or members of it were changed.
        case spliced = 7
    }

    public var kind = Kind.updated
    public var valueKind = ValueKind.json
    public var slot: UInt16 = 0
    public var stamp = Stamp(rawValue: 0)
    public var created = Stamp(rawValue: 0)
    public var version: UInt64 = 0
    /// 0 is never.
    public var expiresAt: Int64 = 0
    public var owner = OwnerID.anonymous
    public var space = Space.shared
    /// The term and index in a replicated group's log; 0 is none.
    public var term: UInt64 = 0
    public var index: UInt64 = 0
    /// The record applies only if this transaction committed; 0 is none.
    public var transaction: UInt64 = 0
    /// For a splice: the stamp of the list that it applies to, and the splice's parameters. `value`
    /// holds the inserted elements.
    public var base = Stamp(rawValue: 0)
    public var spliceOffset: UInt32 = 0
    public var spliceRemoved: UInt32 = 0
    public var spliceCountChange: Int32 = 0
    /// Not stored in the journal. Set if the snapshot's scan ended after this change. The value that
    /// the change applies to may then have been gone before the scan reached it.
    public var isOvertaken = false
    public var table: UnsafeRawBufferPointer
    /// Empty unless `valueKind` is `.bytes`.
    public var contentType: UnsafeRawBufferPointer
    public var key: UnsafeRawBufferPointer
    public var value: UnsafeRawBufferPointer

    public init() {
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        unsafe table = none
        unsafe contentType = none
        unsafe key = none
        unsafe value = none
    }

    /// Converts a keyspace change, replacing its numbers with names. Expiries are not journaled:
    /// they follow from the record.
    @inlinable
    public init(
        _ change: Change, slot: UInt16, owner: OwnerID, space: Space,
        table: UnsafeRawBufferPointer,
        contentType: UnsafeRawBufferPointer = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    ) {
        let record = unsafe change.record
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let isUpdate = change.kind == .updated
        kind =
            switch change.kind {
            case .updated: .updated
            case .evicted: .evicted
            case .deleted, .expired: .deleted
            }
        valueKind = unsafe isUpdate ? record.kind : .json
        self.slot = slot
        stamp = change.stamp
        created = unsafe isUpdate ? record.created : change.stamp
        version = change.version
        expiresAt = unsafe isUpdate ? record.expiresAt : 0
        self.owner = owner
        self.space = space
        unsafe self.table = table
        unsafe self.contentType = isUpdate && record.kind == .bytes ? contentType : none
        unsafe key = record.key
        unsafe value = isUpdate ? record.usedValue : none
    }

    /// Stores the splice instead of the resulting value.
    @unsafe @inlinable
    public mutating func replaceValue(with spliced: SplicedChange) {
        kind = .spliced
        base = spliced.base
        spliceOffset = UInt32(truncatingIfNeeded: spliced.splice.offset)
        spliceRemoved = UInt32(truncatingIfNeeded: spliced.splice.removed)
        spliceCountChange = Int32(truncatingIfNeeded: spliced.splice.countChange)
        unsafe value = spliced.splice.inserted
    }

    /// The splice of a `.spliced` record.
    public var splice: ListSplice {
        unsafe ListSplice(
            offset: Int(spliceOffset), removed: Int(spliceRemoved), inserted: value,
            countChange: Int(spliceCountChange))
    }

    /// Converts a record from a snapshot's scan, replacing its numbers with names.
    @inlinable
    public init(
        walked record: Record, slot: UInt16, owner: OwnerID, space: Space,
        table: UnsafeRawBufferPointer,
        contentType: UnsafeRawBufferPointer = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    ) {
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        kind = unsafe record.isTombstone ? .deleted : .updated
        valueKind = unsafe record.kind
        self.slot = slot
        stamp = unsafe record.stamp
        created = unsafe record.created
        version = unsafe record.version
        expiresAt = unsafe record.expiresAt
        self.owner = owner
        self.space = space
        unsafe self.table = table
        unsafe self.contentType = record.kind == .bytes ? contentType : none
        unsafe key = record.key
        unsafe value = record.usedValue
    }

    /// Whether the record has expired. Like the keyspace, the loader then turns it into a tombstone
    /// with the same stamp and the next version.
    @inlinable
    public func isExpired(at now: Int64) -> Bool {
        (kind == .updated || kind == .spliced) && expiresAt != 0 && expiresAt <= now
    }
}

// MARK: Journal encoding

extension JournalRecord {
    enum Part {
        static let owner: UInt16 = 1
        static let space: UInt16 = 2
        static let created: UInt16 = 4
        static let expires: UInt16 = 8
        static let replicated: UInt16 = 16
        static let contentType: UInt16 = 32
        static let transaction: UInt16 = 64
        static let splice: UInt16 = 128
        static let all: UInt16 = 255
    }

    private static let spliceBytes = 20

    static let fixedBytes = 28
    static let versionMax: UInt64 = 1 << 48 - 1
    /// A record's maximum size beyond its key, its value and its content type.
    public static var overheadBytesMax: Int {
        fixedBytes + 16 + 8 + 8 + 8 + 16 + 2 + 8 + spliceBytes + Tables.nameBytesMax
    }

    /// Whether the record changes the keyspace. Only such records take a journal position.
    @inline(__always) public var takesPosition: Bool {
        kind.rawValue <= Kind.evicted.rawValue || kind == .spliced
    }

    @unsafe @inline(__always)
    private var hasDefaultTable: Bool {
        // Compare with "default" using two overlapping four-byte loads.
        guard unsafe table.count == 7, let start = unsafe table.baseAddress else { return false }
        let opening = unsafe start.loadUnaligned(as: UInt32.self)
        let ending = unsafe start.loadUnaligned(fromByteOffset: 3, as: UInt32.self)
        return opening == 0x6166_6564 && ending == 0x746C_7561
    }

    /// The record's size in a journal.
    @unsafe @inline(__always)
    public var encodedBytes: Int {
        var bytes = JournalRecord.fixedBytes
        if owner != .anonymous { bytes &+= 16 }
        if space != .shared { bytes &+= 8 }
        if created != stamp { bytes &+= 8 }
        if expiresAt != 0 { bytes &+= 8 }
        if term != 0 || index != 0 { bytes &+= 16 }
        let type = unsafe contentType.count
        if type > 0 { bytes &+= 2 &+ type }
        if transaction != 0 { bytes &+= 8 }
        if kind == .spliced { bytes &+= JournalRecord.spliceBytes }
        if unsafe !hasDefaultTable { bytes &+= unsafe table.count }
        return unsafe bytes &+ key.count &+ value.count
    }

    /// Writes the record; `bytes` is its `encodedBytes`.
    @inline(always)
    func encode(_ bytes: Int, at base: UnsafeMutableRawPointer) {
        var parts: UInt16 = 0
        var offset = JournalRecord.fixedBytes
        if owner != .anonymous {
            parts |= Part.owner
            unsafe base.put(owner.high, at: offset)
            unsafe base.put(owner.low, at: offset + 8)
            offset &+= 16
        }
        if space != .shared {
            parts |= Part.space
            unsafe base.put(space.rawValue, at: offset)
            offset &+= 8
        }
        if created != stamp {
            parts |= Part.created
            unsafe base.put(created.rawValue, at: offset)
            offset &+= 8
        }
        if expiresAt != 0 {
            parts |= Part.expires
            unsafe base.put(expiresAt, at: offset)
            offset &+= 8
        }
        if term != 0 || index != 0 {
            parts |= Part.replicated
            unsafe base.put(term, at: offset)
            unsafe base.put(index, at: offset + 8)
            offset &+= 16
        }
        let typeCount = unsafe contentType.count
        if typeCount > 0 {
            parts |= Part.contentType
            unsafe base.put(UInt16(truncatingIfNeeded: typeCount), at: offset)
            offset &+= 2
        }
        if transaction != 0 {
            parts |= Part.transaction
            unsafe base.put(transaction, at: offset)
            offset &+= 8
        }
        if kind == .spliced {
            parts |= Part.splice
            unsafe base.put(self.base.rawValue, at: offset)
            unsafe base.put(spliceOffset, at: offset + 8)
            unsafe base.put(spliceRemoved, at: offset + 12)
            unsafe base.put(spliceCountChange, at: offset + 16)
            offset &+= JournalRecord.spliceBytes
        }
        var tableCount = 0
        if unsafe !hasDefaultTable {
            tableCount = unsafe table.count
            unsafe base.put(table, at: offset)
            offset &+= tableCount
        }
        if typeCount > 0 {
            unsafe base.put(contentType, at: offset)
            offset &+= typeCount
        }
        unsafe base.put(key, at: offset)
        unsafe base.put(value, at: offset + key.count)
        unsafe base.put(UInt32(truncatingIfNeeded: bytes), at: 0)
        unsafe base.put(kind.rawValue, at: 4)
        unsafe base.put(valueKind.rawValue, at: 5)
        unsafe base.put(parts, at: 6)
        unsafe base.put(stamp.rawValue, at: 8)
        unsafe base.put(
            version & JournalRecord.versionMax | UInt64(slot) << 48, at: 16)
        unsafe base.put(
            UInt32(truncatingIfNeeded: key.count) | UInt32(truncatingIfNeeded: tableCount) << 16,
            at: 24)
    }

    /// Decodes a record that fills `bytes` exactly; nil if the bytes are invalid.
    @inline(__always)
    static func decode(_ bytes: RawSpan) -> JournalRecord? {
        guard bytes.count >= fixedBytes,
            Int(bytes.integer(at: 0, as: UInt32.self)) == bytes.count,
            let kind = Kind(rawValue: bytes[4]),
            let valueKind = ValueKind(rawValue: bytes[5])
        else { return nil }
        let parts = bytes.integer(at: 6, as: UInt16.self)
        guard parts & ~Part.all == 0, bytes[27] == 0 else { return nil }
        var record = JournalRecord()
        record.kind = kind
        record.valueKind = valueKind
        record.stamp = Stamp(rawValue: bytes.integer(at: 8, as: UInt64.self))
        let versionAndSlot = bytes.integer(at: 16, as: UInt64.self)
        record.version = versionAndSlot & versionMax
        record.slot = UInt16(versionAndSlot >> 48)
        let keyCount = Int(bytes.integer(at: 24, as: UInt16.self))
        let tableCount = Int(bytes[26])
        var offset = fixedBytes
        // All fields except the content type's text have known sizes, so one bounds check covers
        // them.
        let need =
            Int(parts & Part.owner) << 4 + Int(parts & Part.space) << 2
            + Int(parts & Part.created) << 1 + Int(parts & Part.expires)
            + Int(parts & Part.replicated) + Int(parts & Part.contentType) >> 4
        let later = Int(parts & Part.transaction) >> 3 + Int(parts >> 7) * spliceBytes
        guard offset + need + later + tableCount + keyCount <= bytes.count,
            record.slot < Slot.count, tableCount <= Tables.nameBytesMax, keyCount <= Key.bytesMax,
            (kind == .spliced) == (parts & Part.splice != 0)
        else { return nil }
        if parts & Part.owner != 0 {
            record.owner = OwnerID(
                high: bytes.integer(at: offset, as: UInt64.self),
                low: bytes.integer(at: offset + 8, as: UInt64.self))
            offset += 16
        }
        if parts & Part.space != 0 {
            record.space = Space(rawValue: bytes.integer(at: offset, as: UInt64.self))
            offset += 8
        }
        record.created = record.stamp
        if parts & Part.created != 0 {
            record.created = Stamp(rawValue: bytes.integer(at: offset, as: UInt64.self))
            offset += 8
        }
        if parts & Part.expires != 0 {
            record.expiresAt = bytes.integer(at: offset, as: Int64.self)
            offset += 8
        }
        if parts & Part.replicated != 0 {
            record.term = bytes.integer(at: offset, as: UInt64.self)
            record.index = bytes.integer(at: offset + 8, as: UInt64.self)
            offset += 16
        }
        var typeCount = 0
        if parts & Part.contentType != 0 {
            typeCount = Int(bytes.integer(at: offset, as: UInt16.self))
            offset += 2
        }
        if parts & Part.transaction != 0 {
            record.transaction = bytes.integer(at: offset, as: UInt64.self)
            offset += 8
        }
        if parts & Part.splice != 0 {
            record.base = Stamp(rawValue: bytes.integer(at: offset, as: UInt64.self))
            record.spliceOffset = bytes.integer(at: offset + 8, as: UInt32.self)
            record.spliceRemoved = bytes.integer(at: offset + 12, as: UInt32.self)
            record.spliceCountChange = bytes.integer(at: offset + 16, as: Int32.self)
            offset += spliceBytes
        }
        guard offset + tableCount + typeCount + keyCount <= bytes.count else { return nil }
        unsafe record.table =
            tableCount == 0 ? defaultTable : bytes.slice(at: offset, count: tableCount).unsafeBuffer
        offset += tableCount
        unsafe record.contentType = bytes.slice(at: offset, count: typeCount).unsafeBuffer
        offset += typeCount
        unsafe record.key = bytes.slice(at: offset, count: keyCount).unsafeBuffer
        offset += keyCount
        unsafe record.value = bytes.slice(at: offset, count: bytes.count - offset).unsafeBuffer
        return record
    }

    /// The default table's name, which the encoding omits.
    @inline(__always)
    static var defaultTable: UnsafeRawBufferPointer {
        let name: StaticString = "default"
        return unsafe UnsafeRawBufferPointer(start: name.utf8Start, count: name.utf8CodeUnitCount)
    }
}
