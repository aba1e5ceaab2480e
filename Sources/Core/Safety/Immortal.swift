/// A reference to a value that lives until the process ends. Unlike a class it has no reference
/// count, which shards would otherwise write for each request.
///
/// It is safe because the memory is never freed, and `value` only reads. To change it, see `unsafeValue`.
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
    }

    /// Copies of this reference share the value, and nothing checks exclusive access. So the caller must
    /// know that no other access to the same part is in progress.
    @unsafe @inlinable
    public var unsafeValue: Value {
        @_transparent unsafeAddress { unsafe UnsafePointer(address) }
        @_transparent nonmutating unsafeMutableAddress { unsafe address }
    }
}
