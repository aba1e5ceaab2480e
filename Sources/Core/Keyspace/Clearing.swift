import Safety

/// The records that a table had when it was cleared. They are invisible, and are removed a few at a time.
struct Clearing {
    let table: TableNumber
    /// Records with a later stamp were written after the table was cleared.
    let upTo: Stamp
    var listing: Listing
    var count: Int
}

/// Clears a table in constant time. Its records are removed later, in the background.
///
/// Until a record is removed, every lookup treats it as absent. A write to its key removes it first, as
/// it does with an expired record. So versions continue, and the deletion is published before the write.
extension Keyspace {
    /// Deletes all records of a table at once. `stamp` must be that of a write made just now, so
    /// that no record of the table has a later one.
    public mutating func clearTable(_ table: TableNumber, upTo stamp: Stamp) {
        let count = recordCount(of: table)
        guard count > 0 else { return }
        clearings.append(
            Clearing(
                table: table, upTo: stamp, listing: unsafe tables[Int(table)].listing,
                count: count))
        unsafe tables[Int(table)].forgetRecords()
        self.count -= count
        isClearing = true
    }

    /// The number of cleared tables whose records are still being removed.
    public var clearingsCount: Int { clearings.count }

    /// Removes up to `budget` records of the oldest clearing. Returns true if that clearing is
    /// finished; the next call then starts on the next one.
    public mutating func removeClearedRecords(budget: Int, at now: Int64) -> Bool {
        beginWrite(expecting: 0)
        var left = min(budget, Keyspace.removalsPerCallMax)
        while left > 0, let first = clearings.first, first.count > 0 {
            _ = removeNextClearedRecord(at: now)
            left -= 1
        }
        guard let first = clearings.first, first.count == 0 else { return false }
        clearings.removeFirst()
        isClearing = !clearings.isEmpty
        return true
    }

    /// Removes one record from the first clearing that has any. Returns false if there is none.
    mutating func removeNextClearedRecord(at now: Int64) -> Bool {
        guard let first = clearings.first(where: { $0.count > 0 }) else { return false }
        let position = unsafe first.listing.seek(
            UnsafeRawBufferPointer(start: nil, count: 0), past: false, records: records,
            pages: pages)
        invariant(position.block != 0, "a cleared table's count and its listing disagree")
        let ref = unsafe Listing.entry(in: position.block, at: position.index, pages: pages).ref
        unsafe deleteRecord(ref, hash: index.hash(of: records[ref]), at: now)
        return true
    }

    /// Deletes a record without checking its owner, and records the change.
    @unsafe mutating func deleteRecord(_ ref: Ref, hash: UInt64, at now: Int64) {
        let stamp = clock.next(at: now)
        let version = unsafe min(records[ref].version + 1, Record.versionMax)
        let tombstone = unsafe replaceWithTombstone(
            ref, hash: hash, version: version, stamp: stamp, at: now)
        unsafe recordChange(.deleted, tombstone, version: version, stamp: stamp)
    }

    /// Drops the records of a cleared table that were not yet removed when the node stopped. Logs
    /// nothing, because the files already record the clearing. `isCovered` selects the records that
    /// it covers.
    ///
    /// The records leave tombstones, for the other nodes and for the hooks. The tombstones have the
    /// clearing's stamp, so they do not override writes made while this node was offline.
    public mutating func resumeClearing(
        _ table: TableNumber, upTo stamp: Stamp, where isCovered: (Record) -> Bool
    ) {
        let nothing = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var gone: [Ref] = []
        var page = unsafe beginListing(
            table, prefix: nothing.bytes, after: nothing.bytes, steps: .max)
        while let record = unsafe nextRecord(&page, at: .min) {
            guard unsafe record.isCovered(by: stamp), unsafe isCovered(record) else { continue }
            unsafe gone.append(index.find(index.hash(of: record), table: table, key: record.key))
        }
        for ref in gone {
            let hash = unsafe index.hash(of: records[ref])
            let version = unsafe min(records[ref].version + 1, Record.versionMax)
            _ = unsafe replaceWithTombstone(
                ref, hash: hash, version: version, stamp: stamp, at: clock.last.milliseconds)
        }
    }
}

extension [Clearing] {
    /// The index of the earliest clearing of the record's table that happened after its last write.
    @inline(never)
    func index(covering record: Record) -> Int? {
        firstIndex { unsafe $0.table == record.table && record.isCovered(by: $0.upTo) }
    }
}
