/// A fixed limit that the project's tests may move with `--test-limit NAME=VALUE`: to reach it
/// with little work, or to keep it out of the way while they move the clock.
public enum TestLimit: String, Sendable, CaseIterable {
    case idleTimeout = "idle-timeout"
    case headerTimeout = "header-timeout"
    case bodyTimeout = "body-timeout"
    case bodyBudget = "body-budget"
    case pipelineDepth = "pipeline-depth"
    case turnRequests = "turn-requests"
    case turnBytes = "turn-bytes"
    case snapshotAfter = "snapshot-after"
    case forgetAfter = "forget-after"

    /// Reads `NAME=VALUE`. The value is in milliseconds, in bytes, or a count.
    static func parse(_ text: String) -> (limit: TestLimit, value: Int)? {
        let parts = text.split(separator: "=").map(String.init)
        guard parts.count == 2, let limit = TestLimit(rawValue: parts[0]) else { return nil }
        let isTime = [.idleTimeout, .headerTimeout, .bodyTimeout].contains(limit)
        let value = isTime ? ValueText.parseDurationMs(parts[1]) : ValueText.parseByteSize(parts[1])
        guard let value, value > 0 else { return nil }
        return (limit, value)
    }
}
