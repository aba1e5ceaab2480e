import Identity
public import Keyspace

/// What the hooks owe, what is sent next, and when it is tried again.
///
/// The host notes changes, takes attempts, and reports how each has ended. Now and then it stores
/// what `takeUnsaved` gives. A debt that is paid before that is never stored.
public struct Ledger {
    /// A webhook stops when it owes this many keys, or has failed for this long.
    public static let keysMax = 100_000
    static let failingMsMax: Int64 = 3 * 86_400_000
    static let retryMsMax: Int64 = 3_600_000
    public static let pushOwedMax = 100
    static let pushEveryMs: Int64 = 1000
    static let pushBurst: Int64 = 10
    /// Requests under way: of one hook, to one push service, and of all webhooks or all pushes.
    /// Each may take a socket.
    static let ofHookMax = 8
    static let ofLaneMax = 128
    static let ofKindMax = 1024
    /// Pushes under way for one user. They outlive their hooks, so the limit on hooks does not bound them.
    static let ofMakerMax = 256

    /// One request. The host reads the key, and sends its state or the next entry of its log.
    public struct Attempt {
        public let debt: Debt
        /// The debt's event when the attempt began.
        public let event: HookEvent
        fileprivate let account: HookAccount
        fileprivate let lane: Lane

        public var hook: UInt64 { account.number }
    }

    /// How much of its debt an attempt covers.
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

    /// A record to store or delete: a debt, or the status of a hook.
    public struct Unsaved {
        fileprivate let account: HookAccount
        fileprivate let debt: Debt?

        public var id: [UInt8] { account.id }
        public var subject: Subject? { debt?.subject }
    }

    private var accounts: [UInt64: HookAccount] = [:]
    private var lanes: [[UInt8]: Lane] = [:]
    /// For webhooks, then for pushes: users cannot hold back the admin's hooks.
    private var schedules = [Schedule<Lane>(), Schedule<Lane>()]
    private var sendingCounts = [0, 0]
    private var pushCounts: [Identifier: Int] = [:]
    private var unsaved: [Unsaved] = []
    private var debtCount: UInt64 = 0

    public private(set) var owed = 0
    public private(set) var stoppedCount = 0
    /// The memory of the debts of push hooks.
    public private(set) var pushBytes = 0
    /// The hooks that have stopped since the host last emptied this list, and why.
    public var stops: [(id: [UInt8], reason: String)] = []

    public init() {}

    /// Accounts and lanes refer to each other, so a ledger must be emptied before it is dropped.
    public mutating func removeAll() {
        for lane in lanes.values { lane.accounts = Schedule() }
        self = Ledger()
    }

    public func status(of hook: UInt64) -> HookStatus { accounts[hook]?.status ?? HookStatus() }

    public var nextDueMs: Int64? {
        schedules.indices.filter { sendingCounts[$0] < Self.ofKindMax }
            .compactMap { schedules[$0].first?.dueMs }.min()
    }

    // MARK: Hooks

    /// A hook was put again, or deleted (nil).
    public mutating func update(_ number: UInt64, to hook: Hook?, atMs nowMs: Int64) {
        guard let account = accounts[number] else { return }
        guard let hook, hook.createdMs == account.createdMs else {
            for debt in account.debts.values { settle(debt, of: account) }
            if account.isStopped { stoppedCount -= 1 }
            account.status = HookStatus()
            touch(account)
            return close(account)
        }
        guard hook.putMs != account.putMs else { return }
        (account.putMs, account.waitMs) = (hook.putMs, hook.waitMs)
        leaveLane(account)
        account.lane = enterLane(of: hook, id: account.id)
        if account.isStopped {
            stoppedCount -= 1
            (account.status.stoppedPutMs, account.status.failingSinceMs) = (0, 0)
            account.keysMax = account.debts.count + Self.keysMax
            touch(account)
        }
        // The receiver may have been mended.
        for debt in account.debts.values where debt.failures > 0 && !debt.isSending {
            debt.failures = 0
            account.waiting.set(debt, dueMs: nowMs)
        }
        schedule(account, nowMs)
    }

    /// Takes a stored debt, or the hook's status. False: the record is not of this hook.
    public mutating func restore(
        _ encoded: [UInt8], isStatus: Bool, of number: UInt64, id: [UInt8], _ hook: Hook,
        atMs nowMs: Int64
    ) -> Bool {
        let account = open(number, id: id, hook)
        defer { schedule(account, nowMs) }
        if isStatus {
            guard var status = HookStatus(encoded: encoded, of: hook) else { return false }
            if status.stoppedPutMs != 0, !status.isStopped(hook) {
                (status.stoppedPutMs, status.failingSinceMs) = (0, 0)
                account.keysMax = status.owed + Self.keysMax
            }
            stoppedCount += (status.stoppedPutMs != 0 ? 1 : 0) - (account.isStopped ? 1 : 0)
            status.owed = account.status.owed
            (account.status, account.isStored) = (status, true)
            touch(account)
            return true
        }
        guard let debt = Debt(encoded: encoded, createdMs: hook.createdMs) else { return false }
        if let known = account.debts[debt.subject] {
            known.isStored = true
        } else {
            add(debt, to: account)
        }
        return true
    }

    // MARK: Changes

    /// A hook's key has changed. `hasRoom`: whether there is memory for another debt of a push hook.
    public mutating func note(
        _ note: HookNote, for number: UInt64, id: [UInt8], _ hook: Hook, hasRoom: Bool = true,
        atMs nowMs: Int64
    ) {
        let account = open(number, id: id, hook)
        defer { schedule(account, nowMs) }
        if account.isStopped { return }
        var event = note.event
        if hook.isPush { event.entries?.closes = false }
        let isNothing = hook.isPush && (event.kind != .updated || event.entries?.count == 0)
        if let debt = account.debts[note.subject] {
            // A scan may find a change that was also noted as it happened.
            if event == debt.event { return }
            if isNothing, event.kind != .updated, !debt.isSending {
                return settle(debt, of: account)
            }
            change(debt, of: account) { $0.merge(event) }
            if debt.isSending { debt.changedMs = debt.changedMs ?? nowMs }
        } else if !isNothing {
            if hook.isPush, !hasRoom {
                report("A change was dropped, because --client-memory is full", account, nowMs)
                guard let oldest = oldest(of: account) else { return }
                settle(oldest, of: account)
            }
            let debt = Debt(note.subject, event, dueMs: nowMs + hook.waitMs)
            if note.isFound { debt.sinceMs = hook.sinceMs }
            add(debt, to: account)
            touch(account, debt)
        }
        if !hook.isPush, account.debts.count >= account.keysMax {
            stop(account, "It owes \(account.debts.count) keys", nowMs)
        }
        while hook.isPush, account.status.owed > Self.pushOwedMax, let debt = oldest(of: account) {
            let kept = debt.event.weight - (account.status.owed - Self.pushOwedMax)
            if kept > 0 {
                change(debt, of: account) { $0.entries?.count = kept }
            } else {
                settle(debt, of: account)
            }
        }
    }

    /// The user has seen a log up to an offset.
    public mutating func see(
        _ subject: Subject, upTo offset: LogOffset, for number: UInt64, atMs nowMs: Int64
    ) {
        guard let account = accounts[number], let debt = account.debts[subject], !debt.isSending
        else { return }
        if !pass(offset, debt, of: account) { settle(debt, of: account) }
        schedule(account, nowMs)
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
                guard let debt = account.waiting.first, debt.dueMs <= nowMs else { continue }
                if account.isPush, pushCounts[account.maker, default: 0] >= Self.ofMakerMax {
                    account.waiting.set(debt, dueMs: nowMs + Self.pushEveryMs)
                    continue
                }
                account.waiting.set(debt, dueMs: nil)
                debt.isSending = true
                account.sendingCount += 1
                lane.sendingCount += 1
                sendingCounts[kind] += 1
                if account.isPush {
                    pushCounts[account.maker, default: 0] += 1
                    account.restedMs = max(account.restedMs, nowMs) + Self.pushEveryMs
                }
                return Attempt(debt: debt, event: debt.event, account: account, lane: lane)
            }
        }
        return nil
    }

    /// `random` spreads the retries.
    public mutating func finish(
        _ attempt: Attempt, _ outcome: Outcome, atMs nowMs: Int64, random: UInt64
    ) {
        let (account, debt) = (attempt.account, attempt.debt)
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
            if !account.isStopped, account.status.lastError != nil {
                (account.status.lastError, account.status.lastErrorMs) = (nil, 0)
                account.status.failingSinceMs = 0
                touch(account)
            }
            dueMs = pay(part, attempt, nowMs)
        case .dropped(let part):
            account.restedMs -= Self.pushEveryMs
            dueMs = pay(part, attempt, nowMs)
        case .postponed(let untilMs):
            account.restedMs -= Self.pushEveryMs
            dueMs = untilMs
        case .failed(let reason, let retryAfterMs):
            let backoffMs = min(1000 << Int64(debt.failures), Self.retryMsMax)
            debt.failures = min(debt.failures + 1, 12)
            let jitterMs = Int64(random % UInt64(backoffMs / 5))
            dueMs = nowMs + min(retryAfterMs ?? backoffMs - jitterMs, Self.retryMsMax)
            if account.isStopped { break }
            report(reason, account, nowMs)
            if account.status.failingSinceMs == 0 { account.status.failingSinceMs = nowMs }
            if nowMs - account.status.failingSinceMs >= Self.failingMsMax {
                stop(account, "It has failed for three days (\(reason))", nowMs)
            }
        }
        (debt.isSending, debt.changedMs) = (false, nil)
        if dueMs == nil { settle(debt, of: account) }
        if !debt.isSettled { account.waiting.set(debt, dueMs: dueMs) }
        schedule(account, nowMs)
    }

    /// When the rest of the debt is due; nil: there is none.
    private mutating func pay(_ part: Part, _ attempt: Attempt, _ nowMs: Int64) -> Int64? {
        let (account, debt) = (attempt.account, attempt.debt)
        debt.failures = 0
        if debt.isSettled { return nil }
        if debt.event.entries != nil, let sent = attempt.event.entries {
            if case .entries(let offset) = part {
                return pass(offset, debt, of: account) ? nowMs : nil
            }
            if sent.closes { change(debt, of: account) { $0.entries?.closes = false } }
            return pass(sent.end, debt, of: account) ? nowMs : nil
        }
        guard let changedMs = debt.changedMs else { return nil }
        if debt.event.kind == .updated, part == .value(revision: debt.event.revision) { return nil }
        debt.firstDueMs = changedMs + account.waitMs
        touch(account, debt)
        return debt.firstDueMs
    }

    // MARK: Storing

    public var hasUnsaved: Bool { !unsaved.isEmpty }

    /// The host passes each of these to `save`, in this order.
    public mutating func takeUnsaved() -> [Unsaved] {
        defer { unsaved = [] }
        return unsaved
    }

    /// Calls `write` with the record's present value, or with nil to delete it. False: `write` has
    /// failed, and the host tries again later.
    public func save(_ record: Unsaved, _ write: ([UInt8]?) -> Bool) -> Bool {
        let account = record.account
        let value: [UInt8]?
        if let debt = record.debt {
            value = debt.isSettled ? nil : debt.encoded(createdMs: account.createdMs)
        } else {
            let isPlain = account.status == HookStatus()
            value = isPlain ? nil : account.status.encoded(createdMs: account.createdMs)
        }
        if value != nil || record.debt?.isStored ?? account.isStored, !write(value) { return false }
        if let debt = record.debt {
            (debt.isStored, debt.isUnsaved) = (value != nil, false)
        } else {
            (account.isStored, account.isUnsaved) = (value != nil, false)
        }
        return true
    }

    private mutating func touch(_ account: HookAccount, _ debt: Debt? = nil) {
        if let debt, !debt.isUnsaved {
            debt.isUnsaved = true
            unsaved.append(Unsaved(account: account, debt: debt))
        }
        if !account.isUnsaved {
            account.isUnsaved = true
            unsaved.append(Unsaved(account: account, debt: nil))
        }
    }

    // MARK: Debts

    private mutating func add(_ debt: Debt, to account: HookAccount) {
        debtCount += 1
        debt.number = debtCount
        account.debts[debt.subject] = debt
        account.waiting.set(debt, dueMs: debt.firstDueMs)
        count(debt.event.weight, account)
        if account.isPush { pushBytes += debt.bytes }
    }

    private mutating func change(
        _ debt: Debt, of account: HookAccount, _ edit: (inout HookEvent) -> Void
    ) {
        let before = debt.event.weight
        edit(&debt.event)
        count(debt.event.weight - before, account)
        touch(account, debt)
    }

    /// False: nothing is left of the debt.
    private mutating func pass(_ offset: LogOffset, _ debt: Debt, of account: HookAccount) -> Bool {
        var isLeft = true
        change(debt, of: account) { isLeft = $0.entries?.pass(offset) ?? true }
        return isLeft
    }

    private mutating func settle(_ debt: Debt, of account: HookAccount) {
        guard !debt.isSettled else { return }
        debt.isSettled = true
        account.debts[debt.subject] = nil
        account.waiting.set(debt, dueMs: nil)
        count(-debt.event.weight, account)
        if account.isPush { pushBytes -= debt.bytes }
        touch(account, debt)
    }

    private mutating func count(_ weight: Int, _ account: HookAccount) {
        account.status.owed += weight
        owed += weight
    }

    /// A key's last request must end before it can be dropped, or its next could overtake it.
    private func oldest(of account: HookAccount) -> Debt? {
        account.debts.values.lazy.filter { !$0.isSending }.min { $0.number < $1.number }
    }

    // MARK: Accounts

    private mutating func open(_ number: UInt64, id: [UInt8], _ hook: Hook) -> HookAccount {
        if let account = accounts[number] { return account }
        let account = HookAccount(number, id: id, hook, lane: enterLane(of: hook, id: id))
        (account.putMs, account.waitMs) = (hook.putMs, hook.waitMs)
        accounts[number] = account
        return account
    }

    private mutating func close(_ account: HookAccount) {
        account.isClosed = true
        accounts[account.number] = nil
        leaveLane(account)
    }

    private mutating func report(_ error: String, _ account: HookAccount, _ nowMs: Int64) {
        (account.status.lastError, account.status.lastErrorMs) = (error, nowMs)
        touch(account)
    }

    private mutating func stop(_ account: HookAccount, _ reason: String, _ nowMs: Int64) {
        report("The hook has stopped until it is put again. \(reason)", account, nowMs)
        account.status.stoppedPutMs = account.putMs
        stoppedCount += 1
        stops.append((account.id, reason))
    }

    /// Gives an account its place in time. One with nothing to remember is closed.
    private mutating func schedule(_ account: HookAccount, _ nowMs: Int64) {
        var dueMs: Int64?
        if let debt = account.waiting.first {
            let allowedMs = account.restedMs - (Self.pushBurst - 1) * Self.pushEveryMs
            if !account.isStopped, account.sendingCount < Self.ofHookMax {
                dueMs = max(debt.dueMs, allowedMs, min(nowMs, account.dueMs))
            }
        } else if account.sendingCount == 0, account.status.lastError == nil {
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
