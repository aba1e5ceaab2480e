import HTTPAPI
import Storage
import Synchronization
import Wire

extension Shard {
    /// If the records take more memory than this, no snapshot is taken at shutdown. This much takes
    /// about two seconds.
    private static let drainBytesMax: UInt64 = 256 << 20

    /// Lets the store go on with the snapshot and the dump, and holds transactions back as long as
    /// the snapshot needs that.
    mutating func continueSnapshots() {
        let startNs = store.continueSnapshot(
            longWriters: transactions.longWriters, activeWriters: transactions.activeWriters)
        if let startNs { countSlice(since: startNs) }
        let blocks = store.snapshotBlocks
        if blocks.longWriters {
            (transactions.blocksLongWriters, transactions.blocksAllWriters) = blocks
        } else if transactions.blocksLongWriters {
            unblockWriters()
        }
        if !isLoading, let startNs = store.continueDump() { countSlice(since: startNs) }
    }

    /// Whether the next turn should begin without sleeping.
    var snapshotsContinue: Bool {
        store.dumpContinues
            || store.snapshotContinues(
                longWriters: transactions.longWriters, activeWriters: transactions.activeWriters)
    }

    /// Takes a snapshot at shutdown, so that the next start is fast, unless the snapshot would take
    /// too long.
    mutating func snapshotBeforeEnd() {
        guard number == 0, store.hasSnapshotWork else { return }
        var bytes: UInt64 = 0
        for shard in unsafe 0..<state.pointee.shardCount {
            unsafe bytes += state.pointee.metrics[shard].counters.keyspaceBytes
        }
        if bytes <= Self.drainBytesMax { store.requestSnapshot() }
    }

    // MARK: By hand

    /// `POST /admin/snapshot`: takes a snapshot, and replies when it has ended.
    mutating func takeSnapshot(_ line: Line, _ shape: ReplyShape) {
        guard let snapshotter = store.durability.snapshotter else {
            return replyLoading(line, shape)
        }
        guard snapshotter.request(at: turn.nowMs) else {
            return replyError(
                line, shape, .conflict, "A snapshot is being taken, or failed a moment ago")
        }
        snapshots.waiters.append(awaitAnswer(line, shape))
        unsafe snapshots.ended = store.durability.signals.pointee.ended.load(
            ordering: .relaxed)
    }

    /// Replies to the requests that wait for a snapshot, once it has ended.
    mutating func answerSnapshotWaiters() {
        guard !snapshots.waiters.isEmpty,
            unsafe store.durability.signals.pointee.ended.load(ordering: .acquiring)
                != snapshots.ended,
            let snapshotter = store.durability.snapshotter
        else { return }
        let metrics = snapshotter.metrics
        let waiters = snapshots.waiters
        snapshots.waiters.removeAll()
        let text =
            "{\"status\":\"done\",\"records\":\(metrics.records),\"bytes\":\(metrics.bytes),"
            + "\"ms\":\(metrics.durationMs)}"
        let body = Array(text.utf8)
        for ticket in waiters {
            deliver(ticket) { shard, line, shape in
                if metrics.lastFailed {
                    return shard.replyError(
                        line, shape, .serviceUnavailable,
                        "The snapshot failed: the node's log says why")
                }
                unsafe body.withUnsafeBytes { bytes in
                    unsafe shard.reply(
                        line, shape, .ok, contentType: "application/json", bytes)
                }
            }
        }
    }
}
