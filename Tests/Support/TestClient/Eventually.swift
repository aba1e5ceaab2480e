import Testing

/// Fails the test unless a condition holds in time.
public func eventually(at place: SourceLocation = #_sourceLocation, _ condition: () throws -> Bool)
    throws
{
    if try !becomes(condition) { Issue.record("it never happened", sourceLocation: place) }
}
