import Machine

/// Work on a thread of its own, whose result is collected later.
struct BackgroundTask<Value: Sendable>: Sendable {
    private let thread: ThreadHandle?
    private let result: Guarded<Value?>

    /// Starts the work.
    init(name: String, _ work: @escaping @Sendable () -> Value) {
        let result = Guarded<Value?>(nil)
        self.result = result
        thread = try? ThreadHandle(name: name) {
            let value = work()
            result.withLock { $0 = value }
        }
    }

    /// Returns nil if no thread could be started.
    func wait() -> Value? {
        thread?.join()
        return result.withLock { $0 }
    }
}
