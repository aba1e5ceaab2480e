package import Cluster
package import Keyspace
package import Storage

/// A job about many groups. One replica of each group runs it, and the results are joined.
package protocol GatherJob: ShardJob where Output: GatherResult {
    static var kind: FlowKind { get }
    /// Such a job never runs twice, and its result waits until the other replicas have its writes.
    static var writes: Bool { get }

    /// The job looks only at these groups. nil: at all that the shard has.
    var groups: GroupSet? { get set }
    /// What stays done if the groups leave the node before the job ends.
    var doneSoFar: Output? { get }

    func pack(into packer: inout Packer, on shard: inout Shard)
    /// nil: the node has no capacity for another table, user or topic list.
    static func unpack(from unpacker: inout Unpacker, flow: Flow, on shard: inout Shard) -> Self?
}

extension GatherJob {
    package static var writes: Bool { false }
    package var doneSoFar: Output? { nil }
}

package protocol GatherResult: Sendable {
    init(joining parts: [Self])
    init(from unpacker: inout Unpacker)

    func pack(into packer: inout Packer)
}

/// The writes that a replica must have before it runs a job.
package struct Freshness: OptionSet, Sendable {
    package let rawValue: UInt8

    package init(rawValue: UInt8) { self.rawValue = rawValue }

    /// All that strong tables have acknowledged.
    package static let committed = Freshness(rawValue: 1)
    /// All that a living member has acknowledged in other tables.
    package static let acknowledged = Freshness(rawValue: 2)
}

/// Why a result would be incomplete. Each is a 503.
public enum GatherFailure: UInt8, Error {
    case noReplica, unanswered, unconfirmed, stale, busy, moved

    /// The text of the 503.
    public var message: StaticString {
        switch self {
        case .noReplica: "Some of the records have no live replica: start the missing nodes"
        case .unanswered: "The replicas of some of the records do not answer: try again"
        case .unconfirmed: "A replica of the records stopped responding during the request"
        case .stale: "A replica of the records cannot confirm that it has the latest writes"
        case .busy: "A replica of the records is too busy: try again"
        case .moved: "The table began to be spread during the request: try again"
        }
    }
}

extension Store {
    /// Whether this node lacks some of a table's records, or may.
    package mutating func isMissingGroups(of table: TableNumber) -> Bool {
        isSpread(table) && mapView?.served != .all
    }
}
