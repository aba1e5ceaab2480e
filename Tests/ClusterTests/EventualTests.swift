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

    @Test(arguments: [15_863, 26_109, 64_587] as [UInt64])
    func `a write that reached only a copy comes back to its node after a crash`(_ seed: UInt64)
        throws
    {
        _ = try EventualTrial.run(seed: seed)
    }

    @Test(arguments: [18_420, 46_623, 82_095, 83_370] as [UInt64])
    func `a record that is sent again does not outlive its deletion`(_ seed: UInt64) throws {
        _ = try EventualTrial.run(seed: seed)
    }
}
