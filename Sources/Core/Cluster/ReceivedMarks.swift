public import Keyspace

/// The last change that this node received from each member, tracked separately for each lease. In
/// a cluster with a map, a `LeaseGrant` names these marks instead of this node's cursors.
///
/// With a map, a member receives only its part of each chain. So two members can have different
/// cursors although neither has lost anything. If a grant named a cursor, the next write leader
/// could wait for a dead member's changes that were never meant for it.
public struct ReceivedMarks: Sendable {
    private typealias Table = [[Origin: (mark: Mark, stamp: Stamp)]]

    /// The index of the lease for the tables that are not spread. It follows those of the groups.
    private static let common = Slot.groups
    private static let empty = Table(repeating: [:], count: common + 1)

    private var last = empty
    /// The marks whose changes a running relay is writing into this node's own chain. Grants still
    /// name them until the relay has ended.
    private var relaying: Table?

    /// Records a member's changes up to a mark and a stamp. Pass nil as the group for the tables
    /// that are not spread.
    public mutating func record(_ mark: Mark, of origin: Origin, for group: Int?, stamp: Stamp) {
        let before = last[group ?? Self.common][origin] ?? (mark, stamp)
        last[group ?? Self.common][origin] = (max(mark, before.mark), max(stamp, before.stamp))
    }

    /// Records the marks for every lease. Call it when this node cannot tell which groups the
    /// changes belonged to, for example after a copy.
    public mutating func recordForAllLeases(_ marks: [Origin: Mark], at stamp: Stamp) {
        for lease in last.indices {
            for (origin, mark) in marks { record(mark, of: origin, for: lease, stamp: stamp) }
        }
    }

    /// The marks that a grant names. Changes up to the horizon are left out, because every member
    /// has them.
    public func marksForGrant(of group: Int?, me: Origin, marks: [Origin: Mark], horizon: Stamp)
        -> [Origin: Mark]
    {
        var named: [Origin: Mark] = [:]
        for received in [relaying?[group ?? Self.common] ?? [:], last[group ?? Self.common]] {
            for (origin, one) in received where one.stamp > horizon { named[origin] = one.mark }
        }
        named[me] = marks[me]
        return named
    }

    /// Call when a member asks for changes of a silent member. Returns false if a relay is running
    /// already. Otherwise the host relays all records after the horizon, and calls `endRelay` when
    /// they are in its chain. From then on, a grant covers them with this node's own mark.
    public mutating func beginRelay() -> Bool {
        guard relaying == nil else { return false }
        relaying = last
        last = Self.empty
        return true
    }

    public mutating func endRelay() { relaying = nil }
}
