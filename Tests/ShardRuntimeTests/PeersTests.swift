import Cluster
import Keyspace
import Replication
import Storage
import Testing

@testable import ShardRuntime

private func name(_ key: String, in table: TableNumber = 100) -> RecordName {
    RecordName(table: table, key: Array(key.utf8))
}

private func record(_ key: String) -> Entry {
    Entry(key: Array(key.utf8), value: [], stamp: Stamp(rawValue: 1))
}

@Suite("The queue of strong requests") struct DraftQueueTests {
    private var queue = DraftQueue()

    @discardableResult
    private mutating func write(
        _ names: RecordName..., isPatient: Bool = false, atMs nowMs: UInt64 = 0
    ) -> DraftQueue.RoundNeed {
        let request = StrongRequest(names, writes: true, run: { _ in { _ in } }, fail: { _, _ in })
        request.isPatient = isPatient
        return queue.enqueue(request, atMs: nowMs, lastWriteMs: 0)
    }

    /// Plays a round, and returns the first key of each request in its draft.
    private mutating func draft(parked: Set<RecordName> = []) -> [RecordName] {
        var drafted: [RecordName] = []
        queue.beginRound(replicas: 1)
        queue.beginDraft(parkedNames: parked)
        while let request = queue.nextToDraft {
            drafted.append(request.names[0])
            queue.didDraft(request) { _ in }
        }
        queue.endDraft()
        queue.didSendDraft()
        return drafted
    }

    private mutating func asksForRound() -> Bool { queue.requestRoundIfNeeded() }

    private func names(_ requests: [QueuedRequest]?) -> [RecordName]? {
        requests?.map { $0.request.names[0] }
    }

    @Test mutating func `a request that comes after the draft gets no verdict, but another round`()
    {
        #expect(write(name("a")) == .now)
        #expect([asksForRound(), asksForRound()] == [true, false])
        #expect(draft() == [name("a")])
        #expect(asksForRound() == false)
        write(name("b"))
        #expect(asksForRound() == true)
        #expect(names(queue.takeDrafted()) == [name("a")])
        #expect(draft() == [name("b")])
    }

    @Test mutating func `only a write that was drafted may take effect after it has expired`() {
        write(name("a"))
        #expect(draft() == [name("a")])
        write(name("b"))
        #expect(names(queue.takeExpired(atMs: DraftQueue.timeoutMs - 1)) == [])
        #expect(
            queue.takeExpired(atMs: DraftQueue.timeoutMs).map(\.mayTakeEffect) == [true, false])
    }

    @Test mutating func `the requests before the one that fails a draft run again`() {
        write(name("a"))
        write(name("b"))
        #expect(draft() == [name("a"), name("b")])
        #expect(queue.takeRequestThatFailedDraft().names == [name("b")])
        #expect(names(queue.takeDrafted()) == [])
        #expect(asksForRound() == true)
    }

    @Test mutating func `a second request that would fail does not join those that run again`() {
        write(name("a"))
        write(name("b"))
        #expect(draft() == [name("a"), name("b")])
        _ = queue.takeRequestThatFailedDraft()
        write(name("c"))
        #expect([draft(), draft()] == [[name("a")], [name("a")]])
        #expect(asksForRound() == true)
        #expect(names(queue.takeDrafted()) == [name("a")])
        write(name("d"))
        #expect(draft() == [name("c"), name("d")])
    }

    @Test mutating func `a parked change holds back its key, and later requests that depend on it`()
    {
        write(name("a"), name("b"))
        write(name("b"))
        write(name("c"))
        #expect(draft(parked: [name("a")]) == [name("c")])
        #expect(names(queue.takeDrafted()) == [name("c")])
        #expect(asksForRound() == false)
        #expect(names(queue.resumeAfterMerge(atMs: 1)) == [])
        #expect(draft() == [name("a"), name("b")])
    }

    @Test mutating func `a key that is parked again and again does not keep a request for ever`() {
        write(name("a"))
        #expect(draft(parked: [name("a")]) == [])
        #expect(names(queue.resumeAfterMerge(atMs: DraftQueue.timeoutMs - 1)) == [])
        #expect(draft(parked: [name("a")]) == [])
        #expect(names(queue.resumeAfterMerge(atMs: DraftQueue.timeoutMs)) == [name("a")])
    }

    @Test
    mutating func `a table that is not ready keeps its requests in order, and delays no other`() {
        write(name("a", in: 7))
        queue.holdRequests(of: [7])
        #expect(write(name("b", in: 7)) == .notYet)
        write(name("c"))
        #expect(draft() == [name("c")])
        #expect(
            queue.releaseRequests(of: 7).map { $0.names[0] } == [
                name("a", in: 7), name("b", in: 7),
            ])
    }

    @Test mutating func `patient requests share one timer while the cluster is busy`() {
        #expect(write(name("a"), isPatient: true, atMs: 130) == .after(ms: 70))
        #expect(write(name("b"), isPatient: true, atMs: 150) == .notYet)
        #expect(write(name("c"), isPatient: true, atMs: 5000) == .now)
    }
}

@Suite("The queue of other nodes' changes") struct MergeQueueTests {
    private var queue = MergeQueue()

    @Test mutating func `a message that a full disk has stopped goes on with its next record`() {
        let records = [record("a"), record("b")]
        queue.receive(.merge(records))
        #expect(queue.didTakeRecord() == 1)
        #expect(queue.finishRecords(of: records) == false)
        queue.pauseForJournalSpace(atMs: 1000)
        queue.endReading()
        #expect(queue.inboxDueMs == 1100)
        #expect(queue.nextRecord(of: records) == record("b"))
        #expect(queue.didTakeRecord() == 2)
        #expect(queue.finishRecords(of: records) == true)
        queue.didHandleMessage()
        queue.endReading()
        #expect(queue.isIdle)
    }

    @Test mutating func `the messages behind a fence wait until its guards are in effect`() {
        var guards = GuardProgress()
        let stamp = Stamp(rawValue: 9)
        queue.receive(.fence(2, stamp: stamp))
        #expect(guards.passFence(2, at: stamp, appliedBatches: 1) == false)
        queue.pauseUntilResumed()
        #expect(queue.inboxDueMs == nil)
        #expect(guards.stamp < stamp)
        queue.resume()
        #expect(queue.inboxDueMs == 0)
        #expect(guards.passFence(2, at: stamp, appliedBatches: 2) == true)
        #expect(guards.stamp == stamp)
    }
}

@Suite("What a shard sends to the cluster") struct TransfersTests {
    private var transfers = Transfers()

    private mutating func sendAll(ofTransferAt index: Int) -> [RecordName] {
        var sent: [RecordName] = []
        var budget = Int.max
        while let name = transfers.takeNextRecord(ofTransferAt: index, budgetBytes: &budget) {
            sent.append(name)
        }
        transfers.didQueueAllRecords(ofTransferAt: index, unsentCount: sent.count)
        return sent
    }

    @Test mutating func `a sync waits for the long records before it, and not for later ones`() {
        transfers.beginSendingWhole([name("a")])
        let flush = transfers.makeFlush(unsentCount: 0)
        transfers.beginSync(.init(number: 5, stamp: Stamp(rawValue: 1), position: 0, flush: flush))
        transfers.beginSendingWhole([name("b")])
        #expect(sendAll(ofTransferAt: 0) == [name("a")])
        transfers.removeEnded()
        #expect(transfers.flushedSync?.number == nil)
        transfers.didSend(changeCount: 1)
        transfers.removeEnded()
        #expect(transfers.flushedSync?.number == 5)
    }

    @Test mutating func `a record that two transfers name is sent once`() {
        transfers.beginSendingWhole([name("a")])
        transfers.beginSendingWhole([name("a"), name("b")])
        #expect(sendAll(ofTransferAt: 0) == [name("a")])
        #expect(sendAll(ofTransferAt: 1) == [name("b")])
    }

    @Test(arguments: [true, false])
    mutating func `a spliced record is sent whole unless all members confirm it`(_ confirms: Bool) {
        transfers.beginQuerying([name("a")], versions: [record("a")], unsentCount: 1)
        #expect(transfers.advance(transferAt: 0) == .wait)
        transfers.didSend(changeCount: 1)
        #expect(transfers.advance(transferAt: 0) == .query([record("a")], transfer: 1))
        transfers.queryDidEnd(ofTransfer: 1, isConfirmed: confirms)
        #expect(transfers.advance(transferAt: 0) == (confirms ? .wait : .sendWhole))
        transfers.removeEnded()
        #expect(transfers.isEmpty == confirms)
    }
}
