/// Why a member of a cluster does not run its clients' writes as usual.
public enum WriteBlock: Sendable {
    /// The home is slow to come. Plain writes go on without it, and the others wait.
    case slow
    /// Writes that read first are refused.
    case noMajority, diskFull
    /// The write was accepted, but this node no longer holds its group.
    case moved
    /// All writes are refused.
    case starting, unconfirmed, removed, clock

    public var refusesAll: Bool {
        switch self {
        case .slow, .noMajority, .diskFull, .moved: false
        case .starting, .unconfirmed, .removed, .clock: true
        }
    }

    public var sentence: StaticString {
        switch self {
        case .slow, .noMajority:
            "Most nodes of the cluster are out of reach, so nothing was changed: try again"
        case .moved: "The key has moved to another node, so nothing was changed: try again"
        case .diskFull: "The node cannot write to its disk, so it takes no writes; see /ready"
        case .starting: "The node is asking the other members whether it still belongs: try again"
        case .unconfirmed:
            "The node's --dir is a copy, and no other member has confirmed it: start one, or send CLUSTER FORGET with FORCE"
        case .removed: "The node no longer belongs to its cluster, and is stopping"
        case .clock:
            "The node's clock is more than a minute from the other members', so it takes no writes: see its log"
        }
    }
}
