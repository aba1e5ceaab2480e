import Live
import Pools
import Testing

@Suite("Streams share a late topic") struct StreamSharesTests {
    /// A topic whose oldest event came at time 0.
    private struct LateTopic {
        var shares = StreamShares()

        /// The verdicts for all streams of one tenant.
        mutating func visit(_ count: Int, of tenant: Tenant = .user(1), atMs nowMs: UInt64 = 300)
            -> [StreamShares.Verdict]
        {
            (0..<count).map { _ in
                shares.verdict(forStreamOf: tenant, queuedMs: 0, nowMs: nowMs) { count }
            }
        }

        mutating func searches(atMs nowMs: UInt64) -> Bool {
            shares.beginTenantSearchIfDue(atMs: nowMs)
        }
    }

    @Test func `a topic is late sooner when its publisher waits`() {
        #expect(!StreamShares.isLate(waitedMs: 249, slowsPublisher: false))
        #expect(StreamShares.isLate(waitedMs: 250, slowsPublisher: false))
        #expect(!StreamShares.isLate(waitedMs: 49, slowsPublisher: true))
        #expect(StreamShares.isLate(waitedMs: 50, slowsPublisher: true))
    }

    @Test func `beside another tenant, only a few of many streams get each round`() {
        var topic = LateTopic()
        topic.shares.recordOtherTenant(atMs: 300)
        for _ in 0..<2 {
            let verdicts = topic.visit(StreamShares.streamsMax + 1)
            #expect(verdicts.count { $0 == .deliver } == StreamShares.servedStreams)
            #expect(verdicts.last == .withhold)
            topic.shares.endRound()
        }
    }

    @Test func `users within their share and backends lose nothing`() {
        var topic = LateTopic()
        topic.shares.recordOtherTenant(atMs: 300)
        for user: UInt32 in 0..<100 {
            #expect(Set(topic.visit(StreamShares.streamsMax, of: .user(user))) == [.deliver])
        }
        #expect(Set(topic.visit(1000, of: .backend)) == [.deliver])
        #expect(topic.searches(atMs: 300) == false)
    }

    @Test func `a tenant that is alone loses nothing, and causes no problem`() {
        var topic = LateTopic()
        #expect(Set(topic.visit(5000, atMs: 9000)) == [.deliver])
        topic.shares.endRound()
        #expect(Set(topic.visit(StreamShares.streamsMax, atMs: 9000)) == [.deliver])
    }

    @Test func `a tenant stops losing when the others have left`() {
        var topic = LateTopic()
        topic.shares.recordOtherTenant(atMs: 300)
        #expect(Set(topic.visit(100, atMs: 2300)) == [.deliver])
    }

    @Test func `the search for others is repeated after a pause`() {
        var topic = LateTopic()
        for (nowMs, searches): (UInt64, Bool) in [(300, true), (549, false), (550, true)] {
            _ = topic.visit(100, atMs: nowMs)
            #expect(topic.searches(atMs: nowMs) == searches)
        }
    }

    @Test func `more than a second is overdue for a client within its share`() {
        var topic = LateTopic()
        topic.shares.recordBacklog(bytesByWriter: [.backend: 900, .user(2): 100], atMs: 1000)
        #expect(topic.visit(1, atMs: 1000) == [.deliver])
        #expect(topic.visit(1, atMs: 1001) == [.deliverOverdue])
    }

    @Test func `time behind a user's flood makes nothing overdue`() {
        var topic = LateTopic()
        topic.shares.recordBacklog(bytesByWriter: [.backend: 100, .user(2): 900], atMs: 300)
        #expect(topic.visit(1, atMs: 5000) == [.deliver])
        topic.shares.recordBacklog(bytesByWriter: [.backend: 100], atMs: 5000)
        #expect(topic.visit(1, atMs: 6000) == [.deliver])
        #expect(topic.visit(1, atMs: 6001) == [.deliverOverdue])
    }

    @Test func `each withheld stream is woken once, by one timer`() {
        var streams = WithheldStreams()
        let timers = (0..<200).map { streams.addAndCheckIfTimerIsNeeded(UInt32($0 % 100)) }
        #expect(timers.count { $0 } == 1)
        var woken: [UInt32] = []
        while true {
            let batch = streams.takeBatch()
            #expect(batch.connections.count < 100)
            woken += batch.connections
            if batch.againAfterMs == nil { break }
        }
        #expect(woken.sorted() == Array(0..<100))
        let needsTimer = streams.addAndCheckIfTimerIsNeeded(7)
        #expect(needsTimer)
    }
}
