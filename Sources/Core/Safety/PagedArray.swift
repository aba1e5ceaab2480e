public import Synchronization

/// A type for which memory that is all zeroes is a valid value.
public protocol Zeroable: ~Copyable {}

extension UInt8: Zeroable {}
extension UInt32: Zeroable {}
extension UInt64: Zeroable {}
extension Atomic: Zeroable where Value == UInt64 {}

/// A fixed number of values in `Pages`. Unlike an array it has no reference count to check, and its
/// elements never move.
///
/// It is safe because it owns its memory, and each index is checked.
@safe public struct PagedArray<Element: ~Copyable>: ~Copyable {
    private let pages: Pages
    public let base: UnsafeMutablePointer<Element>
    public let count: Int

    /// Elements that are all zero. They take no memory until they are touched.
    public init(count: Int, in pages: consuming Pages) where Element: Zeroable {
        self.init(pages, count: count)
    }

    public init(count: Int, in pages: consuming Pages, _ make: (Int) -> Element) {
        self.init(pages, count: count)
        for index in 0..<count { unsafe (base + index).initialize(to: make(index)) }
    }

    /// For a table of modest size. A process that can't even reserve that has to stop.
    public static func zeroes(_ count: Int) -> Self where Element: Zeroable {
        guard let pages = Pages(mapping: count * MemoryLayout<Element>.stride) else {
            invariantBroken("no memory for \(count) elements")
        }
        return Self(pages, count: count)
    }

    private init(_ pages: consuming Pages, count: Int) {
        let isWithin = count >= 0 && count * MemoryLayout<Element>.stride <= pages.byteCount
        invariant(isWithin, "an array of \(count) elements")
        unsafe base = pages.base.bindMemory(to: Element.self, capacity: count)
        self.pages = pages
        self.count = count
    }

    deinit { unsafe base.deinitialize(count: count) }

    @inlinable
    public subscript(index: Int) -> Element {
        @_transparent unsafeAddress { unsafe UnsafePointer(address(at: index)) }
        @_transparent unsafeMutableAddress { unsafe address(at: index) }
    }

    @inlinable @inline(always)
    func address(at index: Int) -> UnsafeMutablePointer<Element> {
        checkIndex(index, count: count)
        return unsafe base + index
    }
}

extension PagedArray: @unchecked Sendable where Element: Sendable & ~Copyable {}
