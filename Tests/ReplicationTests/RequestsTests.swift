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
        return waitsMs.map { ms in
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
