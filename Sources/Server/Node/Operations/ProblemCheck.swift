import HTTPAPI
import Machine
import Monitoring
import Pools
import Replication
import Storage
import Synchronization

/// Finds the problems that show in the shards' counters, so that no request pays for them.
///
/// The main thread runs it once a second while shards work, and a shard before it shows the list.
@safe final class ProblemCheck: @unchecked Sendable {
    private struct Seen {
        var refusedForMemory: UInt64 = 0
        var oldestLock: UInt64 = 0
        var pendingSync: UInt64 = 0
    }

    private let state: UnsafeMutablePointer<NodeState>
    private let durability: Durability
    private let exchange: ClusterExchange
    private let seen: Guarded<[Seen]>
    private let unfairRefusals = Guarded([PoolName: UInt64]())

    init(
        _ state: UnsafeMutablePointer<NodeState>, _ durability: Durability,
        _ exchange: ClusterExchange
    ) {
        unsafe self.state = unsafe state
        self.durability = durability
        self.exchange = exchange
        let count = unsafe state.pointee.shardCount
        seen = Guarded(Array(repeating: Seen(), count: count))
    }

    /// Why the node should get no clients, apart from its disk. nil: it is ready.
    var whyNotReady: ErrorText? {
        if unsafe state.pointee.stage.load(ordering: .relaxed) != .serving {
            return "The node is shutting down"
        }
        if !durability.isReady { return "The node is still loading" }
        return exchange.refusal(atMs: Clock.monotonicMs())
    }

    func run() {
        seen.withLock { seen in
            let reason = whyNotReady
            problems.set(.notReady, reason.map { "Not ready. " + $0.string + "." })
            // This may end without a turn of any shard.
            if reason != nil { problems.checkSoon() }
            for shard in seen.indices { check(shard, &seen[shard]) }
            checkPools()
            checkTCPMemory()
        }
    }

    private func checkPools() {
        for (source, pool) in PoolName.allCases.enumerated() {
            let count = pool.counters.unfairRefusals
            let before = unfairRefusals.withLock { $0.updateValue(count, forKey: pool) } ?? 0
            guard count > before else { continue }
            problems.begin(
                Self.problem(of: pool),
                "The pool \(pool.rawValue) was full in the last minute: the node refused or "
                    + "delayed a backend, or a client within its share.",
                source: source + 1, forMs: Problem.recentMs)
        }
    }

    private static func problem(of pool: PoolName) -> Problem {
        switch pool {
        case .connections: .fewConnections
        case .clientMemory, .requestBodies: .clientMemoryFull
        default: .poolFull
        }
    }

    private func checkTCPMemory() {
        guard KernelBuffers.isUnderPressure else { return problems.end(.tcpMemoryPressure) }
        problems.begin(
            .tcpMemoryPressure,
            "The machine's TCP memory is under pressure, which slows all its connections.")
        // This may end without a turn of any shard.
        problems.checkSoon()
    }

    private func check(_ shard: Int, _ seen: inout Seen) {
        let counters = unsafe state.pointee.metrics[shard].counters
        let evicts = unsafe state.pointee.options.evicts
        let isFull = counters.memoryLimitReached != 0 && !evicts
        problems.set(
            .memoryFull, isFull ? "Memory is full, so writes are refused. Reads still work." : nil,
            source: shard)
        if counters.refusedForMemory != seen.refusedForMemory {
            seen.refusedForMemory = counters.refusedForMemory
            problems.begin(
                .memoryFull, "Writes were refused for lack of memory in the last minute.",
                source: -1, forMs: Problem.recentMs)
        }
        watch(
            counters.oldestLock, &seen.oldestLock, shard, .lockStalled,
            "Keys have been locked for over 30 s, and their requests wait.")
        watch(
            counters.pendingSync, &seen.pendingSync, shard, .syncStalled,
            "A sync of the journal has taken over 30 s, so new writes are not on the disk.")
    }

    /// `work` numbers what is in progress, or is 0. It has stalled if the number stays the same.
    private func watch(
        _ work: UInt64, _ seen: inout UInt64, _ shard: Int, _ problem: Problem, _ message: String
    ) {
        guard work != seen else { return }
        seen = work
        problems.set(problem, work == 0 ? nil : message, source: shard, afterMs: Problem.stallMs)
    }
}
