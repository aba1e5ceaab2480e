import Testing

/// Fails the test unless a condition holds in time.
public func eventually(
    at location: SourceLocation = #_sourceLocation,
    _ condition: () throws -> Bool
) throws {
    if try becomes(condition) { return }
    let summary = "Late: the condition was still false after \(waitMsMax) ms."
    let lines = [summary] + NodeProcess.ofCurrentTest.map(\.description)
    Issue.record("\(lines.joined(separator: "\n  "))", sourceLocation: location)
}
