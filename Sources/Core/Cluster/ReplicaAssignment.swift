import Keyspace

/// How many groups a member has, relative to its weight.
struct Load {
    /// The cost of one group on a member: the fraction `halves / weight`. `last` is the cost of the
    /// member's last group, and `next` that of one more. A move improves the balance if the
    /// receiver's `next` is lower than the donor's `last`.
    struct Cost: Comparable {
        fileprivate var halves: Int
        fileprivate var weight: Int

        static func < (one: Cost, other: Cost) -> Bool {
            one.halves * other.weight < other.halves * one.weight
        }

        static func == (one: Cost, other: Cost) -> Bool { !(one < other || other < one) }
    }

    var count: Int
    var weight: UInt16

    var next: Cost { Cost(halves: 2 * count + 1, weight: Int(weight)) }
    var last: Cost { Cost(halves: 2 * count - 1, weight: Int(weight)) }
}

/// Decides which members should hold each group. The `Planner` then moves the groups there.
///
/// It changes as little as it can. First it gives each group the right number of replicas, in
/// different zones if possible. Then the fullest member gives a group to the emptiest, again and
/// again, until members of equal weight differ by one group at most.
struct ReplicaAssignment {
    private struct Assignee {
        var origin: Origin
        var zone: Int
        var weight: UInt16
        var isLiving: Bool
        var wanted: GroupSet = []
        /// The groups whose records the member already has, so that it needs no copy.
        var held: GroupSet = []
        /// The groups that may be assigned to the member.
        var eligible: GroupSet = []

        var load: Load { Load(count: wanted.count, weight: weight) }
    }

    /// A group lives on shard `group % shards`. These are the groups of each shard, for the usual
    /// numbers of shards.
    private static let shards: [[GroupSet]] = [2, 3, 4, 8, 16].map { count in
        (0..<count).map { shard in GroupSet { $0 % count == shard } }
    }
    /// The group numbers in bit-reversed order: 0, 64, 32, 96 and so on. In this order the groups
    /// of one shard are adjacent, if the number of shards is a power of two.
    private static let order = (0..<Slot.groups).map { index in
        (0..<7).reduce(0) { $0 << 1 | index >> $1 & 1 }
    }

    private var assignees: [Assignee] = []
    private let replicas: Int
    /// The groups that can move. A group whose replicas are all dead stays, because nobody can copy
    /// it.
    private var open: GroupSet = []
    private var zoneCount = 0

    init(_ map: Placement, _ members: [Origin: Planner.Member]) {
        replicas = map.replicas
        var zones: [String] = []
        var isDropped: [GroupSet] = []
        open = map.groups { $0.roles.values.allSatisfy { $0 == .gains } }
        for (origin, member) in members.sorted(by: { $0.key < $1.key }) {
            if !zones.contains(member.zone) { zones.append(member.zone) }
            var assignee = Assignee(
                origin: origin, zone: zones.firstIndex(of: member.zone)!,
                weight: map.weights[origin] ?? Placement.defaultWeight,
                isLiving: member.state == .living)
            let reported = member.report.map { $0.whole.intersection($0.withFiles) }
            let whole = assignee.isLiving ? reported ?? [] : []
            for (index, group) in map.groups.enumerated() {
                if group.wanted.contains(origin) { assignee.wanted.insert(group: index) }
                guard let role = group.roles[origin] else { continue }
                if role != .gains || whole.has(index) { assignee.held.insert(group: index) }
            }
            let isExcluded = member.state == .lost || assignee.weight == 0
            let gains = assignee.isLiving && member.report?.isFull != true
            if assignee.isLiving { open.formUnion(assignee.held) }
            if assignee.isLiving, !isExcluded, member.report?.isNew == false {
                assignee.eligible = gains ? .all : assignee.held
            }
            if !gains { assignee.wanted = assignee.wanted.intersection(assignee.held) }
            isDropped.append(isExcluded ? .all : [])
            assignees.append(assignee)
        }
        zoneCount = zones.count
        for index in assignees.indices {
            assignees[index].wanted.subtract(isDropped[index].intersection(open))
        }
    }

    func wantedReplicas(of group: Int) -> [Origin] {
        assignees.compactMap { $0.wanted.has(group) ? $0.origin : nil }
    }

    mutating func assignAndRebalance() {
        for group in Self.order where open.has(group) {
            if zoneCount > 1 || assignees.count(where: { $0.wanted.has(group) }) != replicas {
                adjustReplicaCount(of: group)
            }
        }
        while rebalanceOneGroup(onlyFree: true) || rebalanceOneGroup(onlyFree: false) {}
    }

    // MARK: The number of copies

    private mutating func adjustReplicaCount(of group: Int) {
        while true {
            let assigned = assignees.indices.filter { assignees[$0].wanted.has(group) }
            let inZone = { [assignees] (index: Int) in
                assigned.count { assignees[$0].zone == assignees[index].zone }
            }
            let receivers = assignees.indices.filter {
                !assigned.contains($0) && assignees[$0].eligible.has(group)
            }
            let lacksZone =
                receivers.contains { inZone($0) == 0 } && assigned.contains { inZone($0) > 1 }
            if assigned.count > replicas || assigned.count == replicas && lacksZone {
                func rank(_ index: Int) -> (Int, Int, Int, Load.Cost, Int) {
                    let assignee = assignees[index]
                    return (
                        min(2, inZone(index)), assignee.isLiving ? 0 : 1,
                        assignee.held.has(group) ? 0 : 1, assignee.load.last,
                        shardLoad(of: group, on: assignee)
                    )
                }
                assignees[assigned.max { rank($0) < rank($1) }!].wanted.remove(group: group)
                continue
            }
            func rank(_ index: Int) -> (Int, Int, Load.Cost, Int) {
                let assignee = assignees[index]
                return (
                    min(1, inZone(index)), assignee.held.has(group) ? 0 : 1, assignee.load.next,
                    shardLoad(of: group, on: assignee)
                )
            }
            guard assigned.count < replicas,
                let receiver = receivers.min(by: { rank($0) < rank($1) })
            else {
                return
            }
            assignees[receiver].wanted.insert(group: group)
        }
    }

    /// A score for how full the member's shard for this group is, summed over the usual numbers of
    /// shards. A hash decides between similar scores. Otherwise some members would always get the
    /// same groups, and could not take over each other's.
    private func shardLoad(of group: Int, on assignee: Assignee) -> Int {
        let count = Self.shards.reduce(0) {
            $0 + $1.count * $1[group % $1.count].intersection(assignee.wanted).count
        }
        let mixed = UInt64(group << 8 | Int(assignee.origin)) &* 0x9E37_79B9_7F4A_7C15
        return count << 3 + Int(((mixed ^ mixed >> 31) &* 0xBF58_476D_1CE4_E5B9) >> 58)
    }

    // MARK: Balance

    /// Moves one group if that improves the balance, and returns whether it did. With `onlyFree`,
    /// it considers only moves that cause no additional copy.
    private mutating func rebalanceOneGroup(onlyFree: Bool) -> Bool {
        let living = assignees.indices.filter { assignees[$0].isLiving && assignees[$0].weight > 0 }
        let donors = living.sorted { (assignees[$1].load.last, $0) < (assignees[$0].load.last, $1) }
        let receivers = living.sorted {
            (assignees[$0].load.next, $0) < (assignees[$1].load.next, $1)
        }
        var once = [GroupSet](repeating: [], count: zoneCount)
        var twice = once
        for assignee in assignees {
            twice[assignee.zone].formUnion(once[assignee.zone].intersection(assignee.wanted))
            once[assignee.zone].formUnion(assignee.wanted)
        }
        for from in donors {
            for to in receivers {
                let donor = assignees[from]
                let receiver = assignees[to]
                guard receiver.load.next < donor.load.last else { break }
                var groups = donor.wanted.subtracting(receiver.wanted).intersection(open)
                groups = groups.intersection(receiver.eligible)
                if donor.zone != receiver.zone {
                    groups.subtract(once[receiver.zone].subtracting(twice[donor.zone]))
                }
                if onlyFree { groups.subtract(donor.held.subtracting(receiver.held)) }
                let ranked = groups.map {
                    (shardLoad(of: $0, on: receiver) - shardLoad(of: $0, on: donor), $0)
                }
                guard let (_, group) = ranked.min(by: <) else { continue }
                assignees[from].wanted.remove(group: group)
                assignees[to].wanted.insert(group: group)
                return true
            }
        }
        return false
    }
}
