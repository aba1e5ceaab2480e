import Machine
import Monitoring
import Synchronization

/// The state of the checks of memory, time and leaks that all shards share.
struct NodeChecks: ~Copyable {
    let memory: Guarded<MemoryCheck>
    /// The first shard that has a turn after this time takes the next sample.
    let nextSampleMs = Atomic<UInt64>(0)
    let gauge = MemoryGauge()
    let shedding: Guarded<LoadShedding>
    /// The same for the gauge, and for returning the heap's free pages while memory is low.
    let nextGaugeMs = Atomic<UInt64>(0)
    let nextTrimMs = Atomic<UInt64>(0)
    let isShedding = Atomic(false)
    /// The level of shedding is `closing` or higher.
    let isNearlyGone = Atomic(false)
    let refusesForMemory = Atomic(false)
    /// Until then some requests are refused.
    let restrictedUntilMs = Atomic<UInt64>(0)
    /// What each shard had left at its last check, once all clients had gone.
    let leftovers = Guarded([Int: Leftovers]())
    let isLeakCheckDone = Atomic(false)

    init(limitBytes: Int, shardCount: Int) {
        memory = Guarded(MemoryCheck(limitBytes: limitBytes))
        shedding = Guarded(
            LoadShedding(limitBytes: Memory.availableBytes() ?? 0, shardCount: shardCount))
    }

    func restrictRequests(untilMs: UInt64) { restrictedUntilMs.max(untilMs, ordering: .relaxed) }
}

/// One shard's state of those checks.
struct ShardChecks {
    var time = TimeCheck()
    /// The first turn after this time runs `runPeriodicChecks`.
    var dueMs: UInt64 = 0
    /// Its parts: the checks of the accounts and of the waits, the gauge, and the count of the
    /// connections.
    var accountsDueMs: UInt64 = 0
    var waitsDueMs: UInt64 = 0
    var gaugeDueMs: UInt64 = 0
    var scanDueMs: UInt64 = 0
    /// A higher level does not wait for that time.
    var scannedLevel = LoadShedding.Level.none
    /// The last check of the waits has found one.
    var hasWaits = false
    /// Set only while the memory is low or above its margin, or a request waits. So an idle node
    /// sleeps.
    var wakeMs: UInt64? = nil
    /// When the leak check gives up.
    var leakCheckDueMs: UInt64? = nil
    /// The longest sleep that the shard has planned since a test last asked.
    var longestSleepMs: UInt64 = 0
    /// This shard's part of `NodeState.spareSlotBytes`.
    var spareSlotBytes = 0
}

/// What a shard still holds for requests.
package struct Leftovers {
    /// Only the kinds of which there are some.
    package internal(set) var counts: [(kind: String, count: Int)] = []
    /// Client memory that outlives clients by design.
    package internal(set) var lastingBytes = 0

    package init(counts: [(kind: String, count: Int)] = [], lastingBytes: Int = 0) {
        self.counts = counts
        self.lastingBytes = lastingBytes
    }
}
