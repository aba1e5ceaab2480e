import Safety

/// One block's worth of a shard's records, buffered for a snapshot.
///
/// The shard only copies records here, a few hundred per turn. A worker does the slow part
/// (columns, compression, writing) and returns the buffer empty. Each shard has two buffers, so
/// that both threads stay busy.
///
/// It is safe because it owns its buffer, and the members that read or lend records are marked.
@safe
public final class SnapshotRows: @unchecked Sendable {
    /// The target size of a block before it is compressed. One scan step or a single large record
    /// may exceed it.
    public static let bytesTarget = 256 << 10
    static let recordsTarget = 16_384

    public let shard: Int
    public private(set) var records = 0
    public private(set) var tombstones = 0
    private(set) var fill = 0
    private(set) var bytes: UnsafeMutableRawPointer
    private var capacity = SnapshotRows.bytesTarget + (128 << 10)

    public init(shard: Int) {
        self.shard = shard
        unsafe bytes = .allocate(byteCount: capacity, alignment: 16)
    }

    deinit { unsafe bytes.deallocate() }

    public var isEmpty: Bool { records == 0 }

    /// Whether the next record should go into another block.
    public var isFull: Bool {
        fill >= SnapshotRows.bytesTarget || records >= SnapshotRows.recordsTarget
    }

    @unsafe public func add(_ record: borrowing JournalRecord) {
        invariant(records < SnapshotBlock.recordsMax, "rows were added to a block beyond its end")
        let count = unsafe record.encodedBytes
        if fill + count > capacity { grow(fill + count) }
        unsafe record.encode(count, at: bytes + fill)
        fill += count
        records += 1
        if record.kind != .updated { tombstones += 1 }
    }

    public func clear() {
        records = 0
        tombstones = 0
        fill = 0
        guard capacity > 4 * SnapshotRows.bytesTarget else { return }
        // The buffer grew for a large value. Shrink it, since another may never come.
        unsafe bytes.deallocate()
        capacity = SnapshotRows.bytesTarget + (128 << 10)
        unsafe bytes = .allocate(byteCount: capacity, alignment: 16)
    }

    private func grow(_ need: Int) {
        let larger = max(need, capacity * 2)
        let old = unsafe bytes
        unsafe bytes = .allocate(byteCount: larger, alignment: 16)
        unsafe bytes.copyMemory(from: old, byteCount: fill)
        unsafe old.deallocate()
        capacity = larger
    }

    /// Calls `body` for each row, in order.
    @unsafe func forEach(_ body: (borrowing JournalRecord) -> Void) {
        var steps = unsafe RecordIterator(RawSpan(unsafeBuffer: .init(start: bytes, count: fill)))
        while case .record(let record) = steps.next() { body(record) }
    }
}
