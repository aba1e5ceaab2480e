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
        isRestoring = true
        isOverfull = true
        arena.fillsAhead = true
        var most = pages.pagesMax / 2
        if settings.memoryBytesMax > 0 {
            // Cap the preallocation, so that a wrong estimate cannot take memory that records need.
            most = min(most, settings.memoryBytesMax / 16 / Pages.pageBytes)
        }
        let believed = min(expected, most * Index.splitAt)
        unsafe index.expect(believed, &pages)
        // The journal may add an unknown number of records to those of the snapshot.
        arrivals = Arrivals(most: min(believed + believed / 4, Arrivals.mostMax))
    }

    /// Whether the records have reached the memory limit. Valid until `finishLoading`.
    public var isFullFromLoading: Bool { !isLoading }

    /// Takes all records out of their owners' quotas, before this keyspace is dropped.
    public mutating func releaseQuota() {
        guard let quota = settings.quota else { return }
        unsafe arena.each { _, record in
            if unsafe !record.isTombstone { unsafe quota.remove(record) }
        }
    }

    /// Call once all records are loaded.
    public mutating func finishLoading() {
        isRestoring = false
        // Evictions during loading advanced the position but were not journaled. The new journal
        // begins at 0.
        position = 0
        listArrivals()
    }

    /// Puts all records into their tables' listings.
    mutating func listArrivals() {
        guard isLoading else { return }
        isLoading = false
        promisedBytes = 0
        arena.fillsAhead = false
        if arrivals.count != count { arrivals = collect() }
        let parts = unsafe arrivals.parted(tablesCapacity) { unsafe tables[$0].count }
        let order = unsafe KeyOrder(records)
        for table in unsafe parts.indices {
            let part = unsafe parts[table]
            guard !part.isEmpty else { continue }
            unsafe order.sort(part)
            unsafe tables[table].listing.fill(UnsafeBufferPointer(part), records, &pages)
        }
        arrivals = Arrivals(most: 0)
    }

    /// All live records, in the order in which they lie in memory.
    private mutating func collect() -> Arrivals {
        var all = Arrivals(most: count)
        unsafe arena.each { ref, record in
            if unsafe !record.isTombstone { unsafe all.note(ref, record) }
        }
        invariant(all.count == count, "the live records are not as many as were counted")
        return all
    }

    // MARK: Listings, now or at the end of loading

    /// Adds a live record to its table's listing.
    @unsafe @inline(__always)
    mutating func enlist(_ ref: Ref, in table: Int) {
        if isLoading {
            promisedBytes += unsafe tables[table].count == 0 ? Pages.blockBytes : Keyspace.promised
            unsafe arrivals.note(ref, records[ref])
        } else {
            unsafe tables[table].listing.insert(ref, records, &pages)
        }
    }

    @unsafe @inline(__always)
    mutating func relist(_ old: Ref, as new: Ref, in table: Int) {
        if isLoading { return arrivals.giveUp() }
        if isClearing, let place = unsafe clearings.place(of: records[new]) {
            return unsafe clearings[place].listing.replace(old, with: new, records, pages)
        }
        unsafe tables[table].listing.replace(old, with: new, records, pages)
    }

    /// Removes a live record from its table's listing.
    @unsafe @inline(__always)
    mutating func delist(_ ref: Ref, in table: Int) {
        if isLoading {
            promisedBytes -= unsafe tables[table].count == 1 ? Pages.blockBytes : Keyspace.promised
            arrivals.giveUp()
        } else {
            unsafe tables[table].listing.remove(ref, records, &pages)
        }
    }

    /// The most bytes that a listing needs per record, including inner blocks and unused room.
    private static let promised = 10
}

/// The input for building the listings: one entry for each live record.
///
/// Each record is noted on arrival, while its key is in the cache. Reading it again at the end
/// would be a cache miss. This works as long as each key arrives once, as in a snapshot. Otherwise
/// the entries have to be collected from the records.
///
/// It is safe because it owns its entries, and checks their count.
@safe
struct Arrivals: ~Copyable {
    typealias Part = UnsafeMutableBufferPointer<KeyOrder.Entry>

    /// Above this many records, the entries are collected at the end despite the cache misses.
    static let mostMax = 1 << 24

    private let entries: Part
    /// The number of entries, or -1 once they no longer match the records.
    private(set) var count = 0

    init(most: Int) {
        unsafe entries = .allocate(capacity: most)
    }

    deinit { unsafe entries.deallocate() }

    @inline(__always)
    mutating func note(_ ref: Ref, _ record: Record) {
        guard count >= 0 else { return }
        guard unsafe count < entries.count else { return giveUp() }
        unsafe entries.initializeElement(
            at: count,
            to: KeyOrder.Entry(
                head: record.head(behind: 0), more: record.head(behind: 8), ref: ref,
                table: record.table))
        count += 1
    }

    mutating func giveUp() { count = -1 }

    /// Groups the entries by table and returns the groups.
    mutating func parted(_ tables: Int, counts: (Int) -> Int) -> [Part] {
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
            while next[table] < ends[table] {
                let place = next[table]
                let home = unsafe Int(entries[place].table)
                if home != table { unsafe entries.swapAt(place, next[home]) }
                next[home] += 1
            }
        }
        return unsafe (0..<tables).map { table in
            unsafe Part(rebasing: entries[starts[table]..<ends[table]])
        }
    }
}
