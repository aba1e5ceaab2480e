import Glibc
import Safety

/// The bytes of a collection, accessed by their offsets from its start.
///
/// Nothing is aligned. A collection names its parts by offsets alone, so it can be moved, journaled
/// and loaded as it is.
///
/// It is safe because it checks each offset, and can't escape the scope that lends it the bytes.
@safe
struct ByteView: ~Escapable {
    private let base: UnsafeMutableRawPointer
    private(set) var count: Int

    /// The caller keeps the memory in place while this is used.
    @inline(__always) @_lifetime(immortal)
    init(_ base: UnsafeMutableRawPointer?, count: Int) {
        // Without bytes, no offset passes the check, so any address will do.
        unsafe self.base = base ?? UnsafeMutableRawPointer(bitPattern: 8)!
        self.count = count
    }

    /// The caller must only read.
    @unsafe @inline(__always) @_lifetime(copy bytes)
    init(reading bytes: RawSpan) {
        unsafe self.init(.init(mutating: bytes.unsafeBuffer.baseAddress), count: bytes.count)
    }

    /// A load makes the same comparison, so the optimiser keeps only one of the two.
    @inline(__always)
    func contains(offset: Int) -> Bool { UInt(bitPattern: offset) < UInt(bitPattern: count) }

    @inline(__always) func u8(_ offset: Int) -> Int { Int(load(at: offset, as: UInt8.self)) }
    @inline(__always) func u16(_ offset: Int) -> Int { Int(load(at: offset, as: UInt16.self)) }
    @inline(__always) func u32(_ offset: Int) -> Int { Int(load(at: offset, as: UInt32.self)) }
    @inline(__always) func u64(_ offset: Int) -> UInt64 { load(at: offset, as: UInt64.self) }

    @inline(__always)
    func put8(_ at: Int, _ value: Int) { store(UInt8(truncatingIfNeeded: value), at: at) }

    @inline(__always)
    func put16(_ at: Int, _ value: Int) { store(UInt16(truncatingIfNeeded: value), at: at) }

    @inline(__always)
    func put32(_ at: Int, _ value: Int) { store(UInt32(truncatingIfNeeded: value), at: at) }

    @inline(__always)
    func put64(_ at: Int, _ value: UInt64) { store(value, at: at) }

    /// For a search loop that has checked the offset itself.
    @unsafe @inline(__always)
    func loadUnchecked<Number: BitwiseCopyable>(at: Int, as: Number.Type) -> Number {
        unsafe (base + at).loadUnaligned(as: Number.self)
    }

    /// Moves bytes within the collection. Source and destination may overlap.
    @inline(__always) func move(from: Int, to: Int, count: Int) {
        if count > 0 {
            unsafe memmove(address(at: to, size: count), address(at: from, size: count), count)
        }
    }

    /// Copies external bytes to offset `at`.
    @inline(__always) func write(at: Int, _ bytes: RawSpan) {
        guard let start = unsafe bytes.unsafeBuffer.baseAddress else { return }
        unsafe memcpy(address(at: at, size: bytes.count), start, bytes.count)
    }

    @inline(__always) @_lifetime(copy self)
    func bytes(at: Int, count: Int) -> RawSpan {
        unsafe RawSpan(unsafeBuffer: .init(start: address(at: at, size: count), count: count))
    }

    /// The first `count` bytes.
    @inline(__always) @_lifetime(copy self)
    func prefix(_ count: Int) -> ByteView {
        checkIndex(count, count: self.count &+ 1)
        var part = self
        part.count = count
        return part
    }

    /// Whether the bytes at offset `at` equal `other`.
    @inline(__always) func isEqual(at: Int, to other: RawSpan) -> Bool {
        bytes(at: at, count: other.count).equals(other)
    }

    @inline(__always)
    private func load<Number: BitwiseCopyable>(at: Int, as: Number.Type) -> Number {
        unsafe address(at: at, size: MemoryLayout<Number>.size).loadUnaligned(as: Number.self)
    }

    @inline(__always)
    private func store<Number: BitwiseCopyable>(_ number: Number, at: Int) {
        unsafe address(at: at, size: MemoryLayout<Number>.size).storeBytes(
            of: number, as: Number.self)
    }

    @inline(__always)
    private func address(at: Int, size: Int) -> UnsafeMutableRawPointer {
        if size == 1 {
            checkIndex(at, count: count)
        } else {
            checkIndex(at, count: count &+ 1)
            checkIndex(size, count: count &+ 1 &- at)
        }
        return unsafe base + at
    }
}
