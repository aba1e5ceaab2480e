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
    }

    /// A node that has stood still for this long may have been replaced. It hears the others first.
    private static let stallMs: Int64 = 2000

    public var isHandingOver: Bool { handover != nil }

    public func receiveAnswers(_ store: inout Store) {
        let answers = exchange.answers.withLock { answers in
            defer { answers = [] }
            return answers
        }
        for answer in answers { receive(answer, &store) }
    }

    /// When shard 0 must call next, by the time of day.
    public func dueMs(_ store: inout Store) -> Int64? {
        guard case .sending = phase else { return exchange.isInUse ? periodEndMs : nil }
        if handover != nil { return periodEndMs }
        var isQuiet =
            !store.isInCluster && !hasToSave && sweep == nil
            && endsSeen == exchange.credentials.revocations.changes && hookCount > 0
        if case .idle = saving {} else { isQuiet = false }
        let times = [queue.nextDueMs, recovery == nil ? queue.recoveryDueMs : nil, lateMs]
        let dueMs = times.compactMap { $0 }.min().map { max($0, pausedUntilMs) }
        return isQuiet ? dueMs : min(dueMs ?? .max, periodEndMs)
    }

    /// The node that wrote the checkpoint last sends while it lives. Then the living node with the
    /// lowest origin takes over. Under a map, each node sends for its groups. A node that hears
    /// less than half of its cluster does not send.
    /// True: the service has begun or ended, so the shards need its new `filter`.
    public func chooseSender(_ store: inout Store) -> Bool {
        var after: [UInt8] = []
        let hasHooks = store.hookKeys(HookRecord.hook(id: []).key, after: &after, count: 1) != nil
        exchange.hasHooks.store(hasHooks || exchange.pusherURL != nil, ordering: .relaxed)
        // After the last hook, its deliveries are still to be deleted.
        var isSender = hasHooks || queue.hasUnsaved || !unsaved.isEmpty
        if isSender, store.isInCluster, let view = exchange.cluster.view.withLock({ $0 }) {
            let living = view.nodes.filter { $0.isAlive || $0.isMe }.map(\.origin)
            let last = unsafe store.record(.checkpoint)?.stamp.origin
            let sender = store.mapView?.me ?? living.first { $0 == last } ?? living.min()
            isSender =
                sender == store.pendingChanges.origin && 2 * living.count >= view.nodes.count
                && (isOn || view.isCaughtUp)
            if isSender, last != sender, store.mapView == nil {
                let hasCheckpoint = isOn && groups == nil
                store.write(
                    .checkpoint,
                    hasCheckpoint ? checkpoint.encoded : store.value(.checkpoint) ?? [])
            }
            if isOn, store.wallMs > periodEndMs + Self.stallMs {
                pausedUntilMs = store.wallMs + Self.stallMs
            }
        }
        guard isSender || isOn else { return false }
        let wasOn = isOn
        let next = store.mapView.map {
            store.hookGroups(under: $0, having: groups ?? (wasOn ? .all : []))
        }
        if isSender, wasOn {
            guard next != groups || handover != nil, handOver(&store) else { return false }
        }
        if isSender { begin(for: next, &store) } else { end(&store) }
        if store.isInCluster, isOn != wasOn {
            store.log.info(isOn ? "sending hooks" : "no longer sending hooks")
        }
        return true
    }

    /// Begins a scan if the backlog of pushes has missed changes.
    public func scanForPushes() -> HookScan? {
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
        phase = .sending
        isScanningForPushes = false
        exchange.call()
    }

    /// Begins to store what is pending. First each shard says how far the checkpoint may go.
    /// nil: there is nothing to store.
    public func beginPeriod(_ store: inout Store) -> Period? {
        sweepEnded(&store)
        guard case .idle = saving, case .sending = phase, hasToSave else { return nil }
        saving = .askingShards
        // The changes of another node arrive nearly in order. So the checkpoint stays a period
        // behind.
        return Period(term: term, seen: storableCheckpoint(atMs: store.wallMs))
    }

    /// `floor` is the lowest answer of the shards.
    public func advance(in period: Period, upTo floor: Stamp) {
        guard term == period.term else { return }
        var next = checkpoint
        next.advance(to: period.seen, upTo: floor)
        exchange.backlogs.withLock {
            $0.webhooks.beginPeriod()
            $0.pushes.beginPeriod()
        }
        saving = .dealing(isScanningForPushes ? checkpoint : next)
        exchange.call()
    }
}
