/// A closure that is kept in an array, a dictionary or another generic type.
///
/// Generic code calls a closure in another way than concrete code does. So Swift wraps a bare closure
/// in a reabstraction thunk each time it enters or leaves a generic container, and never takes a
/// thunk off. A closure that is taken out and put back at each wake-up gains two stack frames each
/// time, until calling or releasing it overflows the stack. A struct moves as it is.
///
/// So pass the whole `Callback` around, and use `invoke` only to call it. `ClosureTests` checks both.
public struct Callback<Function> {
    public let invoke: Function

    @inlinable public init(_ function: Function) { invoke = function }
}

extension Callback: Sendable where Function: Sendable {}
