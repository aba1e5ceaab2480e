import Keyspace

/// Which tables are strong, and what that means on a single node: a write is synced before a client
/// sees it. In a cluster, see `Shard+Drafts`.
extension Shard {
    /// The table's own setting, or else `--consistency`.
    mutating func consistency(of table: TableNumber) -> TableConsistency {
        store.learn(table)
        let own = store.tables[table].consistency
        guard own == .inherited else { return own }
        return settings.isStrongByDefault && table >= ReservedTable.count ? .strong : .eventual
    }

    /// Called when the settings of tables have changed, or `--eviction`, which spares strong tables.
    @inline(never)
    mutating func noteStrongTables() {
        settings.evicts = unsafe state.pointee.options.evicts
        store.keyspace.use(settings.evicts ? .lru : .none)
        store.hasStrongTables = settings.isStrongByDefault
        for table in 0..<TableNumber(store.tables.count) {
            let isStrong = consistency(of: table) == .strong
            if isStrong { store.hasStrongTables = true }
            if settings.evicts { store.keyspace.keep(table, isStrong) }
        }
    }

    @inline(never)
    mutating func syncIfStrong(_ table: TableNumber) {
        if consistency(of: table) == .strong { syncBeforeRevealing() }
    }

    /// Makes the shard behave as with `--fsync always` until its writes so far are on the disk.
    mutating func syncBeforeRevealing() {
        guard !isInCluster, let keeper = unsafe store.keeper else { return }
        store.commitPoint.waitForDisk(until: store.keyspace.position)
        unsafe keeper.pointee.wantSync(upTo: store.keyspace.position, from: 0)
    }
}
