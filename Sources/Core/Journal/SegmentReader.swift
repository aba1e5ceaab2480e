import Keyspace

/// Steps through the frames of one segment.
@safe
struct SegmentReader: ~Copyable {
    let segment: Segment
    let header: Segment.HeaderVerdict
    private let key: UInt32
    private var window: Window
    /// Where the next frame has to begin.
    private(set) var offset = Segment.headerBytes

    init(_ disk: any Disk, _ segment: Segment) throws(JournalFailure) {
        var segment = segment
        var window = try Window.open(disk, segment.path)
        let base = unsafe try window.bytes(0, Segment.headerBytes)
        header = unsafe segment.judge(
            base.map { unsafe [UInt8]($0.bytes(0, Segment.headerBytes)) } ?? [])
        key = segment.key
        self.segment = segment
        self.window = window
    }

    /// How many bytes the file is short of its initial size. A file is truncated only after its end
    /// has been recorded.
    var missingBytes: Int { max(0, Int(segment.bytes) - window.size) }

    /// The head of the next frame; nil where there is none.
    mutating func head() throws(JournalFailure) -> Frame? {
        guard let base = unsafe try window.bytes(offset, Frame.headBytes) else { return nil }
        return unsafe Frame.read(base, key: key)
    }

    /// Returns the records of the frame whose header was just read; nil if they are corrupt.
    /// `isChecked` means that an earlier pass has verified them.
    mutating func records(
        _ frame: Frame, isChecked: Bool
    ) throws(JournalFailure) -> UnsafeRawBufferPointer? {
        guard let base = unsafe try window.bytes(offset, frame.bytes) else { return nil }
        let count = frame.bytes - Frame.headBytes
        let records = unsafe base.bytes(Frame.headBytes, count)
        if isChecked { return unsafe records }
        return unsafe checksum(key, base + Frame.headBytes, count) == frame.sum ? records : nil
    }

    mutating func step(over frame: Frame) { offset += aligned(frame.bytes) }

    /// A summary of the bytes after the last good frame.
    struct Rest {
        /// The number of valid frame headers, whether or not their records are intact.
        var frames = 0
        /// The highest watermark in those headers.
        var watermark: CommitPosition = 0
        /// The length up to the last nonzero byte.
        var bytes = 0
    }

    /// Scans the rest of the file.
    mutating func rest() throws(JournalFailure) -> Rest {
        var rest = Rest()
        var at = offset
        while at < window.size {
            let count = min(Window.bytes, window.size - at)
            guard let base = unsafe try window.bytes(at, count) else { break }
            var place = 0
            while place < count {
                if count - place < 8 {
                    for last in place..<count {
                        if unsafe base.get(last, UInt8.self) == 0 { continue }
                        rest.bytes = at + last + 1 - offset
                    }
                    break
                }
                let word = unsafe base.get(place, UInt64.self)
                if word != 0 {
                    rest.bytes = at + place + 8 - word.leadingZeroBitCount / 8 - offset
                    if count - place >= Frame.headBytes,
                        let frame = unsafe Frame.read(base + place, key: key)
                    {
                        rest.frames += 1
                        rest.watermark = max(rest.watermark, frame.watermark ?? 0)
                    }
                }
                place += 8
            }
            // A header may straddle the window's end, so the last bytes are scanned again.
            at += count == Window.bytes ? count - Frame.headBytes : count
        }
        return rest
    }
}

/// Iterates over the records of a frame.
@safe
struct RecordSteps {
    enum Step {
        case record(JournalRecord)
        /// A transaction's end record.
        case transaction(TransactionEnd)
        case end
        /// The frame is intact, but a newer version wrote it.
        case unknown
    }

    private let bytes: UnsafeRawBufferPointer
    private var offset = 0

    init(_ bytes: UnsafeRawBufferPointer) { unsafe self.bytes = unsafe bytes }

    @inline(__always)
    mutating func next() -> Step {
        let left = unsafe bytes.count - offset
        guard left > 0 else { return .end }
        guard left >= 8, let base = unsafe bytes.baseAddress else { return .unknown }
        let count = unsafe Int(base.get(offset, UInt32.self))
        guard count >= TransactionEnd.fixedBytes, count <= left else { return .unknown }
        let piece = unsafe base.bytes(offset, count)
        offset += count
        if let record = unsafe JournalRecord.decode(piece) { return .record(record) }
        if let end = unsafe TransactionEnd.decode(piece) { return .transaction(end) }
        return .unknown
    }
}
