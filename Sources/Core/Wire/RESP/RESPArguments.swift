public import Safety

/// The arguments of one command, lent for as long as it runs.
///
/// A packed command is one block that can be sent to another thread or kept for later. It holds the
/// argument count, the ranges and the bytes.
///
/// It is safe because neither it nor an argument can outlive the memory, and each index is checked.
@safe
public struct RESPArguments: ~Escapable, BitwiseCopyable {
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
    public subscript(index: Int) -> RawSpan {
        @inline(__always) @_lifetime(copy self) get {
            checkIndex(index, count: count)
            let range = unsafe ranges[index]
            return unsafe RawSpan(
                unsafeBuffer: .init(start: base + Int(range.start), count: Int(range.count)))
        }
    }

    /// The same command without its first arguments.
    @_lifetime(copy self)
    public func dropFirst(_ dropped: Int) -> RESPArguments {
        invariant(dropped >= 0 && dropped <= count, "more words are dropped than there are")
        return unsafe RESPArguments(ranges + dropped, base, count: count - dropped)
    }

    /// A command made of a range of these arguments. The argument before the range serves as its
    /// name.
    @_lifetime(copy self)
    public func slice(_ range: Range<Int>) -> RESPArguments {
        invariant(range.lowerBound > 0 && range.upperBound <= count, "words that were not sent")
        return unsafe RESPArguments(
            ranges + (range.lowerBound - 1), base, count: range.count + 1)
    }

    // MARK: Packed

    private static let headBytes = 8

    /// The size of the packed command; a multiple of eight.
    public var packedBytes: Int {
        var bytes = 0
        for index in 0..<count { bytes += unsafe Int(ranges[index].count) }
        return (Self.headBytes + count * MemoryLayout<ByteRange>.stride + bytes + 7) & ~7
    }

    /// Writes the command to memory of `packedBytes`, aligned to eight.
    @unsafe
    public func pack(to destination: UnsafeMutableRawPointer) {
        unsafe destination.storeBytes(of: UInt64(count), as: UInt64.self)
        let table = unsafe (destination + Self.headBytes)
        var at = Self.headBytes + count * MemoryLayout<ByteRange>.stride
        for index in 0..<count {
            let argument = unsafe self[index].unsafeBuffer
            let range = ByteRange(start: UInt32(at), count: UInt32(argument.count))
            unsafe table.storeBytes(
                of: range, toByteOffset: index * MemoryLayout<ByteRange>.stride,
                as: ByteRange.self)
            if let start = argument.baseAddress {
                unsafe (destination + at).copyMemory(from: start, byteCount: argument.count)
            }
            at += argument.count
        }
    }

    /// Packs a command that is not in a buffer yet.
    public static func packed(_ arguments: [[UInt8]]) -> [UInt64] {
        var at = headBytes + arguments.count * MemoryLayout<ByteRange>.stride
        let end = arguments.reduce(at) { $0 + $1.count }
        var block = [UInt64](repeating: 0, count: (end + 7) / 8)
        block[0] = UInt64(arguments.count)
        unsafe block.withUnsafeMutableBytes { buffer in
            for (index, argument) in arguments.enumerated() {
                let range = ByteRange(start: UInt32(at), count: UInt32(argument.count))
                let rangeAt = headBytes + index * MemoryLayout<ByteRange>.stride
                unsafe buffer.storeBytes(of: range, toByteOffset: rangeAt, as: ByteRange.self)
                unsafe UnsafeMutableRawBufferPointer(rebasing: buffer[at...]).copyBytes(
                    from: argument)
                at += argument.count
            }
        }
        return block
    }

    /// A view of a packed command. The caller keeps its memory unchanged while the view is used.
    @_lifetime(immortal)
    public init(packed pointer: UnsafeRawPointer) {
        let count = unsafe Int(pointer.load(as: UInt64.self))
        let table = unsafe (pointer + Self.headBytes).assumingMemoryBound(to: ByteRange.self)
        unsafe self.init(table, pointer, count: count)
    }
}
