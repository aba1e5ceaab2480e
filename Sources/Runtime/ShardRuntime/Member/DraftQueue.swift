import Keyspace
import Safety
import Storage

/// A strong request in the `DraftQueue`, or one that has just left it.
struct QueuedRequest {
    fileprivate enum Stage {
        case ready
        /// No draft takes it before the parked changes of its keys are merged.
        case awaitsMerge
        /// It is in the shard's last draft, with this result.
        case drafted(StrongRequest.Reply)
    }

    let request: StrongRequest
    fileprivate(set) var deadlineMs: UInt64
    /// Until when it may wait for parked changes. A merge moves `deadlineMs`, but not this.
    fileprivate let mergeDeadlineMs: UInt64
    fileprivate var stage = Stage.ready

    var awaitsMerge: Bool { if case .awaitsMerge = stage { true } else { false } }
    var isDrafted: Bool { if case .drafted = stage { true } else { false } }
    /// Its records were proposed, so the cluster may commit them even if the request fails here.
    var mayTakeEffect: Bool { request.writes && isDrafted }

    /// The step that reveals its result; nil: it was not in the last draft.
    var reply: StrongRequest.Reply? {
        guard case .drafted(let reply) = stage else { return nil }
        return reply
    }
}

/// A shard's strong requests, from their arrival until the cluster's verdict.
///
/// The queue asks for a round. When the round begins, the shard drafts the first requests. They stay
/// at the head of the queue until the verdict comes, or until the next round drafts them again.
struct DraftQueue {
    /// When the shard has to ask for a round, after a request has arrived.
    enum RoundNeed: Equatable {
        /// The request is held, or a timer runs already.
        case notYet
        case now
        /// Call `roundTimerDidEnd` after this time.
        case after(ms: UInt64)
    }

    /// How long a request waits for consensus. This is longer than a leader election in the engine.
    static var timeoutMs: UInt64 { 10_000 }
    /// Within `busyMs` of a strong write, a patient request waits up to `patienceMs` for a round.
    private static var busyMs: UInt64 { 1000 }
    private static var patienceMs: UInt64 { 100 }

    /// Each tenant's oldest first. The last draft covers a prefix of this list.
    private(set) var queued: [QueuedRequest] = []
    private var held = HeldRequests()
    private var order = DraftOrder()
    /// While a draft is being made: the indices of the requests that it may still take.
    private var undrafted: Range<Int>?
    /// So many requests at the head were dropped with a draft that a later one has failed. They get a
    /// draft of their own, or a user whose requests all fail would keep them from ever being stored.
    private var retriedCount = 0
    /// The last draft has left some requests out, because their keys have parked changes.
    private var hasRequestsAwaitingMerges = false
    private var hasRequestedRound = false
    /// A timer will ask for the round that patient requests wait for.
    private var hasRoundTimer = false
    /// The minimum number of other members that have a strong write when it is acknowledged.
    private(set) var replicas = 0
    /// The scratch keyspace of all rounds. It is created for the first strong request.
    private(set) var draft: Draft?

    /// Held requests count too.
    var count: Int { queued.count + held.count }

    /// When the first request expires; nil: none is queued.
    @inline(always)
    var dueMs: UInt64? { queued.isEmpty ? nil : queued[0].deadlineMs }

    // MARK: Asking for a round

    /// `lastWriteMs` is the time of the cluster's last strong write.
    mutating func enqueue(_ request: StrongRequest, atMs nowMs: UInt64, lastWriteMs: UInt64)
        -> RoundNeed
    {
        guard !held.holdIfTableWaits(request) else { return .notYet }
        let deadlineMs = nowMs + Self.timeoutMs
        queued.append(
            QueuedRequest(request: request, deadlineMs: deadlineMs, mergeDeadlineMs: deadlineMs))
        guard request.isPatient, nowMs < lastWriteMs + Self.busyMs else { return .now }
        guard !hasRoundTimer else { return .notYet }
        hasRoundTimer = true
        // The timers of all shards end together, and so share a round.
        return .after(ms: Self.patienceMs - nowMs % Self.patienceMs)
    }

    mutating func roundTimerDidEnd() {
        invariant(hasRoundTimer, "a timer for a round ends that was not started")
        hasRoundTimer = false
    }

    /// True: the shard must ask the cluster thread for a round. It asks only once for each draft, and
    /// only if a request is ready that the last draft lacks.
    mutating func requestRoundIfNeeded() -> Bool {
        guard !hasRequestedRound, let last = queued.last(where: { !$0.awaitsMerge }),
            !last.isDrafted
        else { return false }
        hasRequestedRound = true
        return true
    }

    // MARK: Drafting

    /// A new round replaces the last draft, so its requests have to run again.
    mutating func beginRound(replicas: Int) {
        invariant(undrafted == nil, "a round begins during a draft")
        self.replicas = replicas
        discardReplies()
    }

    mutating func adopt(_ draft: Draft) {
        invariant(self.draft == nil, "a shard has two drafts")
        self.draft = draft
    }

    /// Puts the requests into the order in which they are drafted. `parkedNames` are those of their
    /// keys that have parked changes.
    mutating func beginDraft(parkedNames: Set<RecordName>) {
        invariant(undrafted == nil, "a draft begins during another")
        invariant(queued.first?.isDrafted != true, "a request would be in two drafts")
        if retriedCount == 0 { queued = order.reordered(queued, by: \.request) }
        let readyCount = setAsideRequests(awaiting: parkedNames)
        undrafted = 0..<(retriedCount == 0 ? readyCount : min(readyCount, retriedCount))
    }

    /// The request to run next in the draft; nil: the draft has all that are ready.
    var nextToDraft: StrongRequest? { undrafted?.first.map { queued[$0].request } }

    mutating func didDraft(_ request: StrongRequest, reply: @escaping StrongRequest.Reply) {
        guard let index = undrafted?.popFirst(), queued[index].request === request else {
            invariantBroken("a request was drafted out of turn")
        }
        queued[index].stage = .drafted(reply)
    }

    mutating func endDraft() {
        guard let left = undrafted.take() else { invariantBroken("a draft ends twice") }
        guard retriedCount == 0 else { return }
        order.recordDraft(filledBy: left.isEmpty ? nil : queued[left.lowerBound - 1].request)
    }

    /// Drops the draft, and removes its last request, which is at fault. The requests before that one
    /// run again in the next round.
    mutating func takeRequestThatFailedDraft() -> StrongRequest {
        let count = discardReplies()
        invariant(count > 0, "a draft has failed that has no request")
        retriedCount = count - 1
        return queued.remove(at: count - 1).request
    }

    /// The cluster thread has the draft, so further requests need another round.
    mutating func didSendDraft() {
        invariant(undrafted == nil, "a draft was sent before its end")
        hasRequestedRound = false
    }

    // MARK: Leaving the queue

    /// Call when the verdict on the last draft has come.
    mutating func takeDrafted() -> [QueuedRequest] { takeFirst(while: \.isDrafted) }

    mutating func takeExpired(atMs nowMs: UInt64) -> [QueuedRequest] {
        takeFirst { $0.deadlineMs <= nowMs }
    }

    /// Call when no round will come. Held requests stay, because their tables' steps release them.
    mutating func takeAll() -> [QueuedRequest] {
        hasRequestedRound = false
        return takeFirst { _ in true }
    }

    /// Call when the last parked change of a key is merged. The next draft finds out which requests
    /// still have to wait. Returns those that have waited too long; nil: none has waited at all.
    mutating func resumeAfterMerge(atMs nowMs: UInt64) -> [QueuedRequest]? {
        guard exchange(&hasRequestsAwaitingMerges, with: false) else { return nil }
        invariant(undrafted == nil, "a change was merged during a draft")
        // The key may be locked again, and get another change, before each draft.
        let isOverdue = { (one: QueuedRequest) in one.awaitsMerge && one.mergeDeadlineMs <= nowMs }
        let overdue = queued.filter(isOverdue)
        queued.removeAll(where: isOverdue)
        for index in queued.indices where queued[index].awaitsMerge {
            queued[index].stage = .ready
            queued[index].deadlineMs = nowMs + Self.timeoutMs
        }
        return overdue
    }

    // MARK: Tables that are not ready

    /// Holds all requests of these tables, also the earlier ones, so that a table never has two queues.
    mutating func holdRequests(of tables: some Sequence<TableNumber>) {
        invariant(queued.first?.isDrafted != true, "a request is held while its verdict is open")
        for table in tables { held.beginHolding(table) }
        let all = queued
        queued = all.filter { !held.holdIfTableWaits($0.request) }
    }

    /// Returns the table's requests in their order. The caller queues them again, or fails them.
    mutating func releaseRequests(of table: TableNumber) -> [StrongRequest] { held.release(table) }

    // MARK: Private steps

    private mutating func takeFirst(while holds: (QueuedRequest) -> Bool) -> [QueuedRequest] {
        invariant(undrafted == nil, "a request leaves the queue during a draft")
        let taken = Array(queued.prefix(while: holds))
        queued.removeFirst(taken.count)
        retriedCount = max(0, retriedCount - taken.count)
        return taken
    }

    /// Returns how many requests the last draft had.
    @discardableResult
    private mutating func discardReplies() -> Int {
        let count = queued.firstIndex { !$0.isDrafted } ?? queued.count
        for index in 0..<count { queued[index].stage = .ready }
        return count
    }

    /// A draft on a record that lacks a committed change would undo that change on all nodes. So such
    /// requests move to the end, with the later ones that share a key. Returns how many others there
    /// are.
    private mutating func setAsideRequests(awaiting parkedNames: Set<RecordName>) -> Int {
        guard !parkedNames.isEmpty || hasRequestsAwaitingMerges else { return queued.count }
        var waitingNames = parkedNames
        for index in queued.indices {
            let names = queued[index].request.names
            let awaitsMerge = !waitingNames.isDisjoint(with: names)
            queued[index].stage = awaitsMerge ? .awaitsMerge : .ready
            if awaitsMerge { waitingNames.formUnion(names) }
        }
        let ready = queued.filter { !$0.awaitsMerge }
        hasRequestsAwaitingMerges = ready.count < queued.count
        queued = ready + queued.filter(\.awaitsMerge)
        return ready.count
    }
}

/// The strong requests of the tables that can't be drafted yet, each table's in their order.
private struct HeldRequests {
    private var byTable: [TableNumber: [StrongRequest]] = [:]
    private(set) var count = 0

    /// From now on, the table's requests are held.
    mutating func beginHolding(_ table: TableNumber) {
        invariant(byTable[table] == nil, "a request of a waiting table was not held")
        byTable[table] = []
    }

    mutating func holdIfTableWaits(_ request: StrongRequest) -> Bool {
        guard let table = request.names.first?.table, byTable[table] != nil else { return false }
        byTable[table]?.append(request)
        count += 1
        return true
    }

    mutating func release(_ table: TableNumber) -> [StrongRequest] {
        let requests = byTable.removeValue(forKey: table) ?? []
        count -= requests.count
        return requests
    }
}
