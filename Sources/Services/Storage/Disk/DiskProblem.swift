import Machine

/// Why a node refuses writes.
public enum DiskProblem: UInt64 {
    /// The disk is full. The node takes writes again as soon as there is space.
    case full = 1
    /// The journal can't grow, for another reason. The node takes writes again as soon as it can.
    case stuck = 2
    /// A write or a sync failed, so it is unknown what the disk holds.
    case failed = 3

    public var message: StaticString {
        switch self {
        case .full: "The disk is full: writes are refused until there is space"
        case .stuck: "The journal cannot grow: writes are refused until it can"
        case .failed: "The disk failed: writes are refused until the node is restarted"
        }
    }

    /// Puts a change of a shard's state on the list of problems. nil: the problem is over.
    public static func report(_ problem: DiskProblem?, ofShard shard: Int) {
        let message =
            switch problem {
            case nil: "The disk refused writes in the last minute."
            case .full: "The disk has no space, so writes are refused. Reads still work."
            case .stuck: "The journal can't grow, so writes are refused. Reads still work."
            case .failed: "The disk reported an error. The node refuses writes until a restart."
            }
        problems.raise(
            .diskRefusesWrites, message, source: shard,
            forMs: problem == nil ? Problem.recentMs : nil)
    }
}
