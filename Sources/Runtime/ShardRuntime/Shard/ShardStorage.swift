public import Safety
public import Storage

/// Owns a shard's store, which lies outside the shard so that a command can use it alone.
public struct ShardStorage: ~Copyable {
    @usableFromInline package let box: Immortal<Store>

    /// The compiler checks exclusive access to it, as for a stored property.
    @inlinable public var store: Store {
        @_transparent _read { yield box.value }
        @_transparent _modify { yield unsafe &box.unsafeValue }
    }
}
