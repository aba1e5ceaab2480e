extension Keyspace.Settings {
    /// Adjusts the settings for a cluster member, which must keep the tombstones that it loads.
    public mutating func share(as origin: UInt8) {
        self.origin = origin
        tombstonesMax = Keyspace.sharedTombstonesMax
        tombstoneLifeMs = Keyspace.sharedTombstoneLifeMs
    }
}

/// Operations that a keyspace needs only in a cluster.
extension Keyspace {
    /// Switches to cluster mode. From now on stamps carry this node's number, and are greater than
    /// any that the node may have issued before.
    ///
    /// A tombstone must stay until every node has it, or its key would come back. So
    /// `dropTombstones` removes it, not its age.
    public mutating func share(as origin: UInt8, after stamp: Stamp) {
        clock = HybridClock(origin: origin, last: max(clock.last, stamp))
        keepManyTombstones()
        tombstoneLifeMs = Keyspace.sharedTombstoneLifeMs
        writtenBytesMax = Keyspace.sharedValueBytesMax
    }

    /// A record may be replicated whole, and a message between nodes has at most 16 MiB.
    public static let sharedValueBytesMax = 14 << 20

    /// A tombstone takes about 100 bytes. A shard keeps up to a million while another node is
    /// offline.
    static let sharedTombstonesMax = 1 << 20
    static let sharedTombstoneLifeMs: Int64 = 7 * 24 * 3_600_000

    /// Returns a stamp that is lower than that of every later change. While a cleared table is
    /// still being emptied, the result stays below that clearing's stamp, because its tombstones
    /// get that stamp.
    public mutating func step(at now: Int64) -> Stamp {
        clearings.first.map { Stamp(rawValue: $0.upTo.rawValue - 1) } ?? clock.next(at: now)
    }

    /// Applies another node's version of a record, if it is newer. The memory limit does not refuse
    /// it, because the other node has acknowledged the write.
    public mutating func merge(_ incoming: borrowing Incoming, at now: Int64) -> Applied {
        isRestoring = true
        isOverfull = true
        defer { isRestoring = false }
        return unsafe apply(incoming, at: now, isJournaled: true)
    }

    /// Applies another node's splice, if the record here is the one that it was made on.
    public mutating func merge(
        _ incoming: borrowing Incoming, splicing splice: ListSplice, on base: Stamp, at now: Int64
    ) -> Applied {
        begin(expecting: 0)
        if unsafe lastVersion(of: incoming.key)?.hasExpiringFields == true { return .changed }
        isRestoring = true
        isOverfull = true
        defer { isRestoring = false }
        let applied = unsafe apply(incoming, splicing: splice, on: base, at: now, isJournaled: true)
        if applied == .taken, unsafe grownInOldJournal.remove(incoming.key.hash) == nil {
            spliced = SplicedChange(position: position, base: base, splice: splice)
        }
        return applied
    }

    /// Drops a record that another node has evicted, unless it was written since.
    public mutating func evict(_ key: Key, upTo stamp: Stamp) {
        begin(expecting: 0)
        let ref = unsafe index.find(key.hash, key.table, key.bytes)
        guard ref != 0, unsafe records[ref].stamp <= stamp, unsafe !records[ref].isTombstone else {
            return
        }
        let record = unsafe records[ref]
        unsafe letGo(ref, key.hash)
        unsafe note(
            .evicted, record, version: min(record.version + 1, Record.versionMax),
            stamp: record.stamp)
    }

    /// The stamp of the table's latest clearing that still has records to remove.
    public mutating func clearedUpTo(_ table: TableNumber) -> Stamp? {
        isClearing ? clearings.last { $0.table == table }?.upTo : nil
    }

    /// Removes a record of a cleared table early, because its key is about to be written. The
    /// tombstone gets the clearing's stamp.
    public mutating func takeOutCleared(_ key: Key, at now: Int64) {
        begin(expecting: 0)
        let ref = unsafe index.find(key.hash, key.table, key.bytes)
        guard ref != 0, unsafe !records[ref].isTombstone,
            let place = unsafe clearings.place(of: records[ref])
        else { return }
        let stamp = clearings[place].upTo
        let version = unsafe min(records[ref].version + 1, Record.versionMax)
        let tombstone = unsafe bury(ref, key.hash, version: version, stamp: stamp, at: now)
        unsafe note(.deleted, tombstone, version: version, stamp: stamp)
    }

    /// Drops at most `budget` tombstones that every node has: those up to `stamp`. Returns true if
    /// more remain. Those that were made after `madeByMs` stay.
    public mutating func dropTombstones(upTo stamp: Stamp, madeByMs: Int64 = .max, budget: Int)
        -> Bool
    {
        begin(expecting: 0)
        unsafe logNotes.pointee.horizon = max(stamp, logNotes.pointee.horizon)
        var left = budget
        while let oldest = tombstones.oldest, oldest.stamp <= stamp, oldest.sinceMs <= madeByMs {
            guard left > 0 else { return true }
            forgetOldestTombstone()
            left -= 1
        }
        return false
    }
}
