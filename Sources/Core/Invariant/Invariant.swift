import Glibc

/// Stops the process when `condition` does not hold: our own bug, never a peer's mistake.
///
/// A bare `precondition` prints nothing at -O. This one is for the pure modules; `Machine` has one
/// whose message can name values.
@inlinable @inline(__always)
public func invariant(_ condition: Bool, _ message: StaticString) {
    if !condition { invariantBroken(message) }
}

/// Out of line, so that a check costs its caller one compare and one branch.
@usableFromInline @inline(never)
func invariantBroken(_ message: StaticString) -> Never {
    printError("needletail: invariant broken: ")
    printError(message)
    printError("\n")
    abort()
}

private func printError(_ text: StaticString) {
    _ = unsafe write(STDERR_FILENO, text.utf8Start, text.utf8CodeUnitCount)
}
