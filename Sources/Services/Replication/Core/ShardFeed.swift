import Cluster
import Keyspace
import Safety
import Synchronization

/// Gives the shards what the journal has merged, and waits until they have passed a barrier.
///
/// Guards take effect before the data that follows them. `GuardOrder` has the rules, and
/// docs/internals/decisions/0064 the reasons.
final class ShardFeed: Hosted {
    private struct HeldMessage {
        /// What subscribers miss if it is dropped. Batches and flows are repaired like any loss.
        let published: MessageCounts
        let handle: () -> Void
    }

    /// Shards need the log's time only for expiry, so they are not woken for each proposal.
    private static let progressEveryMs: Int64 = 100

    let host: ClusterHost
    private let local: LocalReplica
    private let walks: Walks
    private let incomingCopy: IncomingCopy
    /// Clients of this node must wait for the first full copy.
    private(set) var isClosed = false
    private var guardOrder = GuardOrder<HeldMessage>()
    private(set) var fenceCount: UInt64 = 0
    /// The log's stamp that the shards were last told, and when they may be told another.
    private var announced = (stamp: Stamp(rawValue: 0), dueMs: Int64(0))
    private var barriers: [UInt64: (left: Int, next: Callback<() -> Void>)] = [:]

    init(_ host: ClusterHost, local: LocalReplica, walks: Walks, incomingCopy: IncomingCopy) {
        self.host = host
        self.local = local
        self.walks = walks
        self.incomingCopy = incomingCopy
    }

    func closeIfNew() { isClosed = local.file.isNew }

    func open(after stamp: Stamp) {
        isClosed = false
        exchange.sendToAllShards(.open(after: stamp))
    }

    /// Call when the engine starts: the held messages may belong to streams that are gone.
    func restart() {
        announced = (Stamp(rawValue: 0), 0)
        reportLoss(of: guardOrder.dropHeldMessages())
    }

    /// Sends the shards the records that they must merge.
    func flush() {
        if let file = local.journal.takeFileWithNewEpochs() {
            // Only the records wait. The member may already learn that this node follows its epoch:
            // after a crash the node meets that epoch again, and relays once more.
            exchange.sendToAllShards(.awaitFile(number: local.beginSaving(file)))
        }
        sendGuards()
        for (shard, entries) in local.journal.takeMerges().enumerated() where !entries.isEmpty {
            exchange.backlog.mergingBytes.add(
                entries.reduce(0) { $0 + $1.value.count }, ordering: .relaxed)
            exchange.send(.merge(entries), to: shard)
        }
        let stamp = local.journal.next.committedStamp
        if stamp != announced.stamp, nowMs >= announced.dueMs {
            announced = (stamp, nowMs + Self.progressEveryMs)
            exchange.sendToAllShards(.logProgress(stamp, timeMs: local.journal.agreedTimeMs))
        }
        if let horizon = local.journal.takeHorizon() {
            let agreed = local.replica?.agreedHorizon ?? Stamp(rawValue: 0)
            exchange.sendToAllShards(.dropTombstones(upTo: horizon, agreedUpTo: agreed))
        }
    }

    /// Tells the shards that the incoming copy has these records, even if they were not merged.
    func announceCopiedKeys(of entries: [Entry]) {
        for case (let shard?, let own) in Dictionary(grouping: entries, by: local.journal.shard) {
            exchange.backlog.mergingBytes.add(
                own.reduce(0) { $0 + $1.value.count }, ordering: .relaxed)
            exchange.send(.copiedKeys(own), to: shard)
        }
    }

    // MARK: Guards

    /// The members whose messages wait for guards.
    var heldSenders: Set<Origin> { guardOrder.senders }

    /// Sends each new guard to the shard of its record, and a fence to all shards.
    private func sendGuards() {
        if let skipped = local.journal.takeSkippedStamp() {
            exchange.sendToAllShards(.skippedLog(upTo: skipped))
        }
        let guards = local.journal.takeGuards()
        let committed = local.journal.next.committedStamp
        guard !guards.isEmpty else { return guardOrder.didSendLog(upTo: committed, fence: nil) }
        // The guards of a copy or a relay come from a part of the log that this node has missed.
        let isPastLog = incomingCopy.isActive || local.file.isRegrouping
        let stamp = isPastLog ? stampAfterLog : local.journal.guardStamp
        var fence: UInt64 = 0
        for case (let shard?, let own) in Dictionary(grouping: guards, by: local.journal.shard) {
            exchange.backlog.mergingBytes.add(
                own.reduce(0) { $0 + $1.value.count }, ordering: .relaxed)
            exchange.send(.guards(own, stamp: stamp), to: shard)
            fence = exchange.sentGuardBatches.add(1, ordering: .relaxed).newValue
        }
        sendFence(fence)
        walks.addToRunningCopies(guards)
    }

    /// The deletions of these guards are guards too, so a fence follows them.
    func dropGuards(missingFrom copy: CopyCoverage) {
        exchange.sendToAllShards(.dropGuards(missingFrom: copy, stamp: stampAfterLog))
        let batches = UInt64(exchange.shardCount)
        sendFence(exchange.sentGuardBatches.add(batches, ordering: .relaxed).newValue)
    }

    private var stampAfterLog: Stamp {
        Stamp(rawValue: local.journal.next.committedStamp.rawValue + 1)
    }

    private func sendFence(_ number: UInt64) {
        fenceCount += 1
        exchange.sendToAllShards(.fence(number, stamp: local.journal.guardStamp))
        guardOrder.didSendLog(upTo: local.journal.next.committedStamp, fence: number)
    }

    /// Whether a message of another member has to wait for guards. A node that waits for its first
    /// copy shows nothing yet. One that regroups has no log to read, and relays bring guards first.
    func lacksGuards(of sender: Origin, upTo guardStamp: Stamp) -> Bool {
        guardOrder.mustHold(from: sender, guardStamp: guardStamp) && local.replica?.isNew == false
            && !local.file.isRegrouping
    }

    /// Calls `handle` once the shards have the guards that the sender of a message had.
    func afterGuards(
        of sender: Origin, upTo guardStamp: Stamp, bytes: Int, published: MessageCounts = .zero,
        _ handle: @escaping () -> Void
    ) {
        guard lacksGuards(of: sender, upTo: guardStamp) else { return handle() }
        let message = HeldMessage(published: published, handle: handle)
        reportLoss(of: guardOrder.hold(message, bytes: bytes, from: sender, guardStamp: guardStamp))
    }

    /// Once a turn.
    func releaseGuardedMessages() {
        flush()
        let passed = exchange.appliedGuardBatches.load(ordering: .acquiring)
        for message in guardOrder.release(afterFence: passed) { message.handle() }
    }

    private func reportLoss(of dropped: [HeldMessage]) {
        let missed = dropped.reduce(into: MessageCounts.zero) { $0.add($1.published) }
        if missed != .zero { exchange.sendToAllShards(.missed(missed)) }
    }

    // MARK: Barriers

    /// Calls `next` once every shard has passed the barrier.
    func after(_ barrier: Barrier, _ next: @escaping () -> Void) {
        flush()
        let number = host.makeNumber()
        barriers[number] = (exchange.shardCount, Callback(next))
        exchange.sendToAllShards(.barrier(barrier, number: number))
    }

    func shardDidPassBarrier(_ number: UInt64) {
        barriers[number]?.left -= 1
        guard barriers[number]?.left == 0 else { return }
        barriers.removeValue(forKey: number)?.next.invoke()
    }

    func shardDidFailBarrier(_ number: UInt64) { barriers[number] = nil }

    /// Call when the thread ends. The closures that wait hold on to their parts.
    func dropWaiting() {
        barriers = [:]
        _ = guardOrder.dropHeldMessages()
    }
}
