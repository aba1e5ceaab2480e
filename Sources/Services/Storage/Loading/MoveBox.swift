import Safety

/// Holds a value that can't be copied, so that it can stand in an array and pass between threads.
/// Only one thread may use it at a time.
public final class MoveBox<Value: ~Copyable>: @unchecked Sendable {
    private var stored: Value?

    init(_ value: consuming Value) { stored = .some(value) }

    /// Stops the process if the value was taken.
    public var value: Value {
        _read { yield stored! }
        _modify { yield &stored! }
    }

    public func take() -> Value {
        guard let value = stored.take() else { invariantBroken("a value was taken twice") }
        return value
    }
}
