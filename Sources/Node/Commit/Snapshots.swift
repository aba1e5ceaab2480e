/// Requests that wait for a snapshot, and how many snapshots had ended when they asked.
struct Snapshots {
    var waiters: [UInt64] = []
    var ended: UInt64 = 0
}
