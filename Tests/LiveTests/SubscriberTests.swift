import Accounts
import Keyspace
import Live
import Pools
import Testing

@Suite("A subscriber") struct SubscriberTests {
    private func subscriber(tokenEndsAtMs endsAtMs: Int64 = .max) -> Subscriber {
        Subscriber(
            connection: 0, serial: 1, format: .chunked, shard: 0, tenant: .backend,
            options: Streams.SubscriberOptions(credential: Credential(endsAtMs: endsAtMs)),
            mayGrow: false, after: EventOrder(), nowMs: 0)
    }

    @Test func `takes 128 bytes`() { #expect(MemoryLayout<Subscriber>.stride == 128) }

    @Test func `is asked for a token ahead of its end, and again after each renewal`() {
        var stream = subscriber(tokenEndsAtMs: 100_000)
        #expect(stream.tokenDeadlineMs == nil && !stream.hasTokenExpired(atMs: 100_000))
        stream.requireToken()
        #expect(stream.tokenDeadlineMs == 70_000)
        stream.didAskForToken()
        #expect(stream.tokenDeadlineMs == 100_000 && stream.hasTokenExpired(atMs: 100_000))
        stream.renewCredential(Credential(endsAtMs: 200_000))
        #expect(stream.tokenDeadlineMs == 170_000 && !stream.hasTokenExpired(atMs: 100_000))
    }

    @Test func `learns once of all that it has missed`() {
        var stream = subscriber()
        stream.miss(2)
        stream.skip(3)
        #expect(stream.isLagging)
        let reports = [stream.endLag(), stream.endLag()]
        #expect(reports == [5, 0] && !stream.isLagging)
    }

    @Test func `that keeps lagging is recorded every ten seconds`() {
        var stream = subscriber()
        let claims = [50_000, 59_000, 60_000].map { stream.claimLagRecord(atMs: $0) }
        #expect(claims == [true, false, true])
    }

    @Test func `keeps its heartbeat when the lower half of the clock wraps around`() {
        var stream = subscriber()
        let wrapMs: UInt64 = 1 << 32
        stream.scheduleHeartbeat(atMs: wrapMs + 5)
        #expect(stream.heartbeatDueMs(nowMs: wrapMs - 5) == wrapMs + 5)
        #expect(stream.heartbeatDueMs(nowMs: wrapMs + 9) == wrapMs + 9)
    }
}
