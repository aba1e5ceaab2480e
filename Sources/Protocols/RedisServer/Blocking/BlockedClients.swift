struct BlockedClients {
    /// Clients that wait for elements of this shard's keys.
    var waiting = WaitingClients()
    /// Blocked commands of this shard's clients that wait on several shards, by reply ticket; and
    /// the tickets of those that were woken.
    var parked: [UInt64: ParkedCommand] = [:]
    var woken: [UInt64] = []
    var isServingWaiting = false
}
