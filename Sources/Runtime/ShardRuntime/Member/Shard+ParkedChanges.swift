import Cluster
import Keyspace
import Machine
import Replication
import Safety
import Storage
import Synchronization

/// What waits until its key is no longer locked.
enum ParkedChange {
    case record(Entry)
    /// Work that must follow the key's earlier changes, such as the reply to one of them.
    case step(Callback<(inout Shard) -> Void>)

    /// Many small changes take far more memory than their values.
    private static var overheadBytes: Int { 256 }

    var valueBytes: Int { if case .record(let entry) = self { entry.value.count } else { 0 } }
    var memoryBytes: Int { valueBytes + Self.overheadBytes }
}

/// What waits until all earlier changes are merged.
enum PostponedStep {
    case message(ClusterExchange.ForShard)
    case step(Callback<(inout Shard) -> Void>)
}

/// Transactions and long commands need their keys unchanged. So a change from the cluster that meets
/// a lock is parked, and the shard goes on with the messages behind it. The change is merged when
/// the lock's present holder ends, before the requests that wait for the key.
extension Shard {
    /// How a message from the cluster thread depends on the changes that were sent before it.
    enum MessageOrder {
        /// It may overtake parked changes.
        case free
        /// It says or assumes that those changes are merged. Later messages may overtake it.
        case afterParked
        /// It divides all changes into earlier and later ones, so later messages wait too.
        case strict
    }

    func order(of message: ClusterExchange.ForShard) -> MessageOrder {
        switch message {
        case .sync, .logProgress, .dropTombstones, .barrier(.merged, _), .endWalk: .afterParked
        // A walk stands for the records at its beginning, so only its first slice waits.
        case .walk(let request): peers.walks.isUnderWay(request.number) ? .free : .afterParked
        case .cut(let snapshot):
            store.durability.snapshotter?.endingBackup?.snapshot == snapshot ? .strict : .free
        case .drop, .dropRecords, .alone: .strict
        default: .free
        }
    }

    // MARK: Parking

    /// The key for whose lock a change of this record has to wait. nil: it may change now.
    mutating func blockingKey(of name: RecordName) -> UInt64? {
        guard hasLocks, let hash = store.hashOfLock(protecting: name) else { return nil }
        let mustWait = peers.merging.parked.hasChanges(of: hash) || transactions.locks.isHeld(hash)
        return mustWait ? hash : nil
    }

    mutating func park(_ change: ParkedChange, behind key: UInt64) {
        transactions.locks.reserve(key)
        peers.merging.park(change, behind: key)
        peers.exchange.backlog.parkedBytes.add(change.memoryBytes, ordering: .relaxed)
    }

    // MARK: Waiting

    mutating func hasParkedChanges(_ name: RecordName) -> Bool {
        !peers.merging.parked.isEmpty && peers.merging.parked.hasChanges(of: store.hash(of: name))
    }

    /// Calls `step` once the parked changes of these keys are merged, perhaps at once.
    mutating func afterMerging(
        _ names: ArraySlice<RecordName>, _ step: @escaping (inout Shard) -> Void
    ) {
        guard let index = names.firstIndex(where: { hasParkedChanges($0) }) else {
            return step(&self)
        }
        let awaitOthers = { (shard: inout Shard) in shard.afterMerging(names[(index + 1)...], step)
        }
        park(.step(Callback(awaitOthers)), behind: store.hash(of: names[index]))
    }

    /// Calls `step` once every shard has merged the changes that it has parked by now.
    mutating func afterMergingOnAllShards(_ step: @escaping (inout Shard) -> Void) {
        guard peers.exchange.backlog.parkedBytes.load(ordering: .relaxed) > 0 else {
            return step(&self)
        }
        let caller = shardIndex
        var shardsLeft = shardCount
        peers.merging.beginReadBarrier()
        let count = { (shard: inout Shard) in
            invariant(shardsLeft > 0, "a shard reports its parked changes twice")
            shardsLeft -= 1
            guard shardsLeft == 0 else { return }
            shard.peers.merging.endReadBarrier()
            step(&shard)
        }
        let report = { (shard: inout Shard) in shard.run(onShard: caller, count) }
        for target in 0..<shardCount {
            run(onShard: target) { shard in
                if shard.peers.merging.parked.isEmpty { return report(&shard) }
                shard.peers.merging.postpone(.step(Callback(report)))
            }
        }
    }

    // MARK: Merging

    /// Whether a lock has ended that changes were waiting for, or a step is due.
    var hasUnblockedChanges: Bool {
        @inline(always) mutating get { !peers.merging.parked.isEmpty && hasFreedKeyOrDueStep() }
    }

    @inline(never)
    private mutating func hasFreedKeyOrDueStep() -> Bool {
        transactions.locks.firstFreedKey() != nil || peers.merging.parked.dueStep != nil
    }

    mutating func mergeUnblockedChanges(until endNs: UInt64) {
        repeat {
            let key = transactions.locks.firstFreedKey()
            let change = key.flatMap { peers.merging.parked.firstChange(of: $0) }
            guard store.hasJournalCapacity(changes: 2, valueBytes: change?.valueBytes ?? 0) else {
                peers.merging.pauseParkedChangesForJournalSpace(atMs: turn.nowMs)
                break
            }
            if let key, let change {
                mergeFirstParkedChange(change, of: key)
            } else if let step = peers.merging.parked.dueStep {
                if runPostponedStep(step, until: endNs) { peers.merging.didRunDueStep() }
            } else {
                break
            }
        } while Clock.monotonicNs() < endNs
        signalRetryEvent()
        resumeLockWaiters()
    }

    private mutating func mergeFirstParkedChange(_ change: ParkedChange, of key: UInt64) {
        switch change {
        case .record(let entry): mergeRemoteEntry(entry)
        case .step(let step): step.invoke(&self)
        }
        let wasLast = peers.merging.didMergeFirstParkedChange(of: key)
        peers.exchange.backlog.parkedBytes.subtract(change.memoryBytes, ordering: .relaxed)
        guard wasLast else { return }
        transactions.locks.endReservation(key)
        resumeRequestsAwaitingMerges()
    }

    /// False: the step is not finished yet.
    private mutating func runPostponedStep(_ step: PostponedStep, until endNs: UInt64) -> Bool {
        switch step {
        case .message(let message): return handleClusterMessage(message, until: endNs)
        case .step(let step): step.invoke(&self)
        }
        return true
    }

    // MARK: Readiness

    /// Whether so much is parked that the node will soon take no more changes, and no revocations.
    package var areLocksCrowdingOutChanges: Bool {
        mutating get { peers.exchange.backlog.isCrowdedByLocks }
    }

    /// Tells the node whether locks keep this shard from applying the changes of all its keys.
    mutating func reportLockStall() {
        var isStalled = hasLocks && transactions.locks.isWholeShardHeld
        if !isStalled, !peers.merging.parked.isEmpty {
            let isInboxBlocked = peers.merging.nextMessage.map { order(of: $0) } == .strict
            isStalled = isInboxBlocked || peers.exchange.isMergeBacklogFull
        }
        peers.exchange.backlog.recordLockStall(isStalled, of: shardIndex, atMs: turn.nowMs)
    }
}
