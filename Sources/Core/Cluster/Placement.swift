public import Keyspace
import Safety

/// The map that says which members hold which groups. A cluster has one only after it has had more
/// members than copies.
public struct Placement: Equatable, Sendable {
    public enum Role: UInt8, Sendable {
        /// The member takes the group's changes and copies its records. It serves nothing yet.
        case gains
        case serves
        /// The member still takes the group's changes, but forwards requests.
        case leaves
    }

    public struct Group: Equatable, Sendable {
        /// The replica that gets forwarded requests while it lives.
        public var primary: Origin
        public var roles: [Origin: Role]
        /// The replicas that the planner aims at, in ascending order.
        public var wanted: [Origin] = []
        /// The number of the map that last changed the roles.
        public var since: UInt64 = 0

        public init(primary: Origin, roles: [Origin: Role]) {
            self.primary = primary
            self.roles = roles
        }

        /// The members that have all of the group's records, in ascending order.
        public var sources: [Origin] { roles.compactMap { $1 == .gains ? nil : $0 }.sorted() }
    }

    /// Grows with every change.
    public var number: UInt64
    /// How many copies of each group the planner aims at.
    public var replicas: Int
    /// The shared tables whose rule `spread` differs from `isSpreadByDefault`.
    public var exceptions: Set<[UInt8]> = []
    public var groups: [Group]
    /// The members whose share is not that of `defaultWeight`.
    public var weights: [Origin: UInt16] = [:]

    public static let defaultWeight: UInt16 = 100

    public init(number: UInt64, replicas: Int, groups: [Group]) {
        self.number = number
        self.replicas = replicas
        self.groups = groups
    }

    /// Redis' databases are on every node unless the admin says otherwise, because their commands
    /// may name any keys. So are the records of files, whose bytes are spread.
    public static func isSpreadByDefault(_ name: some Collection<UInt8>) -> Bool {
        if name.first == UInt8(ascii: "f") {
            return unsafe !name.elementsEqual(Tables.filesName.unsafeBuffer)
        }
        return !Tables.isRedisDatabase(name)
    }

    /// Not for the node's own tables.
    public func isSpread(_ space: Space, table name: some Collection<UInt8>) -> Bool {
        guard space == .shared else { return true }
        return Self.isSpreadByDefault(name) != exceptions.contains { $0.elementsEqual(name) }
    }

    /// The groups in which a member has any role.
    public func groups(keptBy origin: Origin) -> GroupSet {
        groups { $0.roles[origin] != nil }
    }

    /// The groups whose requests a member answers.
    public func groups(servedBy origin: Origin) -> GroupSet {
        groups { $0.roles[origin] == .serves }
    }

    /// A member's share, where 1 is the usual one.
    public func weight(of origin: Origin) -> Double {
        Double(weights[origin] ?? Self.defaultWeight) / Double(Self.defaultWeight)
    }

    func groups(where isMember: (Group) -> Bool) -> GroupSet {
        var set: GroupSet = []
        for group in groups.indices where isMember(groups[group]) { set.insert(group: group) }
        return set
    }

    /// The groups whose records would be lost with this member.
    public func groupsLost(without origin: Origin) -> GroupSet {
        groups { $0.sources == [origin] }
    }

    /// The first message that the strong log must keep: most replicas of each group have synced the
    /// earlier ones. Without `waitsForAll`, one of the replicas in `synced` is enough.
    public func firstSequenceToKeep(synced: [Origin: UInt64], waitsForAll: Bool) -> UInt64 {
        groups.reduce(.max) { lowest, group in
            let sources = group.sources
            let known = sources.compactMap { synced[$0] }.sorted(by: >)
            guard waitsForAll, !sources.isEmpty else { return min(lowest, known.first ?? .max) }
            return min(lowest, known.dropFirst(sources.count / 2).first ?? 0)
        }
    }

    /// The members that serve a group, the primary first.
    public func replicas(of group: Int) -> [Origin] {
        let primary = groups[group].primary
        return groups[group].roles.filter { $0.value == .serves }.keys.sorted {
            ($0 == primary ? 0 : 1, $0) < ($1 == primary ? 0 : 1, $1)
        }
    }

    /// How many groups are on their way to or from a member.
    public var moving: Int { groups.count { $0.roles.values.contains { $0 != .serves } } }

    /// Like `moving`, with the groups that are between two steps.
    public var unsettled: Int {
        groups.count { group in
            group.roles.values.contains { $0 != .serves }
                || !group.wanted.isEmpty && group.sources != group.wanted
        }
    }
}

/// One node's view of the map.
public final class MapView: Equatable, Sendable {
    public let map: Placement
    public let me: Origin
    /// The other members that this node can reach.
    public let living: Set<Origin>
    public let served: GroupSet
    public let kept: GroupSet
    /// The members that may lack changes or take no writes. This node may be one of them.
    public let notReady: Set<Origin>
    /// The groups whose first replica is this node.
    public let primaryGroups: GroupSet
    /// For each group, the replicas that may be asked, the primary first: the ready ones, or all
    /// that live if none is ready. This node may be one of them.
    public let servers: [[Origin]]
    /// The first of each group's servers; 0: there is none.
    private let firsts: [Origin]

    public init(_ map: Placement, me: Origin, living: Set<Origin>, notReady: Set<Origin> = []) {
        self.map = map
        self.me = me
        self.living = living
        served = map.groups(servedBy: me)
        kept = map.groups(keptBy: me)
        self.notReady = notReady
        servers = map.groups.indices.map { group in
            let all = map.replicas(of: group).filter { $0 == me || living.contains($0) }
            return all.allSatisfy(notReady.contains) ? all : all.filter { !notReady.contains($0) }
        }
        let firsts = servers.map { $0.first ?? 0 }
        self.firsts = firsts
        primaryGroups = GroupSet { firsts[$0] == me }
    }

    /// The groups for which a member may be asked.
    public func groups(offeredBy origin: Origin) -> GroupSet {
        GroupSet { $0 < servers.count && servers[$0].contains(origin) }
    }

    /// All nodes that reach the same members get the same answer.
    public func firstReplica(of group: Int) -> Origin? { firsts[group] == 0 ? nil : firsts[group] }

    public func location(of group: Int) -> KeyLocation {
        served.has(group) ? .here : firstReplica(of: group).map(KeyLocation.at) ?? .nowhere
    }

    /// Whom to ask for each group: this node for those that it serves. Groups without a living
    /// replica are in no set.
    public var sources: [Origin: GroupSet] {
        var sources: [Origin: GroupSet] = [:]
        for (group, first) in firsts.enumerated() where first != 0 {
            sources[served.has(group) ? me : first, default: []].insert(group: group)
        }
        return sources
    }

    /// The groups without a living replica.
    public var orphans: GroupSet { GroupSet { firsts[$0] == 0 } }

    public static func == (one: MapView, other: MapView) -> Bool {
        one.map == other.map && one.me == other.me && one.living == other.living
            && one.notReady == other.notReady
    }
}

/// Where a request about a key is answered.
public enum KeyLocation: Equatable, Sendable {
    case here
    case at(Origin)
    /// No replica of the key's group is alive.
    case nowhere
}
