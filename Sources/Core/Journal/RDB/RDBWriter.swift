import Keyspace

/// Writes an RDB file that Redis 7.0 and later load: strings, lists, collections and streams, with
/// their expiries, of any number of databases.
///
/// ```swift
/// var writer = RDBWriter(at: nowSeconds)
/// writer.selectDatabase(0, records: 2, expiring: 1)
/// writer.writeStringEntry(key, value: bytes, expiresAtMs: nil)
/// writer.beginList(); writer.appendListElement(bytes); …; writer.endList(key, expiresAtMs: nil)
/// file.write(writer.takeOutput())      // as often as it suits, for instance at 64 KiB
/// writer.finish()
/// file.write(writer.takeOutput())
/// ```
public struct RDBWriter {
    /// The output that has not been drained yet.
    private var bytes: [UInt8] = []
    private var checksum = CRC64()
    private let compresses: Bool
    private let dialect: RDBDialect

    /// The earliest field expiry of the hash being written; 0 if no field expires.
    private var earliestExpiryMs: Int64 = 0

    /// The list being built: its finished nodes, and the elements of its current node.
    private var nodes: [UInt8] = []
    private var nodeCount: UInt64 = 0
    private var listpack = RDBListpack()

    /// A node holds about as much as Redis puts into one (list-max-listpack-size -2).
    private static let nodeBytesMax = 8 << 10

    /// `compresses` is Redis' rdbcompression: strings and list nodes in LZF where that is
    /// shorter.
    public init(at seconds: Int64, compresses: Bool = true, dialect: RDBDialect = .redis) {
        self.compresses = compresses
        self.dialect = dialect
        bytes = RDBFormat.header(
            dialect == .valkey ? RDBFormat.valkeyVersions.lowerBound : RDBFormat.versionWritten)
        // Tools read these; a server only logs them. The version is the Redis release that matches
        // the format.
        writeAuxField("redis-ver", "7.0.0")
        writeAuxField("redis-bits", "64")
        writeAuxField("ctime", String(seconds))
    }

    /// The number of bytes that wait to be drained.
    public var count: Int { bytes.count }

    /// Returns and clears the buffered output.
    public mutating func takeOutput() -> [UInt8] {
        checksum.update(bytes, bytes.indices)
        defer { bytes.removeAll(keepingCapacity: true) }
        return bytes
    }

    /// Selects the database for the following keys. The counts let a server size its tables at
    /// once; they may be wrong.
    public mutating func selectDatabase(_ database: UInt64, records: Int, expiring: Int) {
        bytes.append(RDBFormat.Opcode.select)
        writeLength(database)
        bytes.append(RDBFormat.Opcode.resize)
        writeLength(UInt64(records))
        writeLength(UInt64(expiring))
    }

    public mutating func writeStringEntry(_ key: [UInt8], value: [UInt8], expiresAtMs: Int64?) {
        writeExpiry(expiresAtMs)
        bytes.append(RDBFormat.Kind.string)
        writeString(key)
        writeString(value)
    }

    public mutating func write(_ entry: RDBEntry) {
        switch entry.value {
        case .string(let value):
            writeStringEntry(entry.key, value: value, expiresAtMs: entry.expiresAtMs)
        case .list(let elements):
            beginList()
            for element in elements { self.appendListElement(element) }
            endList(entry.key, expiresAtMs: entry.expiresAtMs)
        case .set(let members):
            beginCollection(
                .set, key: entry.key, count: members.count, expiresAtMs: entry.expiresAtMs)
            for member in members { writeMember(member) }
        case .hash(let parts, let expiriesMs):
            let earliest = expiriesMs.lazy.filter { $0 != 0 }.min() ?? 0
            beginCollection(
                .hash, key: entry.key, count: parts.count / 2, expiresAtMs: entry.expiresAtMs,
                earliestExpiryMs: earliest)
            for index in 0..<parts.count / 2 {
                writeField(
                    parts[2 * index], value: parts[2 * index + 1],
                    expiryMs: earliest == 0 ? 0 : expiriesMs[index]
                )
            }
        case .stream(let whole): writeStream(entry.key, whole, expiresAtMs: entry.expiresAtMs)
        case .sortedSet(let members):
            beginCollection(
                .sortedSet, key: entry.key, count: members.count, expiresAtMs: entry.expiresAtMs)
            for one in members {
                writeMember(one.member)
                writeScore(one.score)
            }
        }
    }

    // MARK: Hashes, sets and sorted sets

    public enum Collection { case hash, set, sortedSet }

    /// Begins a collection. Its members follow: one text each for a set, field and value for a
    /// hash, member and score for a sorted set.
    public mutating func beginCollection(
        _ kind: Collection, key: [UInt8], count: Int, expiresAtMs: Int64?,
        earliestExpiryMs: Int64 = 0
    ) {
        self.earliestExpiryMs = earliestExpiryMs
        writeExpiry(expiresAtMs)
        switch kind {
        case .hash where earliestExpiryMs != 0:
            bytes.append(
                dialect == .valkey
                    ? RDBFormat.Kind.expiringHashOfValkey : RDBFormat.Kind.expiringHash)
        case .hash: bytes.append(RDBFormat.Kind.hash)
        case .set: bytes.append(RDBFormat.Kind.set)
        case .sortedSet: bytes.append(RDBFormat.Kind.sortedSet)
        }
        writeString(key)
        if earliestExpiryMs != 0, dialect == .redis {
            writeUnsigned(UInt64(earliestExpiryMs), width: 8)
        }
        writeLength(UInt64(count))
    }

    public mutating func writeField(_ name: [UInt8], value: [UInt8], expiryMs: Int64) {
        if earliestExpiryMs != 0, dialect == .redis {
            writeLength(expiryMs == 0 ? 0 : UInt64(expiryMs - earliestExpiryMs) + 1)
        }
        writeString(name)
        writeString(value)
        if earliestExpiryMs != 0, dialect == .valkey {
            writeUnsigned(expiryMs == 0 ? .max : UInt64(expiryMs), width: 8)
        }
    }

    /// The text of a library of functions.
    public mutating func writeLibrary(_ text: [UInt8]) {
        bytes.append(RDBFormat.Opcode.function2)
        writeString(text)
    }

    public mutating func writeMember(_ text: [UInt8]) { writeString(text) }

    public mutating func writeScore(_ score: Double) { writeUnsigned(score.bitPattern, width: 8) }

    /// The end of the file, with its checksum.
    public mutating func finish() {
        bytes.append(RDBFormat.Opcode.end)
        // The checksum must cover exactly the bytes before it, including those not drained yet.
        checksum.update(bytes, bytes.indices)
        let sum = checksum.value
        writeUnsigned(sum, width: 8)
    }

    // MARK: Lists

    /// Starts a list. The caller passes the elements before the key, because the file needs the
    /// node count first.
    public mutating func beginList() {
        nodes.removeAll(keepingCapacity: true)
        nodeCount = 0
        listpack = RDBListpack()
    }

    public mutating func appendListElement(_ element: [UInt8]) {
        if element.count > Self.nodeBytesMax {
            flushListNode()
            Self.writeLength(RDBFormat.Container.plain, into: &nodes)
            Self.writeString(element, compresses: compresses, into: &nodes)
            nodeCount += 1
            return
        }
        if listpack.bytes.count + element.count > Self.nodeBytesMax
            || listpack.count == RDBListpack.countMax
        {
            flushListNode()
        }
        listpack.add(element)
    }

    /// A list without elements is not written: no server would accept it.
    public mutating func endList(_ key: [UInt8], expiresAtMs: Int64?) {
        flushListNode()
        guard nodeCount > 0 else { return }
        writeExpiry(expiresAtMs)
        bytes.append(RDBFormat.Kind.list)
        writeString(key)
        writeLength(nodeCount)
        bytes.append(contentsOf: nodes)
    }

    private mutating func flushListNode() {
        guard listpack.count > 0 else { return }
        Self.writeLength(RDBFormat.Container.packed, into: &nodes)
        Self.writeString(listpack.finish(), compresses: compresses, into: &nodes)
        nodeCount += 1
    }

    // MARK: Streams

    private mutating func writeStream(_ key: [UInt8], _ whole: RDBStream, expiresAtMs: Int64?) {
        var stream = whole
        stream.closeNode()
        writeExpiry(expiresAtMs)
        bytes.append(RDBFormat.Kind.stream)
        writeString(key)
        writeLength(UInt64(stream.nodes.count))
        for node in stream.nodes {
            writeString(node.base.packed)
            writeString(node.listpack)
        }
        writeLength(UInt64(stream.count))
        for one in [stream.lastID, stream.firstID, stream.deletedIDMax] { writeID(one) }
        writeLength(UInt64(stream.entriesAdded))
        writeLength(UInt64(stream.groups.count))
        for one in stream.groups { writeGroup(one) }
    }

    private mutating func writeGroup(_ group: RDBStream.Group) {
        writeString(group.name)
        writeID(group.lastID)
        writeLength(UInt64(bitPattern: group.entriesRead ?? -1))
        let pending = group.consumers.flatMap(\.pending).sorted { $0.id < $1.id }
        writeLength(UInt64(pending.count))
        for one in pending {
            bytes += one.id.packed
            writeUnsigned(UInt64(bitPattern: one.deliveredMs), width: 8)
            writeLength(UInt64(clamping: one.deliveries))
        }
        writeLength(UInt64(group.consumers.count))
        for consumer in group.consumers {
            writeString(consumer.name)
            writeUnsigned(UInt64(bitPattern: consumer.seenMs), width: 8)
            writeLength(UInt64(consumer.pending.count))
            for one in consumer.pending { bytes += one.id.packed }
        }
    }

    private mutating func writeID(_ id: LogID) {
        writeLength(id.ms)
        writeLength(id.sequence)
    }

    // MARK: Pieces

    private mutating func writeAuxField(_ name: String, _ value: String) {
        bytes.append(RDBFormat.Opcode.aux)
        writeString(Array(name.utf8))
        writeString(Array(value.utf8))
    }

    private mutating func writeExpiry(_ expiresAtMs: Int64?) {
        guard let expiresAtMs else { return }
        bytes.append(RDBFormat.Opcode.expiresAtMs)
        writeUnsigned(UInt64(bitPattern: expiresAtMs), width: 8)
    }

    private mutating func writeUnsigned(_ value: UInt64, width: Int) {
        for index in 0..<width {
            bytes.append(UInt8(truncatingIfNeeded: value >> UInt64(8 * index)))
        }
    }

    private mutating func writeLength(_ value: UInt64) { Self.writeLength(value, into: &bytes) }

    private static func writeLength(_ value: UInt64, into out: inout [UInt8]) {
        let width: Int
        switch value {
        case ..<64:
            out.append(UInt8(value))
            return
        case ..<(1 << 14):
            out.append(0x40 | UInt8(value >> 8))
            out.append(UInt8(truncatingIfNeeded: value))
            return
        case ..<(1 << 32): (width, _) = (4, out.append(0x80))
        default: (width, _) = (8, out.append(0x81))
        }
        for index in (0..<width).reversed() {
            out.append(UInt8(truncatingIfNeeded: value >> UInt64(8 * index)))
        }
    }

    private mutating func writeString(_ text: [UInt8]) {
        Self.writeString(text, compresses: compresses, into: &bytes)
    }

    /// Static: a method would hold a copy of the writer, and every append would copy the whole
    /// buffer.
    private static func writeString(_ text: [UInt8], compresses: Bool, into out: inout [UInt8]) {
        if let number = parseCanonicalInteger(text, digitsMax: 10),
            let small = Int32(exactly: number)
        {
            let width: Int
            switch small {
            case -(1 << 7)..<1 << 7: (width, _) = (1, out.append(0xC0))
            case -(1 << 15)..<1 << 15: (width, _) = (2, out.append(0xC1))
            default: (width, _) = (4, out.append(0xC2))
            }
            for index in 0..<width { out.append(UInt8(truncatingIfNeeded: small >> (8 * index))) }
            return
        }
        if compresses, let packed = LZF.compress(text) {
            out.append(0xC3)
            writeLength(UInt64(packed.count), into: &out)
            writeLength(UInt64(text.count), into: &out)
            out.append(contentsOf: packed)
            return
        }
        writeLength(UInt64(text.count), into: &out)
        out.append(contentsOf: text)
    }

    /// Parses a text as an integer, if formatting that integer gives exactly the same text.
    static func parseCanonicalInteger(_ text: [UInt8], digitsMax: Int) -> Int64? {
        let isNegative = text.first == 0x2D
        let digits = text.dropFirst(isNegative ? 1 : 0)
        guard let first = digits.first, digits.count <= digitsMax else { return nil }
        guard first != 0x30 || (digits.count == 1 && !isNegative) else { return nil }
        var value: Int64 = 0
        for byte in digits {
            guard byte >= 0x30, byte <= 0x39 else { return nil }
            let (shifted, overflows) = value.multipliedReportingOverflow(by: 10)
            let digit = Int64(byte) - 0x30
            let (next, overflows2) =
                isNegative
                ? shifted.subtractingReportingOverflow(digit)
                : shifted.addingReportingOverflow(digit)
            guard !overflows, !overflows2 else { return nil }
            value = next
        }
        return value
    }
}
