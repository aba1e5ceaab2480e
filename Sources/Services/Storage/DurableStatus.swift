public import Keyspace

/// What `Log.status` says.
public enum DurableStatus: UInt64 {
    /// The log has no entries any more, and keeps its name for its forks' sake.
    case deleted = 1
    /// A fork that does not have all entries of its source yet, or the placeholder of a log that is
    /// being restored.
    case unfinished = 2
}

extension Log {
    public var durableStatus: DurableStatus? { unsafe DurableStatus(rawValue: status) }
}
