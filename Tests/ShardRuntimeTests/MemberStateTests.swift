import Cluster
import Keyspace
import Replication
import Safety
import Storage
import Testing

@testable import ShardRuntime

@Suite("A shard's view of the write lease") struct LeaseWaitersTests {
    private var lease = LeaseWaiters(startsAsMember: false)

    private mutating func write(isBlind: Bool = false, hasExpired: Bool = false) -> String {
        let (status, mustAsk) = lease.request(isBlindWrite: isBlind, hasExpired: hasExpired)
        let verb =
            switch status {
            case .granted: "runs"
            case .waits: "waits"
            case .refused(let block): "is refused: \(block)"
            }
        return mustAsk ? "asks and \(verb)" : verb
    }

    @Test mutating func `a shard asks once for each time that it lacks the lease`() {
        #expect([write(), write(isBlind: true)] == ["asks and waits", "waits"])
        lease.didOpen(inTurn: 1)
        _ = lease.takeSteps()
        #expect([write(), write(hasExpired: true)] == ["runs", "asks and waits"])
        _ = lease.takeSteps()
        lease.close()
        #expect(write() == "asks and waits")
    }

    @Test mutating func `only a blind write goes on without a slow lease, and it still asks`() {
        lease.blockDidChange(to: .slow)
        #expect([write(isBlind: true), write()] == ["asks and runs", "waits"])
    }

    @Test mutating func `a refusal holds although the lease is open`() {
        lease.didOpen(inTurn: 1)
        lease.blockDidChange(to: .diskFull)
        #expect([write(isBlind: true), write()] == ["runs", "is refused: diskFull"])
        lease.blockDidChange(to: .clock)
        #expect(write(isBlind: true) == "is refused: clock")
    }

    @Test mutating func `a member that starts takes no write until its thread allows it`() {
        lease = LeaseWaiters(startsAsMember: true)
        #expect(write(isBlind: true) == "is refused: starting")
    }

    @Test mutating func `no lease closes in the turn in which one has opened`() {
        lease.didOpen(inTurn: 5)
        #expect([5, 6].map(lease.mayCloseLeases) == [false, true])
        lease.groupLeaseDidOpen(inTurn: 6)
        #expect([6, 7].map(lease.mayCloseLeases) == [false, true])
    }

    @Test mutating func `the lease is pinned until the last pin ends`() {
        lease.pin()
        lease.pin()
        lease.unpin()
        #expect(lease.isPinned)
        lease.unpin()
        #expect(!lease.isPinned)
    }

    @Test mutating func `a refused blocked client is woken once`() {
        lease.didRefuseBlockedClient(ticket: 7)
        #expect([lease.takeRefusedTickets(), lease.takeRefusedTickets()] == [[7], []])
    }
}

@Suite("A shard's questions to the cluster thread") struct ClusterQuestionsTests {
    private var questions = ClusterQuestions()

    private mutating func query() -> UInt64? {
        questions.beginQuery(Callback { _, _, _ in }, atMs: 1000)
    }

    private mutating func awaitReceipts() -> UInt64 {
        questions.beginReceiptWait(Callback { _, _ in }, dueMs: 2000)
    }

    @Test mutating func `a question is given up five seconds after the thread's own timeout`() {
        let (query, wait) = (query()!, awaitReceipts())
        #expect([6999, 7000].map { questions.takeOverdueReceiptWaits(atMs: $0).count } == [0, 1])
        #expect([10_999, 11_000].map { questions.takeOverdueQueries(atMs: $0).count } == [0, 1])
        #expect(
            [questions.endQuery(query) == nil, questions.endReceiptWait(wait) == nil] == [
                true, true,
            ])
        #expect(questions.isEmpty)
    }

    @Test mutating func `queries are limited, and one that was given up counts until its answer`() {
        let numbers = (0..<4097).compactMap { _ in query() }
        #expect(numbers.count == 4096)
        _ = questions.takeOverdueQueries(atMs: 100_000)
        #expect(query() == nil)
        _ = questions.endQuery(numbers[0])
        #expect(query() != nil)
    }

    @Test mutating func `leaving the cluster ends the open questions, and forgets the overdue`() {
        _ = query()
        _ = questions.takeOverdueQueries(atMs: 100_000)
        _ = (query(), awaitReceipts(), awaitReceipts())
        let (receiptWaits, queries) = questions.takeAll()
        #expect([receiptWaits.count, queries.count] == [2, 1])
        #expect(questions.isEmpty)
    }

    @Test func `a late answer does not resume the next request in a connection's slot`() {
        var waits = ConnectionWaits()
        let (old, new) = (waits.makeWriteWait(), waits.makeWriteWait())
        waits.begin(old, ofConnection: 3)
        waits.begin(new, ofConnection: 3)
        #expect([old, new, new].map { waits.end($0, ofConnection: 3) } == [false, true, false])
    }
}

@Suite("The times in a member's queues") struct QueueTimeTests {
    private var drafts = DraftQueue()
    private let key = RecordName(table: 100, key: [1])

    @discardableResult
    private mutating func enqueue(isPatient: Bool = false, atMs nowMs: UInt64 = 0)
        -> DraftQueue.RoundNeed
    {
        let request = StrongRequest([key], writes: true, run: { _ in { _ in } }, fail: { _, _ in })
        request.isPatient = isPatient
        return drafts.enqueue(request, atMs: nowMs, lastWriteMs: 0)
    }

    private mutating func setAsideAll() {
        drafts.beginDraft(parkedNames: [key])
        drafts.endDraft()
    }

    @Test mutating func `a patient request gets a new timer once the last one has ended`() {
        #expect(enqueue(isPatient: true, atMs: 100) == .after(ms: 100))
        drafts.roundTimerDidEnd()
        #expect(enqueue(isPatient: true, atMs: 999) == .after(ms: 1))
        #expect(enqueue(isPatient: true, atMs: 1000) == .now)
    }

    @Test mutating func `a round that will never come does not keep the shard from asking again`() {
        enqueue()
        #expect(drafts.requestRoundIfNeeded() == true)
        #expect(drafts.takeAll().count == 1)
        enqueue()
        #expect(drafts.requestRoundIfNeeded() == true)
    }

    @Test mutating func `held requests count, and leave only with their table`() {
        enqueue()
        drafts.holdRequests(of: [key.table])
        enqueue()
        #expect(drafts.takeAll().count == 0)
        #expect(drafts.count == 2)
        #expect(drafts.releaseRequests(of: key.table).count == 2)
        #expect(drafts.count == 0)
        #expect(enqueue() == .now)
    }

    @Test mutating func `a request gets its whole time again after a wait for a merge`() {
        enqueue(atMs: 5)
        #expect(drafts.dueMs == 5 + DraftQueue.timeoutMs)
        setAsideAll()
        #expect(drafts.resumeAfterMerge(atMs: 9000)?.count == 0)
        #expect(drafts.dueMs == 9000 + DraftQueue.timeoutMs)
        #expect(drafts.requestRoundIfNeeded() == true)
    }

    @Test mutating func `a merge fails only the overdue requests that have waited for one`() {
        enqueue()
        setAsideAll()
        enqueue()
        #expect(drafts.resumeAfterMerge(atMs: DraftQueue.timeoutMs)?.count == 1)
        #expect(drafts.count == 1)
    }

    @Test func `a member's absence lasts from its silence until its return`() {
        var queue = MergeQueue()
        queue.memberDidReturn(2, atMs: 50)
        #expect(queue.absence(of: 2) == nil)
        queue.memberDidFallSilent(2, atMs: 100)
        #expect(queue.absence(of: 2) == 100 ... .max)
        queue.memberDidReturn(2, atMs: 300)
        #expect(queue.absence(of: 2) == 100...300)
        // The clock was set back.
        queue.memberDidReturn(2, atMs: 90)
        #expect(queue.absence(of: 2) == 100...100)
        queue.didLeaveCluster()
        #expect(queue.absence(of: 2) == nil)
    }

    @Test func `an old fence does not take back the progress of guards`() {
        var guards = GuardProgress()
        guards.didReceiveLog(upTo: Stamp(rawValue: 9))
        #expect(guards.passFence(1, at: Stamp(rawValue: 5), appliedBatches: 2) == true)
        #expect(guards.stamp == Stamp(rawValue: 9))
    }
}
