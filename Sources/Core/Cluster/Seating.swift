import Keyspace

/// How many groups a member has, for its weight.
struct Load {
    /// The cost of one group on a member. A move pays if it leads to a lower one.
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

/// Decides which members should hold each group. It changes as little as it can: it fills missing
/// copies, and then the fullest member gives a group to the emptiest until they differ by one.
struct Seating {
    private struct Seat {
        var origin: Origin
        var zone: Int
        var weight: UInt16
        var isLiving: Bool
        var wanted: GroupSet = []
        /// The groups that it has without a copy.
        var has: GroupSet = []
        /// The groups that it may be given.
        var mayTake: GroupSet = []

        var load: Load { Load(count: wanted.count, weight: weight) }
    }

    /// A group lives on shard `group % shards`. These are the groups of each shard, for the usual
    /// numbers of shards.
    private static let shards: [[GroupSet]] = [2, 3, 4, 8, 16].map { count in
        (0..<count).map { shard in GroupSet { $0 % count == shard } }
    }
    /// In this order the groups of one shard follow each other, for any power of two.
    private static let order = (0..<Slot.groups).map { place in
        (0..<7).reduce(0) { $0 << 1 | place >> $1 & 1 }
    }

    private var seats: [Seat] = []
    private let replicas: Int
    /// The groups that can move. One whose replicas are all dead stays where it is.
    private var open: GroupSet = []
    private var zoneCount = 0

    init(_ map: Placement, _ members: [Origin: Planner.Member]) {
        replicas = map.replicas
        var zones: [String] = []
        var isDropped: [GroupSet] = []
        open = map.groups { $0.roles.values.allSatisfy { $0 == .gains } }
        for (origin, member) in members.sorted(by: { $0.key < $1.key }) {
            if !zones.contains(member.zone) { zones.append(member.zone) }
            var seat = Seat(
                origin: origin, zone: zones.firstIndex(of: member.zone)!,
                weight: map.weights[origin] ?? Placement.defaultWeight,
                isLiving: member.state == .living)
            let reported = member.report.map { $0.whole.intersection($0.withFiles) }
            let whole = seat.isLiving ? reported ?? [] : []
            for (number, group) in map.groups.enumerated() {
                if group.wanted.contains(origin) { seat.wanted.insert(group: number) }
                guard let role = group.roles[origin] else { continue }
                if role != .gains || whole.has(number) { seat.has.insert(group: number) }
            }
            let isUnfit = member.state == .lost || seat.weight == 0
            let gains = seat.isLiving && member.report?.isFull != true
            if seat.isLiving { open.formUnion(seat.has) }
            if seat.isLiving, !isUnfit, member.report?.isNew == false {
                seat.mayTake = gains ? .all : seat.has
            }
            if !gains { seat.wanted = seat.wanted.intersection(seat.has) }
            isDropped.append(isUnfit ? .all : [])
            seats.append(seat)
        }
        zoneCount = zones.count
        for place in seats.indices {
            seats[place].wanted.subtract(isDropped[place].intersection(open))
        }
    }

    func wanted(_ group: Int) -> [Origin] {
        seats.compactMap { $0.wanted.has(group) ? $0.origin : nil }
    }

    mutating func plan() {
        for group in Self.order where open.has(group) {
            if zoneCount > 1 || seats.count(where: { $0.wanted.has(group) }) != replicas {
                fill(group)
            }
        }
        while giveOne(onlyFree: true) || giveOne(onlyFree: false) {}
    }

    // MARK: The number of copies

    private mutating func fill(_ group: Int) {
        while true {
            let seated = seats.indices.filter { seats[$0].wanted.has(group) }
            let inZone = { [seats] (place: Int) in
                seated.count { seats[$0].zone == seats[place].zone }
            }
            let takers = seats.indices.filter {
                !seated.contains($0) && seats[$0].mayTake.has(group)
            }
            let lacksZone =
                takers.contains { inZone($0) == 0 } && seated.contains { inZone($0) > 1 }
            if seated.count > replicas || seated.count == replicas && lacksZone {
                func rank(_ place: Int) -> (Int, Int, Int, Load.Cost, Int) {
                    let seat = seats[place]
                    return (
                        min(2, inZone(place)), seat.isLiving ? 0 : 1, seat.has.has(group) ? 0 : 1,
                        seat.load.last, crowding(group, seat)
                    )
                }
                seats[seated.max { rank($0) < rank($1) }!].wanted.remove(group: group)
                continue
            }
            func rank(_ place: Int) -> (Int, Int, Load.Cost, Int) {
                let seat = seats[place]
                return (
                    min(1, inZone(place)), seat.has.has(group) ? 0 : 1, seat.load.next,
                    crowding(group, seat)
                )
            }
            guard seated.count < replicas, let taker = takers.min(by: { rank($0) < rank($1) })
            else {
                return
            }
            seats[taker].wanted.insert(group: group)
        }
    }

    /// How full the shard is that has the group on a member. Ties are broken at random: members
    /// that always share their groups could not take over each other's.
    private func crowding(_ group: Int, _ seat: Seat) -> Int {
        let count = Self.shards.reduce(0) {
            $0 + $1.count * $1[group % $1.count].intersection(seat.wanted).count
        }
        let mixed = UInt64(group << 8 | Int(seat.origin)) &* 0x9E37_79B9_7F4A_7C15
        return count << 3 + Int(((mixed ^ mixed >> 31) &* 0xBF58_476D_1CE4_E5B9) >> 58)
    }

    // MARK: Balance

    /// Moves one group if that pays. A free move causes no further copy.
    private mutating func giveOne(onlyFree: Bool) -> Bool {
        let living = seats.indices.filter { seats[$0].isLiving && seats[$0].weight > 0 }
        let givers = living.sorted { (seats[$1].load.last, $0) < (seats[$0].load.last, $1) }
        let takers = living.sorted { (seats[$0].load.next, $0) < (seats[$1].load.next, $1) }
        var once = [GroupSet](repeating: [], count: zoneCount)
        var twice = once
        for seat in seats {
            twice[seat.zone].formUnion(once[seat.zone].intersection(seat.wanted))
            once[seat.zone].formUnion(seat.wanted)
        }
        for from in givers {
            for to in takers {
                let giver = seats[from]
                let taker = seats[to]
                guard taker.load.next < giver.load.last else { break }
                var groups = giver.wanted.subtracting(taker.wanted).intersection(open)
                groups = groups.intersection(taker.mayTake)
                if giver.zone != taker.zone {
                    groups.subtract(once[taker.zone].subtracting(twice[giver.zone]))
                }
                if onlyFree { groups.subtract(giver.has.subtracting(taker.has)) }
                let ranked = groups.map { (crowding($0, taker) - crowding($0, giver), $0) }
                guard let (_, group) = ranked.min(by: <) else { continue }
                seats[from].wanted.remove(group: group)
                seats[to].wanted.insert(group: group)
                return true
            }
        }
        return false
    }
}
