package import HTTPAPI
import Machine
import Monitoring
import Pools
package import Replication
package import Safety
package import Storage
import Synchronization

/// Finds the problems that show in the shards' counters, so that no request pays for them.
///
/// The main thread runs it once a second while shards work, and a shard before it shows the list.
package final class ProblemCheck: @unchecked Sendable {
    private struct ShardSample {
        var oldestLock: UInt64 = 0
        var journalSync = PendingSync()
    }

    private struct MemorySample {
        var refusals: UInt64 = 0
        var isNearlyFull = false
    }

    /// The sync that was in progress at the last check.
    private struct PendingSync {
        private var number: UInt64 = 0
        private var sinceMs: UInt64 = 0

        /// How long the sync with this number has been seen; 0 stands for none.
        mutating func pendingDurationMs(ofSync number: UInt64, at nowMs: UInt64) -> UInt64 {
            if number == 0 || number != self.number { sinceMs = nowMs }
            self.number = number
            return nowMs - sinceMs
        }
    }

    /// A member gives up sooner than a single node, because its clients can use another one.
    private static let memberSyncMsMax: UInt64 = 5000

    /// The warning begins above this share of `--max-memory`, and so does the alert
    /// `NeedletailMemoryNearlyFull`. The node keeps a reserve, so it refuses writes from about 87 % on.
    private static let nearlyFullPercent = 80
    /// It ends a little lower, because cleaning makes the memory go up and down.
    private static let recoveredPercent = 78

    private let state: Immortal<NodeState>
    private let durability: Durability
    private let exchange: ClusterExchange
    private let memoryBytesMax: Int
    private let seen: Guarded<[ShardSample]>
    private let memory = Guarded(MemorySample())
    private let clusterFileSync = Guarded(PendingSync())
    private let unfairRefusals = Guarded([PoolName: UInt64]())

    package init(
        _ state: Immortal<NodeState>, durability: Durability, exchange: ClusterExchange,
        memoryBytesMax: Int
    ) {
        self.state = state
        self.durability = durability
        self.exchange = exchange
        self.memoryBytesMax = memoryBytesMax
        let count = state.value.shardCount
        seen = Guarded(Array(repeating: ShardSample(), count: count))
    }

    /// Why the node should get no clients, apart from a disk that refuses writes. nil: it is ready.
    package var notReadyError: ErrorText? {
        if state.value.stage.load(ordering: .relaxed) != .serving {
            return "The node is shutting down"
        }
        if !durability.isReady { return "The node is still loading" }
        return exchange.refusal
    }

    package func checkForProblems() {
        seen.withLock { seen in
            let isMember = exchange.view.withLock { $0 != nil }
            checkStalledSyncs(&seen, isMember: isMember)
            let reason = notReadyError
            problems.raiseOrClear(.notReady, reason.map { "Not ready. " + $0.string + "." })
            // This may end without a turn of any shard. On a member it may also begin so.
            if reason != nil || isMember { problems.scheduleCheck() }
            for shard in seen.indices { checkShard(shard, seen: &seen[shard]) }
            memory.withLock { checkMemory(seen: &$0) }
            checkPools()
            checkTCPMemory()
            checkDiskSpace()
        }
    }

    private func checkStalledSyncs(_ seen: inout [ShardSample], isMember: Bool) {
        let nowMs = Clock.monotonicMs()
        var waitedMs = clusterFileSync.withLock {
            $0.pendingDurationMs(ofSync: exchange.fileWriter.writingNumber, at: nowMs)
        }
        for shard in seen.indices {
            let number = state.value.metrics[shard].counters.pendingSync
            if number != 0 { problems.scheduleCheck() }
            waitedMs = max(
                waitedMs, seen[shard].journalSync.pendingDurationMs(ofSync: number, at: nowMs))
        }
        let limitMs = isMember ? Self.memberSyncMsMax : Problem.stallMs
        let isStalled = waitedMs >= limitMs
        exchange.isDiskStalled.store(isStalled && isMember, ordering: .relaxed)
        guard isStalled else { return problems.clear(.syncStalled) }
        problems.raise(
            .syncStalled,
            "A sync has taken over \(limitMs / 1000) s, so new writes are not on the disk.")
    }

    private func checkPools() {
        for (source, pool) in PoolName.allCases.enumerated() {
            let count = pool.counters.unfairRefusals
            let before = unfairRefusals.withLock { $0.updateValue(count, forKey: pool) } ?? 0
            guard count > before else { continue }
            problems.raise(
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
        guard KernelBuffers.isUnderPressure else { return problems.clear(.tcpMemoryPressure) }
        problems.raise(
            .tcpMemoryPressure,
            "The machine's TCP memory is under pressure, which slows all its connections.")
        // This may end without a turn of any shard.
        problems.scheduleCheck()
    }

    private func checkDiskSpace() {
        let wasSnapshotRunning = durability.signals.isRunning
        guard let disk = DiskUsage(of: state.value.info.directory) else { return }
        let free = "The disk has \(disk.freeBytes >> 20) MiB free"
        problems.raiseOrClear(.diskLow, disk.isNearlyFull ? "\(free), which is under 5 %." : nil)
        let neededBytes = nextSnapshotBytes
        let isShortOfSpace = disk.freeBytes < neededBytes
        // This may end without a turn of any shard.
        if disk.isNearlyFull || isShortOfSpace { problems.scheduleCheck() }
        // A running snapshot has already taken a part of what it needs.
        if isShortOfSpace, wasSnapshotRunning || durability.signals.isRunning { return }
        problems.raiseOrClear(
            .diskLow,
            isShortOfSpace
                ? "\(free), and the next snapshot may need \(neededBytes >> 20 + 1) MiB." : nil,
            source: 1)
    }

    /// An upper estimate: nobody knows how well the new records will compress.
    private var nextSnapshotBytes: UInt64 {
        let storedBytes =
            durability.signals.bytes.load(ordering: .relaxed)
            &+ durability.signals.journalBytes.load(ordering: .relaxed)
        var memoryBytes: UInt64 = 0
        for shard in 0..<state.value.shardCount {
            memoryBytes += state.value.metrics[shard].counters.keyspaceBytes
        }
        return min(storedBytes, memoryBytes)
    }

    private func checkMemory(seen: inout MemorySample) {
        var (usedBytes, refusals) = (0, UInt64(0))
        for shard in 0..<state.value.shardCount {
            let counters = state.value.metrics[shard].counters
            usedBytes += Int(counters.keyspaceBytes)
            refusals += counters.refusedForMemory
        }
        let evicts = state.value.options.evicts
        let tables = state.value.stores.value.largestTables.withLock { $0 }
        let advice = tables.advice(evicts: evicts)
        let isFull = state.value.stores.value.shardsRefusingWrites.load(ordering: .relaxed) > 0
        if isFull {
            problems.raise(
                .memoryFull, "Memory is full, so writes are refused. Reads still work.",
                advice: advice)
        } else {
            problems.clear(.memoryFull)
        }
        if refusals != seen.refusals {
            seen.refusals = refusals
            problems.raise(
                .memoryFull, "Writes were refused for lack of memory in the last minute.",
                source: -1, forMs: Problem.recentMs, advice: advice)
        }
        // A cache is meant to be full, so only what eviction must leave counts.
        let keptPercent = evicts ? 100 - tables.evictablePercent : 100
        let percentMax = seen.isNearlyFull ? Self.recoveredPercent : Self.nearlyFullPercent
        seen.isNearlyFull =
            memoryBytesMax > 0 && usedBytes * keptPercent > memoryBytesMax * percentMax
        guard seen.isNearlyFull, !isFull else { return problems.clear(.memoryNearlyFull) }
        problems.raise(
            .memoryNearlyFull,
            "The data takes \(usedBytes * 100 / memoryBytesMax) % of --max-memory, so writes may "
                + "soon be refused.", advice: advice)
    }

    private func checkShard(_ shard: Int, seen: inout ShardSample) {
        let counters = state.value.metrics[shard].counters
        // A lock has stalled if the number of the oldest one stays the same.
        guard counters.oldestLock != seen.oldestLock else { return }
        seen.oldestLock = counters.oldestLock
        let message = "Keys have been locked for over 30 s, and their requests wait."
        problems.raiseOrClear(
            .lockStalled, counters.oldestLock == 0 ? nil : message, source: shard,
            afterMs: Problem.stallMs)
    }
}
