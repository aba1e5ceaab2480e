import Machine
import Safety

/// A fixed number of values that start as zero bytes, and live until the process ends. Unlike an
/// `ImmortalArray`, it takes memory only for the pages that are written.
///
/// It is safe because the memory is never freed, and each index is checked.
@usableFromInline @safe struct ZeroedTable<Element: ~Copyable>: BitwiseCopyable {
    /// One value of a table, for code that uses it many times and wants one check.
    ///
    /// It is safe because only a table makes it, from a checked index.
    @usableFromInline @safe struct Entry: BitwiseCopyable {
        @usableFromInline let address: UnsafeMutablePointer<Element>

        @inlinable var value: Element {
            @_transparent unsafeAddress { unsafe UnsafePointer(address) }
            @_transparent nonmutating unsafeMutableAddress { unsafe address }
        }
    }

    private let start: UnsafeMutablePointer<Element>
    private let count: Int

    /// Zero bytes must be a valid `Element`.
    @unsafe
    init(count: Int) throws(SystemError) {
        let pages = Immortal(try Pages(byteCount: count * MemoryLayout<Element>.stride))
        unsafe start = pages.value.base.bindMemory(to: Element.self, capacity: count)
        self.count = count
    }

    @inline(always)
    func entry(_ index: Int) -> Entry {
        checkIndex(index, count: count)
        return unsafe Entry(address: start + index)
    }

    subscript(index: Int) -> Element {
        @_transparent unsafeAddress { unsafe UnsafePointer(entry(index).address) }
        @_transparent nonmutating unsafeMutableAddress { unsafe entry(index).address }
    }
}
