import Glibc

/// Names a slot of a `Slab<Element>`. The number of one kind of slot can't index another kind.
public struct SlotID<Element: ~Copyable>: Hashable, Comparable, BitwiseCopyable, Sendable {
    public let rawValue: UInt32

    @inlinable @inline(__always)
    public init(rawValue: UInt32) { self.rawValue = rawValue }

    /// No slot: the end of a list. An optional would take twice the memory in a struct.
    @inlinable @inline(__always)
    public static var null: Self { Self(rawValue: .max) }

    @inlinable @inline(__always)
    public static func == (one: Self, other: Self) -> Bool { one.rawValue == other.rawValue }

    @inlinable
    public static func < (one: Self, other: Self) -> Bool { one.rawValue < other.rawValue }

    @inlinable
    public func hash(into hasher: inout Hasher) { hasher.combine(rawValue) }
}

/// Values in numbered slots, inserted and removed in any order.
///
/// The memory grows by doubling. A value keeps its ID until it is removed. The last slot freed is
/// reused first, so a quiet shard touches few pages.
///
/// It is safe because each access checks that the slot is in use, and no address outlives an access.
@safe
public struct Slab<Element: ~Copyable>: ~Copyable {
    public typealias ID = SlotID<Element>

    @usableFromInline var elements: UnsafeMutablePointer<Element>
    @usableFromInline var isUsed: UnsafeMutablePointer<Bool>
    @usableFromInline var capacity: Int
    /// The first slot that was never used.
    @usableFromInline var firstUnused: UInt32 = 0
    /// The head of the free list. Each free slot holds the ID of the next.
    @usableFromInline var firstFree = ID.null
    @usableFromInline var usedCount = 0
    public let countMax: Int

    public init(countMax: Int, capacity: Int = 16) {
        invariant(MemoryLayout<Element>.stride >= 4, "a slot has no room for the free list")
        invariant(MemoryLayout<Element>.alignment <= 16, "realloc can't align a slot")
        invariant(countMax < Int(UInt32.max), "a slab has more slots than IDs")
        self.countMax = countMax
        self.capacity = max(1, min(capacity, countMax))
        unsafe elements = reallocate(nil, to: self.capacity)
        unsafe isUsed = reallocate(nil, to: self.capacity)
    }

    deinit {
        for index in 0..<Int(firstUnused) where unsafe isUsed[index] {
            unsafe (elements + index).deinitialize(count: 1)
        }
        unsafe free(elements)
        unsafe free(isUsed)
    }

    /// The number of slots in use.
    @inlinable public var count: Int { usedCount }

    /// The memory of the slots that were used once, and are free now.
    @inlinable public var spareBytes: Int {
        (Int(firstUnused) - usedCount) * MemoryLayout<Element>.stride
    }

    /// Returns the memory that a burst has left. Otherwise a slab never shrinks.
    public mutating func shrinkIfEmpty() {
        if usedCount == 0, capacity > 256 { self = Slab(countMax: countMax) }
    }

    @inlinable @inline(always)
    public func contains(_ id: ID) -> Bool {
        guard id.rawValue < firstUnused else { return false }
        return unsafe isUsed[Int(id.rawValue)]
    }

    @inlinable
    public subscript(id: ID) -> Element {
        @_transparent unsafeAddress { unsafe UnsafePointer(address(of: id)) }
        @_transparent unsafeMutableAddress { unsafe address(of: id) }
    }

    /// Stores `element` in a free slot and returns its ID; nil at `countMax`.
    @inlinable
    public mutating func insert(_ element: consuming Element) -> ID? {
        var id = firstFree
        if id != .null {
            let slot = unsafe UnsafeRawPointer(elements + Int(id.rawValue))
            firstFree = unsafe slot.loadUnaligned(as: ID.self)
        } else {
            guard firstUnused < countMax else { return nil }
            if firstUnused == capacity { grow() }
            id = ID(rawValue: firstUnused)
            firstUnused += 1
        }
        usedCount += 1
        unsafe isUsed[Int(id.rawValue)] = true
        unsafe (elements + Int(id.rawValue)).initialize(to: element)
        return id
    }

    /// Inserts into a slab that another limit keeps from filling up.
    @inlinable
    public mutating func insertAssumingCapacity(_ element: consuming Element) -> ID {
        guard let id = insert(element) else { invariantBroken("a slab is full") }
        return id
    }

    @inlinable @discardableResult
    public mutating func remove(_ id: ID) -> Element {
        let slot = unsafe address(of: id)
        let element = unsafe slot.move()
        unsafe isUsed[Int(id.rawValue)] = false
        unsafe UnsafeMutableRawPointer(slot).storeBytes(of: firstFree, as: ID.self)
        firstFree = id
        usedCount -= 1
        return element
    }

    @inlinable @inline(always)
    func address(of id: ID) -> UnsafeMutablePointer<Element> {
        if _slowPath(!contains(id)) { trapUnusedSlot() }
        return unsafe elements + Int(id.rawValue)
    }

    @usableFromInline
    mutating func grow() {
        capacity = min(capacity * 2, countMax)
        unsafe elements = reallocate(elements, to: capacity)
        unsafe isUsed = reallocate(isUsed, to: capacity)
    }
}

@usableFromInline @inline(never)
func trapUnusedSlot() -> Never { invariantBroken("a slot of a slab is not in use") }

/// For a large block, the kernel remaps the pages instead of copying them.
private func reallocate<Value: ~Copyable>(
    _ block: UnsafeMutablePointer<Value>?, to count: Int
) -> UnsafeMutablePointer<Value> {
    guard let memory = unsafe realloc(block, count * MemoryLayout<Value>.stride) else {
        invariantBroken("no memory for \(count) slots")
    }
    return unsafe memory.bindMemory(to: Value.self, capacity: count)
}
