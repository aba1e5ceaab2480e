import Safety

/// Memory whose address does not change, for the kernel, a C library or another shard. It is freed
/// with the last reference. Where the address does not matter, use an array.
///
/// It is safe because it owns its memory, and `span` cannot outlive it.
@safe public final class OwnedBytes {
    /// Aligned for any plain data.
    public let memory: UnsafeMutableRawBufferPointer

    /// The caller must write each byte before it is read.
    @unsafe
    public init(uninitializedCount count: Int) {
        unsafe memory = .allocate(byteCount: count, alignment: 16)
    }

    public convenience init(copying bytes: RawSpan) {
        unsafe self.init(uninitializedCount: bytes.count)
        unsafe memory.copyMemory(from: bytes.unsafeBuffer)
    }

    deinit { unsafe memory.deallocate() }

    public var count: Int { unsafe memory.count }

    public var start: UnsafeMutablePointer<UInt8> {
        unsafe memory.baseAddress!.assumingMemoryBound(to: UInt8.self)
    }

    public var span: RawSpan {
        @_lifetime(borrow self) borrowing get { unsafe RawSpan(unsafeBuffer: .init(memory)) }
    }
}
