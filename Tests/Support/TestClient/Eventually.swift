import Testing

/// Fails the test unless a condition holds in time.
public func eventually(at place: SourceLocation = #_sourceLocation, _ condition: () throws -> Bool)
    throws
{
    if try !becomes(condition) { Issue.record("it never happened", sourceLocation: place) }
}

/// Something took longer than the test allows, perhaps because the machine stalled.
public struct MissedDeadline: Error, CustomStringConvertible {
    public let description: String
}

/// Repeats a test that throws `MissedDeadline`, five times at most. Any other failure counts at once.
public func inOneOfSeveralTries(_ body: () throws -> Void) throws {
    for _ in 0..<4 {
        do { return try body() } catch is MissedDeadline {}
    }
    try body()
}

/// Throws `MissedDeadline` unless the condition holds. Use it only for what a stall can make false.
public func requireInTime(_ condition: Bool, at place: SourceLocation = #_sourceLocation) throws {
    if !condition { throw MissedDeadline(description: "too late at \(place)") }
}

/// Runs a step, and throws `MissedDeadline` if it took too long.
public func within<Value>(
    ms: Int, at place: SourceLocation = #_sourceLocation, _ step: () throws -> Value
) throws -> Value {
    let deadline = Deadline.after(ms: ms)
    let result = Result(catching: step)
    try requireInTime(!deadline.isOver, at: place)
    return try result.get()
}
