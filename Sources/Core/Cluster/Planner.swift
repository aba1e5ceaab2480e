import Safety
import Keyspace

/// Makes the next map from the present map and the members' reports. The member that `Ballot`
/// elects fills in a `Planner`, calls `nextMap`, and proposes the result to the strong log.
///
/// It first decides which members should hold each group (`ReplicaAssignment`). Then it moves each
/// group's roles one step toward that goal. A step adds or removes at most one member of a group.
/// It is taken only when the group's living members have the previous step on their disks.
public struct Planner: Equatable, Sendable {
    public struct Member: Equatable, Sendable {
        public enum State: Sendable {
            case living
            /// The member does not answer. It keeps its groups, but stops being a primary and gains
            /// none.
            case silent
            /// The member has been silent for too long, or was given up. Its groups move to other
            /// members.
            case lost
        }

        public var state: State
        public var zone: String
        public var report: Report?
        /// A member that is not ready becomes the primary only of groups that have no ready
        /// replica.
        public var isReady = true

        public init(state: State, zone: String = "", report: Report?) {
            self.state = state
            self.zone = zone
            self.report = report
        }
    }

    public var replicas: Int
    /// What the tables' rules ask for. See `Placement.exceptions`.
    public var exceptions: Set<[UInt8]>
    public var members: [Origin: Member] = [:]
    /// The weights that should change in the next map.
    public var weights: [Origin: Int] = [:]
    /// The tables of `tablesToStopSpreading` that were found empty just now. Only an empty table
    /// can stop being spread.
    public var emptyTables: Set<[UInt8]> = []
    /// How many groups the first map has. The simulator uses fewer than a real node.
    public var groupCount = Slot.groups

    public init(replicas: Int, exceptions: Set<[UInt8]> = []) {
        self.replicas = replicas
        self.exceptions = exceptions
    }

    /// The spread tables whose rule says that they should not be.
    public func tablesToStopSpreading(_ map: Placement?) -> Set<[UInt8]> {
        guard let map else { return [] }
        return map.exceptions.symmetricDifference(exceptions).filter {
            map.isSpread(.shared, table: $0)
        }
    }

    /// The next map; nil: the present one stays.
    public func nextMap(after map: Placement?) -> Placement? {
        let number = map?.number ?? 0
        guard isNewest(mapNumber: number), var next = map ?? firstMap() else { return nil }
        next.number = number + 1
        next.replicas = min(replicas, members.count)
        if let map { next.exceptions = nextSpreadExceptions(after: map) }
        next.weights = nextWeights(after: next)
        for group in next.groups.indices
        where next.groups[group].roles.keys.contains(where: { members[$0] == nil }) {
            next.groups[group].roles = next.groups[group].roles.filter { members[$0.key] != nil }
            next.groups[group].since = next.number
        }
        var assignment = ReplicaAssignment(next, members)
        assignment.assignAndRebalance()
        for index in next.groups.indices {
            var group = next.groups[index]
            group.wanted = assignment.wantedReplicas(of: index)
            advanceRoles(of: &group, index: index, replicas: next.replicas)
            Self.checkRoleChangeInvariants(from: next.groups[index], to: group)
            if group.roles != next.groups[index].roles { group.since = next.number }
            next.groups[index] = group
        }
        choosePrimaries(&next)
        next.number = number
        if next == map { return nil }
        next.number = number + 1
        return next
    }

    /// The next map with only the weights changed; nil if there is nothing to change. This is the
    /// only change that a member may propose without being the elected planner.
    public func reweightedMap(after map: Placement?) -> Placement? {
        guard var next = map, !weights.isEmpty, isNewest(mapNumber: next.number) else { return nil }
        next.weights = nextWeights(after: next)
        if next == map { return nil }
        next.number += 1
        return next
    }

    private func isNewest(mapNumber number: UInt64) -> Bool {
        members.values.allSatisfy { $0.report?.number ?? 0 <= number }
    }

    private func nextWeights(after map: Placement) -> [Origin: UInt16] {
        map.weights.merging(weights.mapValues { UInt16(clamping: $0) }) { $1 }
            .filter { members[$0] != nil && $1 != Placement.defaultWeight }
    }

    /// The first map; nil if the cluster needs none yet, or reports are missing. So far every
    /// member has held everything, so each one serves all groups, unless it is new.
    private func firstMap() -> Placement? {
        guard members.count > replicas,
            members.values.allSatisfy({ $0.report != nil || $0.state == .lost })
        else { return nil }
        let sources = members.filter { $0.value.report?.isNew == false }
        guard sources.keys.contains(where: isLiving) else { return nil }
        var group = Placement.Group(primary: 0, roles: sources.mapValues { _ in .serves })
        group.since = 1
        var map = Placement(
            number: 1, replicas: replicas, groups: Array(repeating: group, count: groupCount))
        map.exceptions = exceptions
        return map
    }

    /// The `exceptions` of the next map. A table stops being spread only when it is empty, and all
    /// members have swept the groups that left them. Every member then shows all its records of the
    /// table, so a stale record that was hidden would reappear.
    private func nextSpreadExceptions(after map: Placement) -> Set<[UInt8]> {
        var waiting = tablesToStopSpreading(map)
        let isSwept = members.values.allSatisfy {
            $0.state == .living && $0.report?.number == map.number && $0.report?.isSwept == true
        }
        if !waiting.isEmpty, isSwept, map.moving == 0 { waiting.subtract(emptyTables) }
        return exceptions.symmetricDifference(waiting)
    }

    private func isLiving(_ origin: Origin) -> Bool { members[origin]?.state == .living }

    // MARK: Roles

    private func advanceRoles(of group: inout Placement.Group, index: Int, replicas: Int) {
        let wanted = group.wanted
        let since = group.since
        let isStable =
            group.roles.count == wanted.count && wanted.allSatisfy { group.roles[$0] == .serves }
        if isStable, !wanted.isEmpty { return }
        let assigned = group.roles.keys.sorted()
        func hasReported(_ origin: Origin) -> Bool { members[origin]?.report?.number ?? 0 >= since }
        func hasGroup(_ origin: Origin) -> Bool {
            isLiving(origin) && hasReported(origin)
                && members[origin]!.report?.whole.has(index) == true
        }
        func hasFiles(_ origin: Origin) -> Bool {
            members[origin]?.report?.withFiles.has(index) ?? true
        }
        let sources = group.sources
        if sources.isEmpty { return recreateLostGroup(&group, hasGroup: hasGroup) }
        if !assigned.contains(where: { isLiving($0) && group.roles[$0] == .serves }),
            let last = assigned.first(where: {
                isLiving($0) && (sources.contains($0) || hasGroup($0))
            }
            )
        {
            return group.roles[last] = .serves
        }
        guard assigned.allSatisfy({ !isLiving($0) || hasReported($0) }) else { return }

        let before = group.roles
        if let ready = wanted.first(where: {
            before[$0] == .leaves || before[$0] == .gains && hasGroup($0) && hasFiles($0)
        }) {
            group.roles[ready] = .serves
        }
        // Whether the group has enough replicas without this member. A living member may go only if
        // enough living replicas remain, because a silent replica may come back with writes that
        // only this member has confirmed.
        func isSpare(_ origin: Origin, among roles: [Origin: Placement.Role]) -> Bool {
            let others = roles.filter { $0 != origin && $1 == .serves }.keys
            guard isLiving(origin) else { return others.count >= replicas }
            let whole = others.count { isLiving($0) && hasFiles($0) }
            return whole >= replicas && wanted.allSatisfy(hasReported)
        }
        let unwanted = assigned.filter { !wanted.contains($0) }.sorted {
            (isLiving($0) ? 1 : 0, $0) < (isLiving($1) ? 1 : 0, $1)
        }
        if !before.values.contains(.leaves),
            let spare = unwanted.first(where: {
                before[$0] == .serves && isSpare($0, among: group.roles)
            })
        {
            group.roles[spare] = .leaves
        }
        guard group.roles == before else { return }

        if let struck = unwanted.first(where: { before[$0] == .gains }) {
            group.roles[struck] = nil
        } else if let gone = unwanted.first(where: {
            before[$0] == .leaves && isSpare($0, among: before)
        }) {
            group.roles[gone] = nil
        } else if sources.contains(where: isLiving),
            let new = wanted.first(where: { before[$0] == nil })
        {
            group.roles[new] = .gains
        }
    }

    private static func checkRoleChangeInvariants(
        from old: Placement.Group, to new: Placement.Group
    ) {
        guard old.roles != new.roles, !old.sources.isEmpty else { return }
        invariant(!new.sources.isEmpty, "a map takes the last copy of a group")
        invariant(
            new.sources.allSatisfy { old.roles[$0] != nil },
            "a member holds a group that it never gained")
        invariant(
            abs(new.roles.count - old.roles.count) <= 1, "a map changes two members of a group")
    }

    /// Restarts a group whose replicas were all removed from the cluster. One member founds it
    /// again, and becomes its primary.
    private func recreateLostGroup(_ group: inout Placement.Group, hasGroup: (Origin) -> Bool) {
        let gainers = group.roles.keys.sorted().filter(isLiving)
        let candidates = gainers.filter { $0 == group.primary } + gainers + group.wanted
        guard let founder = gainers.first(where: hasGroup) ?? candidates.first else { return }
        group.roles = [founder: hasGroup(founder) ? .serves : .gains]
        group.primary = founder
    }

    // MARK: Primaries

    private func choosePrimaries(_ map: inout Placement) {
        var counts: [Origin: Int] = [:]
        func load(_ origin: Origin) -> Load {
            Load(count: counts[origin] ?? 0, weight: map.weights[origin] ?? Placement.defaultWeight)
        }
        func candidates(_ group: Placement.Group) -> [Origin] {
            let living = group.roles.compactMap { $1 == .serves && isLiving($0) ? $0 : nil }
                .sorted()
            let ready = living.filter { members[$0]?.isReady == true }
            return ready.isEmpty ? living : ready
        }
        func lightest(_ group: Placement.Group) -> Origin? {
            let all = candidates(group)
            let wanted = all.filter(group.wanted.contains)
            return (wanted.isEmpty ? all : wanted).min { load($0).next < load($1).next }
        }
        var open: [Int] = []
        for (index, group) in map.groups.enumerated() {
            if candidates(group).contains(group.primary) {
                counts[group.primary, default: 0] += 1
            } else {
                open.append(index)
            }
        }
        for index in open {
            let group = map.groups[index]
            if let primary = lightest(group) {
                map.groups[index].primary = primary
                counts[primary, default: 0] += 1
            } else if group.roles[group.primary] != .serves, let source = group.sources.first {
                map.groups[index].primary = source
            }
        }
        // A change of the primary resets subscribers. So the primaries are balanced only once,
        // after all moves have ended.
        var isUneven = map.groups.allSatisfy { group in
            group.wanted.allSatisfy { group.roles[$0] == .serves }
        }
        while isUneven {
            isUneven = false
            for (index, group) in map.groups.enumerated() {
                guard let other = lightest(group), load(other).next < load(group.primary).last
                else { continue }
                counts[group.primary, default: 0] -= 1
                counts[other, default: 0] += 1
                map.groups[index].primary = other
                isUneven = true
            }
        }
    }
}
