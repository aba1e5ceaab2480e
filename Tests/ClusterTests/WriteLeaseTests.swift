import Cluster
import Simulation
import Testing

@Suite("The lease") struct WriteLeaseTests {
    private static let start: [Origin: Mark] = [1: Mark(1, 0), 2: Mark(1, 0), 3: Mark(1, 0)]

    private static func conditions(_ living: Set<Origin>, _ marks: [Origin: Mark] = start)
        -> WriteLease.Conditions
    {
        WriteLease.Conditions(living: living, marks: marks, isCaughtUp: true)
    }

    private static func majority(_ living: Set<Origin>) -> WriteLease.Conditions {
        var conditions = conditions(living)
        conditions.needsMajority = true
        return conditions
    }

    /// Node 1, long after its start.
    private static var idle: WriteLease {
        WriteLease(1, silenceMs: 1500, firstTicket: 0, at: -9000)
    }

    /// Node 1, after it has asked at time 0 with ticket 1.
    private static func requesting(_ living: Set<Origin>) -> WriteLease {
        var lease = idle
        lease.request(anew: true, at: 0)
        let requests = living.sorted().map {
            WriteLease.Output.send(.requestLease(request(1)), to: $0)
        }
        #expect(lease.tick(at: 0, conditions: conditions(living)) == requests)
        return lease
    }

    private static func request(_ ticket: UInt64, without: [Origin] = [], stampMs: Int64 = 0)
        -> LeaseRequest
    {
        var request = LeaseRequest(ticket: ticket, without: without)
        (request.leaseMs, request.stampMs) = (1125, stampMs)
        return request
    }

    @Test func `one node writes at a time, and what a majority confirmed survives any storm`()
        throws
    {
        var counts = LeaseTrial.Counts()
        for seed in 0..<EventualTests.seeds / 10 { counts.add(try LeaseTrial.run(seed: seed)) }
        #expect(counts.confirmed > 500 && counts.faults > 40, "\(counts)")
    }

    @Test func `a node that is cut off goes on without a majority, until a member returns`() {
        var lease = Self.requesting([2, 3])
        #expect(
            lease.tick(at: 1, conditions: Self.conditions([])) == [
                .acquire(hasMajority: false, afterMs: 0)
            ])
        #expect(lease.didAcquire() == true)
        #expect(lease.tick(at: 2, conditions: Self.conditions([])) == [])
        #expect(lease.tick(at: 3, conditions: Self.conditions([2])) == [.release])
    }

    @Test func `a node has no majority while it lacks the writes of a dead member`() {
        var lease = Self.requesting([2])
        _ = lease.receive(.grant(LeaseGrant(ticket: 1, marks: [3: Mark(1, 7)])), from: 2, at: 1)
        #expect(lease.tick(at: 1, conditions: Self.conditions([2])) == [])
        #expect(
            lease.tick(at: 5000, conditions: Self.conditions([2])).last
                == .acquire(hasMajority: false, afterMs: 0))
    }

    @Test func `a member that never grants does not stop the others for ever`() {
        var lease = Self.requesting([2])
        let outputs = lease.tick(at: WriteLease.timeoutMs, conditions: Self.conditions([2]))
        #expect(outputs.last == .skipped(2))
        let next = lease.tick(at: WriteLease.timeoutMs + 1, conditions: Self.conditions([2]))
        #expect(next.last == .acquire(hasMajority: false, afterMs: 0))
    }

    @Test func `writes are refused while the node's own shards hold the lease up for too long`() {
        var lease = Self.requesting([2])
        _ = lease.receive(.grant(LeaseGrant(ticket: 1, marks: [:])), from: 2, at: 1)
        _ = lease.tick(at: 1, conditions: Self.conditions([2]))
        _ = lease.tick(at: WriteLease.refusalMs - 1, conditions: Self.conditions([2]))
        #expect(lease.block == .slow)
        _ = lease.tick(at: WriteLease.refusalMs, conditions: Self.conditions([2]))
        #expect(lease.block == .noMajority)
        #expect(lease.didAcquire() == true)
        #expect(lease.block == nil)
    }

    @Test func `a write that comes during an arrival in doubt is not forgotten`() {
        var lease = Self.requesting([2])
        _ = lease.tick(at: 1, conditions: Self.conditions([]))
        var unhealthy = Self.conditions([])
        unhealthy.isUnhealthy = true
        _ = lease.tick(at: 2, conditions: unhealthy)
        lease.request(anew: false, at: 3)
        #expect(lease.didAcquire() == false)
        #expect(
            lease.tick(at: 4, conditions: Self.conditions([])) == [
                .acquire(hasMajority: false, afterMs: 0)
            ])
    }

    @Test func `doubt restarts the timeout and lets others go first`() {
        var lease = Self.requesting([2])
        lease.markInDoubt(at: 5000)
        _ = lease.receive(.requestLease(LeaseRequest(ticket: 9)), from: 2, at: 5000)
        var behind = Self.conditions([2])
        behind.isCaughtUp = false
        let granted = lease.tick(at: 5000, conditions: behind)
        #expect(granted == [.send(.grant(LeaseGrant(ticket: 9, marks: Self.start)), to: 2)])
        let early = lease.tick(at: WriteLease.timeoutMs, conditions: behind)
        #expect(!early.contains(.skipped(2)))
        let late = lease.tick(at: 5000 + WriteLease.timeoutMs, conditions: behind)
        #expect(late.contains(.skipped(2)))
    }

    @Test func `a member grants only once its chain has all its writes`() {
        var lease = Self.idle
        _ = lease.receive(.requestLease(LeaseRequest(ticket: 9)), from: 2, at: 0)
        var conditions = Self.conditions([2])
        conditions.hasUnchainedWrites = true
        let early = lease.tick(at: 0, conditions: conditions)
        #expect(early.isEmpty)
        let late = lease.tick(at: 1, conditions: Self.conditions([2]))
        #expect(late == [.send(.grant(LeaseGrant(ticket: 9, marks: Self.start)), to: 2)])
    }

    @Test func `a member that cannot grant is overdue and refuses writes, until it can`() {
        var (lease, stuck) = (Self.idle, Self.majority([2, 3]))
        stuck.hasUnchainedWrites = true
        _ = lease.receive(.requestLease(Self.request(9)), from: 2, at: 0)
        _ = lease.tick(at: 13_999, conditions: stuck)
        #expect(!lease.isGrantOverdue(at: 13_999) && lease.block == nil)
        _ = lease.tick(at: 14_000, conditions: stuck)
        #expect(lease.isGrantOverdue(at: 14_000) && lease.block == .noMajority)
        _ = lease.tick(at: 20_000, conditions: Self.majority([2, 3]))
        #expect(!lease.isGrantOverdue(at: 20_000))
    }

    @Test func `a member that waits for a third one is not overdue`() {
        var lease = Self.requesting([2, 3])
        for now in stride(from: Int64(0), through: 14_500, by: 100) {
            _ = lease.receive(.requestLease(Self.request(9)), from: 2, at: now)
            #expect(!lease.isGrantOverdue(at: now))
            _ = lease.tick(at: now, conditions: Self.majority([2, 3]))
        }
    }

    @Test func `a node that was skipped lets that member go first`() {
        var lease = Self.requesting([2, 3])
        _ = lease.receive(.requestLease(Self.request(9, without: [1])), from: 2, at: 1)
        let outputs = lease.tick(at: 1, conditions: Self.majority([2, 3]))
        #expect(outputs.first == .send(.grant(LeaseGrant(ticket: 9, marks: Self.start)), to: 2))
    }

    @Test func `a member is not skipped just after the request has changed`() {
        var lease = Self.requesting([2, 3])
        _ = lease.tick(at: 14_000, conditions: Self.conditions([2]))
        #expect(!lease.tick(at: 15_000, conditions: Self.conditions([2])).contains(.skipped(2)))
        #expect(lease.tick(at: 19_000, conditions: Self.conditions([2])).contains(.skipped(2)))
    }

    @Test func `a request that its sender has given up holds up nobody`() {
        var lease = Self.idle
        _ = lease.receive(.requestLease(Self.request(1)), from: 2, at: 0)
        _ = lease.tick(at: 0, conditions: Self.majority([2, 3]))
        _ = lease.receive(.requestLease(Self.request(2, without: [2])), from: 3, at: 0)
        _ = lease.receive(.requestLease(Self.request(3)), from: 2, at: 1200)
        let outputs = lease.tick(at: 1200, conditions: Self.majority([2]))
        #expect(outputs == [.send(.grant(LeaseGrant(ticket: 3, marks: Self.start)), to: 2)])
    }

    @Test func `the next write leader writes after the former one, although a request came late`() {
        var lease = Self.idle
        for note in [
            PeerMessage.requestLease(Self.request(1)), .renew(Self.request(1, stampMs: 700)),
            .requestLease(Self.request(1)),
        ] {
            _ = lease.receive(note, from: 2, at: 0)
            _ = lease.tick(at: 0, conditions: Self.majority([2, 3]))
        }
        _ = lease.receive(.requestLease(Self.request(2, without: [2])), from: 3, at: 2000)
        let grant = LeaseGrant(ticket: 2, marks: Self.start, afterMs: 700 + 1125)
        #expect(
            lease.tick(at: 2000, conditions: Self.majority([3])) == [.send(.grant(grant), to: 3)])
    }

    @Test func `the write leader asks again when a faster clock moves its stamps`() {
        var (lease, conditions) = (Self.requesting([2]), Self.majority([2]))
        _ = lease.receive(.grant(LeaseGrant(ticket: 1, marks: Self.start)), from: 2, at: 1)
        #expect(
            lease.tick(at: 1, conditions: conditions) == [.acquire(hasMajority: true, afterMs: 0)])
        #expect(lease.didAcquire() == true)
        conditions.stampMs = 1000
        #expect(lease.tick(at: 2, conditions: conditions) == [])
        conditions.stampMs = 3000
        #expect(lease.tick(at: 3, conditions: conditions) == [.release])
    }

    @Test func `a note that is cut short is no note`() {
        let mark = Mark(2, 3)
        let notes: [PeerMessage] = [
            .requestLease(Self.request(1, without: [3], stampMs: 5)), .receipt(mark, bypass: 4),
            .grant(LeaseGrant(ticket: 1, marks: Self.start, requestedMs: 2, afterMs: 3, bypass: 4)),
            .check(mark), .renewed(ticket: 1, requestedMs: 2),
            .health(.overdue, .init(systemMs: 1, usedMs: 2, stampMs: 3), Ballot(isReady: true)),
            .farewell, .resend(after: mark), .requestEnd(id: 4), .end(id: 4, mark),
            .requestSubscribers(id: 4, table: [1], key: [2]), .subscribers(id: 4, 5),
            .requestProblems(id: 4),
            .requestClients(id: 4, .connections(ClientSearch())),
            .requestClients(id: 4, .close("[::1]:5")),
            .requestClients(id: 4, .connections(ClientSearch(topic: "t/*"))),
            .requestClients(id: 4, .activity(ClientSearch(names: ["a", "app:a"]), limit: 7)),
            .connections(id: 4, ConnectionRows(count: 2, text: [1, 2])),
        ]
        for note in notes {
            let bytes = note.packed(from: 9)
            #expect(PeerMessage.unpack(bytes)?.message == note)
            #expect(bytes.indices.allSatisfy { PeerMessage.unpack(Array(bytes[..<$0])) == nil })
        }
    }
}
