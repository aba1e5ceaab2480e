package import Pools
package import ShardRuntime

/// The messages that a shard has not accepted yet. Their publishers wait for the reply.
///
/// One tenant's messages to one key keep their order in a queue. A round gives each queue a turn,
/// those of backends first. One that has sent goes to the back.
package struct WaitingMessages<Work> {
    /// When the next round begins.
    package enum WakeUp {
        case nextTurn
        /// Memory, a mailbox or the queue to the other nodes may have space.
        case freeSpace
    }

    package enum Verdict: Equatable {
        case publish, refuse
        /// With nil the topic announces when it has capacity again.
        case wait(WakeUp?)
    }

    package struct Waiter {
        package let work: Work
        package let tenant: Tenant
        fileprivate let valueBytes: Int
        fileprivate let heldBytes: Int
        fileprivate let sinceMs: UInt64
    }

    private struct Name: Hashable {
        let tenant: Tenant
        let hash: UInt64
    }

    private final class Queue {
        let name: Name
        var waiters: ArraySlice<Waiter> = []
        /// It has waited for its tenant's own earlier messages.
        var isFlood = false
        /// In this round.
        var hasSent = false

        init(_ name: Name) { self.name = name }
    }

    /// A pool gives backends no share, but their flood must leave space for users.
    private static var backendsPart: Int { 3 }
    /// The most bytes that one tenant publishes in one round.
    private static var roundBytesMax: Int { 64 * 1024 }

    private var queues: [Name: Queue] = [:]
    /// The queue that has waited longest for its turn comes first.
    private var turns: [Queue] = []
    /// The queues that have yet to end their turn in this round, and those that have sent in it.
    private var round: ArraySlice<Queue> = []
    private var served: [Queue] = []
    private var sentBytes: [Tenant: Int] = [:]
    private var wakeUps: Set<WakeUp> = []
    private var hasTimer = false
    private var pool: Pool

    package init(bytesMax: Int) { pool = Pool(.waitingMessages, capacity: bytesMax) }

    /// If so, a further message must wait behind them.
    package func hasMessages(of tenant: Tenant, toKey hash: UInt64) -> Bool {
        queues[Name(tenant: tenant, hash: hash)] != nil
    }

    /// False: the message is refused.
    package mutating func add(
        _ work: @autoclosure () -> Work, of tenant: Tenant, toKey hash: UInt64, valueBytes: Int,
        heldBytes: Int, at nowMs: UInt64
    ) -> Bool {
        if tenant == .backend, case let own = pool.amountHeld(by: tenant), own > 0 {
            guard own + heldBytes <= pool.capacity / Self.backendsPart,
                pool.hasCapacity(heldBytes, for: tenant)
            else { return false }
        }
        guard pool.tryAcquire(heldBytes, for: tenant, isIndivisible: true) else { return false }
        let name = Name(tenant: tenant, hash: hash)
        let queue = queues[name] ?? Queue(name)
        if queues.updateValue(queue, forKey: name) == nil { turns.append(queue) }
        queue.waiters.append(
            Waiter(
                work: work(), tenant: tenant, valueBytes: valueBytes, heldBytes: heldBytes,
                sinceMs: nowMs))
        return true
    }

    /// Counts a message that has waited in vain. A tenant's own flood is no problem of the node.
    func countRefusal(for tenant: Tenant, after delay: MessageDelay) {
        if delay == .ownFlood, tenant == .backend { return }
        pool.countRefusal(of: delay == .ownFlood ? pool.capacity : 0, for: tenant)
    }

    // MARK: Rounds

    /// False: that wake-up is on its way already.
    package mutating func expect(_ wakeUp: WakeUp) -> Bool { wakeUps.insert(wakeUp).inserted }

    /// False: no message waits, or a round follows in the next turn anyway.
    package mutating func beginRound(after wakeUp: WakeUp) -> Bool {
        wakeUps.remove(wakeUp)
        guard !wakeUps.contains(.nextTurn), !queues.isEmpty else { return false }
        let all = exchange(&turns, with: [])
        round = all.filter { $0.name.tenant == .backend }[...]
        round += all.filter { $0.name.tenant != .backend }
        return true
    }

    /// The message to `decide` on. nil: the round is over.
    package var next: Waiter? { round.first?.waiters.first }

    /// If not, the tenant's messages count as delayed by its own flood.
    package func hasBudget(for tenant: Tenant) -> Bool {
        sentBytes[tenant, default: 0] < Self.roundBytesMax
    }

    /// Publishes what fits, and refuses what has waited too long. After either, call `removeNext`.
    /// `isBlocked`: the message has no delay, but its key is locked or has an earlier write.
    package mutating func decide(delay: MessageDelay?, isBlocked: Bool, at nowMs: UInt64) -> Verdict
    {
        guard let queue = round.first, let waiter = next else { return .wait(nil) }
        if delay == .ownFlood { queue.isFlood = true }
        if delay == nil, !isBlocked {
            sentBytes[waiter.tenant, default: 0] += waiter.valueBytes + 256
            queue.hasSent = true
            return .publish
        }
        if nowMs >= waiter.sinceMs + ShardSettings.messageWaitMs {
            if let delay {
                countRefusal(for: waiter.tenant, after: queue.isFlood ? .ownFlood : delay)
            }
            return .refuse
        }
        round.removeFirst()
        if exchange(&queue.hasSent, with: false) {
            served.append(queue)
        } else {
            turns.append(queue)
        }
        guard hasBudget(for: waiter.tenant) else { return .wait(.nextTurn) }
        return .wait(delay == .ownFlood || delay == .fullTopic ? nil : .freeSpace)
    }

    package mutating func removeNext() {
        guard let queue = round.first else { return }
        pool.release(queue.waiters.removeFirst().heldBytes, from: queue.name.tenant)
        if queue.waiters.isEmpty { queues[round.removeFirst().name] = nil }
    }

    /// Returns when the oldest message has to be refused, unless a timer is set. No later message
    /// is due earlier.
    package mutating func endRound() -> UInt64? {
        turns += served
        (round, served, sentBytes) = ([], [], [:])
        guard !hasTimer, let sinceMs = turns.compactMap({ $0.waiters.first?.sinceMs }).min() else {
            return nil
        }
        hasTimer = true
        return sinceMs + ShardSettings.messageWaitMs
    }

    package mutating func timerDidFire() { hasTimer = false }
}
