import Cluster
import Glibc
import Simulation
import Testing

@Suite("Eventual tables on several nodes") struct EventualTests {
    /// Seeds are quick, also unoptimised; `cluster-soak` runs millions.
    static var seeds: UInt64 { getenv("NEEDLETAIL_SOAK") == nil ? 200 : 20_000 }

    @Test func `agree after any storm, and lose nothing that another node had`() throws {
        var counts = EventualTrial.Counts()
        for seed in 0..<Self.seeds { counts.add(try EventualTrial.run(seed: seed)) }
        // The storm is one.
        #expect(counts.writes > 5000 && counts.crashes > 300)
        #expect(counts.wipes > 50 && counts.copies > 100 && counts.lost > 50)
    }

    @Test func `a late piece of a copy does not bring a deleted record back`() throws {
        _ = try EventualTrial.run(seed: 5179)
    }
}
