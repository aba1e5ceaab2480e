import CBytes
import Glibc

/// A contiguous range of address space, reserved at once and backed with memory on demand.
///
/// The range never moves, so a 32-bit offset (in units of eight bytes) identifies a record, and one
/// addition finds it. Untouched address space costs nothing. Pages released with `MADV_DONTNEED`
/// leave the process at once, which keeps the memory accounting exact.
///
/// Huge pages are disabled: with them one touched byte could pin two megabytes, and giving back one
/// page would not shrink the process.
///
/// It is safe because it unmaps only the range that it owns, and each use of an address is marked.
@safe
struct Region: ~Copyable {
    let base: UnsafeMutableRawPointer
    let bytes: Int

    /// Reserves the address space. Returns nil and sets `errno` if an address-space limit prevents
    /// it.
    static func reserve(_ bytes: Int) -> UnsafeMutableRawPointer? {
        let flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE
        let base = unsafe mmap(nil, bytes, PROT_NONE, flags, -1, 0)
        guard let base = unsafe base, unsafe base != MAP_FAILED else { return nil }
        for advice in [MADV_NOHUGEPAGE, MADV_DONTDUMP] { unsafe _ = madvise(base, bytes, advice) }
        return unsafe base
    }

    /// Takes ownership of address space that `reserve` returned.
    init(owning base: UnsafeMutableRawPointer, bytes: Int) {
        unsafe self.base = base
        self.bytes = bytes
    }

    deinit {
        unsafe _ = munmap(base, bytes)
    }

    /// Makes bytes usable; false when the kernel refuses (strict overcommit).
    static func makeAccessible(_ start: UnsafeMutableRawPointer, bytes: Int) -> Bool {
        unsafe mprotect(start, bytes, PROT_READ | PROT_WRITE) == 0
    }

    /// Prefaults these pages, which takes half as long as faulting them in one by one. On an older
    /// kernel this does nothing, and the pages fault when they are touched.
    static func prefault(_ start: UnsafeMutableRawPointer, bytes: Int) {
        let populateWrite: Int32 = 23
        unsafe _ = madvise(start, bytes, populateWrite)
    }

    /// Remaps pages to an unpopulated range without copying them. The source then reads as zero.
    /// Returns false, with nothing changed, if the kernel refuses.
    static func remap(
        _ start: UnsafeMutableRawPointer, to target: UnsafeMutableRawPointer, bytes: Int
    ) -> Bool {
        unsafe nt_move_pages(start, target, bytes)
    }

    /// Gives the memory of these pages back; they read as zero when next touched.
    static func releaseMemory(_ start: UnsafeMutableRawPointer, bytes: Int) {
        unsafe _ = madvise(start, bytes, MADV_DONTNEED)
    }
}

/// `errno` of the call that just failed.
func currentErrno() -> Int32 { errno }
