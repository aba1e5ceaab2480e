import Cluster
import Testing

/// Members that do at once what each map says.
private struct Obedient {
    var planner: Planner
    var map: Placement?
    /// How many times a member was told to copy a group.
    var copies = 0

    init(members: Int, replicas: Int, zones: Int = 1) {
        planner = Planner(replicas: replicas)
        for origin in 1...members { add(Origin(origin), zone: "\(origin % zones)") }
        planUntilStable()
    }

    mutating func add(_ origin: Origin, zone: String = "0") {
        planner.members[origin] = Planner.Member(
            state: .living, zone: zone,
            report: Report(number: map?.number ?? 0, whole: map == nil ? .all : []))
    }

    mutating func planUntilStable() {
        copies = 0
        for _ in 0..<200 {
            guard let next = planner.nextMap(after: map) else { return }
            for (origin, member) in planner.members where member.state == .living {
                let kept = next.groups(keptBy: origin)
                copies += kept.subtracting(map?.groups(keptBy: origin) ?? .all).count
                planner.members[origin]?.report = Report(number: next.number, whole: kept)
            }
            map = next
        }
        Issue.record("the planner never rests")
    }

    var living: [Origin] { planner.members.filter { $1.state == .living }.keys.sorted() }
    var loads: [Int] { living.map { map!.groups(servedBy: $0).count } }
    var isEven: Bool { map!.moving == 0 && loads.max()! - loads.min()! <= 1 }
}

@Suite("The planner of the map") struct PlannerTests {
    @Test func `gives a member that is not ready no primaries, and gives them back later`() {
        var cluster = Obedient(members: 4, replicas: 2)
        for isReady in [false, true] {
            cluster.planner.members[2]?.isReady = isReady
            cluster.planUntilStable()
            #expect(cluster.map!.groups.contains { $0.primary == 2 } == isReady)
            #expect(cluster.copies == 0)
        }
    }

    @Test func `is one member whichever links among five are cut, if any hears a majority`() {
        let all: [Origin] = [1, 2, 3, 4, 5]
        let links = all.flatMap { one in all.filter { $0 > one }.map { Set([one, $0]) } }
        for cuts in 0..<1 << links.count {
            var ballots: [Origin: Ballot] = [:]
            func ballotsSeen(by me: Origin) -> [Origin: Ballot] {
                ballots.filter { other, _ in
                    links.firstIndex(of: [me, other]).map { cuts >> $0 & 1 == 0 } ?? false
                }
            }
            for me in all + all + all {
                ballots[me] = Ballot(
                    of: me, isReady: ballotsSeen(by: me).count >= 2, reachable: ballotsSeen(by: me))
            }
            let planners = all.filter {
                ballots[$0]!.electsAsPlanner($0, reachable: ballotsSeen(by: $0), members: 5)
            }
            #expect(planners.count == (ballots.values.contains(where: \.isReady) ? 1 : 0))
        }
    }

    @Test func `needs the votes of a majority, and a member that has not voted gives none`() {
        let voter = Ballot(isReady: true, choice: 2, reachableCount: 2)
        #expect(!voter.electsAsPlanner(2, reachable: [3: Ballot(isReady: false)], members: 3))
        #expect(
            voter.electsAsPlanner(2, reachable: [1: Ballot(isReady: false), 3: voter], members: 3))
    }

    @Test func `makes no map while every member is to hold everything`() {
        #expect(Obedient(members: 3, replicas: 3).map == nil)
    }

    @Test(arguments: [4, 6, 12])
    func `spreads a full cluster evenly, also over shards, and copies nothing`(members: Int) throws
    {
        let cluster = Obedient(members: members, replicas: 3)
        let map = try #require(cluster.map)
        #expect(cluster.isEven && cluster.copies == 0)
        #expect(map.groups.allSatisfy { $0.roles.count == 3 && $0.roles[$0.primary] == .serves })
        let primaries = cluster.living.map { origin in map.groups.count { $0.primary == origin } }
        #expect(primaries.max()! - primaries.min()! <= 2)
        for origin in cluster.living {
            for shards in [2, 4, 8] {
                let counts = (0..<shards).map { shard in
                    map.groups(servedBy: origin).count { $0 % shards == shard }
                }
                #expect(counts.max()! - counts.min()! <= 2)
            }
        }
    }

    @Test(arguments: [4, 5, 6, 11])
    func `moves only a member's share when it joins, and when another is forgotten`(members: Int) {
        var cluster = Obedient(members: members, replicas: 3)
        cluster.add(100)
        cluster.planUntilStable()
        #expect(cluster.isEven && cluster.copies == cluster.map!.groups(servedBy: 100).count)
        for gone in cluster.living {
            var rest = cluster
            rest.planner.members[gone] = nil
            rest.planUntilStable()
            #expect(
                rest.isEven && rest.copies * 100 <= cluster.map!.groups(servedBy: gone).count * 105)
        }
    }

    @Test func `takes a silent member's primaries at once, and its groups when it is lost`() {
        var cluster = Obedient(members: 6, replicas: 3)
        cluster.planner.members[2]?.state = .silent
        cluster.planUntilStable()
        #expect(cluster.copies == 0 && !cluster.map!.groups.contains { $0.primary == 2 })
        cluster.planner.members[2]?.state = .lost
        cluster.planUntilStable()
        #expect(cluster.isEven && cluster.map!.groups(keptBy: 2).isEmpty)
    }

    @Test func `never gives away a group whose replicas are all dead, until they are forgotten`() {
        var cluster = Obedient(members: 6, replicas: 2)
        let dead = cluster.map!.replicas(of: 0)
        for origin in dead { cluster.planner.members[origin]?.state = .lost }
        cluster.planUntilStable()
        #expect(Set(cluster.map!.groups[0].roles.keys) == Set(dead))
        cluster.planner.members[dead[0]] = nil
        cluster.planUntilStable()
        #expect(cluster.map!.groupsLost(without: dead[1]).has(0))
        cluster.planner.members[dead[1]] = nil
        cluster.planUntilStable()
        #expect(cluster.isEven && cluster.map!.replicas(of: 0).count == 2)
    }

    @Test func `keeps a replica until its successor reports the group`() throws {
        var cluster = Obedient(members: 4, replicas: 3)
        cluster.add(5)
        let map = try #require(cluster.planner.nextMap(after: cluster.map))
        for origin in cluster.living {
            cluster.planner.members[origin]?.report?.number = map.number
        }
        #expect(map.moving > 0 && cluster.planner.nextMap(after: map) == nil)
    }

    @Test func `shares by weight, and empties a member of weight 0`() {
        var cluster = Obedient(members: 6, replicas: 2)
        cluster.planner.weights = [1: 0, 2: 200]
        cluster.planUntilStable()
        #expect(cluster.loads[0] == 0 && abs(cluster.loads[1] - 2 * cluster.loads[2]) <= 2)
    }

    @Test func `gives nothing to a full member`() {
        var cluster = Obedient(members: 4, replicas: 3)
        cluster.add(5)
        cluster.planner.members[5]?.report?.isFull = true
        #expect(cluster.planner.nextMap(after: cluster.map) == nil)
    }

    @Test func `puts the copies of a group into different zones`() {
        var cluster = Obedient(members: 6, replicas: 3, zones: 3)
        cluster.add(7, zone: "1")
        cluster.planUntilStable()
        #expect(cluster.map!.groups.allSatisfy { Set($0.roles.keys.map { $0 % 3 }).count == 3 })
        #expect(cluster.map!.groups(servedBy: 7).count >= 42)
    }

    @Test func `stops spreading a table only if it is empty and no member has an old record`() {
        var cluster = Obedient(members: 4, replicas: 2)
        let table = Array("jobs".utf8)
        cluster.planner.exceptions = [table]
        #expect(cluster.planner.nextMap(after: cluster.map) == nil)
        cluster.planner.emptyTables = cluster.planner.tablesToStopSpreading(cluster.map)
        cluster.planner.members[3]?.report?.isSwept = false
        #expect(cluster.planner.nextMap(after: cluster.map) == nil)
        cluster.planner.members[3]?.report?.isSwept = true
        #expect(cluster.planner.nextMap(after: cluster.map)?.exceptions == [table])
    }

    @Test func `a map arrives as it was sent, and one that was cut is none`() throws {
        var cluster = Obedient(members: 4, replicas: 2)
        cluster.planner.weights = [2: 50]
        cluster.planner.exceptions = [Array("default".utf8)]
        let map = try #require(cluster.planner.nextMap(after: cluster.map))
        let packed = map.packed
        #expect(Placement(packed: packed) == map)
        for count in stride(from: 0, to: packed.count, by: 97) {
            #expect(Placement(packed: Array(packed[..<count])) == nil)
        }
    }
}
