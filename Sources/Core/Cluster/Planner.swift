import Safety
import Keyspace

/// Makes the next map from the present one and from what the members report.
///
/// It first decides whom it wants to hold each group (`ReplicaAssignment`), and then moves each
/// group's roles one step toward that. A step adds or removes one member of a group, and waits
/// until the group's living members have the step before on their disks.
public struct Planner: Equatable, Sendable {
    public struct Member: Equatable, Sendable {
        public enum State: Sendable {
            case living
            /// It loses its primaries and what it was to gain.
            case silent
            /// It loses its groups too.
            case lost
        }

        public var state: State
        public var zone: String
        public var report: Report?
        /// Otherwise it is the primary only of groups without a ready replica.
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
    /// Changes of the map's weights.
    public var weights: [Origin: Int] = [:]
    /// The tables of `tablesToStopSpreading` that were found empty just now.
    public var emptyTables: Set<[UInt8]> = []
    /// The groups of the first map. The simulator has few.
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

    /// All that a member may change if it is not the elected planner. nil: the map has the weights.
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

    /// Until the first map every member has everything, unless it is new.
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

    /// A table that stops being spread shows all of its records on every member. So no member may
    /// have an old one left.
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
        // A silent replica may come back with writes that only the member who goes has confirmed.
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

    /// All replicas were forgotten. One member, the primary, begins the group again.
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
        // A new primary resets subscribers, so primaries are evened out only once, after the moves.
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
