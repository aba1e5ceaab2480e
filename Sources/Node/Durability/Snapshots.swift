/// This shard's part of snapshots and dumps: how far it has scanned its records, and which requests
/// wait for a snapshot to end.
struct Snapshots {
    var walk = SnapshotWalk()
    /// The size of the log when its growth was last counted.
    var countedLogBytes: UInt64 = 0
    /// When the next periodic snapshot is due.
    var nextMs = UInt64.max
    /// Requests that wait for a snapshot, and how many snapshots had ended when they asked.
    var waiters: [UInt64] = []
    var ended: UInt64 = 0
    /// This shard's progress through a dump in the Redis RDB format.
    var dump = DumpWalk()
}
