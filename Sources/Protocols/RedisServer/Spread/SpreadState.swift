package import Cluster
import Safety
import ShardRuntime

/// What one shard keeps for the commands on spread tables, apart from its sessions' own state.
package struct SpreadState {
    /// Gets whether this node has the writes of all others.
    typealias CatchUp = (inout Shard, Bool) -> Void

    /// A walk goes on after its client has left, so connections do not bound their number.
    private static var tableWalksMax: Int { 64 }
    /// For this long after a group has got a new primary, its commands are forwarded. Two nodes
    /// with different maps would otherwise send a client back and forth.
    private static var gracePeriodMs: UInt64 { 1000 }

    /// Proxied sessions that wait for the next query. After a move many ask at once, so they share it.
    private var catchUps: [Callback<CatchUp>] = []
    private var isQuerying = false
    /// How many DBSIZE and FLUSHDB are going through spread tables.
    private var tableWalks = 0
    private var recentlyMoved: (groups: GroupSet, untilMs: UInt64) = ([], 0)

    package init() {}

    mutating func add(_ catchUp: @escaping CatchUp) { catchUps.append(Callback(catchUp)) }

    /// Those whom a query serves that begins now. nil: there are none, or another query is open.
    mutating func beginQuery() -> [Callback<CatchUp>]? {
        guard !isQuerying, !catchUps.isEmpty else { return nil }
        isQuerying = true
        return exchange(&catchUps, with: [])
    }

    mutating func endQuery() { isQuerying = false }

    var mayBeginTableWalk: Bool { tableWalks < Self.tableWalksMax }

    mutating func beginTableWalk() { tableWalks += 1 }

    mutating func endTableWalk() { tableWalks -= 1 }

    package mutating func recordNewPrimaries(of groups: GroupSet, at nowMs: UInt64) {
        let all = nowMs < recentlyMoved.untilMs ? recentlyMoved.groups.union(groups) : groups
        recentlyMoved = (all, nowMs + Self.gracePeriodMs)
    }

    package func hasJustMoved(group: Int, at nowMs: UInt64) -> Bool {
        nowMs < recentlyMoved.untilMs && recentlyMoved.groups.has(group)
    }
}
