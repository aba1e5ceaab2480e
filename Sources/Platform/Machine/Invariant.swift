import CMachine
import Glibc

/// Stops the process with a message if an internal assumption is false.
///
/// A bare `precondition` says nothing in a release build, and going on with broken state could lose
/// or leak somebody's data. It costs a compare and a branch that is never taken; the message is
/// only built when it is needed, out of line.
@inlinable @inline(__always)
public func invariant(
    _ condition: @autoclosure () -> Bool,
    _ message: @autoclosure () -> String,
    file: StaticString = #fileID,
    line: UInt = #line
) {
    if _slowPath(!condition()) { invariantBroken(message, file: file, line: line) }
}

@usableFromInline @inline(never)
func invariantBroken(_ message: () -> String, file: StaticString, line: UInt) -> Never {
    let text = "needletail: invariant broken: \(message()) (\(file):\(line))\n"
    FileBytes.write(Array(text.utf8), to: STDERR_FILENO)
    crash_abort()
}
