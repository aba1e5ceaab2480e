import CBytes
import Safety

/// Numbers in files are little-endian and unaligned.
extension UnsafeMutableRawPointer {
    @inline(__always)
    func put<T: FixedWidthInteger & BitwiseCopyable>(_ value: T, at offset: Int) {
        unsafe storeBytes(of: value.littleEndian, toByteOffset: offset, as: T.self)
    }

    @inline(__always)
    func put(_ bytes: UnsafeRawBufferPointer, at offset: Int) {
        guard let start = bytes.baseAddress else { return }
        unsafe nt_move(self + offset, start, bytes.count)
    }
}

extension RawSpan {
    @inline(__always) @_lifetime(copy self)
    func slice(at offset: Int, count: Int) -> RawSpan { extracting(offset..<offset + count) }
}

/// Starts or continues a CRC-32C.
@inline(__always)
func checksum(_ crc: UInt32, start: UnsafeRawPointer, count: Int) -> UInt32 {
    unsafe nt_crc32c(crc, start, count)
}

func checksum(_ crc: UInt32, _ bytes: RawSpan) -> UInt32 {
    unsafe nt_crc32c(crc, bytes.unsafeBuffer.baseAddress, bytes.count)
}

public func checksum(of bytes: RawSpan) -> UInt32 { checksum(0, bytes) }

/// The checksum of an array's first bytes.
func checksum(_ crc: UInt32 = 0, of bytes: [UInt8], count: Int) -> UInt32 {
    checksum(crc, bytes.bytes.extracting(first: count))
}

/// Frames and blocks begin at multiples of eight.
@inline(__always)
func alignedToEight(_ bytes: Int) -> Int { (bytes + 7) & ~7 }

/// A reusable buffer that grows to the largest size requested.
///
/// It is safe because it owns its memory, and checks each offset.
@safe
struct Scratch: ~Copyable {
    private(set) var base: UnsafeMutableRawPointer
    private(set) var capacity: Int

    init(_ capacity: Int) {
        unsafe base = .allocate(byteCount: capacity, alignment: 16)
        self.capacity = capacity
    }

    deinit { unsafe base.deallocate() }

    /// The first `count` bytes.
    @inline(__always) @_lifetime(borrow self)
    borrowing func bytes(_ count: Int) -> RawSpan {
        let span = unsafe RawSpan(
            unsafeBuffer: .init(start: address(at: 0, count: count), count: count))
        return unsafe _overrideLifetime(span, borrowing: self)
    }

    @inline(__always)
    func put<T: FixedWidthInteger & BitwiseCopyable>(_ value: T, at offset: Int) {
        unsafe address(at: offset, count: MemoryLayout<T>.size).put(value, at: 0)
    }

    @inline(__always)
    func put(_ bytes: RawSpan, at offset: Int) {
        unsafe address(at: offset, count: bytes.count).put(bytes.unsafeBuffer, at: 0)
    }

    @inline(__always)
    private func address(at offset: Int, count: Int) -> UnsafeMutableRawPointer {
        invariant(offset >= 0 && count >= 0 && count <= capacity &- offset, "beyond a buffer")
        return unsafe base + offset
    }

    /// Ensures a capacity of `bytes`. The old contents are lost.
    mutating func ensureCapacity(_ bytes: Int) {
        if bytes > capacity { resize(to: max(bytes, capacity * 2)) }
    }

    /// Shrinks the buffer to at most `bytes`.
    mutating func shrink(to bytes: Int) {
        if capacity > bytes { resize(to: bytes) }
    }

    /// The old contents are lost.
    mutating func resize(to bytes: Int) {
        unsafe base.deallocate()
        capacity = bytes
        unsafe base = .allocate(byteCount: capacity, alignment: 16)
    }
}

/// Builds a small file in memory.
struct ByteBuilder {
    private(set) var bytes: [UInt8] = []

    mutating func put<T: FixedWidthInteger>(_ value: T) {
        var left = value
        for _ in 0..<MemoryLayout<T>.size {
            bytes.append(UInt8(truncatingIfNeeded: left))
            left = MemoryLayout<T>.size == 1 ? 0 : left >> 8
        }
    }

    mutating func put(_ text: StaticString) {
        bytes.append(bytes: text.bytes)
    }

    /// Appends the checksum of all bytes so far.
    mutating func appendChecksum() {
        put(checksum(of: bytes, count: bytes.count))
    }
}

/// Reads a small file from memory, with bounds checks. A read past the end returns nil.
struct ByteParser {
    let bytes: [UInt8]
    private(set) var offset = 0

    init(_ bytes: [UInt8]) { self.bytes = bytes }

    var remainingBytes: Int { bytes.count - offset }

    mutating func read<T: FixedWidthInteger>(_ type: T.Type) -> T? {
        guard remainingBytes >= MemoryLayout<T>.size else { return nil }
        var value: T = 0
        for index in 0..<MemoryLayout<T>.size {
            value |= T(truncatingIfNeeded: bytes[offset + index]) << (8 * index)
        }
        offset += MemoryLayout<T>.size
        return value
    }

    mutating func readMagic(_ text: StaticString) -> Bool {
        guard bytes.bytes.extracting(droppingFirst: offset).begins(with: text) else { return false }
        offset += text.utf8CodeUnitCount
        return true
    }

    /// Whether the next four bytes are the checksum of all before them.
    mutating func verifyChecksum() -> Bool {
        let count = offset
        return read(UInt32.self) == checksum(of: bytes, count: count)
    }
}
