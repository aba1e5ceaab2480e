import Cluster
import Keyspace
import Testing

@testable import Replication

extension TestMember {
    /// The thread starts again. The other members live, so no call goes out to them.
    fileprivate func restart(fromCopy isCopy: Bool = false) {
        participation.endMembership()
        if isCopy { local.journal.recordLock("the lock of another directory") }
        hear(from: others)
        rollCalls.begin()
    }
}

@Suite("Taking part") struct ParticipationTests {
    @Test func `a restarted member takes part with a new epoch on its disk`() throws {
        let node = try TestMember()
        node.restart()
        #expect(node.participation.block == nil && node.engine.isStarted)
        #expect(node.shardMessages().contains("share"))
        #expect(try node.savedFile?.epoch == 2)
    }

    @Test func `a restarted member is not ready until it has caught up`() throws {
        let node = try TestMember()
        node.restart()
        #expect(node.catchUp.notReady.contains(1))
    }

    @Test func `a new member takes part at once, and its clients wait for the first copy`() throws {
        let node = try TestMember(as: 3, isNew: true)
        node.rollCalls.begin()
        var closed: [Bool] = []
        for case .share(3, _, let isNew) in node.runShards() { closed.append(isNew) }
        #expect(closed == [true] && node.streams.awaitsReplicas)
    }

    @Test func `a copied directory refuses writes and joins while nobody confirms it`() throws {
        let node = try TestMember()
        node.restart(fromCopy: true)
        #expect(node.participation.block == .unconfirmed && !node.engine.isStarted)
        #expect(try node.savedFile?.epoch == 1)
        #expect(try Applicant(node: node).join().isWait("waits for the other nodes"))
    }

    @Test func `a member that has started on a full disk waits for its journal`() throws {
        let node = try TestMember(hasJournal: false)
        node.restart()
        #expect(node.participation.block == .noJournal && !node.local.isMember)
    }

    @Test func `a forced removal starts the engine of a copy, which still refuses writes`() throws {
        let node = try TestMember()
        node.restart(fromCopy: true)
        #expect(node.participation.prepareForcedRemoval())
        #expect(node.engine.isStarted && node.participation.block == .unconfirmed)
    }

    @Test func `a single node has nobody to remove by force`() throws {
        let node = try TestMember(memberCount: 0)
        #expect(!node.participation.prepareForcedRemoval() && !node.engine.isStarted)
    }

    @Test func `a rebuilt cluster is saved, and no client waits for the old engine`() throws {
        let node = try TestMember()
        try node.connect()
        node.streams.didFinish(.provision(members: 3), failure: nil)
        var membership = node.local.membership
        membership.removeByForce([3], at: 0)
        node.participation.rebuild(
            as: membership, clusterID: "cluster_1_1", for: node.regrouping, monitor: node.monitor)
        let file = try #require(try node.savedFile)
        #expect(file.clusterID == "cluster_1_1" && file.membership.origins == [1, 2])
        #expect(file.isRegrouping && !node.streams.areProvisioned && node.engine.isStarted)
        var verdicts: [Bool] = []
        for case .verdict(let isCommitted) in node.runShards() { verdicts.append(isCommitted) }
        #expect(verdicts == [false] && node.engine.requests.isEmpty)
    }

    @Test func `a node that stops gives its last changes two seconds to reach the engine`() throws {
        let node = try TestMember()
        try node.connect()
        node.chain.append([record()])
        node.participation.beginStopping()
        node.wait(ms: 1999)
        #expect(!node.participation.hasEnded)
        node.wait(ms: 1)
        #expect(node.participation.hasEnded)
    }

    @Test(arguments: [false, true])
    func `a node stops at once if it has no changes, or no engine for them`(hasChanges: Bool) throws
    {
        let node = try TestMember()
        if hasChanges { node.chain.append([record()]) } else { try node.connect() }
        #expect(!node.participation.hasEnded)
        node.participation.beginStopping()
        #expect(node.participation.hasEnded)
    }
}

@Suite("Answering roll calls") struct RollCallsTests {
    private let node: TestMember

    /// This node follows the second epoch of member 2.
    init() throws {
        node = try TestMember()
        var cursor = Cursor()
        cursor.mark = Mark(2, 1)
        node.local.journal.persist(cursor, of: 2)
    }

    private func call(from host: String = "host2", epoch: UInt32 = 2, cluster: String = "cluster")
        -> RollCall
    {
        var sender = TestMember.member(2)
        sender.address = "\(host):1"
        return RollCall(
            clusterID: cluster, number: 0, sender: sender,
            progress: .init(epoch: epoch, claim: Stamp(rawValue: 0)), wallMs: node.wallMs)
    }

    /// What the caller makes of this node's reply.
    @discardableResult
    private func verdict(on call: RollCall) -> RollCall.Verdict? {
        node.rollCalls.makeReply(to: call, at: "host1", isExpected: true).map {
            call.verdict(forReply: $0, members: [1, 2, 3], plansRegrouping: false)
        }
    }

    @Test func `a member is confirmed, and an older backup of it learns that it is a copy`() {
        #expect(verdict(on: call()) == .confirmed)
        #expect(verdict(on: call(epoch: 1)) == .copy)
    }

    @Test func `a member that was removed while it was away learns of it`() {
        node.changeMembers { $0.remove(2, at: 0) }
        #expect(verdict(on: call()) == .removed)
    }

    @Test func `neither a copy nor another cluster's node takes over a member's address`() {
        verdict(on: call(from: "copy", epoch: 1))
        verdict(on: call(from: "stranger", cluster: "other"))
        #expect(node.local.address(of: 2) == "host2:1")
    }

    @Test func `a late call does not undo a move, but the member may move back`() {
        verdict(on: call(from: "new"))
        verdict(on: call(from: "host2"))
        #expect(node.local.address(of: 2) == "new:1")
        node.wait(ms: 2000)
        verdict(on: call(from: "host2"))
        #expect(node.local.address(of: 2) == "host2:1")
    }

    @Test func `a document from before a move does not bring the former address back`() {
        let before = node.local.membership
        verdict(on: call(from: "new"))
        node.changeMembers { $0 = before }
        #expect(node.local.address(of: 2) == "new:1")
    }

    @Test func `a single node is not ready while a cluster misses a member at its address`() throws
    {
        let single = try TestMember(memberCount: 0)
        #expect(single.rollCalls.makeReply(to: call(), at: "host1", isExpected: false) == nil)
        #expect(single.exchange.notReadyReason == nil)
        #expect(single.rollCalls.makeReply(to: call(), at: "host1", isExpected: true) == nil)
        #expect(single.exchange.notReadyReason == .wrongData)
        single.wait(ms: 6000)
        single.serving.updateReadiness()
        #expect(single.exchange.notReadyReason == nil)
    }
}
