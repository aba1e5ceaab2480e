import Testing

/// Whether `./dev measure` runs the tests: one at a time, on a quiet machine. Only then may a test
/// judge speed, resident memory or wake-ups closely.
public let isMeasuring = environment("NEEDLETAIL_MEASURE") == "1"

/// `./dev measure` searches the sources for these names, so they go on a test, not on a suite.
extension Trait where Self == ConditionTrait {
    /// The test runs only in `./dev measure`.
    public static var measures: Self { .enabled(if: isMeasuring, "runs in ./dev measure") }

    /// The test runs in the gate, and with its tight bounds in `./dev measure`.
    public static var alsoMeasures: Self { .enabled(if: true) }
}

/// Something took longer than the test allows, perhaps because the machine stalled.
public struct MissedDeadline: Error, CustomStringConvertible {
    public let description: String
}

/// When measuring, repeats a test that throws `MissedDeadline`, five times at most. Any other
/// failure counts at once. The gate has one try.
public func inOneOfSeveralTries(_ body: () throws -> Void) throws {
    for _ in 0..<(isMeasuring ? 4 : 0) {
        do { return try body() } catch is MissedDeadline {}
    }
    try body()
}

/// When measuring, throws `MissedDeadline` unless the condition holds. Use it only for what a stall
/// can make false.
public func requireInTime(_ condition: Bool, at location: SourceLocation = #_sourceLocation) throws
{
    if isMeasuring, !condition { throw MissedDeadline(description: "too late at \(location)") }
}

/// Runs a step. When measuring, throws `MissedDeadline` if it took too long.
public func within<Value>(
    ms: Int, at location: SourceLocation = #_sourceLocation, _ step: () throws -> Value
) throws -> Value {
    let deadline = Deadline.after(ms: ms)
    let result = Result(catching: step)
    try requireInTime(!deadline.isOver, at: location)
    return try result.get()
}
