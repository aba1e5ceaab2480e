import Cluster
import Simulation
import Testing

@Suite("Strong tables on several nodes") struct StrongTests {
    @Test func `are linearizable in any storm, and lose nothing that was acknowledged`() throws {
        var counts = StrongTrial.Counts()
        for seed in 0..<EventualTests.seeds { counts.add(try StrongTrial.run(seed: seed)) }
        // The storm is one.
        #expect(counts.answered > 2000 && counts.crashes > 300 && counts.copies > 20)
    }

    @Test func `the node that has waited longest appends next, unless it falls silent`() {
        var turns = Turns()
        turns.claimed(by: 2, since: 5, at: 0)
        #expect(!turns.isTurn(of: 1, since: 6, at: 0) && !turns.isTurn(of: 3, since: 5, at: 0))
        #expect(turns.isTurn(of: 1, since: 5, at: 0))
        #expect(turns.isTurn(of: 1, since: 6, at: Turns.claimMs))
        turns.appended(by: 2, sequence: 7)
        turns.claimed(by: 2, since: 5, at: 0)
        #expect(turns.isTurn(of: 1, since: 6, at: 0))
    }

    @Test func `the log keeps every message that a majority has not synced`() {
        #expect(Trim.before(synced: [9, 9], members: 4, waitsForAll: false) == nil)
        #expect(Trim.before(synced: [9, 2, 7], members: 3, waitsForAll: true) == 2)
        #expect(Trim.before(synced: [9, 2, 7], members: 3, waitsForAll: false) == 7)
        #expect(Trim.before(synced: [9, 2, 7], members: 4, waitsForAll: false) == 2)
    }
}
