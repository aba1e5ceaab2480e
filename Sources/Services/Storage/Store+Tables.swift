import Cluster
public import Keyspace
public import Safety

/// Which tables are strong, and what that means on a single node: a write is synced before a client
/// sees it. In a cluster, see the drafts of strong requests.
extension Store {
    /// Strong by the table's own setting, or else by `--consistency`. Otherwise ordered or eventual.
    public mutating func consistency(of table: TableNumber) -> TableConsistency {
        ensureTableIsKnown(table)
        let own = tables[table].consistency
        let isStrongByDefault = limits.isStrongByDefault && table >= ReservedTable.count
        if own == .strong || (own == .inherited && isStrongByDefault) { return .strong }
        return tables[table].isOrdered ? .ordered : .eventual
    }

    /// The table's rule `spread`: its own, or else true for all but Redis' databases.
    public mutating func isSpreadByRule(of table: TableNumber) -> Bool {
        ensureTableIsKnown(table)
        return unsafe tables[table].spread
            ?? (tables[table].space != .shared
                || Placement.isSpreadByDefault(tableName(table)))
    }

    /// The table's retention rules: how many entries its logs keep, and for how long.
    public mutating func retention(of table: TableNumber) -> LogRetention {
        ensureTableIsKnown(table)
        return tables[table].retention
    }

    /// Called when the settings of tables have changed, or `--eviction`, which spares strong tables.
    @inline(never)
    public mutating func updateStrongTables(evicts: Bool) {
        limits.evicts = evicts
        keyspace.setEviction(limits.evicts ? .lru : .none)
        catalog.reviewStrongTables(isStrongByDefault: limits.isStrongByDefault)
        for table in 0..<TableNumber(tables.count) {
            let isStrong = consistency(of: table) == .strong
            if limits.evicts {
                keyspace.setEvictionExempt(table, to: isStrong || tables[table].own.isFiles)
                // The number of an awaited database may go to a table of inboxes later.
                if tables[table].isDatabase, !tables[table].isAwaited {
                    keyspace.allowEvictionOfLogs(in: table)
                }
            }
            updateAgreedRecords(of: table)
        }
        updateAgreedRecords(of: ReservedTable.logs)
        updateRefusalOfWrites()
    }

    @inline(never)
    public mutating func holdRepliesIfStrong(_ table: TableNumber) {
        if consistency(of: table) == .strong { holdRepliesUntilSynced() }
    }

    /// Makes the shard behave as with `--fsync always` until its writes so far are on the disk.
    public mutating func holdRepliesUntilSynced() {
        guard !isInCluster, let journal else { return }
        commitPoint.holdRepliesUntilSynced(upTo: keyspace.position)
        unsafe journal.unsafeValue.requestSync(upTo: keyspace.position, from: 0)
    }
}

/// Finds tables and shards.
extension Store {
    /// The number of a table, from this shard's copy of the tables or, if the name is new here,
    /// from the registry.
    @inlinable
    public mutating func table(_ name: RawSpan, adding: Bool) -> TableNumber? {
        catalog.numberOfSharedTable(named: name, adding: adding)
    }

    public mutating func findOrAddTable(in space: Space, named name: RawSpan) -> TableNumber? {
        catalog.number(of: name, in: space, adding: true)
    }

    /// A table of a client's private space. nil: it is missing, and the node has too many.
    public mutating func findOrAddPrivateTable(in space: Space, named name: RawSpan) -> TableNumber?
    {
        if let known = catalog.number(of: name, in: space, adding: false) { return known }
        return registry.isFull ? nil : findOrAddTable(in: space, named: name)
    }

    @inlinable @inline(__always)
    public mutating func tableName(_ table: TableNumber) -> UnsafeRawBufferPointer {
        unsafe tables.name(of: table) ?? UnsafeRawBufferPointer(start: nil, count: 0)
    }

    /// A copy of a table's name.
    public mutating func name(of table: TableNumber) -> [UInt8] { unsafe Array(tableName(table)) }

    /// The shard that has a key.
    @inlinable
    public mutating func shard(of key: RawSpan, in table: TableNumber) -> Int {
        guard shardCount > 1 else { return shard }
        // No record has a key this long, and hashing megabytes would stall the shard.
        guard key.count <= Key.bytesMax else { return 0 }
        let slot = Slot.forKey(key, offset: tables[table].slotOffset)
        return Slot.shard(ofGroup: Slot.group(of: slot), shards: shardCount)
    }

    public mutating func space(of table: TableNumber) -> Space {
        ensureTableIsKnown(table)
        return tables[table].space
    }

    /// Whether the reads and writes of a table need consensus.
    @inlinable
    public mutating func isStrong(_ table: TableNumber) -> Bool {
        isInCluster && consistency(of: table) == .strong
    }
}
