/// `--replicas`: how many nodes of a cluster hold each record of a spread table.
public enum Replicas: Equatable, Sendable, CustomStringConvertible {
    /// Enough to survive the loss of any half of the nodes, and at least three.
    case auto
    case all
    case count(Int)

    /// A cluster has at most 255 members.
    static let counts = 2...255

    init?(_ text: String) {
        switch text {
        case "auto": self = .auto
        case "all": self = .all
        default:
            guard let count = ValueText.parseWholeNumber(text), Self.counts.contains(count) else {
                return nil
            }
            self = .count(count)
        }
    }

    public var description: String {
        switch self {
        case .auto: "auto"
        case .all: "all"
        case .count(let count): "\(count)"
        }
    }

    /// The copies in a cluster of this size.
    public func replicaCount(forMembers members: Int) -> Int {
        switch self {
        case .auto: min(members, max(3, members / 2 + 1))
        case .all: members
        case .count(let count): min(members, count)
        }
    }
}
