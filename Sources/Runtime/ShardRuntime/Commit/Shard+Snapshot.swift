import HookDelivery
import Monitoring
import Storage
import Synchronization

extension Shard {
    /// If the records take more memory than this, no snapshot is taken at shutdown. This much takes
    /// about two seconds.
    private static let drainBytesMax: UInt64 = 256 << 20

    /// Lets the store go on with the snapshot and the dump, and holds transactions back as long as
    /// the snapshot needs that.
    mutating func continueSnapshots() {
        let startNs = store.continueSnapshot(
            longWriters: transactions.longWriters, activeWriters: transactions.activeWriters,
            hooksCutoffMs: nodeState.hooks.snapshotCutoffMs(at: turn.wallMs))
        if let startNs { countSnapshotSlice(since: startNs) }
        if shardIndex == 0 { advanceBackupCut() }
        if peers.backupEnd.holdsDeletions { releasePartDeletionsIfBackupHasEnded() }
        let blocks = store.snapshotBlocks
        if blocks.longWriters {
            (transactions.blocksLongWriters, transactions.blocksAllWriters) = blocks
        } else if transactions.blocksLongWriters {
            commandServer?.handle(.writersUnblocked, on: &self)
        }
        if !isLoading, let startNs = store.continueDump() { countSnapshotSlice(since: startNs) }
    }

    /// A snapshot is bulk work, unless writers wait for its end.
    var pausesSnapshots: Bool { turn.isPaused && !transactions.blocksLongWriters }

    /// Whether the next turn should begin without sleeping.
    var hasRunnableSnapshotWork: Bool {
        if pausesSnapshots { return false }
        return store.canContinueDump
            || store.canContinueSnapshot(
                longWriters: transactions.longWriters, activeWriters: transactions.activeWriters)
    }

    /// Whether a drain waits for a snapshot. On a full disk that would wait for space, and the journal
    /// has all records anyway.
    var awaitsSnapshot: Bool {
        @inline(never) mutating get {
            store.durability.signals.isRunning && !hasDiskProblem
        }
    }

    /// Whether the journal of any shard refuses writes. A change wakes all shards.
    public var hasDiskProblem: Bool {
        mutating get { nodeState.metrics.contains { $0.counters.diskTrouble != 0 } }
    }

    /// Takes a snapshot at shutdown, so that the next start is fast and `storage.db` has the records,
    /// unless the snapshot would take too long.
    mutating func requestShutdownSnapshot() {
        let journalBytes = store.durability.signals.journalBytes.load(ordering: .relaxed)
        guard shardIndex == 0, journalBytes > 0 else { return }
        var bytes: UInt64 = 0
        for shard in 0..<shardCount {
            bytes += nodeState.metrics[shard].counters.keyspaceBytes
        }
        if bytes <= Self.drainBytesMax { store.requestSnapshot() }
    }
}
