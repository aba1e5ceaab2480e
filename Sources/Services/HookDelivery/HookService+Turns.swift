import Accounts
import Cluster
import Hooks
public import Keyspace
import Machine
import Replication
public import Storage
import Synchronization

/// The decisions of shard 0 in each of its turns: who sends, and when to scan, to store and to wake.
extension HookService {
    /// One round of storing what is pending, while the shards are asked.
    public struct Period {
        let term: Int
        let seen: Checkpoint

        /// The checkpoint may go this far in the strong log.
        public var agreedStamp: Stamp { seen.agreedStamp }
    }

    /// A node that has stood still for this long may have been replaced. It first waits for news
    /// from the others.
    private static let stallMs: Int64 = 2000

    public var isHandingOver: Bool { handover != nil }

    public func handlePostResults(in store: inout Store) {
        let results = exchange.results.withLock { results in
            defer { results = [] }
            return results
        }
        for result in results { handlePostResult(result, in: &store) }
    }

    /// When shard 0 must call next, by the time of day.
    public func nextWakeMs(in store: inout Store) -> Int64? {
        guard case .sending = phase else { return exchange.isInUse ? periodEndMs : nil }
        if handover != nil { return periodEndMs }
        var isQuiet =
            !store.isInCluster && !hasToSave && sweep == nil
            && revocationsSeen == exchange.credentials.revocations.changes && hookCount > 0
        if case .idle = saving {} else { isQuiet = false }
        let times = [queue.nextDueMs, recovery == nil ? queue.recoveryDueMs : nil, lateMs]
        let dueMs = times.compactMap { $0 }.min().map { max($0, pausedUntilMs) }
        return isQuiet ? dueMs : min(dueMs ?? .max, periodEndMs)
    }

    /// The node that wrote the checkpoint last sends while it lives. Then the living node with the
    /// lowest origin takes over. Under a map, each node sends for its groups. A node that reaches
    /// less than half of its cluster does not send. True: the service has begun or ended, so the
    /// shards need its new `filter`.
    public func electSendingNode(in store: inout Store) -> Bool {
        var after: [UInt8] = []
        let hasHooks =
            store.nextHookKeys(withPrefix: HookRecord.hook(id: []).key, after: &after, count: 1)
            != nil
        exchange.hasHooks.store(hasHooks || exchange.pusherURL != nil, ordering: .relaxed)
        // After the last hook, its deliveries are still to be deleted.
        var isSender = hasHooks || queue.hasUnsaved || !unsaved.isEmpty
        if isSender, store.isInCluster, let view = exchange.cluster.view.withLock({ $0 }) {
            let living = view.nodes.filter { $0.isAlive || $0.isMe }.map(\.origin)
            let last = unsafe store.hookRecord(.checkpoint)?.stamp.origin
            let sender = store.mapView?.me ?? living.first { $0 == last } ?? living.min()
            isSender =
                sender == store.pendingChanges.origin && 2 * living.count >= view.nodes.count
                && (isOn || view.isCaughtUp)
            if isSender, last != sender, store.mapView == nil {
                let hasCheckpoint = isOn && groups == nil
                store.writeHookRecord(
                    .checkpoint,
                    hasCheckpoint ? checkpoint.encoded : store.hookRecordValue(.checkpoint) ?? [])
            }
            if isOn, store.wallMs > periodEndMs + Self.stallMs {
                pausedUntilMs = store.wallMs + Self.stallMs
            }
        }
        guard isSender || isOn else { return false }
        let wasOn = isOn
        let next = store.mapView.map {
            store.hookGroupsToSend(under: $0, having: groups ?? (wasOn ? .all : []))
        }
        if isSender, wasOn {
            guard next != groups || handover != nil, continueHandover(in: &store) else {
                return false
            }
        }
        if isSender { startSending(for: next, in: &store) } else { stopSending(in: &store) }
        if store.isInCluster, isOn != wasOn {
            store.log.info(isOn ? "sending hooks" : "no longer sending hooks")
        }
        return true
    }

    /// Begins a scan if the backlog of pushes has missed changes.
    public func beginScanForMissedPushes() -> HookScan? {
        guard case .idle = saving, !isScanningForPushes,
            exchange.backlogs.withLock({ !$0.pushes.missed.isEmpty })
        else { return nil }
        return beginScan(isWhole: false)
    }

    public func beginScan(isWhole: Bool) -> HookScan? {
        guard let filter else { return nil }
        if isWhole { phase = .scanning }
        seenBefore = checkpoint
        isScanningForPushes = !isWhole
        let number = exchange.backlogs.withLock {
            let missed = $0.pushes.takeMissed()
            $0.pushes.sought = isWhole ? nil : missed
            $0.webhooks.sought = isWhole ? nil : MissedChanges()
            $0.scan += 1
            return $0.scan
        }
        return HookScan(
            number: number, isWhole: isWhole, filter: filter, checkpoint: checkpoint,
            checkpointsOfGroups: firstCheckpoints, sinceMs: sinceMs)
    }

    public func endScan(_ scan: HookScan) {
        guard exchange.backlogs.withLock({ $0.scan }) == scan.number else { return }
        if scan.isWhole {
            exchange.backlogs.withLock { $0.beginPeriod() }
            phase = .dispatchingFinds
        }
        isScanningForPushes = false
        exchange.wakeService()
    }

    public func beginSendingIfFindsAreDispatched() {
        guard exchange.backlogs.withLock({ $0.hasDispatchedEarlier }) else { return }
        phase = .sending
        exchange.wakeService()
    }

    /// Begins to store what is pending. First each shard says how far the checkpoint may go.
    /// nil: there is nothing to store.
    public func beginSavePeriod(in store: inout Store) -> Period? {
        sweepRevokedHooks(in: &store)
        guard case .idle = saving, case .sending = phase, hasToSave else { return nil }
        saving = .queryingShards
        // The changes of another node arrive nearly in order. So the checkpoint stays a period
        // behind.
        return Period(term: term, seen: storableCheckpoint(atMs: store.wallMs))
    }

    /// `floor` is the lowest stamp that the shards have reported.
    public func advanceCheckpoint(in period: Period, upTo floor: Stamp) {
        guard term == period.term else { return }
        var next = checkpoint
        next.advance(to: period.seen, upTo: floor)
        exchange.backlogs.withLock { $0.beginPeriod() }
        saving = .dispatching(isScanningForPushes ? checkpoint : next)
        exchange.wakeService()
    }
}
