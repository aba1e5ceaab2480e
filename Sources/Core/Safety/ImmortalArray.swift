/// A fixed number of values that live until the process ends. Copies share them, and nothing checks
/// exclusive access. So an element is plain data or an atomic, or one type keeps the array private.
///
/// It is safe because the memory is never freed, and each index is checked.
@safe
public struct ImmortalArray<Element: ~Copyable>: BitwiseCopyable {
    /// One element, for code that uses it many times and wants one check.
    ///
    /// It is safe because only an array makes it, from a checked index.
    @safe public struct Entry: BitwiseCopyable {
        @usableFromInline let address: UnsafeMutablePointer<Element>

        @inlinable init(at address: UnsafeMutablePointer<Element>) { unsafe self.address = address }

        @inlinable
        public var value: Element {
            @_transparent unsafeAddress { unsafe UnsafePointer(address) }
            @_transparent nonmutating unsafeMutableAddress { unsafe address }
        }
    }

    @usableFromInline let start: UnsafeMutablePointer<Element>
    public let count: Int

    @inlinable
    public init<Failure>(count: Int, _ make: (Int) throws(Failure) -> Element) throws(Failure) {
        self.count = count
        unsafe start = .allocate(capacity: count)
        for index in 0..<count { unsafe (start + index).initialize(to: try make(index)) }
    }

    /// Elements that take no memory until they are written. Zero bytes must be
    /// a valid `Element`.
    @unsafe public init(count: Int, in pages: consuming Pages) {
        invariant(count * MemoryLayout<Element>.stride <= pages.byteCount, "the pages are too few")
        self.count = count
        unsafe start = Immortal(pages).value.base.bindMemory(to: Element.self, capacity: count)
    }

    @inlinable @inline(always)
    public func entry(_ index: Int) -> Entry {
        checkIndex(index, count: count)
        return unsafe Entry(at: start + index)
    }

    @inlinable
    public subscript(index: Int) -> Element {
        @_transparent unsafeAddress { unsafe UnsafePointer(entry(index).address) }
        @_transparent nonmutating unsafeMutableAddress { unsafe entry(index).address }
    }
}
