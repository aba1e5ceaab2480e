import Cluster
import Simulation
import Testing

@Suite("Feeds") struct FeedTests {
    @Test func `subscribers miss no change while groups move and feeds break`() throws {
        for seed in 0..<UInt64(30) { try FeedTrial.run(seed: seed) }
    }
}
