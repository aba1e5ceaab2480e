import Cluster
import Keyspace
import Options
import Testing

@testable import Replication

@Suite("Planning maps") struct MovesTests {
    private let node: TestMember

    init() throws {
        node = try TestMember(memberCount: 4)
        node.hear(from: 2, 3, 4)
        node.catchUp.endStartIfComplete()
    }

    /// These members are alive, have this node's map, and vote. Without an engine the node sends no
    /// report, so its own is recorded like theirs.
    private func hear(from origins: Origin..., voting choice: Origin = 1) {
        node.hear(from: origins)
        let ballot = Ballot(isReady: true, choice: choice, reachableCount: UInt8(origins.count))
        for origin in origins { node.catchUp.record(.well, ballot, of: origin) }
        let map = node.local.map
        for origin in [1] + origins {
            let report = Report(
                number: map?.number ?? 0, whole: map?.groups(keptBy: origin) ?? .all)
            node.moves.recordStatus(of: origin, zone: "", report: report)
        }
    }

    private func proposal() -> Placement? {
        node.wait(ms: 100)
        node.moves.advance()
        return node.moves.mapToPropose()
    }

    private func adoptEvenMap() {
        node.adoptMap { group in (0..<3).map { Origin((group + $0) % 4 + 1) } }
    }

    private func killFourthMember() {
        adoptEvenMap()
        hear(from: 2, 3, 4)
        node.wait(ms: 1501)
        hear(from: 2, 3)
    }

    private func wantedGroups(of origin: Origin) throws -> Int {
        try #require(proposal()).groups.count { $0.wanted.contains(origin) }
    }

    @Test func `four members get a map with three copies of each group`() throws {
        hear(from: 2, 3, 4)
        let map = try #require(proposal())
        #expect(map.number == 1 && map.groups.allSatisfy { $0.wanted.count == 3 })
    }

    @Test func `three members keep everything, and need no map`() {
        node.changeMembers { $0.remove(4, at: 0) }
        hear(from: 2, 3)
        #expect(proposal() == nil)
    }

    @Test func `the first map waits for a member that has not announced itself lately`() {
        hear(from: 2, 3, 4)
        node.wait(ms: 5000)
        hear(from: 2, 3)
        #expect(proposal() == nil)
        hear(from: 2, 3, 4)
        #expect(proposal() != nil)
    }

    @Test func `only the member that a majority has elected plans`() {
        hear(from: 2, 3, 4, voting: 2)
        #expect(proposal() == nil)
    }

    @Test func `a node does not plan while another one has a newer map`() {
        killFourthMember()
        #expect(proposal() != nil)
        node.moves.recordStatus(of: 2, zone: "", report: Report(number: 2, whole: .all))
        #expect(proposal() == nil)
    }

    @Test func `a dead member loses its primaries at once, and its groups after heal-after`() throws
    {
        killFourthMember()
        #expect(try #require(proposal()).groups.allSatisfy { $0.primary != 4 })
        node.wait(ms: Int64(node.settings.options().healAfterMs) - 200)
        hear(from: 2, 3)
        #expect(try wantedGroups(of: 4) == 96)
        #expect(try wantedGroups(of: 4) == 0)
    }

    @Test func `CLUSTER RESHARD gives a dead member up at once, but only for this death`() throws {
        killFourthMember()
        node.moves.requestReshard(weights: [:])
        #expect(try wantedGroups(of: 4) == 0)
        hear(from: 2, 3, 4)
        _ = proposal()
        node.wait(ms: 1501)
        hear(from: 2, 3)
        #expect(try wantedGroups(of: 4) == 96)
    }

    @Test func `any member proposes new weights, and leaves the moves to the planner`() throws {
        adoptEvenMap()
        hear(from: 2, 3, 4, voting: 2)
        node.moves.requestReshard(weights: [3: 0])
        let map = try #require(proposal())
        #expect(map.weights == [3: 0] && map.groups == node.local.map?.groups)
    }

    @Test func `the shards get a new map once, and again when a member dies`() {
        func published() -> [Set<Origin>?] {
            node.moves.publishMapView()
            var living: [Set<Origin>?] = []
            for case .placement(let view) in node.runShards() {
                living.append(view?.living.subtracting([1]))
            }
            return living
        }
        adoptEvenMap()
        #expect(published() == [[2, 3, 4]])
        #expect(published() == [])
        node.wait(ms: 1501)
        hear(from: 2, 3)
        #expect(published() == [[2, 3]])
    }
}
