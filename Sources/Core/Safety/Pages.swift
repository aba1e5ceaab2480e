import Glibc

/// Zeroed memory straight from the kernel, which costs nothing until it is touched.
///
/// Tables that are sized for the most connections there can be (slots, timers, buffers) live in
/// such reservations: 20,000 slots are an address range on an idle node, not resident memory.
///
/// It is safe because it owns its mapping, and never reads or writes it.
@safe public struct Pages: ~Copyable {
    public let base: UnsafeMutableRawPointer
    public let byteCount: Int

    /// nil: the kernel has refused, and `errno` says why.
    public init?(mapping byteCount: Int) {
        let rounded = (max(byteCount, 1) + 4095) & ~4095
        let flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE
        let memory = unsafe mmap(nil, rounded, PROT_READ | PROT_WRITE, flags, -1, 0)
        guard let memory = unsafe memory, unsafe memory != MAP_FAILED else { return nil }
        // With huge pages, the first entry of each table would cost 2 MiB.
        unsafe _ = madvise(memory, rounded, MADV_NOHUGEPAGE)
        unsafe base = memory
        self.byteCount = rounded
    }

    public func bound<T>(to type: T.Type) -> UnsafeMutablePointer<T> {
        unsafe base.bindMemory(to: type, capacity: byteCount / MemoryLayout<T>.stride)
    }

    /// Returns whole pages to the kernel. Their content is lost, and they next read as zero.
    public func releaseMemory(offset: Int, byteCount: Int) {
        invariant(offset >= 0 && offset + byteCount <= self.byteCount, "gives back too much")
        unsafe _ = madvise(base + offset, byteCount, MADV_DONTNEED)
    }

    deinit { unsafe munmap(base, byteCount) }
}
