import Cluster
import Keyspace
import Synchronization

/// Puts guards into effect before the data that follows them. `GuardOrder` has the rules, and
/// docs/internals/decisions/0064 the reasons.
extension ClusterThread {
    struct HeldMessage {
        /// What subscribers miss if it is dropped. Batches and flows are repaired like any loss.
        var published: MessageCounts
        var handle: (ClusterThread) -> Void
    }

    /// Shards need the log's time only for expiry, so they are not woken for each proposal.
    private static let progressEveryMs: Int64 = 100

    /// Sends each new guard to the shard of its record, and a fence to all shards.
    func sendGuardsToShards() {
        let guards = journal.takeGuards()
        guard !guards.isEmpty else {
            return guardOrder.didSendLog(upTo: journal.next.committedStamp, fence: nil)
        }
        // The guards of a copy or a relay come from a part of the log that this node has missed.
        let isPastLog = copying != nil || journal.next.isRegrouping
        let stamp =
            isPastLog
            ? Stamp(rawValue: journal.next.committedStamp.rawValue + 1) : journal.guardStamp
        var fence: UInt64 = 0
        for case (let shard?, let own) in Dictionary(grouping: guards, by: journal.shard(of:)) {
            exchange.mergingBytes.add(own.reduce(0) { $0 + $1.value.count }, ordering: .relaxed)
            exchange.send(.guards(own, stamp: stamp), to: shard)
            fence = exchange.sentGuardBatches.add(1, ordering: .relaxed).newValue
        }
        exchange.sendToAllShards(.fence(fence, stamp: journal.guardStamp))
        guardOrder.didSendLog(upTo: journal.next.committedStamp, fence: fence)
        addToRunningCopies(guards)
    }

    /// Call when the shards have got all records of the log.
    func sendLogProgressIfDue() {
        guard journal.next.committedStamp != strong.announced.stamp, nowMs >= strong.announced.dueMs
        else { return }
        strong.announced = (journal.next.committedStamp, nowMs + Self.progressEveryMs)
        exchange.sendToAllShards(
            .logProgress(journal.next.committedStamp, timeMs: journal.agreedTimeMs))
    }

    /// Whether a message of another member has to wait for guards. A node that waits for its first
    /// copy shows nothing yet. One that regroups has no log to read, and relays bring guards first.
    func lacksGuards(of sender: Origin, upTo guardStamp: Stamp) -> Bool {
        guardOrder.mustHold(from: sender, guardStamp: guardStamp) && replica?.isNew == false
            && !journal.next.isRegrouping
    }

    /// Calls `handle` once the shards have the guards that the sender of a message had.
    func afterGuards(
        of sender: Origin, upTo guardStamp: Stamp, bytes: Int, published: MessageCounts = .zero,
        _ handle: @escaping (ClusterThread) -> Void
    ) {
        guard lacksGuards(of: sender, upTo: guardStamp) else { return handle(self) }
        let message = HeldMessage(published: published, handle: handle)
        reportLoss(of: guardOrder.hold(message, bytes: bytes, from: sender, guardStamp: guardStamp))
    }

    func reportLoss(of dropped: [HeldMessage]) {
        let missed = dropped.reduce(into: MessageCounts.zero) { $0.add($1.published) }
        if missed != .zero { exchange.sendToAllShards(.missed(missed)) }
    }

    /// Once a turn.
    func releaseGuardedMessages() {
        flushToShards()
        let passed = exchange.appliedGuardBatches.load(ordering: .acquiring)
        for message in guardOrder.release(afterFence: passed) { message.handle(self) }
    }

    /// A message with data of this node, as it is sent.
    func guarded(_ bytes: [UInt8]) -> [UInt8] {
        GuardedMessage(bytes, guardStamp: journal.guardStamp).packed
    }
}
