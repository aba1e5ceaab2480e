import Keyspace
import Safety

/// Writes an RDB file that Redis 7.0 and later load: strings, lists, collections and streams, with
/// their expiries, of any number of databases.
///
/// ```swift
/// var writer = RDBWriter(at: nowSeconds)
/// writer.select(0, records: 2, expiring: 1)
/// writer.string(key, bytes, expiresAtMs: nil)
/// writer.beginList(); writer.element(bytes); …; writer.endList(key, expiresAtMs: nil)
/// file.write(writer.drain())           // as often as it suits, for instance at 64 KiB
/// writer.end()
/// file.write(writer.drain())
/// ```
public struct RDBWriter {
    /// The output that has not been drained yet.
    private var bytes: [UInt8] = []
    private var checksum = CRC64()
    private let compresses: Bool
    private let dialect: RDBDialect

    /// The earliest field expiry of the hash being written; 0 if no field expires.
    private var earliestEndMs: Int64 = 0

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
        aux("redis-ver", "7.0.0")
        aux("redis-bits", "64")
        aux("ctime", String(seconds))
    }

    /// The number of bytes that wait to be drained.
    public var count: Int { bytes.count }

    /// Returns and clears the buffered output.
    public mutating func drain() -> [UInt8] {
        checksum.update(bytes, bytes.indices)
        defer { bytes.removeAll(keepingCapacity: true) }
        return bytes
    }

    /// Selects the database for the following keys. The counts let a server size its tables at
    /// once; they may be wrong.
    public mutating func select(_ database: UInt64, records: Int, expiring: Int) {
        bytes.append(RDBFormat.Opcode.select)
        length(database)
        bytes.append(RDBFormat.Opcode.resize)
        length(UInt64(records))
        length(UInt64(expiring))
    }

    public mutating func string(_ key: [UInt8], _ value: [UInt8], expiresAtMs: Int64?) {
        expiry(expiresAtMs)
        bytes.append(RDBFormat.Kind.string)
        string(key)
        string(value)
    }

    public mutating func write(_ entry: RDBEntry) {
        switch entry.value {
        case .string(let value): string(entry.key, value, expiresAtMs: entry.expiresAtMs)
        case .list(let elements):
            beginList()
            for element in elements { self.element(element) }
            endList(entry.key, expiresAtMs: entry.expiresAtMs)
        case .set(let members):
            begin(.set, entry.key, members.count, expiresAtMs: entry.expiresAtMs)
            for member in members { text(member) }
        case .hash(let parts, let endsMs):
            let earliest = endsMs.lazy.filter { $0 != 0 }.min() ?? 0
            begin(
                .hash, entry.key, parts.count / 2, expiresAtMs: entry.expiresAtMs,
                earliestEndMs: earliest)
            for place in 0..<parts.count / 2 {
                field(
                    parts[2 * place], parts[2 * place + 1], endMs: earliest == 0 ? 0 : endsMs[place]
                )
            }
        case .stream(let whole): stream(entry.key, whole, expiresAtMs: entry.expiresAtMs)
        case .sortedSet(let members):
            begin(.sortedSet, entry.key, members.count, expiresAtMs: entry.expiresAtMs)
            for one in members {
                text(one.member)
                score(one.score)
            }
        }
    }

    // MARK: Hashes, sets and sorted sets

    public enum Collection { case hash, set, sortedSet }

    /// Begins a collection. Its members follow: one text each for a set, field and value for a
    /// hash, member and score for a sorted set.
    public mutating func begin(
        _ kind: Collection, _ key: [UInt8], _ count: Int, expiresAtMs: Int64?,
        earliestEndMs: Int64 = 0
    ) {
        self.earliestEndMs = earliestEndMs
        expiry(expiresAtMs)
        switch kind {
        case .hash where earliestEndMs != 0:
            bytes.append(
                dialect == .valkey
                    ? RDBFormat.Kind.expiringHashOfValkey : RDBFormat.Kind.expiringHash)
        case .hash: bytes.append(RDBFormat.Kind.hash)
        case .set: bytes.append(RDBFormat.Kind.set)
        case .sortedSet: bytes.append(RDBFormat.Kind.sortedSet)
        }
        string(key)
        if earliestEndMs != 0, dialect == .redis { word(UInt64(earliestEndMs), 8) }
        length(UInt64(count))
    }

    public mutating func field(_ name: [UInt8], _ value: [UInt8], endMs: Int64) {
        if earliestEndMs != 0, dialect == .redis {
            length(endMs == 0 ? 0 : UInt64(endMs - earliestEndMs) + 1)
        }
        string(name)
        string(value)
        if earliestEndMs != 0, dialect == .valkey { word(endMs == 0 ? .max : UInt64(endMs), 8) }
    }

    /// The text of a library of functions.
    public mutating func library(_ text: [UInt8]) {
        bytes.append(RDBFormat.Opcode.function2)
        string(text)
    }

    public mutating func text(_ text: [UInt8]) { string(text) }

    public mutating func score(_ score: Double) { word(score.bitPattern, 8) }

    /// The end of the file, with its checksum.
    public mutating func end() {
        bytes.append(RDBFormat.Opcode.end)
        // The checksum must cover exactly the bytes before it, including those not drained yet.
        checksum.update(bytes, bytes.indices)
        let sum = checksum.value
        word(sum, 8)
    }

    // MARK: Lists

    /// Starts a list. The caller passes the elements before the key, because the file needs the
    /// node count first.
    public mutating func beginList() {
        nodes.removeAll(keepingCapacity: true)
        nodeCount = 0
        listpack = RDBListpack()
    }

    public mutating func element(_ element: [UInt8]) {
        if element.count > Self.nodeBytesMax {
            endNode()
            Self.length(RDBFormat.Container.plain, &nodes)
            Self.string(element, compresses: compresses, into: &nodes)
            nodeCount += 1
            return
        }
        if listpack.bytes.count + element.count > Self.nodeBytesMax
            || listpack.count == RDBListpack.countMax
        {
            endNode()
        }
        listpack.add(element)
    }

    /// A list without elements is not written: no server would accept it.
    public mutating func endList(_ key: [UInt8], expiresAtMs: Int64?) {
        endNode()
        guard nodeCount > 0 else { return }
        expiry(expiresAtMs)
        bytes.append(RDBFormat.Kind.list)
        string(key)
        length(nodeCount)
        bytes.append(contentsOf: nodes)
    }

    private mutating func endNode() {
        guard listpack.count > 0 else { return }
        Self.length(RDBFormat.Container.packed, &nodes)
        Self.string(listpack.end(), compresses: compresses, into: &nodes)
        nodeCount += 1
    }

    // MARK: Streams

    private mutating func stream(_ key: [UInt8], _ whole: RDBStream, expiresAtMs: Int64?) {
        var stream = whole
        stream.closeNode()
        expiry(expiresAtMs)
        bytes.append(RDBFormat.Kind.stream)
        string(key)
        length(UInt64(stream.nodes.count))
        for node in stream.nodes {
            string(node.base.packed)
            string(node.listpack)
        }
        length(UInt64(stream.count))
        for one in [stream.lastID, stream.firstID, stream.deletedIDMax] { id(one) }
        length(UInt64(stream.entriesAdded))
        length(UInt64(stream.groups.count))
        for one in stream.groups { group(one) }
    }

    private mutating func group(_ group: RDBStream.Group) {
        string(group.name)
        id(group.lastID)
        length(UInt64(bitPattern: group.entriesRead ?? -1))
        let pending = group.consumers.flatMap(\.pending).sorted { $0.id < $1.id }
        length(UInt64(pending.count))
        for one in pending {
            bytes += one.id.packed
            word(UInt64(bitPattern: one.deliveredMs), 8)
            length(UInt64(clamping: one.deliveries))
        }
        length(UInt64(group.consumers.count))
        for consumer in group.consumers {
            string(consumer.name)
            word(UInt64(bitPattern: consumer.seenMs), 8)
            length(UInt64(consumer.pending.count))
            for one in consumer.pending { bytes += one.id.packed }
        }
    }

    private mutating func id(_ id: LogID) {
        length(id.ms)
        length(id.sequence)
    }

    // MARK: Pieces

    private mutating func aux(_ name: String, _ value: String) {
        bytes.append(RDBFormat.Opcode.aux)
        string(Array(name.utf8))
        string(Array(value.utf8))
    }

    private mutating func expiry(_ expiresAtMs: Int64?) {
        guard let expiresAtMs else { return }
        bytes.append(RDBFormat.Opcode.expiresAtMs)
        word(UInt64(bitPattern: expiresAtMs), 8)
    }

    private mutating func word(_ value: UInt64, _ width: Int) {
        for place in 0..<width {
            bytes.append(UInt8(truncatingIfNeeded: value >> UInt64(8 * place)))
        }
    }

    private mutating func length(_ value: UInt64) { Self.length(value, &bytes) }

    private static func length(_ value: UInt64, _ out: inout [UInt8]) {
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
        for place in (0..<width).reversed() {
            out.append(UInt8(truncatingIfNeeded: value >> UInt64(8 * place)))
        }
    }

    private mutating func string(_ text: [UInt8]) {
        Self.string(text, compresses: compresses, into: &bytes)
    }

    /// Static: a method would hold a copy of the writer, and every append would copy the whole
    /// buffer.
    private static func string(_ text: [UInt8], compresses: Bool, into out: inout [UInt8]) {
        if let number = number(text, digitsMax: 10), let small = Int32(exactly: number) {
            let width: Int
            switch small {
            case -(1 << 7)..<1 << 7: (width, _) = (1, out.append(0xC0))
            case -(1 << 15)..<1 << 15: (width, _) = (2, out.append(0xC1))
            default: (width, _) = (4, out.append(0xC2))
            }
            for place in 0..<width { out.append(UInt8(truncatingIfNeeded: small >> (8 * place))) }
            return
        }
        if compresses, let packed = LZF.pack(text) {
            out.append(0xC3)
            length(UInt64(packed.count), &out)
            length(UInt64(text.count), &out)
            out.append(contentsOf: packed)
            return
        }
        length(UInt64(text.count), &out)
        out.append(contentsOf: text)
    }

    /// Parses a text as an integer, if formatting that integer gives exactly the same text.
    static func number(_ text: [UInt8], digitsMax: Int) -> Int64? {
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
