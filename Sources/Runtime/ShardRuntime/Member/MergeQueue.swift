import Cluster
import Keyspace
import Replication
import Safety

/// The messages of the cluster thread that this shard has yet to handle, and the changes of other
/// nodes that wait for locks.
///
/// Messages are handled in their order. One that can't finish stays first, and may pause the inbox.
struct MergeQueue {
    private enum Pause {
        case over
        case until(ms: UInt64)
        /// Until `resume` is called, by the wait list or by a message that overtakes the others.
        case untilResumed
    }

    /// How long merging pauses when the journal has no space.
    private static var fullDiskPauseMs: UInt64 { 100 }

    private var inbox: [ClusterExchange.ForShard] = []
    /// The messages that this turn has handled. They are removed together, by `endReading`.
    private var handledCount = 0
    /// How many records of the next message are merged or parked.
    private var mergedCount = 0
    private var inboxPause = Pause.over

    private(set) var parked = ParkedChanges<ParkedChange, PostponedStep>()
    /// On a full disk, the parked changes wait until this time.
    private(set) var parkedDueMs: UInt64 = 0
    /// How many read barriers wait for the parked changes of all shards.
    private(set) var readBarrierCount = 0

    /// This shard has merged the records of the strong log up to this stamp.
    private(set) var logStamp = Stamp(rawValue: 0)
    /// The time of day for which each member was last out of reach.
    private var absences: [Origin: ClosedRange<Int64>] = [:]
    /// Merged accounts that the account service does not have yet.
    private var arrivedAccounts: [[UInt8]] = []

    // MARK: The inbox

    @inline(always)
    var isIdle: Bool { inbox.isEmpty && parked.isEmpty }
    var messageCount: Int { inbox.count }

    /// When the next message may be handled; nil: there is none, or it waits for `resume`.
    @inline(always)
    var inboxDueMs: UInt64? {
        guard !inbox.isEmpty else { return nil }
        switch inboxPause {
        case .over: return 0
        case .until(let ms): return ms
        case .untilResumed: return nil
        }
    }

    var nextMessage: ClusterExchange.ForShard? {
        handledCount < inbox.count ? inbox[handledCount] : nil
    }

    mutating func receive(_ message: ClusterExchange.ForShard) { inbox.append(message) }

    mutating func didHandleMessage() {
        invariant(handledCount < inbox.count, "a message was handled that is not in the inbox")
        invariant(mergedCount == 0, "a message leaves the inbox with only some records merged")
        handledCount += 1
    }

    mutating func endReading() { inbox.removeFirst(exchange(&handledCount, with: 0)) }

    mutating func pause(untilMs: UInt64) { inboxPause = .until(ms: untilMs) }
    mutating func pauseUntilResumed() { inboxPause = .untilResumed }
    mutating func resume() { inboxPause = .over }

    mutating func pauseForJournalSpace(atMs nowMs: UInt64) {
        pause(untilMs: nowMs + Self.fullDiskPauseMs)
    }

    // MARK: The records of the next message

    /// Whether an earlier turn has merged some of them.
    var hasBegunRecords: Bool { mergedCount > 0 }

    func nextRecord(of entries: [Entry]) -> Entry? {
        invariant(mergedCount <= entries.count, "another message has overtaken a half merged one")
        return mergedCount < entries.count ? entries[mergedCount] : nil
    }

    /// Call when the record is merged or parked. Returns how many of the message's records are.
    mutating func didTakeRecord() -> Int {
        mergedCount += 1
        return mergedCount
    }

    /// False: some records are left for a later turn.
    mutating func finishRecords(of entries: [Entry]) -> Bool {
        guard mergedCount == entries.count else { return false }
        mergedCount = 0
        return true
    }

    // MARK: Parked changes

    mutating func park(_ change: ParkedChange, behind key: UInt64) { parked.park(change, of: key) }

    /// The step becomes due when the changes that are parked by now have been merged.
    mutating func postpone(_ step: PostponedStep) { parked.postpone(step) }

    /// Returns whether that was the key's last parked change.
    mutating func didMergeFirstParkedChange(of key: UInt64) -> Bool {
        invariant(parked.hasChanges(of: key), "a parked change was merged twice")
        parked.removeFirstChange(of: key)
        return !parked.hasChanges(of: key)
    }

    mutating func didRunDueStep() { parked.removeDueStep() }

    mutating func pauseParkedChangesForJournalSpace(atMs nowMs: UInt64) {
        parkedDueMs = nowMs + Self.fullDiskPauseMs
    }

    mutating func beginReadBarrier() { readBarrierCount += 1 }

    mutating func endReadBarrier() {
        invariant(readBarrierCount > 0, "a read barrier ends that was not counted")
        readBarrierCount -= 1
    }

    // MARK: What merging finds and needs

    mutating func didMergeLog(upTo stamp: Stamp) { logStamp = stamp }

    mutating func didMergeAccount(_ encoded: [UInt8]) { arrivedAccounts.append(encoded) }

    mutating func takeArrivedAccounts() -> [[UInt8]] { exchange(&arrivedAccounts, with: []) }

    func absence(of member: Origin) -> ClosedRange<Int64>? { absences[member] }

    mutating func memberDidFallSilent(_ member: Origin, atMs sinceMs: Int64) {
        absences[member] = sinceMs ... .max
    }

    mutating func memberDidReturn(_ member: Origin, atMs returnMs: Int64) {
        guard let sinceMs = absences[member]?.lowerBound else { return }
        absences[member] = sinceMs...max(sinceMs, returnMs)
    }

    mutating func didLeaveCluster() { absences = [:] }
}
