import Cluster
import Keyspace
import Testing

@testable import Replication

@Suite("Who is alive") struct RosterTests {
    @Test func `a member lives until it has been silent for too long`() throws {
        let node = try TestMember()
        #expect(node.roster.recordMessage(from: 2).hasReturned)
        node.roster.updateAlive()
        #expect(node.shardMessages() == ["returned"] && node.roster.hasMajority)
        #expect(!node.roster.recordMessage(from: 2).hasReturned)
        node.wait(ms: 1501)
        node.roster.updateAlive()
        #expect(node.shardMessages() == ["silent"] && !node.roster.hasMajority)
    }

    @Test
    func `a node that could not receive declares nobody dead, but soon refuses strong writes`()
        throws
    {
        let node = try TestMember()
        node.roster.beginDoubt()
        #expect(node.roster.living == [2, 3] && !node.roster.isCutOffFromMajority)
        node.wait(ms: 1500)
        #expect(node.roster.hasMajority && node.roster.isCutOffFromMajority)
        node.wait(ms: 8500)
        #expect(node.roster.living.isEmpty && node.roster.hasSeenAll)
    }

    @Test func `the first message shortens the doubt`() throws {
        let node = try TestMember()
        node.roster.beginDoubt()
        #expect(node.roster.recordMessage(from: 2).isFirst)
        node.wait(ms: 3000)
        #expect(!node.roster.recordMessage(from: 2).isFirst)
        #expect(node.roster.living == [2])
    }

    @Test func `a new member counts for the majority until its first message is overdue`() throws {
        let node = try TestMember(memberCount: 2)
        node.roster.awaitFirstMessage(of: 2)
        #expect(!node.roster.isCutOffFromMajority && node.roster.takeSettledJoin() == nil)
        node.wait(ms: 30_000)
        #expect(node.roster.takeSettledJoin() == .overdue(TestMember.member(2)))
        #expect(node.roster.isCutOffFromMajority && node.roster.takeSettledJoin() == nil)
    }
}

@Suite("A node's own health") struct OwnHealthTests {
    private let health = OwnHealth()

    private func state(isBehind: Bool = false, isClockFar: Bool = false, at ms: Int64 = 0) -> Health
    {
        _ = health.update(isBehind: isBehind, isClockFar: isClockFar, isGrantOverdue: false, at: ms)
        return health.reported
    }

    @Test func `a node is behind only after five seconds without a break`() {
        #expect(state(isBehind: true, at: 0) == .well)
        #expect(state(at: 4000) == .well)
        #expect(state(isBehind: true, at: 5000) == .well)
        #expect(state(isBehind: true, at: 10_000) == .behind)
    }

    @Test func `one full disk outweighs all else`() {
        health.recordDisk(of: 1, isFull: true)
        health.recordDisk(of: 0, isFull: false)
        #expect(state(isClockFar: true) == .diskFull)
        health.recordDisk(of: 1, isFull: false)
        #expect(state(isClockFar: true) == .clock)
    }

    @Test func `the end of a stall is reported once`() {
        #expect([true, false, false].map(health.recordDisk(isStalled:)) == [false, true, false])
    }
}

@Suite("Catching up") struct CatchUpTests {
    @Test func `a node that was away waits for the silent members, and then for its shards`() throws
    {
        let node = try TestMember(memberCount: 2)
        node.catchUp.markFallenBehind()
        node.catchUp.poll(with: node.strong)
        _ = node.runShards()
        #expect(node.catchUp.notReady == [1])
        node.wait(ms: 1500)
        node.catchUp.poll(with: node.strong)
        #expect(node.catchUp.isReturning)
        _ = node.runShards()
        #expect(node.catchUp.isReady)
    }

    @Test func `a slow round is followed by another`() throws {
        let node = try TestMember(memberCount: 1)
        node.catchUp.markFallenBehind()
        for needsAnother in [true, false] {
            node.catchUp.poll(with: node.strong)
            node.wait(ms: 700)
            _ = node.runShards()
            #expect(node.catchUp.needsRound == needsAnother)
        }
    }

    @Test func `a round does not end before a living member has named the end of its chain`() throws
    {
        let node = try TestMember()
        node.hear(from: 2, 3)
        node.catchUp.markFallenBehind()
        node.catchUp.poll(with: node.strong)
        #expect(!node.catchUp.receive(reply: .end(id: 0, Mark(0, 0)), from: 2))
        node.catchUp.markChainRead(of: 2)
        node.catchUp.markChainRead(of: 3)
        node.catchUp.poll(with: node.strong)
        _ = node.runShards()
        #expect(node.catchUp.isReturning)
    }

    @Test func `a member gets requests only while it says that it is well`() throws {
        let node = try TestMember()
        node.hear(from: 2, 3)
        node.catchUp.record(.well, Ballot(isReady: true), of: 2)
        node.catchUp.record(.catchingUp, Ballot(isReady: false), of: 3)
        #expect(node.catchUp.notReady == [3])
    }
}

@Suite("The engine's streams") struct EngineStreamsTests {
    @Test func `a new member waits for its replicas until the engine confirms them`() throws {
        let streams = EngineStreams(try TestMember().core)
        streams.awaitReplicas()
        streams.didFinish(.replicaCheck, failure: "not current")
        #expect(streams.awaitsReplicas)
        streams.didFinish(.replicaCheck, failure: nil)
        #expect(!streams.awaitsReplicas)
    }
}
