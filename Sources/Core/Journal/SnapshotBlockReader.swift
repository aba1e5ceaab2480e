import CZstd
import Keyspace
import Safety

/// Reads blocks one at a time into reused buffers, with no allocation per record.
///
/// It is safe because it owns its zstd context, and gives zstd the true sizes of its buffers.
@safe
struct SnapshotBlockReader: ~Copyable {
    private let context: OpaquePointer
    private var packed = Scratch(SnapshotRows.bytesTarget)
    private var raw = Scratch(SnapshotRows.bytesTarget * 2)
    private var values = Scratch(64 << 10)
    private var decoder = BlockDecoder()

    init() {
        guard let made = unsafe ZSTD_createDCtx() else { fatalError("no memory for zstd") }
        unsafe context = made
    }

    deinit { unsafe _ = ZSTD_freeDCtx(context) }

    /// Returns a buffer for the block's compressed bytes.
    mutating func inputBuffer(bytes: Int) -> UnsafeMutableRawBufferPointer {
        packed.ensureCapacity(bytes)
        return unsafe UnsafeMutableRawBufferPointer(start: packed.base, count: bytes)
    }

    /// Passes the records of the block in `inputBuffer` to `body`. Returns false if the block is
    /// corrupt, possibly after passing some records.
    mutating func readRecords(
        _ entry: SnapshotFooter.Block, key: UInt32, withSlots: Bool = true,
        _ body: (borrowing JournalRecord) -> Void
    ) -> Bool {
        guard isIntact(entry, key: key) else { return false }
        let packedCount = Int(entry.bytes) - SnapshotBlock.headBytes
        let rawCount = Int(entry.rawBytes)
        raw.ensureCapacity(rawCount)
        let made = unsafe ZSTD_decompressDCtx(
            context, raw.base, rawCount, packed.base + SnapshotBlock.headBytes, packedCount)
        guard made == rawCount else { return false }
        return decoder.decode(
            raw, size: rawCount, count: Int(entry.records), withSlots: withSlots, values: &values,
            body)
    }

    /// Whether the block in `inputBuffer` has the head that `entry` describes, and a good checksum.
    private func isIntact(_ entry: SnapshotFooter.Block, key: UInt32) -> Bool {
        let count = Int(entry.bytes)
        guard count <= packed.capacity, count >= SnapshotBlock.headBytes else { return false }
        let block = packed.bytes(count)
        guard
            block.integer(at: 0, as: UInt32.self) == SnapshotBlock.magic,
            block.integer(at: 4, as: UInt32.self) == entry.bytes,
            block.integer(at: 8, as: UInt32.self) == entry.rawBytes,
            block.integer(at: 12, as: UInt32.self) == entry.records,
            block.integer(at: 16, as: UInt32.self) == UInt32(entry.shard)
        else { return false }
        let packedCount = count - SnapshotBlock.headBytes
        let sum = checksum(
            checksum(key, block.slice(at: 0, count: 20)),
            block.slice(at: SnapshotBlock.headBytes, count: packedCount))
        return sum == block.integer(at: 20, as: UInt32.self)
    }

    /// Releases the extra memory that a large value needed.
    mutating func shrinkBuffers() {
        packed.shrink(to: SnapshotRows.bytesTarget * 4)
        raw.shrink(to: SnapshotRows.bytesTarget * 4)
    }

}

/// Turns the columns of a block back into records.
struct BlockDecoder {
    private var names: [Name] = []
    private var types: [Name] = []
    private var owners: [OwnerID] = []
    private var words = WordDecoder()

    /// The location of a table name or a content type in the block.
    private struct Name {
        var space = Space.shared
        /// The table's offset, which is added to a key's hash slot.
        var offset: UInt16 = 0
        var text: Range<Int>
    }

    /// `values` takes the values, if they are coded as words.
    mutating func decode(
        _ raw: borrowing Scratch, size: Int, count: Int, withSlots: Bool,
        values: inout Scratch, _ body: (borrowing JournalRecord) -> Void
    ) -> Bool {
        let block = raw.bytes(size)
        guard size >= SnapshotBlock.prefixBytes, count > 0, let start = readNames(block)
        else { return false }
        let keyBytes = Int(block.integer(at: 8, as: UInt32.self))
        let typed = Int(block.integer(at: 12, as: UInt32.self))
        let created = Int(block.integer(at: 16, as: UInt32.self))
        let expires = Int(block.integer(at: 20, as: UInt32.self))
        let replicated = Int(block.integer(at: 24, as: UInt32.self))
        var columns = ColumnLayout(start, count, tables: names.count, owners: owners.count)
        columns.addOptionalColumns(
            types: typed, created: created, expires: expires, replicated: replicated)
        guard columns.keys + keyBytes <= size else { return false }
        let keysEnd = columns.keys + keyBytes
        var keyAt = columns.keys
        var valueAt = keysEnd
        var valuesEnd = size
        let isCoded = block.integer(at: 6, as: UInt16.self) == SnapshotBlock.Coding.words
        if isCoded {
            guard let bytes = decodeWords(block, from: keysEnd, columns, into: &values)
            else { return false }
            valueAt = 0
            valuesEnd = bytes
        }
        let decoded = values.bytes(isCoded ? valuesEnd : 0)
        let allValues = isCoded ? decoded : block
        var typeAt = 0
        var createdAt = 0
        var expiresAt = 0
        var replicatedAt = 0
        var record = JournalRecord()
        for row in 0..<count {
            let flags = block[columns.flags + row]
            guard flags & ~SnapshotBlock.Flag.all == 0 else { return false }
            record.kind = flags & SnapshotBlock.Flag.tombstone != 0 ? .deleted : .updated
            guard
                let table = readMetadata(
                    ofRow: row, count: count, in: block, columns: columns, into: &record)
            else { return false }
            let keyCount = Int(
                readCell(block, in: columns.keyCount, count: count, row: row, width: 2))
            let valueCount = Int(
                readCell(block, in: columns.valueCount, count: count, row: row, width: 4))
            guard keyAt + keyCount <= keysEnd, valueAt + valueCount <= valuesEnd,
                keyCount <= Key.bytesMax
            else { return false }
            let key = block.slice(at: keyAt, count: keyCount)
            unsafe record.key = key.unsafeBuffer
            unsafe record.value = allValues.slice(at: valueAt, count: valueCount).unsafeBuffer
            var kind = flags & SnapshotBlock.Flag.kinds
            if kind == SnapshotBlock.Flag.kinds, valueCount > 0 { kind = allValues[valueAt] & 15 }
            guard let kind = ValueKind(rawValue: kind) else { return false }
            record.valueKind = kind
            keyAt += keyCount
            valueAt += valueCount
            if flags & SnapshotBlock.Flag.contentType != 0 {
                guard typeAt < typed else { return false }
                let type = Int(
                    readCell(block, in: columns.type, count: typed, row: typeAt, width: 2))
                guard type < types.count else { return false }
                unsafe record.contentType = block.extracting(types[type].text).unsafeBuffer
                typeAt += 1
            } else {
                unsafe record.contentType = UnsafeRawBufferPointer(start: nil, count: 0)
            }
            if flags & SnapshotBlock.Flag.created != 0 {
                guard createdAt < created else { return false }
                let age = readCell(
                    block, in: columns.created, count: created, row: createdAt, width: 8)
                record.created = Stamp(rawValue: record.stamp.rawValue &- age)
                createdAt += 1
            }
            if flags & SnapshotBlock.Flag.expires != 0 {
                guard expiresAt < expires else { return false }
                record.expiresAt = Int64(
                    bitPattern: readCell(
                        block, in: columns.expires, count: expires, row: expiresAt, width: 8))
                expiresAt += 1
            }
            if flags & SnapshotBlock.Flag.replicated != 0 {
                guard replicatedAt < replicated else { return false }
                record.term = readCell(
                    block, in: columns.term, count: replicated, row: replicatedAt, width: 8)
                record.index = readCell(
                    block, in: columns.index, count: replicated, row: replicatedAt, width: 8)
                replicatedAt += 1
            }
            if withSlots { record.slot = Slot.forKey(key, offset: names[table].offset) }
            body(record)
        }
        return valueAt == valuesEnd && keyAt == keysEnd
    }

    /// Reads a row's table, owner, stamp and version into the record. Returns the index of its
    /// table in `names`, or nil if the row names an unknown table or owner.
    @inline(always)
    private func readMetadata(
        ofRow row: Int, count: Int, in block: RawSpan, columns: ColumnLayout,
        into record: inout JournalRecord
    ) -> Int? {
        let table =
            columns.table == 0
            ? 0
            : Int(readCell(block, in: columns.table, count: count, row: row, width: 2))
        let owner =
            columns.owner == 0
            ? 0
            : Int(readCell(block, in: columns.owner, count: count, row: row, width: 2))
        guard table < names.count, owner < owners.count else { return nil }
        record.space = names[table].space
        unsafe record.table = block.extracting(names[table].text).unsafeBuffer
        record.owner = owners[owner]
        record.stamp = Stamp(
            rawValue: readCell(block, in: columns.stamp, count: count, row: row, width: 8))
        record.version = readCell(block, in: columns.version, count: count, row: row, width: 6)
        record.created = record.stamp
        record.expiresAt = 0
        record.term = 0
        record.index = 0
        return table
    }

    /// Decodes values that are coded as words into `values`. Returns their bytes, or nil if they are
    /// corrupt.
    private mutating func decodeWords(
        _ block: RawSpan, from start: Int, _ columns: ColumnLayout, into values: inout Scratch
    ) -> Int? {
        var bytes = 0
        for row in 0..<columns.count {
            bytes += Int(
                readCell(
                    block, in: columns.valueCount, count: columns.count, row: row, width: 4))
        }
        guard bytes <= WordCoding.bytesMax else { return nil }
        let isWhole = words.decode(
            block.extracting(droppingFirst: start), into: &values, size: bytes)
        return isWhole ? bytes : nil
    }

    /// Reads the names at the start of a block. Returns the offset of the columns, or nil if the
    /// names overrun the block.
    private mutating func readNames(_ block: RawSpan) -> Int? {
        let size = block.count
        names.removeAll(keepingCapacity: true)
        types.removeAll(keepingCapacity: true)
        owners.removeAll(keepingCapacity: true)
        let tableCount = Int(block.integer(at: 0, as: UInt16.self))
        let typeCount = Int(block.integer(at: 2, as: UInt16.self))
        let ownerCount = Int(block.integer(at: 4, as: UInt16.self))
        guard block.integer(at: 6, as: UInt16.self) <= SnapshotBlock.Coding.words, tableCount > 0,
            ownerCount > 0
        else { return nil }
        let tablesAt = SnapshotBlock.prefixBytes
        let typesAt = tablesAt + tableCount * 9
        let ownersAt = typesAt + typeCount * 2
        var at = ownersAt + ownerCount * 16
        guard at <= size else { return nil }
        for index in 0..<tableCount {
            let space = Space(rawValue: block.integer(at: tablesAt + index * 9, as: UInt64.self))
            let count = Int(block[tablesAt + index * 9 + 8])
            guard at + count <= size, count <= Tables.nameBytesMax else { return nil }
            let offset = Slot.offset(space, table: block.slice(at: at, count: count))
            names.append(Name(space: space, offset: offset, text: at..<at + count))
            at += count
        }
        for index in 0..<typeCount {
            let count = Int(block.integer(at: typesAt + index * 2, as: UInt16.self))
            guard at + count <= size else { return nil }
            types.append(Name(text: at..<at + count))
            at += count
        }
        for index in 0..<ownerCount {
            let owner = ownersAt + index * 16
            owners.append(
                OwnerID(
                    high: block.integer(at: owner, as: UInt64.self),
                    low: block.integer(at: owner + 8, as: UInt64.self)))
        }
        return at
    }
}

/// Reads a number of `width` bytes out of a column's planes.
@inline(always)
private func readCell(
    _ block: RawSpan, in column: Int, count: Int, row: Int, width: Int
) -> UInt64 {
    var value: UInt64 = 0
    var at = column + row
    for plane in 0..<width {
        value |= UInt64(block[at]) << UInt64(plane * 8)
        at &+= count
    }
    return value
}
