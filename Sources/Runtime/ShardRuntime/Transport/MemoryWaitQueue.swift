import Keyspace
import Pools
import Safety

/// Requests that wait until there is memory for their replies.
///
/// They are tried again in rounds. A round takes all of them out, and a request that still finds no
/// memory comes back through `append`, as it did the first time.
struct MemoryWaitQueue {
    /// A message about a key of this shard that can't be answered yet.
    struct Waiter {
        let message: OwnedMessage
        let from: Int
        let tenant: Tenant
        let sinceMs: UInt64

        /// The hash of the key, if the message is a write.
        fileprivate var writtenKey: UInt64? {
            guard message.view.kind == .work else { return nil }
            let head = message.view.head(as: Message.Work.self)
            return head.work == .get ? nil : head.hash
        }
    }

    private struct Subscription: Hashable {
        let shard: Int
        let number: SubscriptionID
    }

    /// A waiting request that is being tried again.
    private struct Retry {
        let sinceMs: UInt64
        /// If the queue is longer afterwards, the request has come back.
        let waiterCount: Int
    }

    private var waiters: [Waiter] = []
    /// The hashes of the keys that a waiting request will write.
    private var waitingWrites = Set<UInt64>()
    /// Subscriptions that have ended since the last round, with the number of waiters at that time.
    /// A later waiter belongs to a new subscription with the same number.
    private var ended: [Subscription: Int] = [:]
    private var retry: Retry?

    var count: Int { waiters.count }
    var isEmpty: Bool { @inline(__always) get { waiters.isEmpty } }

    /// Since when the first request has waited.
    var firstSinceMs: UInt64? { waiters.first?.sinceMs }

    @inline(__always)
    func hasWrite(toKey hash: UInt64) -> Bool {
        !waitingWrites.isEmpty && waitingWrites.contains(hash)
    }

    /// Whether new work can be behind a waiting write. Work that is tried again has kept its order.
    var mayHoldUpNewWork: Bool { @inline(__always) get { !waitingWrites.isEmpty && retry == nil } }

    /// A request that comes back from a retry keeps the time at which it began to wait.
    mutating func append(
        _ message: OwnedMessage, from shard: Int, for tenant: Tenant, atMs nowMs: UInt64
    ) {
        let waiter = Waiter(
            message: message, from: shard, tenant: tenant, sinceMs: retry?.sinceMs ?? nowMs)
        waiters.append(waiter)
        if let key = waiter.writtenKey { waitingWrites.insert(key) }
    }

    /// The subscription's waiting requests will be dropped before the next round.
    mutating func subscriptionDidEnd(_ number: SubscriptionID, on shard: Int) {
        guard !waiters.isEmpty else { return }
        ended[Subscription(shard: shard, number: number)] = waiters.count
    }

    // MARK: A round, in the order of its steps

    mutating func dropEndedSubscriptions(numberedBy subscription: (MessageView) -> SubscriptionID) {
        guard !ended.isEmpty else { return }
        let ended = exchange(&self.ended, with: [:])
        waiters = waiters.enumerated().compactMap { index, waiter in
            guard waiter.message.view.kind == .subscriptionRequest,
                case let number = subscription(waiter.message.view),
                index < ended[Subscription(shard: waiter.from, number: number)] ?? 0
            else { return waiter }
            return nil
        }
    }

    /// The requests that have waited for too long, wherever they are in the queue: a stream in front
    /// of them may wait without a limit. The caller refuses them.
    mutating func takeTimedOut(atMs nowMs: UInt64) -> [Waiter] {
        func isLate(_ waiter: Waiter) -> Bool {
            nowMs >= waiter.sinceMs + ShardSettings.memoryWaitMs
                && waiter.message.view.kind == .work
        }
        let late = waiters.filter(isLate)
        if !late.isEmpty { waiters.removeAll(where: isLate) }
        return late
    }

    /// Takes all requests out. The caller skips or retries each of them.
    mutating func beginRound() -> [Waiter] {
        invariant(retry == nil, "a request that waits for memory begins a round of retries")
        return exchange(&waiters, with: [])
    }

    mutating func skip(_ waiter: Waiter) { waiters.append(waiter) }

    mutating func beginRetry(of waiter: Waiter) {
        retry = Retry(sinceMs: waiter.sinceMs, waiterCount: waiters.count)
    }

    /// True: the request was served. False: it waits again.
    mutating func endRetry() -> Bool {
        guard let retry = retry.take() else { invariantBroken("a retry ends that has not begun") }
        return waiters.count == retry.waiterCount
    }

    /// Tenants take turns: those that were served move behind the others.
    mutating func endRound(served: Set<Tenant>) {
        // The entries of `ended` are positions in the queue, so they forbid a new order.
        if !served.isEmpty, ended.isEmpty {
            waiters =
                waiters.filter { !served.contains($0.tenant) }
                + waiters.filter { served.contains($0.tenant) }
        }
        if !waitingWrites.isEmpty { waitingWrites = Set(waiters.compactMap(\.writtenKey)) }
    }
}
