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

    /// The numbers of members for which the node asks for streams now.
    private func provision(on node: TestMember) -> [Int] {
        node.streams.provision()
        var counts: [Int] = []
        for case .provision(let count) in node.takeRequests() { counts.append(count) }
        return counts
    }

    @Test func `the streams get a replica for each member, also after a join`() throws {
        let node = try TestMember()
        #expect(provision(on: node) == [])
        try node.connect()
        #expect(provision(on: node) == [3])
        node.streams.didFinish(.provision(members: 3), failure: nil)
        node.wait(ms: 1000)
        #expect(provision(on: node) == [])
        node.changeMembers { _ = $0.add(TestMember.member(4), at: 0) }
        #expect(provision(on: node) == [4])
    }

    @Test func `a member makes the streams itself if the first one has not in five seconds`() throws
    {
        let node = try TestMember(as: 2)
        try node.connect()
        node.wait(ms: 5000)
        node.hear(from: 1)
        #expect(provision(on: node) == [])
        node.wait(ms: 1)
        #expect(provision(on: node) == [3])
    }

    @Test(arguments: [(false, 1000), (true, 20)])
    func `a failed change is repeated, and sooner while a join waits for it`(
        isJoin: Bool, pauseMs: Int64
    ) throws {
        let node = try TestMember()
        try node.connect()
        if isJoin { node.streams.didChangeMembers() }
        #expect(provision(on: node) == [3])
        node.streams.didFinish(.provision(members: 3), failure: "no leader")
        node.wait(ms: pauseMs - 1)
        #expect(provision(on: node) == [])
        node.wait(ms: 1)
        #expect(provision(on: node) == [3])
    }

    @Test func `a new member with shared engines has no replicas to wait for`() throws {
        let node = try TestMember()
        node.streams.awaitReplicas()
        node.streams.checkReplicas()
        #expect(!node.streams.awaitsReplicas)
    }

    @Test func `the chains are trimmed once a minute`() throws {
        let node = try TestMember()
        try node.connect()
        let counts = [0, 59_999, 1].map { (ms: Int64) in
            node.wait(ms: ms)
            node.streams.trimChainsIfDue()
            return node.takeRequests().count
        }
        #expect(counts == [1, 0, 1])
    }
}

@Suite("Watching shared engines") struct EngineMonitorTests {
    private let node: TestMember

    init() throws { node = try TestMember(as: 2) }

    private func poll(hearing origins: Origin...) {
        node.wait(ms: 3000)
        node.hear(from: origins)
        node.monitor.poll()
    }

    @Test func `the oldest living member is the leader, and each change counts once`() throws {
        try node.connect()
        poll(hearing: 1, 3)
        poll(hearing: 1, 3)
        #expect(node.monitor.leader == "engine1" && !node.monitor.isLeader)
        poll(hearing: 3)
        #expect(node.monitor.isLeader && node.monitor.leaderChanges == 2)
    }

    @Test func `the engine is healthy only with its streams and a connection`() throws {
        try node.connect()
        poll()
        #expect(!node.monitor.isHealthy)
        node.streams.didFinish(.provision(members: 3), failure: nil)
        poll()
        #expect(node.monitor.isHealthy)
        node.engine.didDisconnect(because: "it has crashed")
        poll()
        #expect(!node.monitor.isHealthy && node.monitor.leader.isEmpty)
    }

    @Test func `nobody may count on an engine whose log has brought nothing for five seconds`()
        throws
    {
        try node.connect()
        node.logWatch.recordProgress()
        node.wait(ms: 5000)
        #expect(node.monitor.logReport.isEngineCurrent && node.monitor.currentCount == 1)
        node.wait(ms: 1)
        #expect(!node.monitor.logReport.isEngineCurrent && node.monitor.currentCount == 0)
    }

    @Test func `a full disk is reported, so that nobody takes the stall for damage`() {
        #expect(!node.monitor.logReport.isUnhealthy)
        node.health.recordDisk(of: 0, isFull: true)
        #expect(node.monitor.logReport.isUnhealthy)
    }

    @Test func `an engine that does not run is started, but only for a member`() {
        poll()
        #expect(node.engine.isStarted)
        node.participation.endMembership()
        poll()
        #expect(!node.engine.isStarted)
    }
}
