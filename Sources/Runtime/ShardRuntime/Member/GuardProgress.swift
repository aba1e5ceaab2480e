import Keyspace

/// How far the guards of the strong log are in effect on this shard. Work that is forwarded carries
/// this stamp, so that no other node judges it by older rules.
struct GuardProgress {
    /// All guards of the strong log up to this stamp are in effect on this shard.
    private(set) var stamp = Stamp(rawValue: 0)

    /// The cluster thread has delivered the strong log up to this stamp, with all of its guards.
    mutating func didReceiveLog(upTo stamp: Stamp) { self.stamp = stamp }

    /// Returns whether the messages behind a fence may go on. They may once the node has put as many
    /// batches of guards into effect as the fence's number says.
    mutating func passFence(_ number: UInt64, at stamp: Stamp, appliedBatches: UInt64) -> Bool {
        guard appliedBatches >= number else { return false }
        self.stamp = max(self.stamp, stamp)
        return true
    }
}
