import Cluster
import Keyspace
import Simulation
import Testing

@Suite("The leases of groups") struct GroupLeasesTests {
    private static let marks = Dictionary(
        uniqueKeysWithValues: (Origin(1)...5).map { ($0, Mark(1, 0)) })

    /// Nodes 1, 2 and 3 hold the only group.
    private static func map(_ number: UInt64) -> Placement {
        let group = Placement.Group(primary: 1, roles: [1: .serves, 2: .serves, 3: .serves])
        return Placement(number: number, replicas: 3, groups: [group])
    }

    /// Node 1, long after its start.
    private static func node() -> GroupLeases {
        var leases = GroupLeases(1, silenceMs: 1500, firstTicket: 0)
        leases.adoptMap(map(7), marks: [:], stamp: Stamp(rawValue: 0), at: -9000)
        return leases
    }

    private static func tick(
        _ leases: inout GroupLeases, at now: Int64, living: Set<Origin> = [2, 3, 4, 5],
        marks: [Origin: Mark] = marks
    ) -> GroupLeases.Outputs {
        var conditions = WriteLease.Conditions(living: living, marks: marks, isCaughtUp: true)
        conditions.needsMajority = true
        return leases.tick(at: now, cluster: conditions, horizon: Stamp(rawValue: 10)) { _ in marks
        }
    }

    private static func receive(
        _ note: PeerMessage, _ leases: inout GroupLeases, from origin: Origin, map: UInt64 = 7
    ) {
        _ = leases.receive([GroupMessage(0, note)], under: map, from: origin, at: 0) { _ in nil }
    }

    @Test
    func `one node writes at a time, and what most replicas confirmed survives any storm of maps`()
        throws
    {
        var counts = LeaseTrial.Counts()
        for seed in 0..<EventualTests.seeds / 20 {
            counts.add(try LeaseTrial.run(seed: seed, isSpread: true))
        }
        #expect(counts.confirmed > 250 && counts.maps > 20, "\(counts)")
    }

    @Test func `strong keys are linearizable while their groups move`() throws {
        var counts = StrongTrial.Counts()
        for seed in 0..<EventualTests.seeds {
            counts.add(try StrongTrial.run(seed: seed, isSpread: true))
        }
        #expect(counts.answered > 1000 && counts.gains > 10, "\(counts)")
    }

    @Test func `the first request under a map goes to all members, and later ones to the group's`()
    {
        var leases = Self.node()
        leases.requestLease(ofGroup: 0, anew: false, at: 0)
        #expect(Self.tick(&leases, at: 0).messages.keys.sorted() == [2, 3, 4, 5])
        for origin in Origin(2)...5 {
            Self.receive(.grant(LeaseGrant(ticket: 1, marks: [:])), &leases, from: origin)
        }
        #expect(Self.tick(&leases, at: 1).acquire == [0])
        #expect(leases.didAcquire([0]) == [0])
        leases.requestLease(ofGroup: 0, anew: true, at: 2)
        #expect(Self.tick(&leases, at: 2).release == [0])
        leases.didRelease([0])
        #expect(Self.tick(&leases, at: 3).messages.keys.sorted() == [2, 3])
    }

    @Test(arguments: [Set<Origin>([4, 5]), [2]])
    func `a write is refused without a majority of the group, or of the cluster`(
        _ living: Set<Origin>
    ) {
        var leases = Self.node()
        leases.requestLease(ofGroup: 0, anew: false, at: 0)
        _ = Self.tick(&leases, at: 0, living: living)
        #expect(leases.refused == [0])
        _ = Self.tick(&leases, at: 100)
        #expect(leases.refused.isEmpty)
    }

    @Test func `a dead member's changes of other groups do not hold up a lease`() {
        var (leases, marks) = (Self.node(), Self.marks)
        marks[3] = Mark(1, 9)
        leases.received.record(Mark(1, 4), of: 3, for: 0, stamp: Stamp(rawValue: 11))
        leases.received.record(Mark(1, 9), of: 3, for: 1, stamp: Stamp(rawValue: 12))
        Self.receive(.requestLease(LeaseRequest(ticket: 5)), &leases, from: 2)
        let grant = LeaseGrant(ticket: 5, marks: [1: Mark(1, 0), 3: Mark(1, 4)])
        #expect(
            Self.tick(&leases, at: 0, marks: marks).messages == [
                2: [GroupMessage(0, .grant(grant))]
            ])
    }

    @Test func `a member that lacks the others' map grants nothing, and says so after a second`() {
        var leases = Self.node()
        Self.receive(.requestLease(LeaseRequest(ticket: 5)), &leases, from: 2, map: 8)
        #expect(Self.tick(&leases, at: 0).messages.isEmpty)
        #expect(!leases.isGrantOverdue(at: 999) && leases.isGrantOverdue(at: 1000))
        leases.adoptMap(Self.map(8), marks: [:], stamp: Stamp(rawValue: 0), at: 1000)
        #expect(!leases.isGrantOverdue(at: 1000))
    }

    @Test func `a note about groups that is cut short or nested is no note`() {
        let note = PeerMessage.groups(
            map: 7,
            [
                GroupMessage(127, .check(Mark(2, 3))),
                GroupMessage(0, .requestLease(LeaseRequest(ticket: 1))),
            ])
        let bytes = note.packed(from: 9)
        #expect(PeerMessage.unpack(bytes)?.message == note)
        #expect(bytes.indices.allSatisfy { PeerMessage.unpack(Array(bytes[..<$0])) == nil })
        #expect(
            PeerMessage.unpack(PeerMessage.groups(map: 7, [GroupMessage(0, note)]).packed(from: 9))
                == nil)
    }
}
