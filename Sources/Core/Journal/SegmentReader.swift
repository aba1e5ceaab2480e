import Keyspace
import Safety

/// Steps through the frames of one segment.
struct SegmentReader: ~Copyable {
    let segment: Segment
    let header: Segment.HeaderVerdict
    private let key: UInt32
    private var window: FileWindow
    /// Where the next frame has to begin.
    private(set) var offset = Segment.headerBytes

    init(_ disk: any Disk, _ segment: Segment) throws(JournalFailure) {
        var segment = segment
        var window = try FileWindow.open(disk, segment.path)
        let hasHeader = try window.load(at: 0, count: Segment.headerBytes)
        header = segment.validateHeader(
            hasHeader ? Array(window.bytes(at: 0, count: Segment.headerBytes)) : [])
        key = segment.key
        self.segment = segment
        self.window = window
    }

    /// How many bytes the file is short of its initial size. A file is truncated only after its end
    /// has been recorded.
    var missingBytes: Int { max(0, Int(segment.bytes) - window.size) }

    /// The head of the next frame; nil where there is none.
    mutating func readFrameHead() throws(JournalFailure) -> Frame? {
        guard try window.load(at: offset, count: Frame.headBytes) else { return nil }
        return Frame.decode(window.bytes(at: offset, count: Frame.headBytes), key: key)
    }

    /// Loads the records of the frame whose header was just read; false if they are corrupt.
    /// `isChecked` means that an earlier pass has verified them.
    mutating func loadRecords(of frame: Frame, isChecked: Bool) throws(JournalFailure) -> Bool {
        guard try window.load(at: offset, count: frame.bytes) else { return false }
        if isChecked { return true }
        return checksum(key, records(of: frame)) == frame.sum
    }

    /// The records that were just loaded.
    @_lifetime(borrow self)
    borrowing func records(of frame: Frame) -> RawSpan {
        window.bytes(at: offset + Frame.headBytes, count: frame.bytes - Frame.headBytes)
    }

    mutating func advance(past frame: Frame) { offset += alignedToEight(frame.bytes) }

    /// A summary of the bytes after the last good frame.
    struct TailSummary {
        /// The number of valid frame headers, whether or not their records are intact.
        var frames = 0
        /// The highest watermark in those headers.
        var watermark: CommitPosition = 0
        /// The length up to the last nonzero byte.
        var bytes = 0
    }

    /// Scans the rest of the file.
    mutating func scanTail() throws(JournalFailure) -> TailSummary {
        var rest = TailSummary()
        var at = offset
        while at < window.size {
            let count = min(FileWindow.bytes, window.size - at)
            guard try window.load(at: at, count: count) else { break }
            let bytes = window.bytes(at: at, count: count)
            // A segment is allocated in advance, so most of its tail is zeros.
            var position = bytes.isAllZero ? count : 0
            while position < count {
                if count - position < 8 {
                    for last in position..<count {
                        if bytes[last] == 0 { continue }
                        rest.bytes = at + last + 1 - offset
                    }
                    break
                }
                let word = bytes.integer(at: position, as: UInt64.self)
                if word != 0 {
                    rest.bytes = at + position + 8 - word.leadingZeroBitCount / 8 - offset
                    if count - position >= Frame.headBytes,
                        let frame = Frame.decode(
                            bytes.slice(at: position, count: Frame.headBytes), key: key)
                    {
                        rest.frames += 1
                        rest.watermark = max(rest.watermark, frame.watermark ?? 0)
                    }
                }
                position += 8
            }
            // A header may straddle the window's end, so the last bytes are scanned again.
            at += count == FileWindow.bytes ? count - Frame.headBytes : count
        }
        return rest
    }
}

extension RawSpan {
    /// Compares each byte with the next one, because one comparison of ranges is faster than a loop.
    fileprivate var isAllZero: Bool {
        first == 0 && extracting(droppingFirst: 1).equals(extracting(droppingLast: 1))
    }
}

/// Iterates over the records of a frame.
struct RecordIterator: ~Escapable {
    enum Step {
        case record(JournalRecord)
        /// A transaction's end record.
        case transaction(TransactionEnd)
        case end
        /// The frame is intact, but a newer version wrote it.
        case unknown
    }

    private let bytes: RawSpan
    private var offset = 0

    @_lifetime(copy bytes)
    init(_ bytes: RawSpan) { self.bytes = bytes }

    @inline(__always)
    mutating func next() -> Step {
        let left = bytes.count - offset
        guard left > 0 else { return .end }
        guard left >= 8 else { return .unknown }
        let count = Int(bytes.integer(at: offset, as: UInt32.self))
        guard count >= TransactionEnd.fixedBytes, count <= left else { return .unknown }
        let piece = bytes.slice(at: offset, count: count)
        offset += count
        if let record = JournalRecord.decode(piece) { return .record(record) }
        if let end = TransactionEnd.decode(piece) { return .transaction(end) }
        return .unknown
    }
}
