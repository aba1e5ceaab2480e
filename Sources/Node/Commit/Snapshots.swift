/// Requests that wait for a snapshot, and how many snapshots had ended when they asked.
struct Snapshots {
    /// The last turn found a snapshot or a dump to work on.
    var isActive = false
    var waiters: [UInt64] = []
    var ended: UInt64 = 0
}
