import Synchronization
import TestClient
import Testing

/// Fails the test unless a condition holds in time.
func eventually(at place: SourceLocation = #_sourceLocation, _ condition: () throws -> Bool) throws
{
    if try !becomes(condition) { Issue.record("it never happened", sourceLocation: place) }
}

/// Repeats a test that a stall of this process can spoil. Only the last try can fail the test.
///
/// This is for claims about time that a fault breaks in every try. It would hide a race.
func inOneOfSeveralTries(_ body: () throws -> Void) throws {
    for _ in 0..<4 {
        let hasFailed = Atomic(false)
        try withKnownIssue("the machine may have stalled", isIntermittent: true) {
            try body()
        } matching: { _ in
            hasFailed.store(true, ordering: .sequentiallyConsistent)
            return true
        }
        if !hasFailed.load(ordering: .sequentiallyConsistent) { return }
    }
    try body()
}
