public import Keyspace
import Safety

/// The *map*, which says which members hold which groups. Every key belongs to one of 128 *groups*,
/// and the records of a *spread* table exist only on the replicas of their group. The `Planner`
/// makes each map, and the strong log delivers it to all members.
///
/// A cluster gets its first map when it has more members than `--replicas`. Until then, every
/// member holds everything.
public struct Placement: Equatable, Sendable {
    public enum Role: UInt8, Sendable {
        /// The member receives the group's new changes and copies its records. It serves no
        /// requests yet.
        case gains
        /// The member has all of the group's records, and answers its requests.
        case serves
        /// The member is about to lose the group. It still receives the changes, but forwards
        /// requests.
        case leaves
    }

    public struct Group: Equatable, Sendable {
        /// The replica to which other nodes forward requests, as long as it is alive.
        public var primary: Origin
        public var roles: [Origin: Role]
        /// The members that should hold the group once all moves are done, in ascending order.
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

    /// The version of the map, which grows with every change.
    public var number: UInt64
    /// How many copies of each group the planner aims at.
    public var replicas: Int
    /// The shared tables whose rule `spread` differs from `isSpreadByDefault`.
    public var exceptions: Set<[UInt8]> = []
    public var groups: [Group]
    /// The members whose weight is not `defaultWeight`. A member's share of the groups is in
    /// proportion to its weight.
    public var weights: [Origin: UInt16] = [:]

    public static let defaultWeight: UInt16 = 100

    public init(number: UInt64, replicas: Int, groups: [Group]) {
        self.number = number
        self.replicas = replicas
        self.groups = groups
    }

    /// Whether a table is spread if its rule does not say. Redis' databases are not, because their
    /// commands may name any keys. The table of files is not either: every node has the files'
    /// records, and only their bytes are spread.
    public static func isSpreadByDefault(_ name: some Collection<UInt8>) -> Bool {
        if name.first == UInt8(ascii: "f") {
            return unsafe !name.elementsEqual(Tables.filesName.unsafeBuffer)
        }
        return !Tables.isRedisDatabase(name)
    }

    /// Whether a table is spread. Do not call it for the node's internal tables.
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

    /// A member's weight relative to the default. For example, 2 means twice the usual share.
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

    /// The first message that the strong log must keep, so that no group loses changes to a trim.
    /// With `waitsForAll`, a majority of each group's replicas has synced the earlier messages.
    /// Without it, one of the group's replicas in `synced` is enough.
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

    /// How many groups have a member that is gaining or leaving them.
    public var moving: Int { groups.count { $0.roles.values.contains { $0 != .serves } } }

    /// Like `moving`, but it also counts the groups that are between two steps of a move.
    public var unsettled: Int {
        groups.count { group in
            group.roles.values.contains { $0 != .serves }
                || !group.wanted.isEmpty && group.sources != group.wanted
        }
    }
}

/// The map combined with what this node knows about who is alive and ready. Shards use it to decide
/// where a request goes. It is immutable, so threads can share it.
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
    /// For each group, the replicas that may be asked, the primary first. These are the ready
    /// replicas, or all living ones if none is ready. This node may be one of them.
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

    /// The replica to ask first for a group; nil if none is alive. All nodes with the same view of
    /// the members get the same answer.
    public func firstReplica(of group: Int) -> Origin? { firsts[group] == 0 ? nil : firsts[group] }

    public func location(of group: Int) -> KeyLocation {
        served.has(group) ? .here : firstReplica(of: group).map(KeyLocation.at) ?? .nowhere
    }

    /// The groups to ask each node for. This node answers for the groups that it serves. A group
    /// without a living replica is in none of the sets.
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
