extension Record {
    /// Whether a write with this stamp wins. The parts of logs are deleted by plain writes, once the
    /// agreed head no longer needs them.
    @inline(always)
    func isReplaced(by other: Stamp) -> Bool {
        unsafe table == LogParts.table ? other > stamp : other.replaces(stamp)
    }

    /// Whether an eviction or a clearing with this stamp removes the record.
    func isCovered(by limit: Stamp) -> Bool { unsafe stamp == limit || isReplaced(by: limit) }
}

extension Keyspace.Settings {
    /// Adjusts the settings for a cluster member, which must keep the tombstones that it loads.
    public mutating func enableClusterMode(origin: UInt8, agreedTimeMs: Int64) {
        self.origin = origin
        self.agreedTimeMs = agreedTimeMs
        tombstonesMax = Keyspace.clusterTombstonesMax
        tombstoneLifeMs = Keyspace.clusterTombstoneLifeMs
    }
}

/// Operations that a keyspace needs only in a cluster.
extension Keyspace {
    /// Switches to cluster mode. From now on stamps carry this node's number, and are greater than
    /// any that the node may have issued before.
    ///
    /// A tombstone must stay until every node has it, or its key would come back. So
    /// `dropTombstones` removes it, not its age.
    public mutating func enableClusterMode(origin: UInt8, after stamp: Stamp) {
        clock = HybridClock(origin: origin, last: max(clock.last, stamp))
        raiseTombstoneLimit()
        tombstoneLifeMs = Keyspace.clusterTombstoneLifeMs
        writtenBytesMax = Keyspace.clusterValueBytesMax
    }

    /// The node decides alone from now on, so its writes may replace agreed records.
    public mutating func disableClusterMode() {
        clock = HybridClock(origin: 0, last: clock.last)
        setAgreedTime(ms: .max)
    }

    /// Lets the agreed records go that have expired by this time.
    public mutating func setAgreedTime(ms: Int64) {
        agreedTimeMs = ms
        wheel.unparkRecords()
    }

    /// A record may be replicated whole, and a message between nodes has at most 16 MiB.
    public static let clusterValueBytesMax = 14 << 20

    /// A tombstone takes about 100 bytes. A shard keeps up to a million while another node is
    /// offline.
    static let clusterTombstonesMax = 1 << 20
    static let clusterTombstoneLifeMs: Int64 = 7 * 24 * 3_600_000

    /// Returns a stamp that is lower than that of every later change. While a cleared table is
    /// still being emptied, the result stays below that clearing's stamp, because its tombstones
    /// get that stamp.
    public mutating func stampBeforeFutureChanges(at now: Int64) -> Stamp {
        clearings.first.map { Stamp(rawValue: $0.upTo.rawValue - 1) } ?? clock.next(at: now)
    }

    /// While this is on, the memory limit refuses no write. The caller has checked its need.
    public mutating func setIgnoringMemoryLimit(_ isIgnoring: Bool) {
        ignoresMemoryLimit = isIgnoring
        if isIgnoring { isOverfull = true }
    }

    /// Applies another node's version of a record, if it is newer. The memory limit does not refuse
    /// it, because the other node has acknowledged the write.
    public mutating func mergeRemote(_ incoming: borrowing IncomingRecord, at now: Int64)
        -> ApplyResult
    {
        ignoresMemoryLimit = true
        isOverfull = true
        defer { ignoresMemoryLimit = false }
        return unsafe apply(incoming, at: now, isJournaled: true)
    }

    /// Applies another node's splice, if the record here is the one that it was made on.
    public mutating func mergeRemote(
        _ incoming: borrowing IncomingRecord, splicing splice: ListSplice, on base: Stamp,
        at now: Int64
    ) -> ApplyResult {
        beginWrite(expecting: 0)
        if unsafe recordOrTombstone(for: incoming.key)?.hasExpiringFields == true {
            return .baseMismatch
        }
        ignoresMemoryLimit = true
        isOverfull = true
        defer { ignoresMemoryLimit = false }
        let applied = unsafe apply(incoming, splicing: splice, on: base, at: now, isJournaled: true)
        if applied == .applied {
            spliced = SplicedChange(position: position, base: base, splice: splice)
        }
        return applied
    }

    /// Drops a record that another node has evicted, unless it was written since.
    public mutating func applyRemoteEviction(_ key: Key, upTo stamp: Stamp) {
        beginWrite(expecting: 0)
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0, unsafe records[ref].isCovered(by: stamp) && !records[ref].isTombstone else {
            return
        }
        let record = unsafe records[ref]
        unsafe removeWithoutTombstone(ref, hash: key.hash)
        unsafe recordChange(
            .evicted, record, version: min(record.version + 1, Record.versionMax),
            stamp: record.stamp)
    }

    /// The stamp of the table's latest clearing that still has records to remove.
    public func pendingClearingStamp(of table: TableNumber) -> Stamp? {
        isClearing ? clearings.last { $0.table == table }?.upTo : nil
    }

    /// Removes a record of a cleared table early, because its key is about to be written. The
    /// tombstone gets the clearing's stamp.
    public mutating func removeIfCleared(_ key: Key, at now: Int64) {
        beginWrite(expecting: 0)
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0, unsafe !records[ref].isTombstone,
            let clearing = unsafe clearings.index(covering: records[ref])
        else { return }
        let stamp = clearings[clearing].upTo
        let version = unsafe min(records[ref].version + 1, Record.versionMax)
        let tombstone = unsafe replaceWithTombstone(
            ref, hash: key.hash, version: version, stamp: stamp, at: now)
        unsafe recordChange(.deleted, tombstone, version: version, stamp: stamp)
    }

    /// Drops at most `budget` tombstones that every node has: those up to `stamp`. Returns true if
    /// more may remain. Those that were made after `madeByMs` stay, and so do agreed ones after
    /// `agreedUpTo`.
    public mutating func dropTombstones(
        upTo stamp: Stamp, agreedUpTo: Stamp = Stamp(rawValue: .max), madeByMs: Int64 = .max,
        budget: Int
    ) -> Bool {
        beginWrite(expecting: 0)
        unsafe logBookkeeping.pointee.horizon = max(stamp, logBookkeeping.pointee.horizon)
        func isDue(_ entry: Tombstones.Entry) -> Bool {
            let limit = entry.stamp.isAgreed ? min(stamp, agreedUpTo) : stamp
            return entry.stamp <= limit && entry.sinceMs <= madeByMs
        }
        for _ in 0..<budget {
            guard let oldest = tombstones.removeOldest(if: isDue) else { return false }
            dropTombstone(oldest)
        }
        return true
    }
}
