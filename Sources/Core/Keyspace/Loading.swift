import Safety

/// Bulk loading at startup, before there are any readers.
///
/// The index preallocates its pages. The records are sorted once, at the end, instead of being
/// inserted into the listings one by one.
extension Keyspace {
    /// Begins to load about `expected` records. Until `finishLoading` nothing can be listed.
    public mutating func beginLoading(expecting expected: Int) {
        guard count == 0, index.count == 0, !isLoading else { return }
        isLoading = true
        ignoresMemoryLimit = true
        isOverfull = true
        arena.prefaultsSegments = true
        var pagesMax = pages.pagesMax / 2
        if settings.memoryBytesMax > 0 {
            // Cap the preallocation, so that a wrong estimate cannot take memory that records need.
            pagesMax = min(pagesMax, settings.memoryBytesMax / 16 / Pages.pageBytes)
        }
        let estimate = min(expected, pagesMax * Index.splitAt)
        unsafe index.reserveCapacity(estimate, pages: &pages)
        // The estimate may be too low.
        loadedEntries = LoadedEntries(
            capacity: min(estimate + estimate / 4, LoadedEntries.capacityMax))
    }

    /// Call once all records are loaded.
    public mutating func finishLoading() {
        ignoresMemoryLimit = false
        // The new journal begins at 0.
        position = 0
        if settings.origin != 0 { loadedStamp = clock.last }
        buildListings()
    }

    /// Puts all records into their tables' listings.
    private mutating func buildListings() {
        guard isLoading else { return }
        isLoading = false
        arena.prefaultsSegments = false
        if loadedEntries.count != count { loadedEntries = collectLiveEntries() }
        let parts = unsafe loadedEntries.groupByTable(tableCount: tablesCapacity) {
            unsafe tables[$0].count
        }
        let order = unsafe KeyOrder(records)
        for table in unsafe parts.indices {
            let part = unsafe parts[table]
            guard !part.isEmpty else { continue }
            unsafe order.sort(part)
            unsafe tables[table].listing.bulkLoad(
                UnsafeBufferPointer(part), records: records, pages: &pages)
        }
        loadedEntries = LoadedEntries(capacity: 0)
    }

    /// All live records, in the order in which they lie in memory.
    private mutating func collectLiveEntries() -> LoadedEntries {
        var all = LoadedEntries(capacity: count)
        unsafe arena.forEach { ref, record in
            if unsafe !record.isTombstone { unsafe all.add(ref, record) }
        }
        invariant(all.count == count, "the live records are not as many as were counted")
        return all
    }

    // MARK: Listings, now or at the end of loading

    /// Adds a live record to its table's listing.
    @unsafe @inline(__always)
    mutating func addToListing(_ ref: Ref, in table: Int) {
        if isLoading {
            unsafe loadedEntries.add(ref, records[ref])
        } else {
            unsafe tables[table].listing.insert(ref, records: records, pages: &pages)
        }
    }

    @unsafe @inline(__always)
    mutating func replaceInListing(_ old: Ref, with new: Ref, in table: Int) {
        if isLoading { return loadedEntries.invalidate() }
        if isClearing, let clearing = unsafe clearings.index(covering: records[new]) {
            return unsafe clearings[clearing].listing.replace(
                old, with: new, records: records, pages: pages)
        }
        unsafe tables[table].listing.replace(old, with: new, records: records, pages: pages)
    }

    /// Removes a live record from its table's listing.
    @unsafe @inline(__always)
    mutating func removeFromListing(_ ref: Ref, in table: Int) {
        if isLoading {
            loadedEntries.invalidate()
        } else {
            unsafe tables[table].listing.remove(ref, records: records, pages: &pages)
        }
    }
}

/// The input for building the listings: one entry for each live record.
///
/// Each record is added on arrival, while its key is in the cache. Reading it again at the end
/// would be a cache miss. This works as long as each key arrives once, as in a snapshot. Otherwise
/// the entries have to be collected from the records.
///
/// It is safe because it owns its entries, and checks their count.
@safe
struct LoadedEntries: ~Copyable {
    typealias Part = UnsafeMutableBufferPointer<KeyOrder.Entry>

    /// Above this many records, the entries are collected at the end despite the cache misses.
    static let capacityMax = 1 << 24

    private let entries: Part
    /// The number of entries, or -1 once they no longer match the records.
    private(set) var count = 0

    init(capacity: Int) {
        unsafe entries = .allocate(capacity: capacity)
    }

    deinit { unsafe entries.deallocate() }

    @inline(__always)
    mutating func add(_ ref: Ref, _ record: Record) {
        guard count >= 0 else { return }
        guard unsafe count < entries.count else { return invalidate() }
        unsafe entries.initializeElement(
            at: count,
            to: KeyOrder.Entry(
                sortKey: record.sortKey(skipping: 0), nextSortKey: record.sortKey(skipping: 8),
                ref: ref, table: record.table))
        count += 1
    }

    mutating func invalidate() { count = -1 }

    /// Groups the entries by table and returns the groups.
    mutating func groupByTable(tableCount tables: Int, counts: (Int) -> Int) -> [Part] {
        var next: [Int] = []
        var ends: [Int] = []
        var sum = 0
        for table in 0..<tables {
            next.append(sum)
            sum += counts(table)
            ends.append(sum)
        }
        invariant(sum == count, "the tables' counts don't add up")
        let starts = next
        for table in 0..<tables {
            var index = next[table]
            let end = ends[table]
            while index < end {
                let home = unsafe Int(entries[index].table)
                if home == table {
                    index += 1
                } else {
                    unsafe entries.swapAt(index, next[home])
                    next[home] += 1
                }
            }
        }
        return unsafe (0..<tables).map { table in
            unsafe Part(rebasing: entries[starts[table]..<ends[table]])
        }
    }
}
