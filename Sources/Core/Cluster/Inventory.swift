import Keyspace

/// Which groups this node has, in a cluster with a map. The host saves it to disk together with the
/// cursors.
///
/// A group is *whole* on a node if the node has all of the group's changes up to its cursors in the
/// members' chains, and up to its position in the strong log. That is a fact about this node alone,
/// whatever map the others have. It stays true because the node refuses any batch that omits a
/// change of a whole group.
public struct Inventory: Equatable, Sendable {
    public internal(set) var map: Placement
    public internal(set) var whole: GroupSet
    /// The groups in which the map gives this node a role.
    public internal(set) var kept: GroupSet
    /// The highest horizon of any replica from which this node has gained a group. After a restart,
    /// the node's own horizon is at least this.
    var floor = Stamp(rawValue: 0)
    /// For each member, the position in its chain that covers the claim which this node has
    /// accepted. A gain never sets a cursor back before this mark, because the claim would no
    /// longer be true.
    var firm: [Origin: Mark] = [:]

    /// The inventory to keep when the members regroup, as after `CLUSTER FORGET … FORCE`. All
    /// chains begin again then, so the old marks no longer apply.
    public var regrouped: Inventory {
        var inventory = self
        inventory.firm = [:]
        return inventory
    }
}

/// A member's progress, from which the `Planner` decides the next step of each move. `number`,
/// `whole`, `isNew` and `isSwept` describe what the member has synced to its disk.
public struct Report: Equatable, Sendable {
    /// The number of the member's map; 0 if it has none.
    public var number: UInt64
    public var whole: GroupSet
    public var isNew = false
    /// The member has deleted all records of the groups in which it has no role.
    public var isSwept = true
    /// The member has no space for more groups.
    public var isFull = false
    /// How far the member has applied the chains of the members that it cannot reach.
    public var marks: [Origin: Mark] = [:]
    /// The files whose bytes the member lacks; nil if it knows of no files.
    public var files: FileCounts?

    /// The groups for which the member has all files that a move must wait for.
    public var withFiles: GroupSet { files?.whole ?? .all }

    public init(number: UInt64, whole: GroupSet) {
        self.number = number
        self.whole = whole
    }
}

/// The part of a `Replica`'s state that exists only in a cluster with a map.
struct Spread: Sendable {
    /// Says that some groups are ahead of this node's cursor in a member's chain: they have all
    /// changes up to `cursor`. So do the tables that are not spread. This happens when a copy
    /// covers only some groups, or when a gain sets the cursor back.
    struct Reach {
        var groups: GroupSet
        var cursor: Cursor
        var firm: Mark
    }

    /// The entries that were left out for one member since the last batch that it was sent.
    struct Unsent {
        var omitted: GroupSet = []
        var count: UInt32 = 0
        var sentMs = Int64.min / 2
    }

    var inventory: Inventory
    // `refreshFromMap` derives these three from the map.
    private(set) var tables: UInt64 = 0
    private(set) var hasGainers = false
    private(set) var keptBy: [Origin: GroupSet] = [:]

    var unsent: [Origin: Unsent] = [:]
    /// The reaches in each member's chain, the furthest first.
    var reaches: [Origin: [Reach]] = [:]
    /// For each group, the number of the last map that took it away from this node. An outgoing
    /// copy of the group that began under an earlier map must be aborted.
    var spoiledAt: [Int: UInt64] = [:]
    var tablesSince: UInt64 = 0

    /// The groups that the inventory on disk may still list as whole. Their records must not be
    /// swept yet, because a restart would trust that inventory.
    var onDisk = GroupSet.all
    /// The groups that may need a sweep, because they may have records here without being whole.
    var leftovers = GroupSet.all
    var sweeping: GroupSet?
    var lastSweep: (groups: GroupSet, upTo: Stamp, atMs: Int64) = ([], Stamp(rawValue: 0), .min / 2)

    var gain: Gain?
    var gainCount: UInt32 = 0
    /// When the next gain may begin; nil if a map has just arrived, and the delay has not started.
    var gainDueMs: Int64?
    /// The replicas from which a gain has failed since the last successful one. Others are tried
    /// first.
    var failed: Set<Origin> = []
    var wantsSync = true

    var strong = StrongRepair()

    init(_ inventory: Inventory) {
        self.inventory = inventory
        refreshFromMap()
    }

    /// The whole groups and those being gained. A batch that omits entries of them counts as a gap.
    var fenced: GroupSet { inventory.whole.union(gain?.request.groups ?? []) }

    mutating func refreshFromMap() {
        tables = inventory.map.tablesDigest
        hasGainers = false
        keptBy = [:]
        for (index, group) in inventory.map.groups.enumerated() {
            for (origin, role) in group.roles {
                keptBy[origin, default: []].insert(group: index)
                if role == .gains { hasGainers = true }
            }
        }
    }

    mutating func forgetMember(_ member: Origin) {
        unsent[member] = nil
        reaches[member] = nil
        inventory.firm[member] = nil
    }

    /// Records a reach in a member's chain. Each group stays only in the furthest reach that has
    /// it, and reaches that are not beyond `mark` are dropped.
    mutating func recordReach(_ reach: Reach, of member: Origin, beyond mark: Mark) {
        let epoch = max(reach.cursor.mark.epoch, reaches[member]?.first?.cursor.mark.epoch ?? 0)
        let all = (reaches[member] ?? []) + [reach]
        var left = inventory.whole
        var useful: [Reach] = []
        for var reach in all.sorted(by: { $0.cursor.mark > $1.cursor.mark })
        where reach.cursor.mark > mark && reach.cursor.mark.epoch == epoch {
            reach.groups = reach.groups.intersection(left)
            left.subtract(reach.groups)
            if useful.isEmpty || !reach.groups.isEmpty { useful.append(reach) }
        }
        reaches[member] = useful
    }

    /// The position in a member's chain that all whole groups have reached; nil if one of them has
    /// no reach.
    func commonReach(of member: Origin) -> Reach? {
        guard let all = reaches[member], var common = all.last else { return nil }
        for reach in all {
            common.groups.formUnion(reach.groups)
            common.cursor.claim = min(common.cursor.claim, reach.cursor.claim)
        }
        return inventory.whole.isSubset(of: common.groups) ? common : nil
    }
}

/// Finds where a node may resume the strong log after the messages that it needs were trimmed. With
/// a map, no single member may have all of the node's groups. So the node collects copies from
/// several members, and resumes at the lowest position among those that are past the trimmed part.
struct StrongRepair: Sendable {
    struct Source {
        var origin: Origin
        var groups: GroupSet
        /// How far this node knew the log to be trimmed when it asked for the copy.
        var trimmed: UInt64
    }

    var sequence: UInt64 = 0
    private(set) var trimmed: UInt64 = 0
    /// The source of the copy that has just ended.
    var finished: Source?
    private var copies: [Origin: (groups: GroupSet, committed: GroupCopy)] = [:]

    mutating func recordTrim(upTo sequence: UInt64) {
        guard sequence > trimmed else { return }
        trimmed = sequence
        copies = copies.filter { $0.value.committed.sequence >= sequence }
    }

    mutating func forgetCopies(of groups: GroupSet) {
        for origin in copies.keys { copies[origin]?.groups.subtract(groups) }
    }

    /// Records the copy that has just ended, whose source had applied the log up to `committed`.
    /// Returns the position at which this node may resume; nil if it needs more copies.
    mutating func resumePosition(after committed: GroupCopy, inventory: Inventory, me: Origin)
        -> GroupCopy?
    {
        guard let source = finished.take() else { return nil }
        if inventory.whole.isSubset(of: source.groups) { return committed }
        guard trimmed > sequence, committed.sequence >= trimmed || source.trimmed == trimmed else {
            return nil
        }
        copies[source.origin] = (source.groups, committed)
        let useful = copies.values.filter { $0.committed.sequence >= trimmed }
        let left = useful.reduce(inventory.whole) { $0.subtracting($1.groups) }
        // No useful copy covers these groups. That is acceptable only if every other replica has
        // sent a copy and is behind the trimmed part too. Then nobody has more of the group than
        // this node has now.
        for group in left {
            for replica in inventory.map.groups[group].sources where replica != me {
                guard let copy = copies[replica], copy.committed.sequence < trimmed else {
                    return nil
                }
            }
        }
        return useful.map(\.committed).min { $0.sequence < $1.sequence }
    }
}

extension Placement {
    /// A hash of which tables are spread. It is equal for maps that spread the same tables.
    var tablesDigest: UInt64 {
        exceptions.reduce(0) { sum, name in
            var hash: UInt64 = 1
            for byte in name {
                hash = (hash &+ UInt64(byte) &+ 1) &* 0x9E37_79B9_7F4A_7C15
                hash ^= hash >> 29
            }
            return sum &+ hash
        }
    }
}
