import Glibc

/// A value behind a lock, for data that several threads use occasionally. On the request path, only
/// the rate and the usage are counted under such a lock.
///
/// `Synchronization.Mutex` would need less memory, but ThreadSanitizer does not understand it and
/// reports false races. It does understand `pthread_mutex_t`. The lock must not move, so it is
/// allocated separately.
///
/// It is safe because it owns its lock, and lends the value only while it holds that.
@safe public final class Guarded<Value: ~Copyable>: @unchecked Sendable {
    private let lock: UnsafeMutablePointer<pthread_mutex_t>
    /// The lock makes each access exclusive, so the runtime need not check it.
    @exclusivity(unchecked) private var value: Value

    public init(_ value: consuming sending Value) {
        unsafe self.value = value
        unsafe lock = .allocate(capacity: 1)
        unsafe pthread_mutex_init(lock, nil)
    }

    deinit {
        unsafe pthread_mutex_destroy(lock)
        unsafe lock.deallocate()
    }

    public func withLock<Outcome: ~Copyable, Failure: Error>(
        _ body: (inout Value) throws(Failure) -> Outcome
    ) throws(Failure) -> Outcome {
        unsafe pthread_mutex_lock(lock)
        defer { unsafe pthread_mutex_unlock(lock) }
        return try unsafe body(&value)
    }
}
