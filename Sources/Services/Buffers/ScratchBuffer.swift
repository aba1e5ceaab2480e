/// A buffer that grows to fit the longest value. A buffer above `keptBytesMax` shrinks again at the
/// next smaller value.
///
/// It is safe because it owns its memory, and only members marked `unsafe` reach it.
@safe public struct ScratchBuffer: ~Copyable {
    @inlinable static var keptBytesMax: Int { 1 << 20 }
    public var base: UnsafeMutableRawPointer
    @usableFromInline var capacity = 4096

    public init() { unsafe base = .allocate(byteCount: capacity, alignment: 16) }

    deinit { unsafe base.deallocate() }

    /// Space for `bytes` bytes. The previous content is lost.
    @unsafe
    @inlinable
    public mutating func reserve(_ bytes: Int) -> UnsafeMutableRawBufferPointer {
        if bytes > capacity || capacity > Self.keptBytesMax && bytes <= Self.keptBytesMax {
            unsafe base.deallocate()
            capacity = max(bytes, 4096)
            unsafe base = .allocate(byteCount: capacity, alignment: 16)
        }
        return unsafe UnsafeMutableRawBufferPointer(start: base, count: bytes)
    }
}
