/// A reference to a value that lives until the process ends. Unlike a class it has no reference
/// count, which shards would otherwise write for each request.
///
/// It is safe because the memory is never freed. As with a class that has no exclusivity checks,
/// don't change `value` while another access to the same part of it is in progress.
@safe
public struct Immortal<Value: ~Copyable>: BitwiseCopyable {
    /// For an accessor that is used too often to inline `value` at each use.
    public let address: UnsafeMutablePointer<Value>

    @inlinable
    public init(_ value: consuming Value) {
        unsafe address = .allocate(capacity: 1)
        unsafe address.initialize(to: value)
    }

    @inlinable
    public var value: Value {
        @_transparent unsafeAddress { unsafe UnsafePointer(address) }
        @_transparent nonmutating unsafeMutableAddress { unsafe address }
    }
}

/// A fixed number of values that live until the process ends. See `Immortal`.
///
/// It is safe because the memory is never freed, and each index is checked.
@safe
public struct ImmortalArray<Element: ~Copyable>: BitwiseCopyable {
    @usableFromInline let start: UnsafeMutablePointer<Element>
    public let count: Int

    @inlinable
    public init<Failure>(count: Int, _ make: (Int) throws(Failure) -> Element) throws(Failure) {
        self.count = count
        unsafe start = .allocate(capacity: count)
        for index in 0..<count { unsafe (start + index).initialize(to: try make(index)) }
    }

    @inlinable public var indices: Range<Int> { 0..<count }

    @inlinable
    public subscript(index: Int) -> Element {
        @_transparent unsafeAddress { unsafe UnsafePointer(address(at: index)) }
        @_transparent nonmutating unsafeMutableAddress { unsafe address(at: index) }
    }

    @inlinable @inline(always)
    func address(at index: Int) -> UnsafeMutablePointer<Element> {
        checkIndex(index, count: count)
        return unsafe start + index
    }
}
