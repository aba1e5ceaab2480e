import CZstd
import Safety
import Keyspace

/// Encodes rows as blocks: first into columns, then with zstd. Each worker reuses one.
///
/// It is safe because it owns its zstd context.
@safe
struct SnapshotBlockEncoder: ~Copyable {
    private let context: OpaquePointer
    private var raw = Scratch(SnapshotRows.bytesTarget * 2)
    private var packed = Scratch(SnapshotRows.bytesTarget * 2)
    /// The numbers of each row's table, type and owner, as u16.
    private var numbers = Scratch(64 << 10)
    private var tables = InternTable()
    private var types = InternTable()
    private var owners = InternTable()
    private var wordCoding = WordCoding()
    private var coded = Scratch(64 << 10)

    init() {
        guard let made = unsafe ZSTD_createCCtx() else { fatalError("no memory for zstd") }
        unsafe context = made
    }

    deinit { unsafe _ = ZSTD_freeCCtx(context) }

    /// Distinct texts in order of arrival. Consecutive rows mostly repeat a text, so a lookup
    /// usually costs one comparison.
    private struct InternTable {
        var list: [[UInt8]] = []
        private var indices: [[UInt8]: Int] = [:]
        private var last = 0

        mutating func intern(_ text: RawSpan, tag: UInt64) -> UInt16 {
            if last < list.count, matches(list[last], text: text, tag: tag) { return UInt16(last) }
            var tagged: [UInt8] = []
            tagged.reserveCapacity(8 + text.count)
            for shift in stride(from: 0, to: 64, by: 8) {
                tagged.append(UInt8(truncatingIfNeeded: tag >> UInt64(shift)))
            }
            tagged.append(bytes: text)
            if let known = indices[tagged] {
                last = known
            } else {
                last = list.count
                indices[tagged] = last
                list.append(tagged)
            }
            return UInt16(last)
        }

        private func matches(_ tagged: [UInt8], text: RawSpan, tag: UInt64) -> Bool {
            let bytes = tagged.bytes
            guard bytes.integer(at: 0) == tag else { return false }
            return bytes.extracting(droppingFirst: 8).equals(text)
        }

        mutating func clear() {
            list.removeAll(keepingCapacity: true)
            indices.removeAll(keepingCapacity: true)
            last = 0
        }
    }

    /// Encodes the rows as a block. Returns its bytes, valid until the next call, and its footer
    /// entry.
    mutating func encode(
        _ rows: SnapshotRows, key: UInt32, at offset: UInt64
    ) -> (bytes: UnsafeRawBufferPointer, entry: SnapshotFooter.Block) {
        let (rawCount, level) = encodeColumns(rows, isFast: offset >= SnapshotBlock.fastFromOffset)
        let bound = ZSTD_compressBound(rawCount)
        packed.ensureCapacity(SnapshotBlock.headBytes + bound)
        let base = unsafe packed.base
        let count = unsafe ZSTD_compressCCtx(
            context, base + SnapshotBlock.headBytes, bound, raw.base, rawCount, level)
        invariant(ZSTD_isError(count) == 0, "zstd refused to compress a block")
        let bytes = SnapshotBlock.headBytes + count
        packed.put(SnapshotBlock.magic, at: 0)
        packed.put(UInt32(bytes), at: 4)
        packed.put(UInt32(rawCount), at: 8)
        packed.put(UInt32(rows.records), at: 12)
        packed.put(UInt32(rows.shard), at: 16)
        let sum = checksum(
            checksum(key, packed.bytes(20)),
            packed.bytes(bytes).slice(at: SnapshotBlock.headBytes, count: count))
        packed.put(sum, at: 20)
        let entry = SnapshotFooter.Block(
            offset: offset, bytes: UInt32(bytes), rawBytes: UInt32(rawCount),
            records: UInt32(rows.records), shard: UInt16(rows.shard))
        return unsafe (UnsafeRawBufferPointer(start: base, count: bytes), entry)
    }

    /// Releases the extra memory that a large value needed.
    mutating func shrinkBuffers() {
        raw.shrink(to: SnapshotRows.bytesTarget * 4)
        packed.shrink(to: SnapshotRows.bytesTarget * 4)
    }

    /// How many records have each optional field, and the total length of the keys.
    private struct Counts {
        var types = 0
        var created = 0
        var expires = 0
        var replicated = 0
        var keyBytes = 0
        var valueBytes = 0
    }

    /// Returns the length of the block, and the level at which to compress it.
    private mutating func encodeColumns(_ rows: SnapshotRows, isFast: Bool) -> (
        bytes: Int, level: Int32
    ) {
        let count = rows.records
        var counts = Counts()
        numbers.ensureCapacity(count * 6)
        collectNames(of: rows, counts: &counts)
        var bytes = SnapshotBlock.prefixBytes
        bytes +=
            tables.list.reduce(0) { $0 + $1.count + 1 }
            + types.list.reduce(0) {
                $0 + $1.count - 6
            }
        bytes += owners.list.count * 16
        bytes += count * (1 + 2 + 4 + 8 + 6)
        bytes += (tables.list.count > 1 ? 2 : 0) * count + (owners.list.count > 1 ? 2 : 0) * count
        bytes += counts.types * 2 + counts.created * 8 + counts.expires * 8
        bytes += counts.replicated * 16 + counts.keyBytes + counts.valueBytes
        raw.ensureCapacity(bytes)
        let at = writeNames(counts)
        writeColumns(rows, from: at, counts: counts, end: bytes)
        if isFast { return (bytes, SnapshotBlock.fastLevel) }
        let valuesAt = bytes - counts.valueBytes
        guard counts.valueBytes <= WordCoding.bytesMax,
            let shorter = wordCoding.encode(raw, range: valuesAt..<bytes, into: &coded)
        else { return (bytes, SnapshotBlock.level) }
        raw.put(SnapshotBlock.Coding.words, at: 6)
        raw.put(coded.bytes(shorter), at: valuesAt)
        let isProse = valuesAt + shorter <= bytes * 2 / 5
        return (valuesAt + shorter, isProse ? SnapshotBlock.proseLevel : SnapshotBlock.level)
    }

    /// First pass: collects the names and the counts.
    private mutating func collectNames(of rows: SnapshotRows, counts: inout Counts) {
        tables.clear()
        types.clear()
        owners.clear()
        var offset = 0
        var seen = counts
        unsafe rows.forEach { record in
            let table = unsafe tables.intern(record.table.bytes, tag: record.space.rawValue)
            numbers.put(table, at: offset)
            if unsafe record.contentType.count > 0 {
                let type = unsafe types.intern(record.contentType.bytes, tag: 0)
                numbers.put(type, at: offset + 2)
                seen.types += 1
            }
            var low = record.owner.low.littleEndian
            let owner = unsafe withUnsafeBytes(of: &low) {
                unsafe owners.intern($0.bytes, tag: record.owner.high)
            }
            numbers.put(owner, at: offset + 4)
            seen.created += record.created == record.stamp ? 0 : 1
            seen.expires += record.expiresAt == 0 ? 0 : 1
            seen.replicated += record.term == 0 && record.index == 0 ? 0 : 1
            unsafe seen.keyBytes += record.key.count
            unsafe seen.valueBytes += record.value.count
            offset += 6
        }
        counts = seen
    }

    /// Writes the counts and the names, and returns the offset of the columns.
    private func writeNames(_ counts: Counts) -> Int {
        raw.put(UInt16(tables.list.count), at: 0)
        raw.put(UInt16(types.list.count), at: 2)
        raw.put(UInt16(owners.list.count), at: 4)
        raw.put(UInt16(0), at: 6)
        raw.put(UInt32(counts.keyBytes), at: 8)
        raw.put(UInt32(counts.types), at: 12)
        raw.put(UInt32(counts.created), at: 16)
        raw.put(UInt32(counts.expires), at: 20)
        raw.put(UInt32(counts.replicated), at: 24)
        var at = SnapshotBlock.prefixBytes
        func put(_ bytes: RawSpan) {
            raw.put(bytes, at: at)
            at += bytes.count
        }
        for table in tables.list {
            put(table.bytes.extracting(first: 8))
            raw.put(UInt8(table.count - 8), at: at)
            at += 1
        }
        for type in types.list {
            raw.put(UInt16(type.count - 8), at: at)
            at += 2
        }
        for owner in owners.list { put(owner.bytes) }
        for table in tables.list { put(table.bytes.extracting(droppingFirst: 8)) }
        for type in types.list { put(type.bytes.extracting(droppingFirst: 8)) }
        return at
    }

    /// Second pass: writes the columns.
    private func writeColumns(_ rows: SnapshotRows, from start: Int, counts: Counts, end: Int) {
        let numbers = numbers.bytes(rows.records * 6)
        let count = rows.records
        var columns = ColumnLayout(
            start, count, tables: tables.list.count, owners: owners.list.count)
        var row = 0
        var typeAt = 0
        var createdAt = 0
        var expiresAt = 0
        var replicatedAt = 0
        columns.addOptionalColumns(
            types: counts.types, created: counts.created, expires: counts.expires,
            replicated: counts.replicated)
        var keyAt = columns.keys
        var valueAt = columns.keys + counts.keyBytes
        let layout = columns
        unsafe rows.forEach { record in
            var flags = min(record.valueKind.rawValue, SnapshotBlock.Flag.kinds)
            if record.kind != .updated { flags |= SnapshotBlock.Flag.tombstone }
            if layout.table > 0 {
                raw.putInBytePlanes(
                    in: layout.table, count: count, row: row,
                    UInt64(numbers.integer(at: row * 6, as: UInt16.self)), width: 2)
            }
            if layout.owner > 0 {
                raw.putInBytePlanes(
                    in: layout.owner, count: count, row: row,
                    UInt64(numbers.integer(at: row * 6 + 4, as: UInt16.self)), width: 2)
            }
            unsafe raw.putInBytePlanes(
                in: layout.keyCount, count: count, row: row, UInt64(record.key.count), width: 2)
            unsafe raw.putInBytePlanes(
                in: layout.valueCount, count: count, row: row, UInt64(record.value.count), width: 4)
            raw.putInBytePlanes(
                in: layout.stamp, count: count, row: row, record.stamp.rawValue, width: 8)
            raw.putInBytePlanes(
                in: layout.version, count: count, row: row, record.version, width: 6)
            if unsafe record.contentType.count > 0 {
                flags |= SnapshotBlock.Flag.contentType
                raw.putInBytePlanes(
                    in: layout.type, count: counts.types, row: typeAt,
                    UInt64(numbers.integer(at: row * 6 + 2, as: UInt16.self)), width: 2)
                typeAt += 1
            }
            if record.created != record.stamp {
                flags |= SnapshotBlock.Flag.created
                raw.putInBytePlanes(
                    in: layout.created, count: counts.created, row: createdAt,
                    record.stamp.rawValue &- record.created.rawValue, width: 8)
                createdAt += 1
            }
            if record.expiresAt != 0 {
                flags |= SnapshotBlock.Flag.expires
                raw.putInBytePlanes(
                    in: layout.expires, count: counts.expires, row: expiresAt,
                    UInt64(bitPattern: record.expiresAt), width: 8)
                expiresAt += 1
            }
            if record.term != 0 || record.index != 0 {
                flags |= SnapshotBlock.Flag.replicated
                raw.putInBytePlanes(
                    in: layout.term, count: counts.replicated, row: replicatedAt, record.term,
                    width: 8)
                raw.putInBytePlanes(
                    in: layout.index, count: counts.replicated, row: replicatedAt, record.index,
                    width: 8)
                replicatedAt += 1
            }
            raw.put(flags, at: layout.flags + row)
            unsafe raw.put(record.key.bytes, at: keyAt)
            unsafe keyAt += record.key.count
            unsafe raw.put(record.value.bytes, at: valueAt)
            unsafe valueAt += record.value.count
            row += 1
        }
        invariant(
            row == count && valueAt == end, "a block's columns are not where they should be")
    }
}

extension Scratch {
    /// Writes a number of `width` bytes, one byte into each of the column's byte planes.
    @inline(__always)
    fileprivate func putInBytePlanes(
        in column: Int, count: Int, row: Int, _ value: UInt64, width: Int
    ) {
        var left = value
        var at = column + row
        for _ in 0..<width {
            put(UInt8(truncatingIfNeeded: left), at: at)
            left >>= 8
            at += count
        }
    }
}

/// Where the columns of a block begin. 0 is a column that is left out.
struct ColumnLayout {
    let count: Int
    let flags: Int
    let table: Int
    let owner: Int
    let keyCount: Int
    let valueCount: Int
    let stamp: Int
    let version: Int
    private let end: Int
    private(set) var type = 0
    private(set) var created = 0
    private(set) var expires = 0
    private(set) var term = 0
    private(set) var index = 0
    private(set) var keys = 0

    init(_ start: Int, _ count: Int, tables: Int, owners: Int) {
        self.count = count
        var at = start
        func reserveColumn(width: Int) -> Int {
            defer { at += width * count }
            return at
        }
        flags = reserveColumn(width: 1)
        table = tables > 1 ? reserveColumn(width: 2) : 0
        owner = owners > 1 ? reserveColumn(width: 2) : 0
        keyCount = reserveColumn(width: 2)
        valueCount = reserveColumn(width: 4)
        stamp = reserveColumn(width: 8)
        version = reserveColumn(width: 6)
        end = at
    }

    /// Adds the columns that only some records have.
    mutating func addOptionalColumns(types: Int, created: Int, expires: Int, replicated: Int) {
        type = end
        self.created = type + types * 2
        self.expires = self.created + created * 8
        term = self.expires + expires * 8
        index = term + replicated * 8
        keys = index + replicated * 8
    }
}
