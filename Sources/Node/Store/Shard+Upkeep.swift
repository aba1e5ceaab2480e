import Keyspace

/// The work that a keyspace needs between requests.
extension Shard {
    /// The most records that expiry, eviction and cleanup remove in one turn: a fraction of a
    /// millisecond.
    private static let upkeepBudget = 128

    /// Expires, evicts and cleans up a limited number of records each turn.
    mutating func maintainKeyspace() {
        let hadUpkeep = store.hasUpkeep
        store.hasUpkeep = store.keyspace.tend(at: turn.wallMs, budget: Self.upkeepBudget)
        if store.keyspace.changeCount > 0 { recordChanges() }
        // Only writes and upkeep change these figures. Tombstones that expire are noticed once a
        // second.
        if figures.isMeasured, store.keyspace.position == figures.measuredPosition,
            store.keyspace.changeCount == 0, !hadUpkeep,
            !store.hasUpkeep
        {
            return
        }
        figures.measuredPosition = store.keyspace.position
        figures.isMeasured = true
        measureKeyspace()
    }
}
