import Cluster
import Keyspace
import Testing

@testable import Replication

@Suite("Leases") struct LeasesTests {
    @Test func `the shards learn of each new reason that blocks writes`() throws {
        let node = try TestMember()
        node.leases.advance(membershipBlock: .starting)
        #expect(!node.shardMessages().contains("block"))
        node.health.recordDisk(of: 0, isFull: true)
        node.leases.advance(membershipBlock: nil)
        node.leases.advance(membershipBlock: nil)
        #expect(node.shardMessages() == ["block"] && node.leases.block == .diskFull)
    }

    @Test func `a frozen thread doubts its leases, and after a long freeze also its records`()
        throws
    {
        let node = try TestMember()
        _ = node.leases.detectStall()
        node.wait(ms: 800)
        #expect(!node.leases.detectStall() && node.roster.living == [2, 3])
        node.wait(ms: 1001)
        #expect(node.leases.detectStall())
    }
}

@Suite("Waiting for receipts") struct ReceiptWaitsTests {
    private let node: TestMember
    private let waits: ReceiptWaits

    init() throws {
        node = try TestMember()
        node.hear(from: 2, 3)
        node.chain.append([record()])
        waits = ReceiptWaits(node.core, leases: node.leases)
        waits.begin(ReceiptWait(shard: 0, number: 1, count: 2, groups: [], timeoutMs: 1000))
        _ = node.runShards()
    }

    private func poll(hasUnchainedWrites: Bool = false) -> Int? {
        waits.poll(hasUnchainedWrites: hasUnchainedWrites)
        for case .receipts(_, let receipts) in node.runShards() { return receipts.count }
        return nil
    }

    @Test func `a client waits until enough members have the end of the chain`() {
        waits.record(node.local.ownReplica.end, of: 2)
        #expect(poll() == nil)
        waits.record(node.local.ownReplica.end, of: 3)
        #expect(poll() == 2)
    }

    @Test func `after the timeout it learns how many have it`() {
        waits.record(node.local.ownReplica.end, of: 2)
        node.wait(ms: 1000)
        #expect(poll() == 1)
    }

    @Test func `no receipt counts while the chain may lack the client's write`() {
        for origin: Origin in [2, 3] { waits.record(node.local.ownReplica.end, of: origin) }
        #expect(poll(hasUnchainedWrites: true) == nil)
        #expect(poll() == 2)
    }
}

@Suite("Queries to other members") struct PeerQueriesTests {
    private func results(of subject: PeerQuery.Subject, after waitsMs: Int64...) throws -> [[Int?]]
    {
        let node = try TestMember()
        node.hear(from: 2)
        let queries = PeerQueries(node.core, leases: node.leases, catchUp: node.catchUp)
        queries.begin(PeerQuery(subject: subject, shard: 0, number: 1))
        return waitsMs.map { (ms: Int64) in
            node.wait(ms: ms)
            queries.poll()
            var results: [Int?] = []
            for case .queryEnded(_, let result) in node.runShards() { results.append(result) }
            return results
        }
    }

    @Test func `a wait for a silent member's writes fails after five seconds`() throws {
        let stamp = Stamp(milliseconds: 1, counter: 0, origin: 2)
        #expect(try results(of: .writes(upTo: stamp), after: 4999, 1, 1) == [[], [nil], []])
    }

    @Test func `a count of subscribers does not wait for a member that has died`() throws {
        #expect(try results(of: .subscribers(table: [1], key: [1]), after: 0, 1501) == [[], [0]])
    }

    @Test func `versions are not confirmed if a replica is dead`() throws {
        #expect(try results(of: .versions([record()]), after: 0) == [[nil]])
    }
}

@Suite("Queries and their replies") struct PeerRepliesTests {
    private let node: TestMember
    private let queries: PeerQueries

    init() throws {
        node = try TestMember()
        try node.connect()
        node.hear(from: 2, 3)
        queries = PeerQueries(node.core, leases: node.leases, catchUp: node.catchUp)
    }

    /// Returns the id of the request that member 2 gets.
    private func ask(_ subject: PeerQuery.Subject) throws -> UInt64 {
        queries.begin(PeerQuery(subject: subject, shard: 0, number: 1))
        queries.poll()
        switch try node.takeSent()[2]?.first {
        case .requestEnd(let id, _), .requestSubscribers(let id, _, _), .requestProblems(let id),
            .requestVersions(let id, _, _):
            return id
        default:
            Issue.record("the member is not asked")
            return 0
        }
    }

    private func poll() -> [Int?] {
        queries.poll()
        var results: [Int?] = []
        for case .queryEnded(_, let result) in node.runShards() { results.append(result) }
        return results
    }

    @Test func `subscribers are added up, and a repeated reply counts once`() throws {
        let id = try ask(.subscribers(table: [1], key: [1]))
        for _ in 0..<2 { queries.receive(reply: .subscribers(id: id, 5), from: 2) }
        queries.receive(reply: .subscribers(id: id &+ 1, 100), from: 3)
        #expect(poll() == [])
        queries.receive(reply: .subscribers(id: id, 7), from: 3)
        #expect(poll() == [12])
    }

    @Test func `a request is repeated only for the member that has not replied`() throws {
        let id = try ask(.allWrites)
        queries.receive(reply: .end(id: id, Mark(0, 0)), from: 2)
        node.wait(ms: 199)
        queries.poll()
        #expect(try node.takeSent().isEmpty)
        node.wait(ms: 1)
        queries.poll()
        #expect(try node.takeSent() == [3: [.requestEnd(id: id)]])
    }

    @Test(arguments: [(Mark(0, 0), 0, true), (Mark(1, 5), 0, false), (Mark(0, 0), 9, false)])
    func `a wait for all writes ends only if this node is as far as each member`(
        end: Mark, sequence: UInt64, hasEnded: Bool
    ) throws {
        let id = try ask(.allWrites)
        queries.receive(reply: .end(id: id, Mark(0, 0)), from: 2)
        queries.receive(reply: .applied(id: id, sequence: sequence), from: 3)
        queries.receive(reply: .end(id: id, end), from: 3)
        #expect(poll() == (hasEnded ? [0] : []))
    }

    @Test func `versions are confirmed once every replica has them`() throws {
        let id = try ask(.versions([record()]))
        queries.receive(reply: .hasVersions(id: id), from: 2)
        #expect(poll() == [])
        queries.receive(reply: .hasVersions(id: id), from: 3)
        #expect(poll() == [0])
    }

    @Test func `a list has the first reply of each member that answers within two seconds`() throws
    {
        let id = try ask(.problems)
        for count in [1, 0] {
            queries.receive(reply: .connections(id: id, ConnectionRows(count: count)), from: 2)
        }
        var lists: [[Origin: ConnectionRows]] = []
        for isLate in [false, true] {
            node.wait(ms: 1000)
            node.hear(from: 2, 3)
            queries.poll()
            for case .connectionsListed(_, let rows) in node.runShards() { lists.append(rows) }
            #expect(lists == (isLate ? [[2: ConnectionRows(count: 1)]] : []))
        }
    }

    @Test func `a node confirms versions only from its disk, and under the caller's map`() throws {
        queries.confirm([record()], underMap: 0, id: 1, to: 2)
        queries.confirm([record()], underMap: 4, id: 2, to: 2)
        #expect(try node.takeSent().isEmpty)
        _ = node.runShards()
        #expect(try node.takeSent() == [2: [.hasVersions(id: 1)]])
    }

    @Test func `a node names the end of its chain only after the shards have sent their writes`()
        throws
    {
        queries.sendChainEndAfterBarrier(id: 1, to: 2)
        node.chain.append([record()])
        _ = node.runShards()
        #expect(try node.takeSent()[2]?.last == .end(id: 1, node.local.ownReplica.end))
    }

    @Test func `a chain that lacks acknowledged writes is withheld, but not for ever`() throws {
        let answered = try [0, 9999, 1].map { (ms: Int64) in
            node.wait(ms: ms)
            node.hear(from: 2, 3)
            queries.sendChainEndPromptly(id: 1, to: 2, hasUnchainedWrites: true)
            return try node.takeSent()[2] != nil
        }
        #expect(answered == [false, false, true])
    }
}

@Suite("Regrouping") struct RegroupingTests {
    @Test func `the survivors rebuild their cluster once all had the time to learn of it`() throws {
        let node = try TestMember(memberCount: 4)
        node.regrouping.planRemoval(of: [3, 4])
        #expect(node.regrouping.advance() == nil && node.regrouping.needsAllMembers)
        node.wait(ms: 4000)
        guard case .rebuild(let membership, let id) = node.regrouping.advance() else {
            Issue.record("the cluster is not rebuilt")
            return
        }
        #expect(membership.origins == [1, 2] && id != node.local.file.clusterID)
    }

    @Test func `a second removal adds to the first, and may leave the node alone`() throws {
        let node = try TestMember()
        node.regrouping.planRemoval(of: [2])
        node.regrouping.planRemoval(of: [3])
        node.wait(ms: 4000)
        #expect(node.regrouping.advance() == .continueAlone)
    }

    @Test func `a plan without this node is not followed`() throws {
        let node = try TestMember()
        var membership = node.local.membership
        membership.removeByForce([1], at: 0)
        node.regrouping.follow(membership, clusterID: "other")
        #expect(!node.regrouping.isPlanned)
    }
}
