import Keyspace
import Live
import ShardRuntime
import Testing

@Suite("Slowed publishers") struct PublisherPauseTests {
    private let publisher = SlowedPublisher(.anonymous, in: .all)

    @Test func `pauses add up, and end once`() {
        var slowed = SlowedPublishers()
        let begins = (0..<2).map { _ in slowed.pause(publisher, forNs: 2_000_000, at: 0) }
        #expect(begins == [true, false])
        #expect(slowed.remainingMs(of: publisher, at: 1_000_000) == 4)
        #expect(slowed.remainingMs(of: publisher, at: 4_000_000) == nil)
        #expect(slowed.pause(publisher, forNs: 1, at: 4_000_000) == true)
    }

    @Test func `no pause is longer than ten seconds`() {
        var slowed = SlowedPublishers()
        _ = slowed.pause(publisher, forNs: 60_000_000_000, at: 0)
        #expect(slowed.remainingMs(of: publisher, at: 10_000_000_000) == nil)
    }
}
