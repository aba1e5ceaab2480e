import Cluster
import Keyspace
import Safety
import Storage

/// What this shard has sent to the cluster thread, and what it still has to send: long records, and
/// the reports of syncs.
///
/// A transfer is a set of long records that must reach every member. A flush or a sync is complete
/// only when the changes and the transfers before it have been sent.
struct Transfers {
    /// A flush is complete when this many changes are sent, and the transfers up to this one have ended.
    struct Flush {
        fileprivate var changeCount: UInt64 = 0
        fileprivate var lastTransfer: UInt64 = 0

        /// A flush that waits for nothing.
        static var empty: Flush { Flush() }
    }

    /// The cluster thread's request to make all earlier changes durable.
    struct Sync {
        let number: UInt64
        let stamp: Stamp
        let position: CommitPosition
        let flush: Flush
    }

    /// What the shard has to do for a transfer.
    enum Action: Equatable {
        /// Ask the members whether they have these versions, and call `queryDidEnd`.
        case query([Entry], transfer: UInt64)
        /// Send the records that `takeNextRecord` names.
        case sendWhole
        case wait
    }

    private enum Step: Equatable {
        /// The members are asked for these versions, once `sentCount` changes have been sent.
        case queryVersions([Entry], sentCount: UInt64)
        case awaitReply
        case sendWhole
        /// The transfer ends once `sentCount` changes have been sent.
        case end(sentCount: UInt64)
    }

    private struct Transfer {
        let number: UInt64
        /// The records that are still to be sent. `order` also has those that another transfer has sent.
        var names: Set<RecordName>
        var order: [RecordName]
        var step: Step
    }

    /// What finding a record counts for in a slice, so that many short ones do not make a long turn.
    private static var lookupBytes: Int { 512 }

    /// This turn has queued something for the cluster thread, and has not woken it yet.
    private(set) var mustWakeThread = false
    /// The number of changes that were sent to the cluster thread.
    private var sentCount: UInt64 = 0
    /// Oldest first.
    private var running: [Transfer] = []
    private var lastNumber: UInt64 = 0
    private var syncs: [Sync] = []
    /// What the cluster thread knows of this shard's disk.
    private var isDiskFull = false

    // MARK: Changes

    mutating func didSend(changeCount: Int) {
        sentCount += UInt64(changeCount)
        mustWakeThread = true
    }

    mutating func didQueueFlowPackets() { mustWakeThread = true }
    mutating func willWakeThread() { mustWakeThread = false }

    /// True: the cluster thread does not know this state yet, so the shard must tell it.
    mutating func didCheckDisk(isFull: Bool) -> Bool {
        exchange(&isDiskFull, with: isFull) != isFull
    }

    /// The counts go on, so a late reply never meets a new transfer of the same number.
    mutating func didLeaveCluster() {
        running = []
        syncs = []
        isDiskFull = false
    }

    // MARK: Long records

    var isEmpty: Bool { running.isEmpty }
    /// They stay valid until `removeEnded`.
    var indices: Range<Int> { running.indices }

    @inline(always)
    var isSendingWhole: Bool { running.contains { $0.step == .sendWhole } }

    mutating func beginSendingWhole(_ names: Set<RecordName>) { begin(names, with: .sendWhole) }

    /// Begins a transfer that sends nothing if all members have these versions. It asks them once the
    /// `unsentCount` changes that wait in the store have been sent.
    mutating func beginQuerying(_ names: Set<RecordName>, versions: [Entry], unsentCount: Int) {
        begin(names, with: .queryVersions(versions, sentCount: sentCount + UInt64(unsentCount)))
    }

    mutating func advance(transferAt index: Int) -> Action {
        switch running[index].step {
        case .queryVersions(let versions, ...sentCount):
            running[index].step = .awaitReply
            return .query(versions, transfer: running[index].number)
        case .sendWhole: return .sendWhole
        case .queryVersions, .awaitReply, .end: return .wait
        }
    }

    mutating func queryDidEnd(ofTransfer number: UInt64, isConfirmed: Bool) {
        // The node may have left its cluster meanwhile.
        guard let index = running.firstIndex(where: { $0.number == number }) else { return }
        invariant(running[index].step == .awaitReply, "a transfer gets a reply without a query")
        running[index].step = isConfirmed ? .end(sentCount: 0) : .sendWhole
    }

    /// The next record to send whole; nil: the budget is used up, or none is left.
    mutating func takeNextRecord(ofTransferAt index: Int, budgetBytes: inout Int) -> RecordName? {
        invariant(running[index].step == .sendWhole, "a transfer sends records out of turn")
        while budgetBytes > 0, let name = running[index].order.popLast() {
            budgetBytes -= Self.lookupBytes
            guard running[index].names.contains(name) else { continue }
            // The record is sent in its current state, so later transfers need not send it again.
            for other in index..<running.count { running[other].names.remove(name) }
            return name
        }
        return nil
    }

    func hasRecordsLeft(inTransferAt index: Int) -> Bool { !running[index].order.isEmpty }

    /// The transfer ends once the `unsentCount` changes that wait in the store have been sent.
    mutating func didQueueAllRecords(ofTransferAt index: Int, unsentCount: Int) {
        invariant(running[index].names.isEmpty, "a transfer ends before its last record")
        running[index].step = .end(sentCount: sentCount + UInt64(unsentCount))
    }

    mutating func removeEnded() {
        let sent = sentCount
        running.removeAll { if case .end(...sent) = $0.step { true } else { false } }
    }

    private mutating func begin(_ names: Set<RecordName>, with step: Step) {
        lastNumber += 1
        running.append(Transfer(number: lastNumber, names: names, order: Array(names), step: step))
    }

    // MARK: Flushes and syncs

    /// A flush of all transfers so far, and of the `unsentCount` changes that wait in the store.
    func makeFlush(unsentCount: Int) -> Flush {
        Flush(changeCount: sentCount + UInt64(unsentCount), lastTransfer: lastNumber)
    }

    func isComplete(_ flush: Flush) -> Bool {
        sentCount >= flush.changeCount && running.first?.number ?? .max > flush.lastTransfer
    }

    mutating func beginSync(_ sync: Sync) { syncs.append(sync) }

    /// The oldest sync, if its changes have been sent. The shard reports it once they are durable too.
    @inline(always)
    var flushedSync: Sync? {
        guard let sync = syncs.first, isComplete(sync.flush) else { return nil }
        return sync
    }

    mutating func didReportSync() {
        invariant(flushedSync != nil, "a sync was reported before its changes were sent")
        syncs.removeFirst()
    }
}
