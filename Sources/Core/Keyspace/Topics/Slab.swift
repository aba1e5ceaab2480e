import Glibc
import Safety

/// Numbered slots of plain data, allocated and freed in any order.
///
/// The memory grows by doubling. A slot keeps its number until it is freed. The last slot freed is
/// reused first, so a quiet shard touches few pages. Pointers into the slab are valid until the
/// next `take`.
@safe
public struct Slab<Element: BitwiseCopyable>: ~Copyable {
    /// No slot.
    @inlinable public static var none: UInt32 { UInt32.max }

    @usableFromInline var base: UnsafeMutablePointer<Element>
    @usableFromInline var capacity: Int
    /// The first slot that was never used.
    @usableFromInline var untouched = 0
    /// The head of the free list. Each free slot holds the number of the next.
    @usableFromInline var firstFree = UInt32.max
    /// The number of slots in use.
    public private(set) var count = 0
    public let countMax: Int

    public init(countMax: Int, capacity: Int = 16) {
        invariant(
            MemoryLayout<Element>.stride >= 4 && countMax < Int(UInt32.max),
            "a slab whose places can't hold a number")
        self.countMax = countMax
        self.capacity = min(capacity, countMax)
        unsafe base = .allocate(capacity: self.capacity)
    }

    deinit { unsafe base.deallocate() }

    /// Stores `element` in a free slot and returns its number; nil at `countMax`.
    public mutating func take(_ element: Element) -> UInt32? {
        let number: UInt32
        if firstFree != UInt32.max {
            number = firstFree
            firstFree = unsafe UnsafeRawPointer(base + Int(number)).load(as: UInt32.self)
        } else {
            guard untouched < countMax else { return nil }
            if untouched == capacity { grow() }
            number = UInt32(untouched)
            untouched += 1
        }
        count += 1
        unsafe (base + Int(number)).initialize(to: element)
        return number
    }

    public mutating func give(_ number: UInt32) {
        invariant(Int(number) < untouched, "a place that was never taken is given back")
        unsafe UnsafeMutableRawPointer(base + Int(number)).storeBytes(
            of: firstFree, as: UInt32.self)
        firstFree = number
        count -= 1
    }

    @inlinable @inline(__always)
    public func place(_ number: UInt32) -> UnsafeMutablePointer<Element> {
        unsafe base + Int(number)
    }

    private mutating func grow() {
        let larger = min(capacity * 2, countMax)
        // For a large slab, the kernel remaps the pages instead of copying them.
        let memory = unsafe realloc(base, larger * MemoryLayout<Element>.stride)
        unsafe invariant(memory != nil, "no memory for more places")
        unsafe base = unsafe memory.unsafelyUnwrapped.bindMemory(
            to: Element.self, capacity: larger)
        capacity = larger
    }
}
