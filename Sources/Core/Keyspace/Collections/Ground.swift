import Glibc

/// The bytes of a collection, accessed by their offsets from its start.
///
/// Nothing is aligned. A collection names its parts by offsets alone, so it can be moved, journaled
/// and loaded as it is.
@safe
struct Ground {
    let base: UnsafeMutableRawPointer

    @inline(__always)
    init(_ base: UnsafeMutableRawPointer) { unsafe self.base = unsafe base }

    /// A read-only view of the bytes.
    @inline(__always)
    init(reading bytes: UnsafeRawBufferPointer) {
        unsafe base = UnsafeMutableRawPointer(mutating: bytes.baseAddress.unsafelyUnwrapped)
    }

    @inline(__always)
    func u8(_ at: Int) -> Int { Int(unsafe base.load(fromByteOffset: at, as: UInt8.self)) }

    @inline(__always)
    func u16(_ at: Int) -> Int {
        Int(unsafe base.loadUnaligned(fromByteOffset: at, as: UInt16.self))
    }

    @inline(__always)
    func u32(_ at: Int) -> Int {
        Int(unsafe base.loadUnaligned(fromByteOffset: at, as: UInt32.self))
    }

    @inline(__always)
    func u64(_ at: Int) -> UInt64 {
        unsafe base.loadUnaligned(fromByteOffset: at, as: UInt64.self)
    }

    @inline(__always)
    func put8(_ at: Int, _ value: Int) {
        unsafe base.storeBytes(
            of: UInt8(truncatingIfNeeded: value), toByteOffset: at, as: UInt8.self)
    }

    @inline(__always)
    func put16(_ at: Int, _ value: Int) {
        unsafe base.storeBytes(
            of: UInt16(truncatingIfNeeded: value), toByteOffset: at, as: UInt16.self)
    }

    @inline(__always)
    func put32(_ at: Int, _ value: Int) {
        unsafe base.storeBytes(
            of: UInt32(truncatingIfNeeded: value), toByteOffset: at, as: UInt32.self)
    }

    @inline(__always)
    func put64(_ at: Int, _ value: UInt64) {
        unsafe base.storeBytes(of: value, toByteOffset: at, as: UInt64.self)
    }

    /// Moves bytes within the collection. Source and destination may overlap.
    @inline(__always)
    func move(_ from: Int, to: Int, _ count: Int) {
        if count > 0 { unsafe memmove(base + to, base + from, count) }
    }

    /// Copies external bytes to offset `at`.
    @inline(__always)
    func put(_ at: Int, _ bytes: UnsafeRawBufferPointer) {
        if let start = bytes.baseAddress { unsafe memcpy(base + at, start, bytes.count) }
    }

    @inline(__always)
    func bytes(_ at: Int, _ count: Int) -> UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: base + at, count: count)
    }

    /// Whether the bytes at offset `at` equal `bytes`.
    @inline(__always)
    func isEqual(_ at: Int, _ bytes: UnsafeRawBufferPointer) -> Bool {
        guard let start = bytes.baseAddress else { return true }
        return unsafe memcmp(base + at, start, bytes.count) == 0
    }
}

/// Orders names by their bytes; negative when `one` comes first.
@inline(__always)
func compareNames(_ one: UnsafeRawBufferPointer, _ other: UnsafeRawBufferPointer) -> Int {
    let shared = min(one.count, other.count)
    if shared > 0, let left = one.baseAddress, let right = other.baseAddress {
        let order = unsafe memcmp(left, right, shared)
        if order != 0 { return Int(order) }
    }
    return one.count - other.count
}
