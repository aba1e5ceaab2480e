import Glibc
import Testing

/// Waits until a condition holds. The test fails if that takes more than half a minute.
func eventually(at place: SourceLocation = #_sourceLocation, _ condition: () throws -> Bool) throws
{
    for _ in 0..<6000 {
        if try condition() { return }
        usleep(5000)
    }
    Issue.record("it never happened", sourceLocation: place)
}
