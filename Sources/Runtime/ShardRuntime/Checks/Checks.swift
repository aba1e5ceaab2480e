import Machine
import Monitoring
import Synchronization

/// The state of the checks of memory, time and leaks that all shards share.
struct NodeChecks: ~Copyable {
    let memory: Guarded<MemoryCheck>
    /// The first shard that has a turn after this time takes the next sample.
    let nextSampleMs = Atomic<UInt64>(0)
    let refusesForMemory = Atomic(false)
    /// Until then some requests are refused.
    let restrictedUntilMs = Atomic<UInt64>(0)
    /// What each shard had left at its last check, once all clients had gone.
    let leftovers = Guarded([Int: Leftovers]())
    let isLeakCheckDone = Atomic(false)

    init(limitBytes: Int) { memory = Guarded(MemoryCheck(limitBytes: limitBytes)) }

    func restrictRequests(untilMs: UInt64) { restrictedUntilMs.max(untilMs, ordering: .relaxed) }
}

/// One shard's state of those checks.
struct ShardChecks {
    var time = TimeCheck()
    /// The first turn after this time runs `runPeriodicChecks`.
    var dueMs: UInt64 = 0
    /// Set only while the memory is above its margin, so an idle node sleeps.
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
