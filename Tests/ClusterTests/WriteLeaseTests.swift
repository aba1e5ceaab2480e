import Cluster
import Simulation
import Testing

@Suite("The lease") struct WriteLeaseTests {
    private static let start: [Origin: Mark] = [1: Mark(1, 0), 2: Mark(1, 0), 3: Mark(1, 0)]

    private static func outlook(_ living: Set<Origin>, _ marks: [Origin: Mark] = start)
        -> WriteLease.Outlook
    {
        WriteLease.Outlook(living: living, marks: marks, isCaughtUp: true)
    }

    private static func majority(_ living: Set<Origin>) -> WriteLease.Outlook {
        var outlook = outlook(living)
        outlook.needsMajority = true
        return outlook
    }

    /// Node 1, long after its start.
    private static var idle: WriteLease {
        WriteLease(1, silenceMs: 1500, firstTicket: 0, at: -9000)
    }

    /// Node 1, after it has asked at time 0 with ticket 1.
    private static func asking(_ living: Set<Origin>) -> WriteLease {
        var lease = idle
        lease.want(anew: true, at: 0)
        let asks = living.sorted().map { WriteLease.Output.send(.ask(ask(1)), to: $0) }
        #expect(lease.tick(at: 0, outlook(living)) == asks)
        return lease
    }

    private static func ask(_ ticket: UInt64, without: [Origin] = [], stampMs: Int64 = 0) -> Ask {
        var ask = Ask(ticket: ticket, without: without)
        (ask.leaseMs, ask.stampMs) = (1125, stampMs)
        return ask
    }

    @Test func `one node writes at a time, and what a majority confirmed survives any storm`()
        throws
    {
        var counts = LeaseTrial.Counts()
        for seed in 0..<EventualTests.seeds / 10 { counts.add(try LeaseTrial.run(seed: seed)) }
        #expect(counts.confirmed > 500 && counts.faults > 40, "\(counts)")
    }

    @Test func `a node that is cut off goes on without a majority, until a member returns`() {
        var lease = Self.asking([2, 3])
        #expect(lease.tick(at: 1, Self.outlook([])) == [.arrive(hasMajority: false, afterMs: 0)])
        #expect(lease.arrived() == true)
        #expect(lease.tick(at: 2, Self.outlook([])) == [])
        #expect(lease.tick(at: 3, Self.outlook([2])) == [.leave])
    }

    @Test func `a node has no majority while it lacks the writes of a dead member`() {
        var lease = Self.asking([2])
        _ = lease.receive(.grant(Grant(ticket: 1, marks: [3: Mark(1, 7)])), from: 2, at: 1)
        #expect(lease.tick(at: 1, Self.outlook([2])) == [])
        #expect(
            lease.tick(at: 5000, Self.outlook([2])).last == .arrive(hasMajority: false, afterMs: 0))
    }

    @Test func `a member that never grants does not stop the others for ever`() {
        var lease = Self.asking([2])
        let outputs = lease.tick(at: WriteLease.patienceMs, Self.outlook([2]))
        #expect(outputs.last == .passedOver(2))
        let next = lease.tick(at: WriteLease.patienceMs + 1, Self.outlook([2]))
        #expect(next.last == .arrive(hasMajority: false, afterMs: 0))
    }

    @Test func `a write that comes during an arrival in doubt is not forgotten`() {
        var lease = Self.asking([2])
        _ = lease.tick(at: 1, Self.outlook([]))
        var sick = Self.outlook([])
        sick.isSick = true
        _ = lease.tick(at: 2, sick)
        lease.want(anew: false, at: 3)
        #expect(lease.arrived() == false)
        #expect(lease.tick(at: 4, Self.outlook([])) == [.arrive(hasMajority: false, afterMs: 0)])
    }

    @Test func `doubt restarts the timeout and lets others go first`() {
        var lease = Self.asking([2])
        lease.doubt(at: 5000)
        _ = lease.receive(.ask(Ask(ticket: 9)), from: 2, at: 5000)
        var behind = Self.outlook([2])
        behind.isCaughtUp = false
        let granted = lease.tick(at: 5000, behind)
        #expect(granted == [.send(.grant(Grant(ticket: 9, marks: Self.start)), to: 2)])
        let early = lease.tick(at: WriteLease.patienceMs, behind)
        #expect(!early.contains(.passedOver(2)))
        let late = lease.tick(at: 5000 + WriteLease.patienceMs, behind)
        #expect(late.contains(.passedOver(2)))
    }

    @Test func `a member grants only once its chain has all its writes`() {
        var lease = Self.idle
        _ = lease.receive(.ask(Ask(ticket: 9)), from: 2, at: 0)
        var outlook = Self.outlook([2])
        outlook.hasUnchainedWrites = true
        let early = lease.tick(at: 0, outlook)
        #expect(early.isEmpty)
        let late = lease.tick(at: 1, Self.outlook([2]))
        #expect(late == [.send(.grant(Grant(ticket: 9, marks: Self.start)), to: 2)])
    }

    @Test func `a member that cannot grant is overdue and refuses writes, until it can`() {
        var (lease, stuck) = (Self.idle, Self.majority([2, 3]))
        stuck.hasUnchainedWrites = true
        _ = lease.receive(.ask(Self.ask(9)), from: 2, at: 0)
        _ = lease.tick(at: 13_999, stuck)
        #expect(!lease.isOverdue(at: 13_999) && lease.block == nil)
        _ = lease.tick(at: 14_000, stuck)
        #expect(lease.isOverdue(at: 14_000) && lease.block == .noMajority)
        _ = lease.tick(at: 20_000, Self.majority([2, 3]))
        #expect(!lease.isOverdue(at: 20_000))
    }

    @Test func `a member that waits for a third one is not overdue`() {
        var lease = Self.asking([2, 3])
        for now in stride(from: Int64(0), through: 14_500, by: 100) {
            _ = lease.receive(.ask(Self.ask(9)), from: 2, at: now)
            #expect(!lease.isOverdue(at: now))
            _ = lease.tick(at: now, Self.majority([2, 3]))
        }
    }

    @Test func `a node that was passed over lets that member go first`() {
        var lease = Self.asking([2, 3])
        _ = lease.receive(.ask(Self.ask(9, without: [1])), from: 2, at: 1)
        let outputs = lease.tick(at: 1, Self.majority([2, 3]))
        #expect(outputs.first == .send(.grant(Grant(ticket: 9, marks: Self.start)), to: 2))
    }

    @Test func `a member is not passed over just after the request has changed`() {
        var lease = Self.asking([2, 3])
        _ = lease.tick(at: 14_000, Self.outlook([2]))
        #expect(!lease.tick(at: 15_000, Self.outlook([2])).contains(.passedOver(2)))
        #expect(lease.tick(at: 19_000, Self.outlook([2])).contains(.passedOver(2)))
    }

    @Test func `a request that its sender has given up holds up nobody`() {
        var lease = Self.idle
        _ = lease.receive(.ask(Self.ask(1)), from: 2, at: 0)
        _ = lease.tick(at: 0, Self.majority([2, 3]))
        _ = lease.receive(.ask(Self.ask(2, without: [2])), from: 3, at: 0)
        _ = lease.receive(.ask(Self.ask(3)), from: 2, at: 1200)
        let outputs = lease.tick(at: 1200, Self.majority([2]))
        #expect(outputs == [.send(.grant(Grant(ticket: 3, marks: Self.start)), to: 2)])
    }

    @Test func `the next write leader writes after the former one, although a request came late`() {
        var lease = Self.idle
        for note in [
            PeerMessage.ask(Self.ask(1)), .renew(Self.ask(1, stampMs: 700)), .ask(Self.ask(1)),
        ] {
            _ = lease.receive(note, from: 2, at: 0)
            _ = lease.tick(at: 0, Self.majority([2, 3]))
        }
        _ = lease.receive(.ask(Self.ask(2, without: [2])), from: 3, at: 2000)
        let grant = Grant(ticket: 2, marks: Self.start, afterMs: 700 + 1125)
        #expect(lease.tick(at: 2000, Self.majority([3])) == [.send(.grant(grant), to: 3)])
    }

    @Test func `the write leader asks again when a faster clock moves its stamps`() {
        var (lease, outlook) = (Self.asking([2]), Self.majority([2]))
        _ = lease.receive(.grant(Grant(ticket: 1, marks: Self.start)), from: 2, at: 1)
        #expect(lease.tick(at: 1, outlook) == [.arrive(hasMajority: true, afterMs: 0)])
        #expect(lease.arrived() == true)
        outlook.stampMs = 1000
        #expect(lease.tick(at: 2, outlook) == [])
        outlook.stampMs = 3000
        #expect(lease.tick(at: 3, outlook) == [.leave])
    }

    @Test func `a note that is cut short is no note`() {
        let mark = Mark(2, 3)
        let notes: [PeerMessage] = [
            .ask(Self.ask(1, without: [3], stampMs: 5)), .receipt(mark, bypass: 4),
            .grant(Grant(ticket: 1, marks: Self.start, askedMs: 2, afterMs: 3, bypass: 4)),
            .check(mark), .renewed(ticket: 1, askedMs: 2),
            .health(.overdue, .init(systemMs: 1, usedMs: 2, stampMs: 3), Ballot(isFit: true)),
            .farewell, .resend(after: mark), .askEnd(id: 4), .end(id: 4, mark),
            .askSubscribers(id: 4, table: [1], key: [2]), .subscribers(id: 4, 5),
            .askProblems(id: 4),
            .askAboutClients(id: 4, .connections(ClientSearch())),
            .askAboutClients(id: 4, .close("[::1]:5")),
            .askAboutClients(id: 4, .connections(ClientSearch(topic: "t/*"))),
            .askAboutClients(id: 4, .activity(ClientSearch(names: ["a", "app:a"]), limit: 7)),
            .connections(id: 4, ConnectionRows(count: 2, text: [1, 2])),
        ]
        for note in notes {
            let bytes = note.packed(from: 9)
            #expect(PeerMessage.unpack(bytes)?.note == note)
            #expect(bytes.indices.allSatisfy { PeerMessage.unpack(Array(bytes[..<$0])) == nil })
        }
    }
}
