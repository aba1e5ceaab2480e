/// Shares the time of one shard among its tenants.
///
/// The shard asks it only while it is busy. A tenant then has a budget in each turn, and its
/// further work waits in a lane. The lanes get equal time, and within a lane the tenants take
/// turns.
///
/// A step can't be interrupted, and a request spans several turns and shards. So a tenant gets a
/// *cooldown* after a long step, if anybody else needs the shard.
public final class Scheduler {
    /// The caller's number for a piece of work.
    public typealias Work = UInt32

    /// Each kind of work has a lane for backends, and one for all other tenants.
    public enum Kind: Int, CaseIterable, Sendable {
        /// Input that has arrived beyond its tenant's budget.
        case request
        /// The same for the first request of a connection.
        case firstRequest
        /// A request for a stream. After a restart thousands come at once, and other requests must
        /// not wait behind them.
        case subscription
        /// The same as the first request of a socket.
        case firstSubscription
        /// Work that another shard has sent.
        case mail
        /// Mail of a user's transaction. Others may wait for its locks, so it must not wait behind
        /// the rest of that user's mail.
        case lockingMail
        /// The later steps of a TLS handshake. They must not wait behind new handshakes.
        case startedHandshake
        case handshake
        /// The next slice of a pipeline, of a long reply or of a job.
        case bulk

        /// Such work does not pause for a CPU quota. After a restart, that would only make all
        /// clients return later.
        public var isFromNewClient: Bool {
            isHandshake || self == .firstRequest || self == .firstSubscription
        }

        public var isMail: Bool { self == .mail || self == .lockingMail }

        fileprivate var isHandshake: Bool { self == .handshake || self == .startedHandshake }
    }

    private struct Waiter {
        let work: Work
        /// The value of `chargedNs` when it began to wait.
        let sinceNs: UInt64
        /// It waits behind nothing of its own tenant.
        let isWithinShare: Bool
    }

    private struct Lane {
        let kind: Kind
        let isForBackends: Bool
        var queue = FairQueue<Waiter>(.processorTime, capacity: 0)
        /// How much of its quantum each tenant has used. More than a quantum costs it further
        /// turns.
        var usedNs: [Tenant: UInt64] = [:]
        var servedNs: UInt64 = 0
    }

    private struct Cooldown {
        let untilNs: UInt64
        /// Another tenant has had work since the turn of the long step began.
        var isContended: Bool
    }

    /// The waiting work that `grantNext` has returned, until `finishGrant`.
    private struct Grant {
        let tenant: Tenant
        let lane: Int
        var usedNs: UInt64 = 0
    }

    /// A tenant's budget in a turn. A turn of this length delays nobody noticeably.
    public static let budgetNs: UInt64 = 500_000
    /// All backends and the admin are one tenant.
    private static let backendNs: UInt64 = 2_000_000
    /// When a crowd has used so much of its budgets, only backends have one left in this turn.
    private static let allBudgetsNs: UInt64 = 5_000_000
    /// A turn's time for all waiting work. The first step always runs.
    private static let resumedNsMax: UInt64 = 1_000_000
    /// A tenant keeps the turn in its lane for so long.
    public static let quantumNs: UInt64 = 250_000
    /// A tenant cools down after a longer step. A request can meet ten shorter ones within 0.1 s.
    public static let longStepNs: UInt64 = 5_000_000
    private static let cooldownNsMax: UInt64 = 1_000_000_000
    /// A longer wait counts as a refusal of the pool.
    private static let lateNs: UInt64 = 1_000_000_000
    /// After a restart, thousands of handshakes wait. This is half of their time limit.
    private static let lateHandshakeNs: UInt64 = 5_000_000_000

    private var lanes = Kind.allCases.flatMap {
        [Lane(kind: $0, isForBackends: true), Lane(kind: $0, isForBackends: false)]
    }
    /// A lane that was empty, or could not be served, goes on from here.
    private var lastServedNs: UInt64 = 0
    private var grant: Grant?
    /// What each tenant has used of its budget.
    private var usedNs: [Tenant: UInt64] = [:]
    private var usedByAllNs: UInt64 = 0
    private var cooldowns: [Tenant: Cooldown] = [:]
    /// With the number of shards that have blocked the tenant.
    private var blockCounts: [Tenant: Int] = [:]
    /// What this turn has spent on waiting work.
    private var resumedNs: UInt64 = 0
    /// A step has overrun that time. Until then, waiting work goes on only in idle turns.
    private var yieldsUntilNs: UInt64 = 0
    private var isYielding = false
    private var lastChargeNs: UInt64 = 0
    private var hasWorkedInTurn = false
    private var chargedNs: UInt64 = 0

    /// How much work waits.
    public private(set) var count = 0

    public init() {}

    /// Whether the next turn is busy from its start.
    public var isActive: Bool { count > 0 || !cooldowns.isEmpty || !blockCounts.isEmpty }

    /// Whether the work that runs now has had to wait for its turn.
    public var isGranting: Bool { grant != nil }

    /// Without `renewsBudgets`, the tenants go on with what is left of theirs.
    public func beginTurn(atNs nowNs: UInt64, renewsBudgets: Bool = true) {
        resumedNs = 0
        hasWorkedInTurn = false
        isYielding = nowNs < yieldsUntilNs
        if renewsBudgets, !usedNs.isEmpty {
            usedNs.removeAll(keepingCapacity: usedNs.count < 64)
            usedByAllNs = 0
        }
        if !cooldowns.isEmpty { cooldowns = cooldowns.filter { $0.value.untilNs > nowNs } }
    }

    // MARK: Budgets

    /// Whether the tenant's work may run at once. If not, the caller enqueues it.
    public func hasBudget(_ tenant: Tenant) -> Bool {
        if let grant, grant.tenant == tenant { return grant.usedNs < Self.quantumNs }
        guard cooldowns[tenant] == nil, blockCounts[tenant] == nil else { return false }
        let ownNs = usedNs[tenant, default: 0]
        if tenant == .backend { return ownNs < Self.backendNs }
        return ownNs < Self.budgetNs && usedByAllNs < Self.allBudgetsNs
    }

    /// Counts a step that has ended at `nowNs`.
    public func charge(_ ns: UInt64, to tenant: Tenant, atNs nowNs: UInt64) {
        chargedNs &+= ns
        lastChargeNs = nowNs
        hasWorkedInTurn = true
        if grant != nil { grant?.usedNs += ns }
        if grant?.tenant != tenant {
            usedNs[tenant, default: 0] += ns
            usedByAllNs += ns
        }
        if !cooldowns.isEmpty {
            for other in Array(cooldowns.keys) where other != tenant {
                cooldowns[other]?.isContended = true
            }
        }
        guard ns > Self.longStepNs else { return }
        // A client has few handshakes, so a cooldown would only slow a crowd behind one address.
        if let grant, lanes[grant.lane].kind.isHandshake { return }
        let cooldownNs = min(tenant == .backend ? ns / 2 : 2 * ns, Self.cooldownNsMax)
        let isContended = usedNs.keys.contains { $0 != tenant }
        cooldowns[tenant] = Cooldown(untilNs: nowNs + cooldownNs, isContended: isContended)
    }

    /// Whether a tenant may take its next step after a long one. While it is alone, it waits only
    /// for a turn in which the shard `isIdle`. That shows that nobody else has come meanwhile.
    public func tryEndCooldown(of tenant: Tenant, isIdle: Bool) -> Bool {
        guard let cooldown = cooldowns[tenant] else { return true }
        guard !cooldown.isContended, isIdle, !hasWorkedInTurn else { return false }
        cooldowns[tenant] = nil
        return true
    }

    /// Whether a tenant has to wait for the end of its cooldown, and not only for an idle turn.
    public func isCoolingDown(_ tenant: Tenant) -> Bool { cooldowns[tenant]?.isContended == true }

    /// When the first such cooldown ends.
    public var cooldownEndNs: UInt64? {
        cooldowns.values.lazy.filter(\.isContended).map(\.untilNs).min()
    }

    /// Holds back all of a tenant's work but its mail, while another shard has too much of that.
    public func block(_ tenant: Tenant) { blockCounts[tenant, default: 0] += 1 }

    public func unblock(_ tenant: Tenant) {
        let count = blockCounts[tenant, default: 0] - 1
        blockCounts[tenant] = count > 0 ? count : nil
    }

    // MARK: Waiting

    /// Work of one kind and one tenant keeps its order.
    public func enqueue(_ work: Work, as kind: Kind, for tenant: Tenant) {
        let index = 2 * kind.rawValue + (tenant == .backend ? 0 : 1)
        let isWithinShare =
            !lanes[index].queue.contains(tenant) && cooldowns[tenant] == nil
            && blockCounts[tenant] == nil
        let waiter = Waiter(work: work, sinceNs: chargedNs, isWithinShare: isWithinShare)
        lanes[index].queue.enqueue(alreadyCounted: waiter, for: tenant)
        count += 1
    }

    /// The work whose turn it is. The caller runs and charges it, and calls `finishGrant`. nil: this
    /// turn's time for waiting work is used up, or nobody who waits may go on.
    ///
    /// A pause for the CPU quota leaves out bulk work. Its turns are also short: if the kernel stops
    /// the node anyway, other clients need many round trips in the time that it runs.
    public func grantNext(isIdle: Bool, isPaused: Bool = false) -> (work: Work, tenant: Tenant)? {
        guard count > 0, resumedNs < (isPaused ? Self.quantumNs : Self.resumedNsMax) else {
            return nil
        }
        guard isIdle || !isYielding else { return nil }
        isYielding = false
        var tried: UInt32 = 0
        while let index = leastServedLane(excluding: tried) {
            tried |= 1 << index
            guard !isPaused || lanes[index].kind != .bulk,
                let tenant = nextTenant(inLane: index, isIdle: isIdle),
                let waiter = lanes[index].queue.popNextKeepingTurn()
            else { continue }
            count -= 1
            lastServedNs = max(lastServedNs, lanes[index].servedNs)
            lanes[index].servedNs = lastServedNs
            grant = Grant(tenant: tenant, lane: index)
            reportIfStarved(waiter, of: lanes[index].kind)
            return (waiter.work, tenant)
        }
        return nil
    }

    public func finishGrant() {
        guard let grant = grant.take() else { return }
        resumedNs += grant.usedNs
        // A cooldown pays for the remainder of a long step. Others in the lane must not.
        let ns = min(grant.usedNs, Self.longStepNs)
        // Otherwise each turn that a short request needs would include such a step.
        if ns > Self.resumedNsMax { yieldsUntilNs = lastChargeNs + ns }
        lanes[grant.lane].servedNs += lanes[grant.lane].isForBackends ? ns / 2 : ns
        if lanes[grant.lane].queue.contains(grant.tenant) {
            lanes[grant.lane].usedNs[grant.tenant, default: 0] += ns
        } else {
            lanes[grant.lane].usedNs[grant.tenant] = nil
        }
    }

    /// Whether `grantNext` would have work of one of these kinds in an idle turn.
    public func hasReadyWork(where isWanted: (Kind) -> Bool = { _ in true }) -> Bool {
        count > 0
            && lanes.contains { lane in
                isWanted(lane.kind)
                    && lane.queue.tenants.contains {
                        !isBlocked($0, in: lane.kind) && !isCoolingDown($0)
                    }
            }
    }

    /// Drops work that is no longer wanted. It scans all waiting work.
    public func removeAll(where isRemoved: (Work) -> Bool) {
        for index in lanes.indices {
            count -= lanes[index].queue.removeAll { isRemoved($0.work) }
            let queue = lanes[index].queue
            lanes[index].usedNs = lanes[index].usedNs.filter { queue.contains($0.key) }
        }
    }

    private func leastServedLane(excluding tried: UInt32) -> Int? {
        var best: Int?
        for index in lanes.indices where tried & (1 << index) == 0 && !lanes[index].queue.isEmpty {
            if let best, lanes[best].servedNs <= lanes[index].servedNs { continue }
            best = index
        }
        return best
    }

    /// Passes the lane's turn on until it is with a tenant that may use it.
    private func nextTenant(inLane index: Int, isIdle: Bool) -> Tenant? {
        var unreadyCount = 0
        while unreadyCount < lanes[index].queue.tenants.count,
            let tenant = lanes[index].queue.tenants.first
        {
            let usedNs = lanes[index].usedNs[tenant] ?? 0
            if usedNs >= Self.quantumNs {
                lanes[index].usedNs[tenant] = usedNs - Self.quantumNs
                unreadyCount = 0
            } else if !isBlocked(tenant, in: lanes[index].kind),
                tryEndCooldown(of: tenant, isIdle: isIdle)
            {
                return tenant
            } else {
                unreadyCount += 1
            }
            lanes[index].queue.yieldTurn()
        }
        return nil
    }

    /// Mail always goes on. Otherwise two shards could block a tenant for each other for ever.
    private func isBlocked(_ tenant: Tenant, in kind: Kind) -> Bool {
        !kind.isMail && blockCounts[tenant] != nil
    }

    /// The wait is measured in the work of others, so a stopped process is no problem.
    private func reportIfStarved(_ waiter: Waiter, of kind: Kind) {
        let lateNs = kind.isHandshake ? Self.lateHandshakeNs : Self.lateNs
        guard chargedNs &- waiter.sinceNs > lateNs else { return }
        PoolName.processorTime.counters.countRefusal(isUnfair: waiter.isWithinShare)
    }
}
