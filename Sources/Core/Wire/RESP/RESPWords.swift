public import Safety

/// The words of one command, lent for as long as it runs.
///
/// A packed command is one block that can be sent to another thread or kept for later. It holds the
/// word count, the ranges and the bytes.
///
/// It is safe because neither it nor a word can outlive the memory, and each index is checked.
@safe
public struct RESPWords: ~Escapable, BitwiseCopyable {
    @usableFromInline let ranges: UnsafePointer<ByteRange>
    @usableFromInline let base: UnsafeRawPointer
    public let count: Int

    @inlinable @inline(__always) @_lifetime(immortal)
    init(_ ranges: UnsafePointer<ByteRange>, _ base: UnsafeRawPointer, count: Int) {
        unsafe self.ranges = ranges
        unsafe self.base = base
        self.count = count
    }

    @inlinable
    public subscript(_ number: Int) -> RawSpan {
        @inline(__always) @_lifetime(copy self) get {
            checkIndex(number, count: count)
            let range = unsafe ranges[number]
            return unsafe RawSpan(
                unsafeBuffer: .init(start: base + Int(range.start), count: Int(range.count)))
        }
    }

    /// The same command without its first words.
    @_lifetime(copy self)
    public func dropFirst(_ dropped: Int) -> RESPWords {
        invariant(dropped >= 0 && dropped <= count, "more words are dropped than there are")
        return unsafe RESPWords(ranges + dropped, base, count: count - dropped)
    }

    /// A command made of a range of these words. The word before the range serves as its name.
    @_lifetime(copy self)
    public func part(_ words: Range<Int>) -> RESPWords {
        invariant(words.lowerBound > 0 && words.upperBound <= count, "words that were not sent")
        return unsafe RESPWords(
            ranges + (words.lowerBound - 1), base, count: words.count + 1)
    }

    // MARK: Packed

    private static let headBytes = 8

    /// The size of the packed command; a multiple of eight.
    public var packedBytes: Int {
        var bytes = 0
        for number in 0..<count { bytes += unsafe Int(ranges[number].count) }
        return (Self.headBytes + count * MemoryLayout<ByteRange>.stride + bytes + 7) & ~7
    }

    /// Writes the command to memory of `packedBytes`, aligned to eight.
    @unsafe
    public func pack(to place: UnsafeMutableRawPointer) {
        unsafe place.storeBytes(of: UInt64(count), as: UInt64.self)
        let table = unsafe (place + Self.headBytes)
        var at = Self.headBytes + count * MemoryLayout<ByteRange>.stride
        for number in 0..<count {
            let word = unsafe self[number].unsafeBuffer
            let range = ByteRange(start: UInt32(at), count: UInt32(word.count))
            unsafe table.storeBytes(
                of: range, toByteOffset: number * MemoryLayout<ByteRange>.stride,
                as: ByteRange.self)
            if let start = word.baseAddress {
                unsafe (place + at).copyMemory(from: start, byteCount: word.count)
            }
            at += word.count
        }
    }

    /// Packs a command that is not in a buffer yet.
    public static func packed(_ words: [[UInt8]]) -> [UInt64] {
        var at = headBytes + words.count * MemoryLayout<ByteRange>.stride
        let end = words.reduce(at) { $0 + $1.count }
        var block = [UInt64](repeating: 0, count: (end + 7) / 8)
        block[0] = UInt64(words.count)
        unsafe block.withUnsafeMutableBytes { room in
            for (number, word) in words.enumerated() {
                let range = ByteRange(start: UInt32(at), count: UInt32(word.count))
                let rangeAt = headBytes + number * MemoryLayout<ByteRange>.stride
                unsafe room.storeBytes(of: range, toByteOffset: rangeAt, as: ByteRange.self)
                unsafe UnsafeMutableRawBufferPointer(rebasing: room[at...]).copyBytes(from: word)
                at += word.count
            }
        }
        return block
    }

    /// A view of a packed command. The caller keeps its memory unchanged while the view is used.
    @_lifetime(immortal)
    public init(packed place: UnsafeRawPointer) {
        let count = unsafe Int(place.load(as: UInt64.self))
        let table = unsafe (place + Self.headBytes).assumingMemoryBound(to: ByteRange.self)
        unsafe self.init(table, place, count: count)
    }
}
