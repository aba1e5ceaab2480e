@testable import Cluster
import Keyspace
import Simulation
import Testing

@Suite("Strong tables on several nodes") struct StrongTests {
    @Test
    func `a moved key is refused in the words on which a node of the first release tries again`() {
        let message = "The key has moved to another node, so nothing was changed: try again"
        #expect("\(WriteBlock.moved.message)" == message)
    }

    private struct NoRecords: GroupRecords {
        let position = LogPosition.start
        func apply(_ proposal: Proposal, at position: LogPosition) {}
        func replace(with copy: GroupCopy) {}
    }

    private func groupWithMajority() -> StrongGroup<Int, Int> {
        var group = StrongGroup<Int, Int>(1, epoch: 1)
        var records = NoRecords()
        _ = group.update(reachesMajority: true, &records)
        return group
    }

    @Test func `a clean stop of a member does not hold up a write for a second`() {
        var group = groupWithMajority()
        func appends(at now: Int64) -> Int {
            group.tick(at: now, NoRecords()) { .init(entries: [], replies: $0) }.count
        }
        group.submit(7, ticket: 1)
        #expect([0, 50].map(appends) == [1, 0])
        group.expectEngineLeaderChange(at: 50)
        #expect([100, 150, 2000, 2050].map(appends) == [1, 1, 1, 0])
    }

    @Test func `a large proposal is repeated for a new leader, and not all through the election`() {
        var group = groupWithMajority()
        let large = Entry(
            key: [], value: Array(repeating: 0, count: 1 << 20), stamp: Stamp(rawValue: 1))
        func appends(at now: Int64) -> Int {
            group.expectEngineLeaderChange(at: now)
            return group.tick(at: now, NoRecords()) { .init(entries: [large], replies: $0) }.count
        }
        group.submit(7, ticket: 1)
        #expect([0, 50, 100].map(appends) == [1, 0, 0])
        group.scheduleAppendRetry(evenIfLarge: false)
        #expect(appends(at: 120) == 0)
        group.scheduleAppendRetry(evenIfLarge: true)
        #expect([150, 200].map(appends) == [1, 0])
    }

    @Test func `an append is unanswered from its first attempt until a verdict`() {
        var group = groupWithMajority()
        var records = NoRecords()
        let id = Proposal.ID(origin: 1, epoch: 1, number: 1)
        group.submit(7, ticket: 1)
        #expect(group.pendingSinceMs == nil)
        for now: Int64 in [10, 300] {
            _ = group.tick(at: now, records) { .init(entries: [], replies: $0) }
            _ = group.handleAppendResult(of: id, .unknown, in: &records)
            #expect(group.pendingSinceMs == 10)
        }
        _ = group.handleAppendResult(of: id, .refused(last: 3), in: &records)
        #expect(group.pendingSinceMs == nil)
    }

    @Test func `are linearizable in any storm, and lose nothing that was acknowledged`() throws {
        var counts = StrongTrial.Counts()
        for seed in 0..<EventualTests.seeds { counts.add(try StrongTrial.run(seed: seed)) }
        // The storm is one.
        #expect(counts.answered > 2000 && counts.crashes > 300 && counts.copies > 20)
    }

    @Test func `lose nothing when NATS loses the end of the log`() throws {
        var counts = StrongTrial.Counts()
        for seed in 0..<EventualTests.seeds {
            counts.add(try StrongTrial.run(seed: seed, losesTail: true))
        }
        #expect(counts.answered > 1000 && counts.recoveries > 50)
    }

    @Test func `between distant nodes a turn lasts for an append, but not for an election`() {
        var turns = AppendOrder()
        for tookMs: Int64 in [90, 80, 4000] { turns.recordOwnAppend(tookMs: tookMs) }
        turns.recordWait(by: 2, since: 5, at: 0)
        #expect([339, 340].map { turns.isTurnToAppend(of: 1, since: 6, at: $0) } == [false, true])
    }

    @Test func `the node that has waited longest appends next, unless it falls silent`() {
        var turns = AppendOrder()
        turns.recordWait(by: 2, since: 5, at: 0)
        #expect(
            !turns.isTurnToAppend(of: 1, since: 6, at: 0)
                && !turns.isTurnToAppend(of: 3, since: 5, at: 0))
        #expect(turns.isTurnToAppend(of: 1, since: 5, at: 0))
        #expect(turns.isTurnToAppend(of: 1, since: 6, at: AppendOrder.baseWaitMs))
        turns.recordAppend(by: 2, sequence: 7)
        turns.recordWait(by: 2, since: 5, at: 0)
        #expect(turns.isTurnToAppend(of: 1, since: 6, at: 0))
    }

    @Test func `a node keeps its turn for longer while large values delay its append`() {
        var turns = AppendOrder()
        turns.recordWait(by: 2, since: 5, at: 0, delayMs: 900)
        #expect(
            [999, 1000].map { turns.isTurnToAppend(of: 1, since: 6, at: $0) } == [false, true])
    }

    @Test func `the log keeps every message that a majority has not synced`() {
        #expect(Trim.firstToKeep(synced: [9, 9], members: 4, waitsForAll: false) == nil)
        #expect(Trim.firstToKeep(synced: [9, 2, 7], members: 3, waitsForAll: true) == 2)
        #expect(Trim.firstToKeep(synced: [9, 2, 7], members: 3, waitsForAll: false) == 7)
        #expect(Trim.firstToKeep(synced: [9, 2, 7], members: 4, waitsForAll: false) == 2)
    }

    @Test func `the log waits for a dead member while that is cheaper than a copy`() {
        #expect(Trim.waitsForDeadMember(untrimmedBytes: 100 << 20, dataBytes: 1 << 30))
        #expect(!Trim.waitsForDeadMember(untrimmedBytes: 300 << 20, dataBytes: 1 << 30))
        #expect(!Trim.waitsForDeadMember(untrimmedBytes: 32 << 20, dataBytes: 10 << 20))
    }
}
