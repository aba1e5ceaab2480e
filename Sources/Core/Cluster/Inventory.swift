import Keyspace

/// What a node has under a map. It is on the disk together with the cursors.
///
/// A group is *whole* on a node if the node's cursors are true for it: the node has the group's
/// changes up to them, and up to its sequence of the strong log. That is a fact about this node
/// alone. It stays true under any map, because the node refuses a batch that omits such a change.
public struct Inventory: Equatable, Sendable {
    public internal(set) var map: Placement
    public internal(set) var whole: GroupSet
    /// The groups in which the map gives this node a role.
    public internal(set) var kept: GroupSet
    /// The highest horizon of a replica that gave this node a group.
    var floor = Stamp(rawValue: 0)
    /// For each member, the mark that its claim here rests on. No cursor is set back beyond it.
    var firm: [Origin: Mark] = [:]

    /// The inventory of a survivor of `CLUSTER FORGET … FORCE`, whose chains all begin again.
    public var regrouped: Inventory {
        var inventory = self
        inventory.firm = [:]
        return inventory
    }
}

/// What a member reports to the planner. `number`, `whole`, `isNew` and `isSwept` describe its
/// disk.
public struct Report: Equatable, Sendable {
    /// The number of its map; 0: it has none.
    public var number: UInt64
    public var whole: GroupSet
    public var isNew = false
    /// It has no record of a group in which it has no role.
    public var isSwept = true
    /// It has no space for more groups.
    public var isFull = false
    /// How far it has the chains of the members that it cannot reach.
    public var marks: [Origin: Mark] = [:]
    /// nil: it knows of no file.
    public var files: FileCounts?

    /// The groups of which it lacks no file that a move waits for.
    public var withFiles: GroupSet { files?.whole ?? .all }

    public init(number: UInt64, whole: GroupSet) {
        self.number = number
        self.whole = whole
    }
}

/// The state of a replica that exists only under a map.
struct Spread: Sendable {
    /// How far some groups, and the tables that are not spread, are ahead of a member's cursor.
    struct Reach {
        var groups: GroupSet
        var cursor: Cursor
        var firm: Mark
    }

    /// The changes that were left out since a member's last batch.
    struct Unsent {
        var omitted: GroupSet = []
        var count: UInt32 = 0
        var sentMs = Int64.min / 2
    }

    var inventory: Inventory
    // These three follow from the map.
    private(set) var tables: UInt64 = 0
    private(set) var hasGainers = false
    private(set) var keptBy: [Origin: GroupSet] = [:]

    var unsent: [Origin: Unsent] = [:]
    /// For each member, in descending order of the marks.
    var reaches: [Origin: [Reach]] = [:]
    /// For each group, the number of the map that last ended a copy of it from this node.
    var spoiledAt: [Int: UInt64] = [:]
    var tablesSince: UInt64 = 0

    /// The groups that a restart may find whole. Their records must stay.
    var onDisk = GroupSet.all
    /// The groups that may have records here although they are not whole.
    var leftovers = GroupSet.all
    var sweeping: GroupSet?
    var lastSweep: (groups: GroupSet, upTo: Stamp, atMs: Int64) = ([], Stamp(rawValue: 0), .min / 2)

    var gain: Gain?
    var gainCount: UInt32 = 0
    /// When the next gain may begin; nil: a map has just arrived.
    var gainDueMs: Int64?
    /// The replicas whose copies have failed since the last good one.
    var failed: Set<Origin> = []
    var wantsSync = true

    var strong = StrongRepair()

    init(_ inventory: Inventory) {
        self.inventory = inventory
        refreshFromMap()
    }

    /// The groups whose entries no batch may omit.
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

    /// Records a reach. Each group stays only in the highest reach that has it.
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

    /// The reach that all whole groups have in a member's chain, if each has one.
    func commonReach(of member: Origin) -> Reach? {
        guard let all = reaches[member], var common = all.last else { return nil }
        for reach in all {
            common.groups.formUnion(reach.groups)
            common.cursor.claim = min(common.cursor.claim, reach.cursor.claim)
        }
        return inventory.whole.isSubset(of: common.groups) ? common : nil
    }
}

/// Brings a node past a hole in the strong log. No member has all of the node's groups, so it
/// takes copies from several.
struct StrongRepair: Sendable {
    struct Source {
        var origin: Origin
        var groups: GroupSet
        /// How far the log was known to be trimmed when the copy was asked for.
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

    /// The position in the log from which the node may go on, if there is one.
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
        // If all replicas of a group are before the hole, nobody has more of it than this node now.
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
    /// Equal for maps that spread the same tables.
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
