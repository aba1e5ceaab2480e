public import Keyspace

/// The last change that this node received from each member, for each lease.
///
/// Under a map a member receives only a part of each chain, so the cursors of two members differ
/// although nothing was lost. If a grant named a cursor, the next write leader would wait for
/// changes of a dead member that were never meant for it. So a grant names these marks.
public struct ReceivedMarks: Sendable {
    private typealias Table = [[Origin: (mark: Mark, stamp: Stamp)]]

    /// The index of the unspread tables' lease, after those of the groups.
    private static let common = Slot.groups
    private static let empty = Table(repeating: [:], count: common + 1)

    private var last = empty
    /// The changes that a running relay writes into this node's own chain.
    private var relaying: Table?

    /// Records a member's changes up to a mark and a stamp. A group of nil stands for unspread
    /// tables.
    public mutating func record(_ mark: Mark, of origin: Origin, for group: Int?, stamp: Stamp) {
        let before = last[group ?? Self.common][origin] ?? (mark, stamp)
        last[group ?? Self.common][origin] = (max(mark, before.mark), max(stamp, before.stamp))
    }

    /// Call when this node does not know which leases its changes so far belong to.
    public mutating func recordForAllLeases(_ marks: [Origin: Mark], at stamp: Stamp) {
        for lease in last.indices {
            for (origin, mark) in marks { record(mark, of: origin, for: lease, stamp: stamp) }
        }
    }

    /// The marks for a grant. Every member has the changes up to the horizon.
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

    /// Call when a member lacks changes of a silent one. True: the host begins a relay of all records
    /// after the horizon, and calls `endRelay` when its chain has them.
    public mutating func beginRelay() -> Bool {
        guard relaying == nil else { return false }
        relaying = last
        last = Self.empty
        return true
    }

    public mutating func endRelay() { relaying = nil }
}
