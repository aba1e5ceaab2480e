/// Why a member of a cluster does not run its clients' writes as usual.
public enum WriteBlock: Sendable {
    /// The write lease is late. Plain writes go on without it, and read-modify-writes keep waiting.
    case slow
    /// Read-modify-writes are refused.
    case noMajority, noMajorityOfGroup, diskFull
    /// The write was accepted, but its group has since moved away from this node. Other nodes
    /// recognise this refusal by the text of its `message`, so that text must not change.
    case moved
    /// All writes are refused.
    case starting, unconfirmed, removed, clock, noJournal

    public var refusesAll: Bool {
        switch self {
        case .slow, .noMajority, .noMajorityOfGroup, .diskFull, .moved: false
        case .starting, .unconfirmed, .removed, .clock, .noJournal: true
        }
    }

    public var message: StaticString {
        switch self {
        case .slow, .noMajority:
            "A majority of the nodes is unreachable, so nothing was changed: try again"
        case .noMajorityOfGroup:
            "Too few replicas of this key answer, so nothing was changed: start the unreachable nodes, or send CLUSTER RESHARD"
        case .moved: "The key has moved to another node, so nothing was changed: try again"
        case .diskFull, .noJournal:
            "The node cannot write to its disk, so it refuses writes; see /ready"
        case .starting: "The node is checking that it still belongs to its cluster: try again"
        case .unconfirmed:
            "The node's --dir is a copy, and no other node has confirmed it: start one, or send CLUSTER FORGET with FORCE"
        case .removed: "The node no longer belongs to its cluster, and is stopping"
        case .clock:
            "The node's clock differs from the other nodes' by over a minute, so it refuses writes: see its output"
        }
    }
}
