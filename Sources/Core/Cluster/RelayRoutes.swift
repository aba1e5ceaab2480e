public import Keyspace

/// After a regrouping, the relays of some members stand for the strong log that this node has missed.
///
/// Only a member that was further can know of a committed delete that this node lacks. What any
/// other member relays over a log is an eventual write. See `LogConflicts`.
public struct RelayRoutes: Sendable {
    /// The stamp of the last message of the old log that each member had.
    private var stamps: [Origin: Stamp] = [:]

    public init() {}

    /// A member's first stamp counts. Later ones may come from the new log.
    public mutating func recordLastLogStamp(_ stamp: Stamp, of member: Origin) {
        stamps[member] = stamps[member] ?? stamp
    }

    /// The route of a member's entries that are later than this node's `own` stamp; nil: the member
    /// has not said how far it was, so they have to wait.
    public func route(from member: Origin, own: Stamp, others: [Origin]) -> Entry.Route? {
        guard let stamp = stamps[member] else { return nil }
        guard stamp > own else { return .chain }
        let isFurthest = others.allSatisfy { stamps[$0].map { $0 <= stamp } ?? false }
        return isFurthest ? .strongLog : .regrouping
    }
}
