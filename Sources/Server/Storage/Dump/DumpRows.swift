public import Keyspace
import Machine

/// A buffer for records of one database on their way from a shard to the dump's file.
///
/// The shard only copies records to the buffer, some hundreds a turn. The worker does the slow
/// part: it compresses and writes them. Then the empty buffer returns to the shard.
///
/// ```
/// kind u8 · key length u16 · value length u32 · expiry i64 · key · value
/// ```
@safe final class DumpRows: @unchecked Sendable {
    /// A single large record may take more.
    private static let bytesTarget = 256 << 10
    private static let headBytes = 15

    var database: UInt64 = 0
    private var bytes: UnsafeMutableRawPointer
    private var capacity = DumpRows.bytesTarget
    private var fill = 0

    init() { unsafe bytes = .allocate(byteCount: capacity, alignment: 16) }

    deinit { unsafe bytes.deallocate() }

    var isEmpty: Bool { fill == 0 }

    /// Whether the next record should go to another buffer.
    var isFull: Bool { fill >= Self.bytesTarget }

    func add(_ record: Record) {
        unsafe add(record.kind, record.key, [], record.value, record.expiresAt)
    }

    /// The value of a log's row is: part u8 · length of the label u16 · label · bytes.
    func add(
        _ part: StreamExport.Part, _ label: [UInt8], _ bytes: UnsafeRawBufferPointer,
        of key: UnsafeRawBufferPointer, expiresAt: Int64
    ) {
        let head = [part.rawValue, UInt8(label.count & 0xFF), UInt8(label.count >> 8)] + label
        unsafe add(.log, key, head, bytes, expiresAt)
    }

    static func part(_ value: UnsafeRawBufferPointer)
        -> (StreamExport.Part, label: [UInt8], UnsafeRawBufferPointer)
    {
        let end = unsafe 3 + Int(value.loadUnaligned(fromByteOffset: 1, as: UInt16.self))
        let part = unsafe StreamExport.Part(rawValue: value[0]) ?? .broken
        return unsafe (part, Array(value[3..<end]), .init(rebasing: value[end...]))
    }

    /// The value is `head` and `rest` together.
    private func add(
        _ kind: ValueKind, _ key: UnsafeRawBufferPointer, _ head: [UInt8],
        _ rest: UnsafeRawBufferPointer, _ expiresAt: Int64
    ) {
        let valueCount = head.count + rest.count
        let count = Self.headBytes + key.count + valueCount
        if fill + count > capacity { grow(to: max(fill + count, 2 * capacity)) }
        let place = unsafe bytes + fill
        unsafe place.storeBytes(of: kind.rawValue, as: UInt8.self)
        unsafe place.storeBytes(of: UInt16(key.count), toByteOffset: 1, as: UInt16.self)
        unsafe place.storeBytes(of: UInt32(valueCount), toByteOffset: 3, as: UInt32.self)
        unsafe place.storeBytes(of: expiresAt, toByteOffset: 7, as: Int64.self)
        unsafe copy(key, to: place + Self.headBytes)
        unsafe head.withUnsafeBytes { unsafe copy($0, to: place + Self.headBytes + key.count) }
        unsafe copy(rest, to: place + count - rest.count)
        fill += count
    }

    func clear() {
        fill = 0
        guard capacity > 4 * Self.bytesTarget else { return }
        // The buffer grew for a large value, and there may never be another one.
        unsafe bytes.deallocate()
        capacity = Self.bytesTarget
        unsafe bytes = .allocate(byteCount: capacity, alignment: 16)
    }

    /// Passes the rows to `body`, one after the other.
    func each(_ body: (DumpRow) throws(SystemError) -> Void) throws(SystemError) {
        var at = 0
        while at < fill {
            let place = unsafe bytes + at
            let kind = unsafe place.load(as: UInt8.self)
            let keyCount = unsafe Int(place.loadUnaligned(fromByteOffset: 1, as: UInt16.self))
            let valueCount = unsafe Int(place.loadUnaligned(fromByteOffset: 3, as: UInt32.self))
            let key = unsafe UnsafeRawBufferPointer(
                start: place + Self.headBytes, count: keyCount)
            let value = unsafe UnsafeRawBufferPointer(
                start: place + Self.headBytes + keyCount, count: valueCount)
            try body(
                unsafe DumpRow(
                    key: key, kind: ValueKind(rawValue: kind) ?? .bytes, value: value,
                    expiresAtMs: place.loadUnaligned(fromByteOffset: 7, as: Int64.self)))
            at += Self.headBytes + keyCount + valueCount
        }
    }

    private func copy(_ from: UnsafeRawBufferPointer, to place: UnsafeMutableRawPointer) {
        guard let start = from.baseAddress else { return }
        unsafe place.copyMemory(from: start, byteCount: from.count)
    }

    private func grow(to larger: Int) {
        let old = unsafe bytes
        unsafe bytes = .allocate(byteCount: larger, alignment: 16)
        unsafe bytes.copyMemory(from: old, byteCount: fill)
        unsafe old.deallocate()
        capacity = larger
    }
}

/// The fields of a record that a dump contains. Valid only as long as the memory that they point
/// to.
@safe public struct DumpRow {
    public let key: UnsafeRawBufferPointer
    public let kind: ValueKind
    public let value: UnsafeRawBufferPointer
    /// 0: never.
    public let expiresAtMs: Int64

    public init(
        key: UnsafeRawBufferPointer, kind: ValueKind, value: UnsafeRawBufferPointer,
        expiresAtMs: Int64
    ) {
        unsafe self.key = unsafe key
        self.kind = kind
        unsafe self.value = unsafe value
        self.expiresAtMs = expiresAtMs
    }

    public init(_ record: Record) {
        unsafe self.init(
            key: record.key, kind: record.kind, value: record.value,
            expiresAtMs: record.expiresAt)
    }
}

/// A buffer of rows on its way from a shard to the worker and back.
@safe struct DumpRowsJob: WorkerJob {
    var job: Job
    let rows: DumpRows
    private var dumper: Unmanaged<Dumper>?

    static func make(_ inbox: CompletionInbox) -> Place {
        let place = Place.allocate(capacity: 1)
        unsafe place.initialize(
            to: DumpRowsJob(
                job: Job(inbox: inbox) { memory in
                    let place = unsafe memory.assumingMemoryBound(to: DumpRowsJob.self)
                    let rows = unsafe place.pointee.rows
                    unsafe place.pointee.dumper?._withUnsafeGuaranteedRef { $0.write(rows) }
                }, rows: DumpRows(), dumper: nil))
        return unsafe place
    }

    /// Hands the rows to the worker. False: its queue is full.
    static func submit(_ place: Place, to worker: WorkerPool, for dumper: Dumper) -> Bool {
        unsafe place.pointee.dumper = Unmanaged.passUnretained(dumper)
        return unsafe worker.submit(asJob(place))
    }
}
