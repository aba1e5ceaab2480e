public import Identity
public import Keyspace
import Pools

/// The pending deliveries of all hooks: what is sent next, and when it is tried again.
///
/// The host records changes, takes attempts, and reports how each has ended. Now and then it stores
/// what `takeUnsaved` returns. A delivery that succeeds before that is never stored.
public struct DeliveryQueue {
    /// The limits of one webhook's pool: about 1,000 and 100,000 short keys of one owner. Each
    /// pending key is also a record of shard 0.
    static let webhookBytesMin = 800 << 10
    static let webhookBytesMax = 80 << 20
    static let lateError =
        "Changes have been due for over 30 s: they come faster than the receiver answers"
    /// A hook stops when it has only failed for this long.
    static let failingMsMax: Int64 = 3 * 86_400_000
    static let retryMsMax: Int64 = 3_600_000
    public static let pushPendingMax = 100
    static let pushEveryMs: Int64 = 1000
    static let pushBurst: Int64 = 10
    /// Requests in flight: of one hook by default, to one push service, and of all webhooks or all
    /// pushes. Each may take a socket.
    static let inFlightPerHookMax = 8
    static let inFlightPerLaneMax = 128
    static let inFlightPerKindMax = 1024
    /// Pushes in flight for one user. They outlive their hooks, so the limit on hooks does not
    /// bound them.
    static let inFlightPerCreatorMax = 256
    /// After an announcement, all its hooks are due once more, only to be forgotten.
    static let stepsMax = 256

    /// One request. The host reads the key, and sends its state or the next entry of its log.
    public struct Attempt {
        public let pending: PendingDelivery
        /// The delivery's event when the attempt began.
        public let event: HookEvent
        fileprivate let state: HookState
        fileprivate let lane: Lane

        public var hook: UInt64 { state.number }
    }

    /// How much of its delivery an attempt covers.
    public enum Part: Equatable, Sendable {
        /// The attempt's whole event.
        case all
        /// The key's value, which may be newer than the attempt's event.
        case value(revision: UInt64)
        /// `skipped` replaces that of the delivery.
        case entries(upTo: LogOffset, skipped: SkippedEntries = SkippedEntries())
        /// A run of muted entries, which the delivery has never counted.
        case mutedEntries(upTo: LogOffset, skipped: SkippedEntries)

        fileprivate var lastEntry: LogOffset? {
            switch self {
            case .entries(let offset, _), .mutedEntries(let offset, _): offset
            case .all, .value: nil
            }
        }
    }

    public enum Outcome: Equatable, Sendable {
        case delivered(Part)
        /// There was nothing to send.
        case dropped(Part)
        /// A push service will never take this message.
        case refused(Part)
        /// It may take the message without its value.
        case tooLong
        case postponed(untilMs: Int64)
        case failed(String, retryAfterMs: Int64? = nil)
    }

    /// A record to store or delete: a delivery, or the status of a hook.
    public struct Unsaved {
        fileprivate let state: HookState
        fileprivate let pending: PendingDelivery?

        public var id: [UInt8] { state.id }
        public var subject: Subject? { pending?.subject }
        public var isOfPushHook: Bool { state.isPush }
        /// The user whose quota pays for the record; nil: it is the node's own.
        public var tenant: Identifier? { state.isPush && pending != nil ? state.creator : nil }
    }

    private var states: [UInt64: HookState] = [:]
    /// The webhooks among them.
    private var webhooks: [UInt64: HookState] = [:]
    private var lanes: [[UInt8]: Lane] = [:]
    /// For webhooks, then for pushes: users cannot hold back the admin's hooks.
    private var schedules = [Schedule<Lane>(), Schedule<Lane>()]
    private var sendingCounts = [0, 0]
    private var pushCounts: [Identifier: Int] = [:]
    /// The memory of the deliveries of all push hooks. Their creators are charged for it.
    private var pushPool = Pool(.hookQueue, capacity: 0)
    private var unsaved: [Unsaved] = []
    /// How many deliveries were finished without being stored, since `unsaved` was last cleared of
    /// such.
    private var needlessCount = 0
    private var addedCount: UInt64 = 0

    public private(set) var pendingCount = 0
    public private(set) var stoppedCount = 0
    /// The memory of the deliveries of push hooks, and of those of webhooks.
    public var pushBytes: Int { pushPool.count }
    public private(set) var webhookBytes = 0
    /// The hooks that have stopped since the host last emptied this list, and why.
    public var stops: [(id: [UInt8], reason: String)] = []

    public init() {}

    /// Hook states and lanes refer to each other, so a queue must be emptied before it is dropped.
    public mutating func removeAll() {
        for lane in lanes.values { lane.states = Schedule() }
        self = DeliveryQueue()
    }

    public func status(ofHook hook: UInt64) -> HookStatus { states[hook]?.status ?? HookStatus() }

    /// Gives an error to each webhook with a change that has been due for `lateMs`. Returns whether
    /// any is late or has stopped, and when the next will be late.
    public mutating func checkForLateWebhooks(lateMs: Int64, atMs nowMs: Int64) -> (
        isAnyLate: Bool, nextMs: Int64?
    ) {
        var isAnyLate = false
        var nextMs: Int64?
        for state in webhooks.values {
            let limitMs = state.dueSinceMs.map { $0 + lateMs }
            if state.isStopped || limitMs ?? .max <= nowMs {
                isAnyLate = true
                if state.status.lastError == nil {
                    recordError(Self.lateError, in: state, atMs: nowMs)
                }
                continue
            }
            if let limitMs { nextMs = min(limitMs, nextMs ?? .max) }
            if state.status.lastError == Self.lateError {
                clearError(of: state)
                reschedule(state, atMs: nowMs)
            }
        }
        return (isAnyLate, nextMs)
    }

    public var nextDueMs: Int64? {
        schedules.indices.filter { sendingCounts[$0] < Self.inFlightPerKindMax }
            .compactMap { schedules[$0].first?.dueMs }.min()
    }

    // MARK: Hooks

    /// A hook was put again, or deleted (nil).
    public mutating func updateHook(_ number: UInt64, to hook: Hook?, atMs nowMs: Int64) {
        guard let state = states[number] else { return }
        guard let hook, hook.createdMs == state.createdMs else {
            // Otherwise each delivery would be searched for in the queue.
            while state.takeDue() != nil {}
            for pending in state.deliveries.values { removeDelivery(pending, from: state) }
            if state.isStopped { stoppedCount -= 1 }
            state.status = HookStatus()
            markUnsaved(state)
            return closeState(state)
        }
        guard hook.putMs != state.putMs else { return }
        state.putMs = hook.putMs
        state.waitMs = hook.waitMs
        state.parallel = hook.parallel ?? Self.inFlightPerHookMax
        leaveLane(state)
        state.lane = enterLane(of: hook, id: state.id)
        if state.isStopped {
            stoppedCount -= 1
            state.status.stoppedPutMs = 0
            state.status.failingSinceMs = 0
            markUnsaved(state)
        }
        // The receiver may have been repaired.
        for pending in state.deliveries.values where pending.failures > 0 && !pending.isSending {
            pending.failures = 0
            if !pending.isDue { state.waiting.set(pending, dueMs: nowMs) }
        }
        reschedule(state, atMs: nowMs)
    }

    /// Restores a stored delivery, or the hook's status. False: the record is not of this hook.
    public mutating func restoreRecord(
        _ encoded: [UInt8], isStatus: Bool, of number: UInt64, id: [UInt8], hook: Hook,
        atMs nowMs: Int64
    ) -> Bool {
        let state = findOrAddState(for: number, id: id, hook: hook)
        defer { reschedule(state, atMs: nowMs) }
        if isStatus {
            guard var status = HookStatus(encoded: encoded, of: hook) else { return false }
            if status.stoppedPutMs != 0, !status.isStopped(hook) {
                status.stoppedPutMs = 0
                status.failingSinceMs = 0
            }
            stoppedCount += (status.stoppedPutMs != 0 ? 1 : 0) - (state.isStopped ? 1 : 0)
            status.pendingCount = state.status.pendingCount
            var missed = status.missed
            status.missed = state.status.missed
            state.status = status
            state.isStored = true
            if missed.sinceMs < status.missed.sinceMs {
                // The tenants of Pusher's members differ from process to process.
                if hook.isForPusher { missed = MissedChanges(of: nil, sinceMs: missed.sinceMs) }
                let isFirst = state.recoveries.isEmpty
                recordMissed(missed, in: state, atMs: nowMs)
                // Logs that were restored before the status must wait for the scan, too.
                for pending in state.deliveries.values
                where isFirst && !pending.isDue && !pending.isSending && pending.failures == 0 {
                    state.enqueue(pending)
                }
            }
            markUnsaved(state)
            return true
        }
        guard let pending = PendingDelivery(encoded: encoded, createdMs: hook.createdMs) else {
            return false
        }
        if let known = state.deliveries[pending.subject] {
            known.isStored = true
        } else {
            addDelivery(pending, to: state, atMs: nowMs)
        }
        return true
    }

    // MARK: Changes

    /// A hook's key has changed. `hasCapacity`: whether there is memory for another delivery of a
    /// push hook. The deliveries of each kind have `bytesMax`. `isRecovered`: a `Recovery` has
    /// found it.
    public mutating func enqueueChange(
        _ trigger: HookTrigger, for number: UInt64, id: [UInt8], hook: Hook,
        hasCapacity: Bool = true, bytesMax: Int = .max, isRecovered: Bool = false, atMs nowMs: Int64
    ) {
        let state = findOrAddState(for: number, id: id, hook: hook)
        defer { reschedule(state, atMs: nowMs) }
        if state.isStopped { return }
        var event = trigger.event
        if hook.isPush { event.entries?.closes = false }
        let isNothing = hook.isPush && (event.kind != .updated || event.entries?.count == 0)
        if let pending = state.deliveries[trigger.subject] {
            if isRecovered {
                pending.isRestored = true
                // It has not come through the backlog, so a later change may have overtaken it.
                if event.entries == nil, event.revision < pending.event.revision { return }
            }
            // A scan may find a change that was also recorded as it happened.
            if event == pending.event { return }
            if isNothing, event.kind != .updated, !pending.isSending {
                return removeDelivery(pending, from: state)
            }
            editEvent(of: pending, in: state) { $0.merge(event) }
            if pending.isSending {
                pending.changedMs = pending.changedMs ?? nowMs
                if let after = event.entries?.after {
                    pending.addedAfter = min(after, pending.addedAfter ?? after)
                }
            }
        } else if !isNothing {
            let changedMs = isRecovered ? min(trigger.sinceMs, nowMs) : nowMs
            let pending = PendingDelivery(trigger.subject, event, dueMs: changedMs + hook.waitMs)
            pending.tenant = trigger.tenant
            pending.isRecovered = isRecovered
            pending.isRestored = isRecovered
            if trigger.isFromScan, !isRecovered { pending.sinceMs = hook.sinceMs }
            if hook.isPush, !hasCapacity || !hasMemory(for: pending, in: state, bytesMax: bytesMax)
            {
                recordError(
                    "A change was dropped, because --client-memory is full", in: state, atMs: nowMs)
                guard let dropped = state.firstToDrop else { return }
                removeDelivery(dropped, from: state)
            } else if !hook.isPush, !isRecovered,
                !hasMemory(for: pending, in: state, bytesMax: bytesMax)
            {
                return recordMissed(
                    MissedChanges(of: trigger.tenant, sinceMs: trigger.sinceMs), in: state,
                    atMs: nowMs)
            }
            addDelivery(pending, to: state, atMs: nowMs)
            markUnsaved(state, delivery: pending)
            // A burst must not pile up in `waiting`, where owners take no turns.
            if !hook.isPush { state.moveDueDeliveries(atMs: nowMs) }
        }
        while hook.isPush, state.status.pendingCount > Self.pushPendingMax,
            let pending = state.firstToDrop
        {
            let kept =
                pending.event.requestCount - (state.status.pendingCount - Self.pushPendingMax)
            if kept > 0 {
                editEvent(of: pending, in: state) { $0.entries?.count = kept }
            } else {
                removeDelivery(pending, from: state)
            }
        }
    }

    /// The user has seen a log up to an offset.
    public mutating func markLogSeen(
        _ subject: Subject, upTo offset: LogOffset, for number: UInt64, atMs nowMs: Int64
    ) {
        guard let state = states[number], let pending = state.deliveries[subject],
            !pending.isSending
        else { return }
        // A count that is too high only shows in `owed`. One that is too low would lose a push.
        let counted = pending.event.entries?.mayHaveMuted == true ? 0 : 1
        if !dropEntries(upTo: offset, counted: counted, from: pending, in: state) {
            removeDelivery(pending, from: state)
        }
        reschedule(state, atMs: nowMs)
    }

    // MARK: Missed changes

    /// The time of the oldest change that a running webhook has missed.
    public var missedSinceMs: Int64? {
        webhooks.values.lazy.filter { !$0.isStopped && !$0.status.missed.isEmpty }
            .map(\.status.missed.sinceMs).min()
    }

    public var recoveryDueMs: Int64? {
        webhooks.values.lazy.compactMap(\.readyRecovery?.dueMs).min()
    }

    /// Changes that may be a webhook's were dropped on their way here, because a queue was full.
    public mutating func recordMissed(
        _ missed: MissedChanges, for number: UInt64, id: [UInt8], hook: Hook, atMs nowMs: Int64
    ) {
        let state = findOrAddState(for: number, id: id, hook: hook)
        if !state.isStopped { recordMissed(missed, in: state, atMs: nowMs) }
    }

    /// The recovery whose scan takes a step now. The host enqueues what that finds.
    public mutating func nextRecovery(atMs nowMs: Int64) -> Recovery? {
        let first = webhooks.values.lazy.compactMap(\.readyRecovery).min { $0.dueMs < $1.dueMs }
        guard let first, first.dueMs <= nowMs else { return nil }
        first.hasBegun = true
        first.dueMs = nowMs
        webhooks[first.hook]?.scannedTenant = first.tenant
        return first
    }

    /// False: its hook has stopped or was deleted.
    public func isStillNeeded(_ recovery: Recovery) -> Bool {
        guard let state = webhooks[recovery.hook], !state.isStopped else { return false }
        return state.recoveries.contains { $0 === recovery }
    }

    /// The scan has seen all records.
    public mutating func finishRecovery(_ recovery: Recovery, atMs nowMs: Int64) {
        guard let state = webhooks[recovery.hook] else { return }
        state.recoveries.removeAll { $0 === recovery }
        state.hasUnsavedFinds = true
        for pending in recovery.logs where !pending.isFinished {
            state.waiting.set(pending, dueMs: pending.firstDueMs)
        }
        markUnsaved(state)
        reschedule(state, atMs: nowMs)
    }

    private mutating func recordMissed(
        _ missed: MissedChanges, in state: HookState, atMs nowMs: Int64
    ) {
        state.planRecovery(of: missed, atMs: nowMs)
        state.status.missed.add(missed)
        markUnsaved(state)
    }

    // MARK: Attempts

    /// nil also if it has passed many hooks with nothing to send. `nextDueMs` then says that more are due.
    public mutating func startNextAttempt(atMs nowMs: Int64) -> Attempt? {
        var stepCount = 0
        for kind in schedules.indices {
            while sendingCounts[kind] < Self.inFlightPerKindMax, let lane = schedules[kind].first,
                lane.dueMs <= nowMs, let state = lane.states.first, stepCount < Self.stepsMax
            {
                stepCount += 1
                // It goes behind the other hooks that are due.
                lane.states.set(state, dueMs: nil)
                state.dueMs = nowMs
                defer { reschedule(state, atMs: nowMs) }
                state.moveDueDeliveries(atMs: nowMs)
                guard let pending = state.takeDue() else { continue }
                if state.isPush, pushCounts[state.creator, default: 0] >= Self.inFlightPerCreatorMax
                {
                    state.waiting.set(pending, dueMs: nowMs + Self.pushEveryMs)
                    continue
                }
                pending.isSending = true
                state.sendingCount += 1
                lane.sendingCount += 1
                sendingCounts[kind] += 1
                if state.isPush {
                    pushCounts[state.creator, default: 0] += 1
                    state.burstRefilledMs = max(state.burstRefilledMs, nowMs) + Self.pushEveryMs
                }
                return Attempt(pending: pending, event: pending.event, state: state, lane: lane)
            }
        }
        return nil
    }

    /// `random` spreads the retries.
    public mutating func finishAttempt(
        _ attempt: Attempt, outcome: Outcome, atMs nowMs: Int64, random: UInt64
    ) {
        let state = attempt.state
        let pending = attempt.pending
        state.sendingCount -= 1
        attempt.lane.sendingCount -= 1
        sendingCounts[state.isPush ? 1 : 0] -= 1
        if state.isPush, let count = pushCounts[state.creator] {
            pushCounts[state.creator] = count > 1 ? count - 1 : nil
        }
        reschedule(attempt.lane)
        guard !state.isClosed else { return }
        var dueMs: Int64?
        switch outcome {
        // A refusal shows that the service is there, and counts against the rate like a success.
        case .delivered(let part), .refused(let part):
            dueMs = markDelivered(part, of: attempt, atMs: nowMs)
            guard !state.isStopped, let error = state.status.lastError else { break }
            state.status.failingSinceMs = 0
            if state.failing.isEmpty, error != Self.lateError { clearError(of: state) }
        case .dropped(let part):
            state.burstRefilledMs -= Self.pushEveryMs
            dueMs = markDelivered(part, of: attempt, atMs: nowMs)
        case .tooLong:
            state.burstRefilledMs -= Self.pushEveryMs
            pending.wasTooLong = true
            dueMs = nowMs
        case .postponed(let untilMs):
            state.burstRefilledMs -= Self.pushEveryMs
            dueMs = untilMs
            // Only the `wait` of a log's next entry is this long. A lock or a lack of memory is not.
            if untilMs > nowMs + Checkpoint.periodMs {
                state.resetAge(of: pending, dueSinceMs: untilMs)
            }
        case .failed(let reason, let retryAfterMs):
            let backoffMs = min(1000 << Int64(pending.failures), Self.retryMsMax)
            pending.failures = min(pending.failures + 1, 12)
            state.failing.insert(pending.number)
            let jitterMs = Int64(random % UInt64(backoffMs / 5))
            dueMs = nowMs + min(retryAfterMs ?? backoffMs - jitterMs, Self.retryMsMax)
            if state.isStopped { break }
            recordError(reason, in: state, atMs: nowMs)
            if state.status.failingSinceMs == 0 { state.status.failingSinceMs = nowMs }
            if nowMs - state.status.failingSinceMs >= Self.failingMsMax {
                stopHook(state, reason: "It has failed for three days (\(reason))", atMs: nowMs)
            }
        }
        pending.isSending = false
        pending.changedMs = nil
        pending.addedAfter = nil
        if dueMs == nil { removeDelivery(pending, from: state) }
        if !pending.isFinished { state.waiting.set(pending, dueMs: dueMs) }
        reschedule(state, atMs: nowMs)
    }

    /// When the rest of the delivery is due; nil: there is none.
    private mutating func markDelivered(_ part: Part, of attempt: Attempt, atMs nowMs: Int64)
        -> Int64?
    {
        let state = attempt.state
        let pending = attempt.pending
        pending.failures = 0
        pending.wasTooLong = false
        state.failing.remove(pending.number)
        if pending.isFinished { return nil }
        if pending.event.entries != nil, let sent = attempt.event.entries {
            // A scan or another node has brought earlier entries while this one was sent. A delivery
            // is one range, so it must begin with those, and repeat this one.
            if let after = pending.addedAfter, after < part.lastEntry ?? sent.end { return nowMs }
            if case .entries(let offset, let skipped) = part {
                editEvent(of: pending, in: state) { $0.entries?.skipped = skipped }
                state.resetAge(of: pending, dueSinceMs: offset.stamp.milliseconds + state.waitMs)
                return dropEntries(upTo: offset, from: pending, in: state) ? nowMs : nil
            }
            if case .mutedEntries(let offset, let skipped) = part {
                editEvent(of: pending, in: state) { $0.entries?.skipped = skipped }
                return dropEntries(upTo: offset, counted: 0, from: pending, in: state) ? nowMs : nil
            }
            if sent.closes { editEvent(of: pending, in: state) { $0.entries?.closes = false } }
            return dropEntries(upTo: sent.end, from: pending, in: state) ? nowMs : nil
        }
        guard let changedMs = pending.changedMs else { return nil }
        if pending.event.kind == .updated, part == .value(revision: pending.event.revision) {
            return nil
        }
        pending.firstDueMs = changedMs + state.waitMs
        state.resetAge(of: pending, dueSinceMs: pending.firstDueMs)
        markUnsaved(state, delivery: pending)
        return pending.firstDueMs
    }

    // MARK: Storing

    public var hasUnsaved: Bool { !unsaved.isEmpty || missedSinceMs != nil }

    /// The host passes each of these to `save`, in this order.
    public mutating func takeUnsaved() -> [Unsaved] {
        // The host has stored all that it took before, and so what finished scans had found by then.
        for state in webhooks.values where !state.status.missed.isEmpty {
            let missed = state.recoveries.reduce(into: MissedChanges()) { $0.add($1.missed) }
            if !state.hasUnsavedFinds, !state.hasLackedRoom, missed != state.status.missed {
                state.status.missed = missed
                markUnsaved(state)
            }
            state.hasUnsavedFinds = false
            state.hasLackedRoom = false
        }
        defer { unsaved = [] }
        return unsaved
    }

    /// Calls `write` with the record's present value, or with nil to delete it. False: `write` has
    /// failed, and the host tries again later.
    public func save(_ record: Unsaved, using write: ([UInt8]?) -> Bool) -> Bool {
        let state = record.state
        let value: [UInt8]?
        if let pending = record.pending {
            value = pending.isFinished ? nil : pending.encoded(createdMs: state.createdMs)
        } else {
            let isPlain = state.status == HookStatus()
            value = isPlain ? nil : state.status.encoded(createdMs: state.createdMs)
        }
        if value != nil || record.pending?.isStored ?? state.isStored, !write(value) {
            return false
        }
        if let pending = record.pending {
            pending.isStored = value != nil
            pending.isUnsaved = false
        } else {
            state.isStored = value != nil
            state.isUnsaved = false
        }
        return true
    }

    /// A webhook's delivery must wait for room, and the checkpoint with it. The next sender would
    /// find a deletion only by its tombstone, which the nodes keep only for missed changes.
    /// Returns the status that says so, for the host to store at once; nil: it has it already.
    public mutating func reportLackOfRoom(for record: Unsaved, atMs nowMs: Int64) -> Unsaved? {
        let state = record.state
        guard let pending = record.pending, !pending.isFinished, !state.hasLackedRoom else {
            return nil
        }
        state.hasLackedRoom = true
        state.status.missed.add(MissedChanges(of: pending.tenant, sinceMs: nowMs))
        return Unsaved(state: state, pending: nil)
    }

    /// A record of a push hook can't be stored. A delivery is still sent, unless the node stops
    /// first. A status is tried again when it next changes.
    public mutating func skipSaving(_ record: Unsaved, because reason: String, atMs nowMs: Int64) {
        guard let pending = record.pending else {
            record.state.isUnsaved = false
            return
        }
        pending.isUnsaved = false
        recordError(
            "A pending change would not survive a restart, because \(reason)", in: record.state,
            atMs: nowMs
        )
    }

    private mutating func markUnsaved(_ state: HookState, delivery pending: PendingDelivery? = nil)
    {
        if let pending, !pending.isUnsaved {
            pending.isUnsaved = true
            unsaved.append(Unsaved(state: state, pending: pending))
        }
        if !state.isUnsaved {
            state.isUnsaved = true
            unsaved.append(Unsaved(state: state, pending: nil))
        }
    }

    // MARK: Deliveries

    /// Calls `body` with the pool that has a delivery's memory, and with its tenant there.
    private mutating func withPool<Value>(
        of pending: PendingDelivery, in state: HookState, _ body: (inout Pool, Tenant) -> Value
    ) -> Value {
        state.isPush
            ? body(&pushPool, .user(named: state.creator)) : body(&state.due.pool, pending.tenant)
    }

    private mutating func hasMemory(
        for pending: PendingDelivery, in state: HookState, bytesMax: Int
    )
        -> Bool
    {
        var capacity = bytesMax
        if !state.isPush {
            let left = bytesMax - (webhookBytes - state.due.pool.count)
            capacity = min(max(left, Self.webhookBytesMin), Self.webhookBytesMax)
            // Anonymous clients can fill Pusher's hook.
            if state.due.pool.name == .pusherWebhooks { capacity /= 2 }
        }
        return withPool(of: pending, in: state) { pool, tenant in
            pool.capacity = capacity
            if pool.hasCapacity(pending.bytes, for: tenant) { return true }
            pool.countRefusal(of: pending.bytes, for: tenant)
            return false
        }
    }

    private mutating func addDelivery(
        _ pending: PendingDelivery, to state: HookState, atMs nowMs: Int64
    ) {
        addedCount += 1
        pending.number = addedCount
        state.deliveries[pending.subject] = pending
        state.enqueue(pending)
        adjustPendingCount(by: pending.event.requestCount, in: state)
        withPool(of: pending, in: state) { $0.forceAcquire(pending.bytes, for: $1) }
        guard !state.isPush else { return }
        webhookBytes += pending.bytes
        if pending.isRecovered {
            pending.scannedTenant = state.scannedTenant
            state.recoveredCounts[pending.scannedTenant, default: 0] += 1
        }
        let age = Scheduled()
        pending.age = age
        state.ages.set(age, dueMs: max(pending.firstDueMs, nowMs))
    }

    private mutating func editEvent(
        of pending: PendingDelivery, in state: HookState, _ edit: (inout HookEvent) -> Void
    ) {
        let before = pending.event.requestCount
        edit(&pending.event)
        adjustPendingCount(by: pending.event.requestCount - before, in: state)
        markUnsaved(state, delivery: pending)
    }

    /// False: nothing is left of the delivery.
    private mutating func dropEntries(
        upTo offset: LogOffset, counted: Int = 1, from pending: PendingDelivery, in state: HookState
    ) -> Bool {
        var isLeft = true
        editEvent(of: pending, in: state) {
            isLeft = $0.entries?.dropEntries(upTo: offset, counted: counted) ?? true
        }
        return isLeft
    }

    private mutating func removeDelivery(_ pending: PendingDelivery, from state: HookState) {
        guard !pending.isFinished else { return }
        pending.isFinished = true
        state.remove(pending)
        adjustPendingCount(by: -pending.event.requestCount, in: state)
        withPool(of: pending, in: state) { $0.release(pending.bytes, from: $1) }
        if !state.isPush { webhookBytes -= pending.bytes }
        // A hook with nothing to send is not failing, even if its last attempt has failed.
        if state.status.pendingCount == 0 { state.status.failingSinceMs = 0 }
        markUnsaved(state, delivery: pending)
        // Nothing counts a finished delivery, so these must not pile up until the next save.
        if !pending.isStored { needlessCount += 1 }
        guard needlessCount > unsaved.count / 2 else { return }
        unsaved.removeAll { $0.pending?.isFinished == true && $0.pending?.isStored == false }
        needlessCount = 0
    }

    private mutating func adjustPendingCount(by weight: Int, in state: HookState) {
        state.status.pendingCount += weight
        pendingCount += weight
    }

    // MARK: Hook states

    private mutating func findOrAddState(for number: UInt64, id: [UInt8], hook: Hook) -> HookState {
        if let state = states[number] { return state }
        let state = HookState(number, id: id, hook, lane: enterLane(of: hook, id: id))
        state.putMs = hook.putMs
        state.waitMs = hook.waitMs
        state.parallel = hook.parallel ?? Self.inFlightPerHookMax
        states[number] = state
        if !state.isPush { webhooks[number] = state }
        return state
    }

    private mutating func closeState(_ state: HookState) {
        state.isClosed = true
        states[state.number] = nil
        webhooks[state.number] = nil
        leaveLane(state)
    }

    private mutating func recordError(_ error: String, in state: HookState, atMs nowMs: Int64) {
        state.status.lastError = error
        state.status.lastErrorMs = nowMs
        markUnsaved(state)
    }

    private mutating func clearError(of state: HookState) {
        state.status.lastError = nil
        state.status.lastErrorMs = 0
        markUnsaved(state)
    }

    private mutating func stopHook(_ state: HookState, reason: String, atMs nowMs: Int64) {
        recordError("The hook is stopped until you PUT it again. \(reason)", in: state, atMs: nowMs)
        state.status.stoppedPutMs = state.putMs
        stoppedCount += 1
        stops.append((state.id, reason))
    }

    /// Schedules a hook's next attempt. A state with nothing to remember is closed.
    private mutating func reschedule(_ state: HookState, atMs nowMs: Int64) {
        var dueMs: Int64?
        if let firstMs = state.due.isEmpty ? state.waiting.first?.dueMs : state.collectedMs {
            let allowedMs = state.burstRefilledMs - (Self.pushBurst - 1) * Self.pushEveryMs
            if !state.isStopped, state.sendingCount < state.parallel {
                dueMs = max(firstMs, allowedMs, min(nowMs, state.dueMs))
            }
        } else if state.sendingCount == 0, state.status.lastError == nil,
            state.status.missed.isEmpty
        {
            guard state.burstRefilledMs > nowMs else { return closeState(state) }
            dueMs = state.burstRefilledMs
        }
        state.lane.states.set(state, dueMs: dueMs)
        reschedule(state.lane)
    }

    private mutating func reschedule(_ lane: Lane) {
        let dueMs = lane.sendingCount < Self.inFlightPerLaneMax ? lane.states.first?.dueMs : nil
        schedules[lane.isPush ? 1 : 0].set(lane, dueMs: dueMs)
    }

    private mutating func enterLane(of hook: Hook, id: [UInt8]) -> Lane {
        let name = hook.isPush ? Destination(hook.url)?.origin ?? [] : id
        let lane = lanes[name] ?? Lane(name, isPush: hook.isPush)
        lanes[name] = lane
        lane.stateCount += 1
        return lane
    }

    private mutating func leaveLane(_ state: HookState) {
        let lane = state.lane
        lane.states.set(state, dueMs: nil)
        reschedule(lane)
        lane.stateCount -= 1
        if lane.stateCount == 0 { lanes[lane.name] = nil }
    }
}
