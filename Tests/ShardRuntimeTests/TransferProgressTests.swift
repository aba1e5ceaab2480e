import Cluster
import Keyspace
import Storage
import Testing

@testable import ShardRuntime

@Suite("The progress of transfers") struct TransferProgressTests {
    private let a = RecordName(table: 20, key: [1])
    private let b = RecordName(table: 20, key: [2])
    private var transfers = Transfers()

    private mutating func takeRecords(at index: Int, budgetBytes: Int = .max) -> [RecordName] {
        var (names, budget) = ([RecordName](), budgetBytes)
        while let name = transfers.takeNextRecord(ofTransferAt: index, budgetBytes: &budget) {
            names.append(name)
        }
        return names
    }

    private mutating func beginSync(_ number: UInt64, unsentCount: Int) {
        let flush = transfers.makeFlush(unsentCount: unsentCount)
        transfers.beginSync(
            Transfers.Sync(number: number, stamp: Stamp(rawValue: 0), position: 0, flush: flush))
    }

    @Test mutating func `a flush is complete with the last of its changes`() {
        transfers.didSend(changeCount: 5)
        let flush = transfers.makeFlush(unsentCount: 3)
        transfers.didSend(changeCount: 2)
        #expect(!transfers.isComplete(flush))
        transfers.didSend(changeCount: 1)
        #expect(transfers.isComplete(flush))
    }

    @Test mutating func `members are asked once, and only after the splices have left`() {
        transfers.didSend(changeCount: 5)
        transfers.beginQuerying([a], versions: [], unsentCount: 2)
        var actions: [Transfers.Action] = []
        for _ in 0..<4 {
            actions.append(transfers.advance(transferAt: 0))
            transfers.didSend(changeCount: 1)
        }
        #expect(actions == [.wait, .wait, .query([], transfer: 1), .wait])
        #expect(!transfers.isSendingWhole)
    }

    @Test mutating func `a record that was sent is left out of later transfers only`() {
        for names in [[a], [a], [a, b]] { transfers.beginSendingWhole(Set(names)) }
        #expect([1, 2, 0].map { takeRecords(at: $0) } == [[a], [b], [a]])
    }

    @Test mutating func `a slice ends with its budget, also if the records are empty`() {
        transfers.beginSendingWhole([a, b])
        #expect(takeRecords(at: 0, budgetBytes: 0).isEmpty)
        #expect(takeRecords(at: 0, budgetBytes: 1).count == 1)
        #expect(transfers.hasRecordsLeft(inTransferAt: 0))
        #expect(takeRecords(at: 0, budgetBytes: 1).count == 1)
        #expect(!transfers.hasRecordsLeft(inTransferAt: 0))
    }

    @Test mutating func `syncs are reported in order, each after its changes`() {
        beginSync(1, unsentCount: 1)
        beginSync(2, unsentCount: 2)
        #expect(transfers.flushedSync?.number == nil)
        transfers.didSend(changeCount: 2)
        for number: UInt64 in 1...2 {
            #expect(transfers.flushedSync?.number == number)
            transfers.didReportSync()
        }
        #expect(transfers.flushedSync?.number == nil)
    }

    @Test mutating func `nothing from a former cluster counts in the next one`() {
        transfers.beginQuerying([a], versions: [], unsentCount: 0)
        _ = transfers.advance(transferAt: 0)
        beginSync(1, unsentCount: 0)
        let reports = [false, true, true].map { transfers.didCheckDisk(isFull: $0) }
        #expect(reports == [false, true, false])
        transfers.didLeaveCluster()
        #expect(transfers.isEmpty && transfers.flushedSync?.number == nil)
        let isReportedAgain = transfers.didCheckDisk(isFull: true)
        #expect(isReportedAgain)
        transfers.beginSendingWhole([b])
        transfers.queryDidEnd(ofTransfer: 1, isConfirmed: true)
        #expect(takeRecords(at: 0) == [b])
    }

    @Test mutating func `whatever is queued for the cluster thread wakes it once`() {
        transfers.didSend(changeCount: 1)
        #expect(transfers.mustWakeThread)
        transfers.willWakeThread()
        #expect(!transfers.mustWakeThread)
        transfers.didQueueFlowPackets()
        #expect(transfers.mustWakeThread)
    }
}
