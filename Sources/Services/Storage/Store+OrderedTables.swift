public import Keyspace

/// A table that has held a log is ordered: in a cluster, a majority agrees on each write to it.
/// Redis' databases never are. See docs/internals/decisions/0065.
extension Store {
    public mutating func isOrdered(_ table: TableNumber) -> Bool {
        ensureTableIsKnown(table)
        return tables[table].isOrdered
    }

    /// Whether all writes to the table go through the strong log.
    public mutating func writesNeedMajority(in table: TableNumber) -> Bool {
        isInCluster && consistency(of: table) != .eventual
    }

    /// Whether writes to its logs do. That holds before this node has heard that the table is ordered.
    public mutating func logsNeedMajority(in table: TableNumber) -> Bool {
        isStrong(table) || (isInCluster && !tables[table].isDatabase)
    }

    /// An eventual log may lose a write in a failover, and keep other records of that write.
    mutating func mayLoseEntries(in table: TableNumber) -> Bool {
        isInCluster && !logsNeedMajority(in: table)
    }

    /// Whether the table's logs may have ids and states. An inbox rewrites its pages, which an eventual
    /// log can't do safely: see docs/internals/decisions/0066. A single node follows the same rule,
    /// because it may join a cluster.
    public mutating func allowsInboxes(in table: TableNumber) -> Bool {
        ensureTableIsKnown(table)
        return !tables[table].isDatabase || consistency(of: table) == .strong
    }

    /// Why the table can't get a log now; nil if it can.
    public mutating func refusalOfNewLog(in table: TableNumber) -> Reply.Status? {
        guard !isOrdered(table), !tables[table].isDatabase else { return nil }
        if tables[table].consistency == .eventual { return .eventualTable }
        return isInCluster ? .notOrdered : nil
    }

    /// Call for a table that has a log, or an agreed record. The mark holds on this node at once, and
    /// the next turn of a shard stores it. A database gets no mark, and its logs may be evicted.
    public mutating func markOrdered(_ table: TableNumber) {
        guard table >= ReservedTable.count, !isOrdered(table) else { return }
        if tables[table].isDatabase { return keyspace.allowEvictionOfLogs(in: table) }
        registry.markOrdered(table)
        catalog.refresh()
        updateAgreedRecords(of: table)
        scheduleLogSweep()
    }

    /// Whether a write outside a draft would change what a majority has agreed. A transaction that
    /// began before its table was ordered may still write other keys.
    @inline(never)
    public mutating func bypassesMajority(writing key: Key) -> Bool {
        guard !isDrafting, isInCluster, isOrdered(key.table),
            let record = unsafe keyspace.recordOrTombstone(for: key)
        else { return false }
        return unsafe isAgreed(record)
    }

    /// A log that a single node or version 1.3.0 has written counts too, whatever its stamp.
    public mutating func isAgreed(_ record: Record) -> Bool {
        unsafe record.stamp.isAgreed
            || (record.kind == .log && !record.isTombstone && isOrdered(record.table))
    }

    /// Why a log can't be written here; nil if it can.
    mutating func refusalOfLogWrite(in table: TableNumber) -> Reply.Status? {
        guard isInCluster, !isDrafting, logsNeedMajority(in: table) else { return nil }
        return refusalOfNewLog(in: table) ?? .needsMajority
    }

    /// Tells eviction and expiry whether they must leave the table's records to the cluster.
    public mutating func updateAgreedRecords(of table: TableNumber) {
        // The logs of a strong database have no agreed stamps, by which their parts could be told.
        let isAgreed =
            table == ReservedTable.logs
            ? catalog.hasStrongTables
            : ReservedTable.hasGuards(table) || writesNeedMajority(in: table)
        keyspace.setAgreed(table, to: isAgreed)
    }
}
