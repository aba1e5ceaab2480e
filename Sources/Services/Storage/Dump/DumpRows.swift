import Keyspace
import Machine
import Safety

/// A buffer for records of one database on their way from a shard to the dump's file.
///
/// The shard only copies records to the buffer, some hundreds a turn. The worker does the slow
/// part: it compresses and writes them. Then the empty buffer returns to the shard.
///
/// ```
/// kind u8 · key length u16 · value length u32 · expiry i64 · key · value
/// ```
final class DumpRows: @unchecked Sendable {
    /// A single large record may take more.
    private static let bytesTarget = 256 << 10
    private static let headBytes = 15

    var database: UInt64 = 0
    private var bytes: [UInt8] = []

    init() { bytes.reserveCapacity(Self.bytesTarget) }

    var isEmpty: Bool { bytes.isEmpty }

    /// Whether the next record should go to another buffer.
    var isFull: Bool { bytes.count >= Self.bytesTarget }

    func add(_ record: Record) {
        unsafe addRow(
            record.kind, key: record.key.bytes, head: [], rest: record.value.bytes,
            expiresAt: record.expiresAt)
    }

    /// The value of a log's row is: part u8 · length of the label u16 · label · bytes.
    func addStreamPart(
        _ part: StreamExport.Part, label: [UInt8], bytes: RawSpan,
        of key: RawSpan, expiresAt: Int64
    ) {
        let head = [part.rawValue, UInt8(label.count & 0xFF), UInt8(label.count >> 8)] + label
        addRow(.log, key: key, head: head, rest: bytes, expiresAt: expiresAt)
    }

    static func parseStreamPart(_ value: RawSpan) -> (
        StreamExport.Part, label: [UInt8], bytesAt: Int
    ) {
        let end = 3 + Int(value.integer(at: 1, as: UInt16.self))
        let part = StreamExport.Part(rawValue: value[0]) ?? .broken
        return (part, Array(value.extracting(3..<end)), end)
    }

    /// The value is `head` and `rest` together.
    private func addRow(
        _ kind: ValueKind, key: RawSpan, head: [UInt8], rest: RawSpan, expiresAt: Int64
    ) {
        append(kind.rawValue)
        append(UInt16(key.count))
        append(UInt32(head.count + rest.count))
        append(expiresAt)
        bytes.append(bytes: key)
        bytes += head
        bytes.append(bytes: rest)
    }

    private func append(_ number: some FixedWidthInteger) {
        unsafe withUnsafeBytes(of: number) { unsafe bytes.append(contentsOf: $0) }
    }

    func clear() {
        // The buffer may have grown for a large value, and there may never be another one.
        bytes.removeAll(keepingCapacity: bytes.count <= 4 * Self.bytesTarget)
        bytes.reserveCapacity(Self.bytesTarget)
    }

    /// Passes the rows to `body`, one after the other.
    func forEachRow(_ body: (DumpRow) throws(SystemError) -> Void) throws(SystemError) {
        let all = bytes
        var rest = all.bytes
        while !rest.isEmpty {
            let keyEnd = Self.headBytes + Int(rest.integer(at: 1, as: UInt16.self))
            let end = keyEnd + Int(rest.integer(at: 3, as: UInt32.self))
            let row = DumpRow(
                key: rest.extracting(Self.headBytes..<keyEnd),
                kind: ValueKind(rawValue: rest[0]) ?? .bytes,
                value: rest.extracting(keyEnd..<end), expiresAtMs: rest.integer(at: 7))
            try body(row)
            rest = rest.extracting(droppingFirst: end)
        }
    }
}

/// The fields of a record that a dump contains.
struct DumpRow: ~Escapable {
    let key: RawSpan
    let kind: ValueKind
    let value: RawSpan
    /// 0: never.
    let expiresAtMs: Int64

    @_lifetime(copy key, copy value)
    init(key: RawSpan, kind: ValueKind, value: RawSpan, expiresAtMs: Int64) {
        self.key = key
        self.kind = kind
        self.value = value
        self.expiresAtMs = expiresAtMs
    }
}

/// A buffer of rows on its way from a shard to the worker and back.
final class DumpRowsJob: BackgroundJob {
    let rows: DumpRows
    private let dumper: Dumper

    init(for dumper: Dumper) {
        rows = DumpRows()
        self.dumper = dumper
    }

    func run() { dumper.write(rows) }
}
