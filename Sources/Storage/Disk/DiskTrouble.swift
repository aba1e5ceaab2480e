/// Why a node refuses writes.
public enum DiskTrouble: UInt64 {
    /// The disk is full. The node takes writes again as soon as there is space.
    case full = 1
    /// The journal can't grow, for another reason. The node takes writes again as soon as it can.
    case stuck = 2
    /// A write or a sync failed, so it is unknown what the disk holds.
    case failed = 3

    public var sentence: StaticString {
        switch self {
        case .full: "The disk is full: no writes are taken until there is space"
        case .stuck: "The journal can't be made longer: no writes are taken until it can"
        case .failed: "The disk failed: no writes are taken until the node is started again"
        }
    }
}
