public import Identity
public import Keyspace
import Pools

/// The pending deliveries of all hooks: what is sent next, and when it is tried again.
///
/// The host notes changes, takes attempts, and reports how each has ended. Now and then it stores
/// what `takeUnsaved` gives. A delivery that succeeds before that is never stored.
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
    public static let pushOwedMax = 100
    static let pushEveryMs: Int64 = 1000
    static let pushBurst: Int64 = 10
    /// Requests under way: of one hook by default, to one push service, and of all webhooks or all
    /// pushes. Each may take a socket.
    static let ofHookMax = 8
    static let ofLaneMax = 128
    static let ofKindMax = 1024
    /// Pushes under way for one user. They outlive their hooks, so the limit on hooks does not bound them.
    static let ofMakerMax = 256

    /// One request. The host reads the key, and sends its state or the next entry of its log.
    public struct Attempt {
        public let pending: PendingDelivery
        /// The delivery's event when the attempt began.
        public let event: HookEvent
        fileprivate let account: HookAccount
        fileprivate let lane: Lane

        public var hook: UInt64 { account.number }
    }

    /// How much of its delivery an attempt covers.
    public enum Part: Equatable, Sendable {
        /// The attempt's whole event.
        case all
        /// The key's value, which may be newer than the attempt's event.
        case value(revision: UInt64)
        case entries(upTo: LogOffset)
    }

    public enum Outcome: Equatable, Sendable {
        case delivered(Part)
        /// There was nothing to send.
        case dropped(Part)
        case postponed(untilMs: Int64)
        case failed(String, retryAfterMs: Int64? = nil)
    }

    /// A record to store or delete: a delivery, or the status of a hook.
    public struct Unsaved {
        fileprivate let account: HookAccount
        fileprivate let pending: PendingDelivery?

        public var id: [UInt8] { account.id }
        public var subject: Subject? { pending?.subject }
        /// The user whose quota pays for the record; nil: it is the node's own.
        public var payer: Identifier? { account.isPush && pending != nil ? account.maker : nil }
    }

    private var accounts: [UInt64: HookAccount] = [:]
    /// The webhooks among them.
    private var webhooks: [UInt64: HookAccount] = [:]
    private var lanes: [[UInt8]: Lane] = [:]
    /// For webhooks, then for pushes: users cannot hold back the admin's hooks.
    private var schedules = [Schedule<Lane>(), Schedule<Lane>()]
    private var sendingCounts = [0, 0]
    private var pushCounts: [Identifier: Int] = [:]
    /// The memory of the deliveries of all push hooks. Their makers pay.
    private var pushPool = Pool(.hookQueue, capacity: 0)
    private var unsaved: [Unsaved] = []
    /// How many deliveries were settled without being stored, since `unsaved` was last cleared of
    /// such.
    private var needlessCount = 0
    private var addedCount: UInt64 = 0

    public private(set) var owed = 0
    public private(set) var stoppedCount = 0
    /// The memory of the deliveries of push hooks, and of those of webhooks.
    public var pushBytes: Int { pushPool.count }
    public private(set) var webhookBytes = 0
    /// The hooks that have stopped since the host last emptied this list, and why.
    public var stops: [(id: [UInt8], reason: String)] = []

    public init() {}

    /// Accounts and lanes refer to each other, so a queue must be emptied before it is dropped.
    public mutating func removeAll() {
        for lane in lanes.values { lane.accounts = Schedule() }
        self = DeliveryQueue()
    }

    public func status(of hook: UInt64) -> HookStatus { accounts[hook]?.status ?? HookStatus() }

    /// Gives an error to each webhook with a change that has been due for `lateMs`. Returns whether
    /// any is late or has stopped, and when the next will be late.
    public mutating func checkWebhooks(lateMs: Int64, atMs nowMs: Int64) -> (
        isAnyLate: Bool, nextMs: Int64?
    ) {
        var isAnyLate = false
        var nextMs: Int64?
        for account in webhooks.values {
            let limitMs = account.dueSinceMs.map { $0 + lateMs }
            if account.isStopped || limitMs ?? .max <= nowMs {
                isAnyLate = true
                if account.status.lastError == nil { report(Self.lateError, account, nowMs) }
                continue
            }
            if let limitMs { nextMs = min(limitMs, nextMs ?? .max) }
            if account.status.lastError == Self.lateError {
                clearError(of: account)
                schedule(account, nowMs)
            }
        }
        return (isAnyLate, nextMs)
    }

    public var nextDueMs: Int64? {
        schedules.indices.filter { sendingCounts[$0] < Self.ofKindMax }
            .compactMap { schedules[$0].first?.dueMs }.min()
    }

    // MARK: Hooks

    /// A hook was put again, or deleted (nil).
    public mutating func update(_ number: UInt64, to hook: Hook?, atMs nowMs: Int64) {
        guard let account = accounts[number] else { return }
        guard let hook, hook.createdMs == account.createdMs else {
            // Otherwise each delivery would be searched for in the queue.
            while account.takeDue() != nil {}
            for pending in account.deliveries.values { settle(pending, of: account) }
            if account.isStopped { stoppedCount -= 1 }
            account.status = HookStatus()
            touch(account)
            return close(account)
        }
        guard hook.putMs != account.putMs else { return }
        account.putMs = hook.putMs
        account.waitMs = hook.waitMs
        account.parallel = hook.parallel ?? Self.ofHookMax
        leaveLane(account)
        account.lane = enterLane(of: hook, id: account.id)
        if account.isStopped {
            stoppedCount -= 1
            account.status.stoppedPutMs = 0
            account.status.failingSinceMs = 0
            touch(account)
        }
        // The receiver may have been mended.
        for pending in account.deliveries.values where pending.failures > 0 && !pending.isSending {
            pending.failures = 0
            if !pending.isDue { account.waiting.set(pending, dueMs: nowMs) }
        }
        schedule(account, nowMs)
    }

    /// Takes a stored delivery, or the hook's status. False: the record is not of this hook.
    public mutating func restore(
        _ encoded: [UInt8], isStatus: Bool, of number: UInt64, id: [UInt8], _ hook: Hook,
        atMs nowMs: Int64
    ) -> Bool {
        let account = open(number, id: id, hook)
        defer { schedule(account, nowMs) }
        if isStatus {
            guard var status = HookStatus(encoded: encoded, of: hook) else { return false }
            if status.stoppedPutMs != 0, !status.isStopped(hook) {
                status.stoppedPutMs = 0
                status.failingSinceMs = 0
            }
            stoppedCount += (status.stoppedPutMs != 0 ? 1 : 0) - (account.isStopped ? 1 : 0)
            status.owed = account.status.owed
            var missed = status.missed
            status.missed = account.status.missed
            account.status = status
            account.isStored = true
            if missed.sinceMs < status.missed.sinceMs {
                // The tenants of Pusher's members differ from process to process.
                if hook.isForPusher { missed = MissedChanges(of: nil, sinceMs: missed.sinceMs) }
                let isFirst = account.recoveries.isEmpty
                miss(missed, account, nowMs)
                // Logs that were restored before the status must wait for the scan, too.
                for pending in account.deliveries.values
                where isFirst && !pending.isDue && !pending.isSending && pending.failures == 0 {
                    account.enqueue(pending)
                }
            }
            touch(account)
            return true
        }
        guard let pending = PendingDelivery(encoded: encoded, createdMs: hook.createdMs) else {
            return false
        }
        if let known = account.deliveries[pending.subject] {
            known.isStored = true
        } else {
            add(pending, to: account, nowMs)
        }
        return true
    }

    // MARK: Changes

    /// A hook's key has changed. `hasRoom`: whether there is memory for another delivery of a push
    /// hook. The deliveries of each kind have `bytesMax`. `isRecovered`: a `Recovery` has found it.
    public mutating func note(
        _ note: HookNote, for number: UInt64, id: [UInt8], _ hook: Hook, hasRoom: Bool = true,
        bytesMax: Int = .max, isRecovered: Bool = false, atMs nowMs: Int64
    ) {
        let account = open(number, id: id, hook)
        defer { schedule(account, nowMs) }
        if account.isStopped { return }
        var event = note.event
        if hook.isPush { event.entries?.closes = false }
        let isNothing = hook.isPush && (event.kind != .updated || event.entries?.count == 0)
        if let pending = account.deliveries[note.subject] {
            if isRecovered {
                pending.isRestored = true
                // It has not come through the backlog, so a later change may have overtaken it.
                if event.entries == nil, event.revision < pending.event.revision { return }
            }
            // A scan may find a change that was also noted as it happened.
            if event == pending.event { return }
            if isNothing, event.kind != .updated, !pending.isSending {
                return settle(pending, of: account)
            }
            change(pending, of: account) { $0.merge(event) }
            if pending.isSending { pending.changedMs = pending.changedMs ?? nowMs }
        } else if !isNothing {
            let changedMs = isRecovered ? min(note.sinceMs, nowMs) : nowMs
            let pending = PendingDelivery(note.subject, event, dueMs: changedMs + hook.waitMs)
            pending.payer = note.payer
            pending.isRecovered = isRecovered
            pending.isRestored = isRecovered
            if note.isFound, !isRecovered { pending.sinceMs = hook.sinceMs }
            if hook.isPush, !hasRoom || !admits(pending, to: account, bytesMax: bytesMax) {
                report("A change was dropped, because --client-memory is full", account, nowMs)
                guard let dropped = account.firstToDrop else { return }
                settle(dropped, of: account)
            } else if !hook.isPush, !isRecovered, !admits(pending, to: account, bytesMax: bytesMax)
            {
                return miss(MissedChanges(of: note.payer, sinceMs: note.sinceMs), account, nowMs)
            }
            add(pending, to: account, nowMs)
            touch(account, pending)
            // A burst must not pile up in `waiting`, where owners take no turns.
            if !hook.isPush { account.collectDue(atMs: nowMs) }
        }
        while hook.isPush, account.status.owed > Self.pushOwedMax, let pending = account.firstToDrop
        {
            let kept = pending.event.weight - (account.status.owed - Self.pushOwedMax)
            if kept > 0 {
                change(pending, of: account) { $0.entries?.count = kept }
            } else {
                settle(pending, of: account)
            }
        }
    }

    /// The user has seen a log up to an offset.
    public mutating func see(
        _ subject: Subject, upTo offset: LogOffset, for number: UInt64, atMs nowMs: Int64
    ) {
        guard let account = accounts[number], let pending = account.deliveries[subject],
            !pending.isSending
        else { return }
        if !pass(offset, pending, of: account) { settle(pending, of: account) }
        schedule(account, nowMs)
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

    /// Changes that may be a webhook's had no room on their way here.
    public mutating func miss(
        _ missed: MissedChanges, for number: UInt64, id: [UInt8], _ hook: Hook, atMs nowMs: Int64
    ) {
        let account = open(number, id: id, hook)
        if !account.isStopped { miss(missed, account, nowMs) }
    }

    /// The recovery whose scan takes a step now. The host notes what that finds.
    public mutating func nextRecovery(atMs nowMs: Int64) -> Recovery? {
        let first = webhooks.values.lazy.compactMap(\.readyRecovery).min { $0.dueMs < $1.dueMs }
        guard let first, first.dueMs <= nowMs else { return nil }
        first.hasBegun = true
        first.dueMs = nowMs
        webhooks[first.hook]?.scannedPayer = first.payer
        return first
    }

    /// False: its hook has stopped or was deleted.
    public func needs(_ recovery: Recovery) -> Bool {
        guard let account = webhooks[recovery.hook], !account.isStopped else { return false }
        return account.recoveries.contains { $0 === recovery }
    }

    /// The scan has seen all records.
    public mutating func finish(_ recovery: Recovery, atMs nowMs: Int64) {
        guard let account = webhooks[recovery.hook] else { return }
        account.recoveries.removeAll { $0 === recovery }
        account.hasUnsavedFinds = true
        for pending in recovery.logs where !pending.isSettled {
            account.waiting.set(pending, dueMs: pending.firstDueMs)
        }
        touch(account)
        schedule(account, nowMs)
    }

    private mutating func miss(_ missed: MissedChanges, _ account: HookAccount, _ nowMs: Int64) {
        account.recover(missed, atMs: nowMs)
        account.status.missed.add(missed)
        touch(account)
    }

    // MARK: Attempts

    public mutating func next(atMs nowMs: Int64) -> Attempt? {
        for kind in schedules.indices {
            while sendingCounts[kind] < Self.ofKindMax, let lane = schedules[kind].first,
                lane.dueMs <= nowMs, let account = lane.accounts.first
            {
                // It goes behind the other hooks that are due.
                lane.accounts.set(account, dueMs: nil)
                account.dueMs = nowMs
                defer { schedule(account, nowMs) }
                account.collectDue(atMs: nowMs)
                guard let pending = account.takeDue() else { continue }
                if account.isPush, pushCounts[account.maker, default: 0] >= Self.ofMakerMax {
                    account.waiting.set(pending, dueMs: nowMs + Self.pushEveryMs)
                    continue
                }
                pending.isSending = true
                account.sendingCount += 1
                lane.sendingCount += 1
                sendingCounts[kind] += 1
                if account.isPush {
                    pushCounts[account.maker, default: 0] += 1
                    account.restedMs = max(account.restedMs, nowMs) + Self.pushEveryMs
                }
                return Attempt(pending: pending, event: pending.event, account: account, lane: lane)
            }
        }
        return nil
    }

    /// `random` spreads the retries.
    public mutating func finish(
        _ attempt: Attempt, _ outcome: Outcome, atMs nowMs: Int64, random: UInt64
    ) {
        let account = attempt.account
        let pending = attempt.pending
        account.sendingCount -= 1
        attempt.lane.sendingCount -= 1
        sendingCounts[account.isPush ? 1 : 0] -= 1
        if account.isPush, let count = pushCounts[account.maker] {
            pushCounts[account.maker] = count > 1 ? count - 1 : nil
        }
        schedule(attempt.lane)
        guard !account.isClosed else { return }
        var dueMs: Int64?
        switch outcome {
        case .delivered(let part):
            dueMs = pay(part, attempt, nowMs)
            guard !account.isStopped, let error = account.status.lastError else { break }
            account.status.failingSinceMs = 0
            if account.failing.isEmpty, error != Self.lateError { clearError(of: account) }
        case .dropped(let part):
            account.restedMs -= Self.pushEveryMs
            dueMs = pay(part, attempt, nowMs)
        case .postponed(let untilMs):
            account.restedMs -= Self.pushEveryMs
            dueMs = untilMs
            // Only the `wait` of a log's next entry is this long. A lock or a lack of memory is not.
            if untilMs > nowMs + Checkpoint.periodMs { account.renew(pending, dueSinceMs: untilMs) }
        case .failed(let reason, let retryAfterMs):
            let backoffMs = min(1000 << Int64(pending.failures), Self.retryMsMax)
            pending.failures = min(pending.failures + 1, 12)
            account.failing.insert(pending.number)
            let jitterMs = Int64(random % UInt64(backoffMs / 5))
            dueMs = nowMs + min(retryAfterMs ?? backoffMs - jitterMs, Self.retryMsMax)
            if account.isStopped { break }
            report(reason, account, nowMs)
            if account.status.failingSinceMs == 0 { account.status.failingSinceMs = nowMs }
            if nowMs - account.status.failingSinceMs >= Self.failingMsMax {
                stop(account, "It has failed for three days (\(reason))", nowMs)
            }
        }
        pending.isSending = false
        pending.changedMs = nil
        if dueMs == nil { settle(pending, of: account) }
        if !pending.isSettled { account.waiting.set(pending, dueMs: dueMs) }
        schedule(account, nowMs)
    }

    /// When the rest of the delivery is due; nil: there is none.
    private mutating func pay(_ part: Part, _ attempt: Attempt, _ nowMs: Int64) -> Int64? {
        let account = attempt.account
        let pending = attempt.pending
        pending.failures = 0
        account.failing.remove(pending.number)
        if pending.isSettled { return nil }
        if pending.event.entries != nil, let sent = attempt.event.entries {
            if case .entries(let offset) = part {
                account.renew(pending, dueSinceMs: offset.stamp.milliseconds + account.waitMs)
                return pass(offset, pending, of: account) ? nowMs : nil
            }
            if sent.closes { change(pending, of: account) { $0.entries?.closes = false } }
            return pass(sent.end, pending, of: account) ? nowMs : nil
        }
        guard let changedMs = pending.changedMs else { return nil }
        if pending.event.kind == .updated, part == .value(revision: pending.event.revision) {
            return nil
        }
        pending.firstDueMs = changedMs + account.waitMs
        account.renew(pending, dueSinceMs: pending.firstDueMs)
        touch(account, pending)
        return pending.firstDueMs
    }

    // MARK: Storing

    public var hasUnsaved: Bool { !unsaved.isEmpty || missedSinceMs != nil }

    /// The host passes each of these to `save`, in this order.
    public mutating func takeUnsaved() -> [Unsaved] {
        // The host has stored all that it took before, and so what finished scans had found by then.
        for account in webhooks.values where !account.status.missed.isEmpty {
            let missed = account.recoveries.reduce(into: MissedChanges()) { $0.add($1.missed) }
            if !account.hasUnsavedFinds, missed != account.status.missed {
                account.status.missed = missed
                touch(account)
            }
            account.hasUnsavedFinds = false
        }
        defer { unsaved = [] }
        return unsaved
    }

    /// Calls `write` with the record's present value, or with nil to delete it. False: `write` has
    /// failed, and the host tries again later.
    public func save(_ record: Unsaved, _ write: ([UInt8]?) -> Bool) -> Bool {
        let account = record.account
        let value: [UInt8]?
        if let pending = record.pending {
            value = pending.isSettled ? nil : pending.encoded(createdMs: account.createdMs)
        } else {
            let isPlain = account.status == HookStatus()
            value = isPlain ? nil : account.status.encoded(createdMs: account.createdMs)
        }
        if value != nil || record.pending?.isStored ?? account.isStored, !write(value) {
            return false
        }
        if let pending = record.pending {
            pending.isStored = value != nil
            pending.isUnsaved = false
        } else {
            account.isStored = value != nil
            account.isUnsaved = false
        }
        return true
    }

    /// The record can't be stored. Its delivery is still sent, unless the node stops first.
    public mutating func skip(_ record: Unsaved, because reason: String, atMs nowMs: Int64) {
        record.pending?.isUnsaved = false
        report(
            "A pending change would not survive a restart, because \(reason)", record.account, nowMs
        )
    }

    private mutating func touch(_ account: HookAccount, _ pending: PendingDelivery? = nil) {
        if let pending, !pending.isUnsaved {
            pending.isUnsaved = true
            unsaved.append(Unsaved(account: account, pending: pending))
        }
        if !account.isUnsaved {
            account.isUnsaved = true
            unsaved.append(Unsaved(account: account, pending: nil))
        }
    }

    // MARK: Deliveries

    /// Calls `body` with the pool that has a delivery's memory, and with its tenant there.
    private mutating func withPool<Value>(
        of pending: PendingDelivery, _ account: HookAccount, _ body: (inout Pool, Tenant) -> Value
    ) -> Value {
        account.isPush
            ? body(&pushPool, .user(named: account.maker)) : body(&account.due.pool, pending.payer)
    }

    private mutating func admits(_ pending: PendingDelivery, to account: HookAccount, bytesMax: Int)
        -> Bool
    {
        var capacity = bytesMax
        if !account.isPush {
            let left = bytesMax - (webhookBytes - account.due.pool.count)
            capacity = min(max(left, Self.webhookBytesMin), Self.webhookBytesMax)
            // Anonymous clients can fill Pusher's hook.
            if account.due.pool.name == .pusherWebhooks { capacity /= 2 }
        }
        return withPool(of: pending, account) { pool, payer in
            pool.capacity = capacity
            if pool.hasCapacity(pending.bytes, for: payer) { return true }
            pool.countRefusal(of: pending.bytes, for: payer)
            return false
        }
    }

    private mutating func add(_ pending: PendingDelivery, to account: HookAccount, _ nowMs: Int64) {
        addedCount += 1
        pending.number = addedCount
        account.deliveries[pending.subject] = pending
        account.enqueue(pending)
        count(pending.event.weight, account)
        withPool(of: pending, account) { $0.forceAcquire(pending.bytes, for: $1) }
        guard !account.isPush else { return }
        webhookBytes += pending.bytes
        if pending.isRecovered {
            pending.scannedPayer = account.scannedPayer
            account.recoveredCounts[pending.scannedPayer, default: 0] += 1
        }
        let age = Scheduled()
        pending.age = age
        account.ages.set(age, dueMs: max(pending.firstDueMs, nowMs))
    }

    private mutating func change(
        _ pending: PendingDelivery, of account: HookAccount, _ edit: (inout HookEvent) -> Void
    ) {
        let before = pending.event.weight
        edit(&pending.event)
        count(pending.event.weight - before, account)
        touch(account, pending)
    }

    /// False: nothing is left of the delivery.
    private mutating func pass(
        _ offset: LogOffset, _ pending: PendingDelivery, of account: HookAccount
    ) -> Bool {
        var isLeft = true
        change(pending, of: account) { isLeft = $0.entries?.pass(offset) ?? true }
        return isLeft
    }

    private mutating func settle(_ pending: PendingDelivery, of account: HookAccount) {
        guard !pending.isSettled else { return }
        pending.isSettled = true
        account.remove(pending)
        count(-pending.event.weight, account)
        withPool(of: pending, account) { $0.release(pending.bytes, from: $1) }
        if !account.isPush { webhookBytes -= pending.bytes }
        touch(account, pending)
        // Nothing counts a settled delivery, so these must not pile up until the next save.
        if !pending.isStored { needlessCount += 1 }
        guard needlessCount > unsaved.count / 2 else { return }
        unsaved.removeAll { $0.pending?.isSettled == true && $0.pending?.isStored == false }
        needlessCount = 0
    }

    private mutating func count(_ weight: Int, _ account: HookAccount) {
        account.status.owed += weight
        owed += weight
    }

    // MARK: Accounts

    private mutating func open(_ number: UInt64, id: [UInt8], _ hook: Hook) -> HookAccount {
        if let account = accounts[number] { return account }
        let account = HookAccount(number, id: id, hook, lane: enterLane(of: hook, id: id))
        account.putMs = hook.putMs
        account.waitMs = hook.waitMs
        account.parallel = hook.parallel ?? Self.ofHookMax
        accounts[number] = account
        if !account.isPush { webhooks[number] = account }
        return account
    }

    private mutating func close(_ account: HookAccount) {
        account.isClosed = true
        accounts[account.number] = nil
        webhooks[account.number] = nil
        leaveLane(account)
    }

    private mutating func report(_ error: String, _ account: HookAccount, _ nowMs: Int64) {
        account.status.lastError = error
        account.status.lastErrorMs = nowMs
        touch(account)
    }

    private mutating func clearError(of account: HookAccount) {
        account.status.lastError = nil
        account.status.lastErrorMs = 0
        touch(account)
    }

    private mutating func stop(_ account: HookAccount, _ reason: String, _ nowMs: Int64) {
        report("The hook is stopped until you PUT it again. \(reason)", account, nowMs)
        account.status.stoppedPutMs = account.putMs
        stoppedCount += 1
        stops.append((account.id, reason))
    }

    /// Gives an account its place in time. One with nothing to remember is closed.
    private mutating func schedule(_ account: HookAccount, _ nowMs: Int64) {
        var dueMs: Int64?
        if let firstMs = account.due.isEmpty ? account.waiting.first?.dueMs : account.collectedMs {
            let allowedMs = account.restedMs - (Self.pushBurst - 1) * Self.pushEveryMs
            if !account.isStopped, account.sendingCount < account.parallel {
                dueMs = max(firstMs, allowedMs, min(nowMs, account.dueMs))
            }
        } else if account.sendingCount == 0, account.status.lastError == nil,
            account.status.missed.isEmpty
        {
            guard account.restedMs > nowMs else { return close(account) }
            dueMs = account.restedMs
        }
        account.lane.accounts.set(account, dueMs: dueMs)
        schedule(account.lane)
    }

    private mutating func schedule(_ lane: Lane) {
        let dueMs = lane.sendingCount < Self.ofLaneMax ? lane.accounts.first?.dueMs : nil
        schedules[lane.isPush ? 1 : 0].set(lane, dueMs: dueMs)
    }

    private mutating func enterLane(of hook: Hook, id: [UInt8]) -> Lane {
        let name = hook.isPush ? Destination(hook.url)?.origin ?? [] : id
        let lane = lanes[name] ?? Lane(name, isPush: hook.isPush)
        lanes[name] = lane
        lane.accountCount += 1
        return lane
    }

    private mutating func leaveLane(_ account: HookAccount) {
        let lane = account.lane
        lane.accounts.set(account, dueMs: nil)
        schedule(lane)
        lane.accountCount -= 1
        if lane.accountCount == 0 { lanes[lane.name] = nil }
    }
}
