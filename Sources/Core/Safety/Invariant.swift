import Glibc

/// Stops the process with a message if an internal assumption is false. That is our own bug, never
/// a peer's mistake.
///
/// Going on with broken state could lose or leak somebody's data. The check costs a compare and a
/// branch that is never taken; the message is only built when it is needed.
@inlinable @inline(__always)
public func invariant(
    _ condition: Bool, _ message: @autoclosure () -> String,
    file: StaticString = #fileID, line: UInt = #line
) {
    if _slowPath(!condition) { invariantBroken(message(), file: file, line: line) }
}

/// Stops the process like `invariant`, in a branch that must never be taken.
@inline(never)
public func invariantBroken(
    _ message: String, file: StaticString = #fileID, line: UInt = #line
) -> Never {
    let text = "needletail: invariant broken: \(message) (\(file):\(line))\n"
    _ = unsafe write(STDERR_FILENO, text, text.utf8.count)
    unsafe abortProcess()
}

/// Ends the process. The crash report replaces it before any thread starts, to show the callers.
nonisolated(unsafe) public var abortProcess: () -> Never = { abort() }

/// Stops the process unless `index` is in `0..<count`. It takes one compare.
@inlinable @inline(always)
public func checkIndex(_ index: Int, count: Int) {
    if _slowPath(UInt(bitPattern: index) >= UInt(bitPattern: count)) { trapIndexOutOfRange() }
}

@usableFromInline @inline(never)
func trapIndexOutOfRange() -> Never { invariantBroken("an index is out of range") }
