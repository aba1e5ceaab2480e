import Safety

/// Reading many records: a table in key order, or a whole shard for a snapshot.
extension Keyspace {
    /// A cursor over part of a table. It is valid until the keyspace changes. To continue in a
    /// later turn, a reader must remember the last key instead.
    ///
    /// It is safe because each call that reads the keyspace through it needs an `unsafe` mark.
    @safe public struct ListingCursor {
        public let table: TableNumber
        /// The prefix, within the key of the first record; nil if that key lacks it.
        var prefix: UnsafeRawBufferPointer?
        var block: UInt32
        var index: Int
        /// How many more records this page may examine, visible or not. The limit keeps a table
        /// full of expired records from stalling the shard.
        public internal(set) var stepsLeft: Int
        /// The last record examined. The next page continues after its key.
        public internal(set) var last: Record?
        /// Whether the listing has ended, as opposed to running out of steps.
        public internal(set) var isAtEnd = false
    }

    /// Begins to list the keys with a prefix that come after a key (empty: from the first).
    public func beginListing(_ table: TableNumber, prefix: RawSpan, after: RawSpan, steps: Int)
        -> ListingCursor
    {
        var page = unsafe ListingCursor(
            table: table, prefix: nil, block: 0, index: 0, stepsLeft: steps, last: nil)
        guard Int(table) < tablesCapacity else {
            page.isAtEnd = true
            return page
        }
        let listing = unsafe tables[Int(table)].listing
        let isPast = after.count > 0 && after.compare(prefix) >= 0
        let start = isPast ? after : prefix
        let position = unsafe listing.seek(
            start.unsafeBuffer, past: isPast, records: records, pages: pages)
        page.block = position.block
        page.index = position.index
        page.isAtEnd = position.block == 0
        guard !page.isAtEnd else { return page }
        let (first, _) = unsafe Listing.entry(in: page.block, at: page.index, pages: pages)
        let key = unsafe records[first].key
        if unsafe key.bytes.begins(with: prefix) {
            unsafe page.prefix = .init(rebasing: key[..<prefix.count])
        }
        return page
    }

    /// The next visible record of the page; nil when the page has no step left or is at its end.
    public func nextRecord(_ page: inout ListingCursor, at now: Int64) -> Record? {
        while !page.isAtEnd, page.stepsLeft > 0 {
            let (ref, isLast) = unsafe Listing.entry(in: page.block, at: page.index, pages: pages)
            let record = unsafe records[ref]
            guard let prefix = unsafe page.prefix, unsafe record.key.starts(with: prefix) else {
                page.isAtEnd = true
                return nil
            }
            page.stepsLeft -= 1
            unsafe page.last = record
            page.index += 1
            if isLast {
                let next = unsafe tables[Int(page.table)].listing.seek(
                    record.key, past: true, records: records, pages: pages)
                page.block = next.block
                page.index = next.index
                page.isAtEnd = next.block == 0
            }
            if unsafe isVisible(record, at: now) { return unsafe record }
        }
        return nil
    }

    /// A random record of a table, chosen about uniformly. It may have expired.
    public func randomRecord(from table: TableNumber, random: UInt64) -> Record? {
        guard Int(table) < tablesCapacity else { return nil }
        let ref = unsafe tables[Int(table)].listing.randomRecord(random, pages: pages)
        return unsafe ref == 0 ? nil : records[ref]
    }

    /// Up to about 2,000 records, each with the bytes of memory that it stands for.
    @unsafe public mutating func sampleRecordsBySize() -> [(record: Record, bytes: Int)] {
        var sample: [(record: Record, bytes: Int)] = unsafe []
        unsafe arena.forEachSampledRecord { record, bytes in
            if unsafe !record.isTombstone { unsafe sample.append((record, bytes)) }
        }
        return unsafe sample
    }

    /// Visits a few hundred records, including tombstones, and advances `cursor`, which starts at
    /// 0. Returns false at the end.
    ///
    /// Between two steps anything may change. A record that is there during the whole walk is
    /// visited at least once; order and duplicates do not matter, because the highest stamp wins
    /// when the journal is replayed on top. `withCleared` includes the records that a clearing has
    /// still to remove. A step ends early once its values have `bytesMax`.
    public func scanRecords(
        _ cursor: inout UInt64, withCleared: Bool = false, bytesMax: Int? = nil,
        _ visit: (Record) -> Void
    )
        -> Bool
    {
        let records = unsafe records
        guard isClearing, !withCleared else {
            return unsafe index.scanPage(&cursor, bytesMax: bytesMax) { unsafe visit(records[$0]) }
        }
        let clearings = clearings
        return unsafe index.scanPage(&cursor, bytesMax: bytesMax) { ref in
            let record = unsafe records[ref]
            if unsafe record.isTombstone || clearings.index(covering: record) == nil {
                unsafe visit(record)
            }
        }
    }

}

extension Keyspace {
    /// The version of a deleted key, as long as its tombstone is kept.
    public func tombstoneVersion(of key: Key) -> UInt64? {
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        guard ref != 0, unsafe records[ref].isTombstone else { return nil }
        return unsafe records[ref].version
    }
}
