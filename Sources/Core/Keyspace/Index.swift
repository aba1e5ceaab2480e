internal import CBytes
import Safety

/// Maps a key's hash to its record. It is an extendible hash table whose segments are single pages.
///
/// The top bits of the hash choose a page through a directory of page numbers; within the page,
/// 64 buckets of one cache line hold twelve one-byte tags and twelve refs each, so a lookup
/// touches one line here and one in the arena. A full page splits into two; that is the only
/// way the index grows, a page at a time. Only the directory doubles, and it is four bytes for
/// some five hundred records.
///
/// ```
/// bucket:  12 tags · overflow u8 · (first bucket: depth u8 · count u16) · 12 refs u32
/// ```
///
/// A key whose bucket is full goes to the next one with a free slot; each bucket counts how many
/// went past it, so a miss knows where to stop and removal leaves no markers behind.
///
/// It is safe because each call that gives it pages or a `Ref`, or reads a record, needs an `unsafe`
/// mark. The pages must outlive it.
@safe struct Index: ~Copyable {
    static let bucketsPerPage = 64
    static let slotsPerBucket = 12
    /// A page splits at 90 % of its 768 slots: beyond, runs of full buckets get long.
    static let splitAt = 691
    /// The two halves of a split page merge again when together they fill two thirds of a page.
    static let mergeAt = 512
    /// The directory's maximum depth. 2^26 pages hold more records than a `Ref` can address.
    static let depthMax = 26

    let pagesBase: UnsafeMutableRawPointer
    let records: RecordSpace
    let hasher: KeyHash
    private var directory: UnsafeMutablePointer<UInt32>
    private(set) var depth = 1
    private(set) var count = 0
    private let scratch: UnsafeMutableRawPointer

    init(pages: inout Pages, records: RecordSpace, hasher: KeyHash) {
        unsafe pagesBase = pages.base
        unsafe self.records = records
        self.hasher = hasher
        unsafe directory = .allocate(capacity: 2)
        unsafe scratch = .allocate(byteCount: Pages.pageBytes, alignment: 64)
        let first = pages.allocatePage()
        unsafe pages.page(first).initializeMemory(
            as: UInt8.self, repeating: 0, count: Pages.pageBytes)
        unsafe directory[0] = first
        unsafe directory[1] = first
    }

    deinit {
        unsafe directory.deallocate()
        unsafe scratch.deallocate()
    }

    /// The index's size in bytes, without its pages.
    var directoryBytes: Int { 4 << depth + Pages.pageBytes }

    // MARK: Looking up

    @inline(__always)
    func find(_ hash: UInt64, table: TableNumber, key: UnsafeRawBufferPointer) -> Ref {
        let page = unsafe page(of: hash)
        let tag = Index.tag(hash)
        var bucket = Index.homeBucket(hash)
        for _ in 0..<Index.bucketsPerPage {
            let line = unsafe page + bucket << 6
            var hits = unsafe Index.matchMask(in: line, tag: tag)
            while hits != 0 {
                let ref = unsafe Index.ref(in: line, slot: Index.firstSlot(in: hits))
                if unsafe records[ref].matches(table: table, key: key) { return ref }
                hits &= hits &- 1
            }
            if unsafe line.load(fromByteOffset: 12, as: UInt8.self) == 0 { return 0 }
            bucket = (bucket + 1) & (Index.bucketsPerPage - 1)
        }
        return 0
    }

    /// Prefetches the first cache line that a lookup of this hash reads.
    @inline(__always)
    func prefetchBucket(_ hash: UInt64) {
        unsafe nt_prefetch(page(of: hash) + Index.homeBucket(hash) << 6)
    }

    private static let prefetchLines = 8

    /// Prefetches the record that most likely has this hash, and returns its ref, or 0 if the
    /// bucket has no candidate. Does not compare the key.
    @inline(__always)
    func prefetchRecord(_ hash: UInt64) -> Ref {
        let line = unsafe page(of: hash) + Index.homeBucket(hash) << 6
        let hits = unsafe Index.matchMask(in: line, tag: Index.tag(hash))
        guard hits != 0 else { return 0 }
        let ref = unsafe Index.ref(in: line, slot: Index.firstSlot(in: hits))
        // Prefetch enough cache lines for most records, as many as the processor can have in
        // flight. It prefetches the rest of a longer record by itself, but only once that record is
        // read.
        unsafe prefetch(ref)
        return ref
    }

    @unsafe @inline(__always)
    private func prefetch(_ ref: Ref) {
        let start = unsafe records[ref].base
        for line in 0..<Index.prefetchLines { unsafe nt_prefetch(start + line &<< 6) }
    }

    /// The record of this hash for which `accept` holds. Callers remember a record by its hash,
    /// since the record itself may move.
    func find(hash: UInt64, where accept: (Record) -> Bool) -> Ref {
        let page = unsafe page(of: hash)
        let tag = Index.tag(hash)
        var bucket = Index.homeBucket(hash)
        for _ in 0..<Index.bucketsPerPage {
            let line = unsafe page + bucket << 6
            var hits = unsafe Index.matchMask(in: line, tag: tag)
            while hits != 0 {
                let ref = unsafe Index.ref(in: line, slot: Index.firstSlot(in: hits))
                let record = unsafe records[ref]
                if unsafe self.hash(of: record) == hash, unsafe accept(record) { return ref }
                hits &= hits &- 1
            }
            if unsafe line.load(fromByteOffset: 12, as: UInt8.self) == 0 { return 0 }
            bucket = (bucket + 1) & (Index.bucketsPerPage - 1)
        }
        return 0
    }

    @inline(__always)
    func hash(of record: Record) -> UInt64 {
        unsafe hasher.hash(record.table, record.key.bytes)
    }

    // MARK: Changing

    /// Preallocates the minimum number of pages for `records` records, to avoid repeated splits.
    /// Has an effect only on an empty index.
    @unsafe mutating func reserveCapacity(_ records: Int, pages: inout Pages) {
        guard count == 0, depth == 1 else { return }
        var wanted = depth
        while records >> wanted > Index.splitAt, wanted < Index.depthMax { wanted += 1 }
        guard wanted > depth, pages.canAllocate(1 << wanted) else { return }
        let first = unsafe directory[0]
        unsafe directory.deallocate()
        unsafe directory = .allocate(capacity: 1 << wanted)
        depth = wanted
        pages.prefault(1 << wanted - 1)
        for entry in 0..<1 << wanted {
            let number = entry == 0 ? first : pages.allocatePage()
            unsafe Index.clear(pages.page(number), depth: wanted)
            unsafe directory[entry] = number
        }
    }

    /// Inserts a record that is not in the index yet. Its page may split first.
    @unsafe mutating func insert(_ hash: UInt64, ref: Ref, pages: inout Pages) {
        while unsafe Index.entryCount(of: page(of: hash)) >= Index.splitAt {
            unsafe splitPage(of: hash, pages: &pages)
        }
        unsafe Index.insert(into: page(of: hash), hash: hash, ref: ref)
        count += 1
    }

    /// Updates the ref of a record that has moved.
    @unsafe mutating func replace(_ hash: UInt64, ref old: Ref, with new: Ref) {
        let page = unsafe page(of: hash)
        let (bucket, slot) = unsafe Index.locate(old, hash: hash, in: page)
        let address = unsafe page + bucket << 6 + (16 + slot << 2)
        unsafe address.storeBytes(of: new, as: Ref.self)
    }

    @unsafe mutating func remove(_ hash: UInt64, ref: Ref, pages: inout Pages) {
        let page = unsafe page(of: hash)
        let (bucket, slot) = unsafe Index.locate(ref, hash: hash, in: page)
        unsafe (page + bucket << 6).storeBytes(of: 0, toByteOffset: slot, as: UInt8.self)
        unsafe Index.decrementOverflows(in: page, from: Index.homeBucket(hash), to: bucket)
        unsafe Index.setEntryCount(page, Index.entryCount(of: page) - 1)
        count -= 1
        unsafe mergePageIfSparse(of: hash, pages: &pages)
    }

    // MARK: Walking

    /// How many records ahead a scan prefetches.
    private static let prefetchDistance = 6

    /// Visits every record of the page that `cursor` falls into and moves the cursor to the first
    /// hash after that page. Returns false after the last page.
    ///
    /// Pages that split or join between two steps never hide a record from a walk; joined ones
    /// may be visited twice. With `bytesMax`, a step ends within its page once its values have so many.
    @unsafe func scanPage(_ cursor: inout UInt64, bytesMax: Int? = nil, _ visit: (Ref) -> Void)
        -> Bool
    {
        let page = unsafe page(of: cursor)
        var refs = InlineArray<768, Ref>(repeating: 0)
        var count = 0
        unsafe Index.forEachRef(in: page) {
            refs[count] = $0
            count += 1
        }
        if let bytesMax, unsafe valueBytes(of: refs.span.extracting(0..<count)) > bytesMax {
            let left = (0..<count).map { unsafe (hash: hash(of: records[refs[$0]]), ref: refs[$0]) }
                .filter { $0.hash >= cursor }.sorted { $0.hash < $1.hash }
            var bytes = 0
            for (hash, ref) in left {
                // Records with one hash belong to one step.
                let isOver = bytes >= bytesMax && hash > cursor
                cursor = hash
                if isOver { return true }
                unsafe bytes += records[ref].valueCount
                visit(ref)
            }
        } else {
            // The records are scattered: without prefetching, each would be a cache miss.
            for index in 0..<count {
                if index + Index.prefetchDistance < count {
                    unsafe prefetch(refs[index + Index.prefetchDistance])
                }
                visit(refs[index])
            }
        }
        if unsafe Index.depth(of: page) == 0 { return false }
        let span = UInt64(1) << UInt64(64 - (unsafe Index.depth(of: page)))
        let end = (cursor & ~(span - 1)).addingReportingOverflow(span)
        cursor = end.partialValue
        return !end.overflow
    }

    @unsafe private func valueBytes(of refs: Span<Ref>) -> Int {
        var bytes = 0
        for index in refs.indices { unsafe bytes += records[refs[index]].valueCount }
        return bytes
    }

    /// Checks each page's counts against its contents and returns the number of pages. For the
    /// audit.
    @unsafe func audit() -> Int {
        var pageCount = 0
        var cursor: UInt64 = 0
        var isMore = true
        while isMore {
            let page = unsafe page(of: cursor)
            var filled = 0
            var overflows = InlineArray<64, Int>(repeating: 0)
            for bucket in 0..<Index.bucketsPerPage {
                let line = unsafe page + bucket << 6
                for slot in 0..<Index.slotsPerBucket
                where unsafe line.load(fromByteOffset: slot, as: UInt8.self) != 0 {
                    filled += 1
                    var home = unsafe Index.homeBucket(
                        hash(of: records[unsafe Index.ref(in: line, slot: slot)]))
                    while home != bucket {
                        overflows[home] += 1
                        home = (home + 1) & (Index.bucketsPerPage - 1)
                    }
                }
            }
            invariant(
                unsafe Index.entryCount(of: page) == filled, "a page of the index is miscounted")
            for bucket in 0..<Index.bucketsPerPage {
                let line = unsafe page + bucket << 6
                let stored = Int(unsafe line.load(fromByteOffset: 12, as: UInt8.self))
                invariant(
                    stored == overflows[bucket] || stored == 255,
                    "a bucket miscounts the records that went past it")
            }
            pageCount += 1
            isMore = unsafe scanPage(&cursor) { _ in }
        }
        return pageCount
    }

    /// Visits the records of a few adjacent buckets at a random position, for sampling.
    func forEachSampledRef(_ random: UInt64, _ visit: (Ref) -> Void) {
        let page = unsafe page(of: random)
        let first = Index.homeBucket(random)
        for step in 0..<2 {
            let line = unsafe page + ((first + step) & (Index.bucketsPerPage - 1)) << 6
            for slot in 0..<Index.slotsPerBucket
            where unsafe line.load(fromByteOffset: slot, as: UInt8.self) != 0 {
                visit(unsafe Index.ref(in: line, slot: slot))
            }
        }
    }

    // MARK: Splitting and joining

    @unsafe private mutating func splitPage(of hash: UInt64, pages: inout Pages) {
        let old = unsafe directory[Int(hash >> UInt64(64 - depth))]
        let page = unsafe pages.page(old)
        let pageDepth = unsafe Index.depth(of: page)
        if pageDepth == depth { doubleDirectory() }
        let added = pages.allocatePage()
        let upper = unsafe pages.page(added)
        unsafe scratch.copyMemory(from: page, byteCount: Pages.pageBytes)
        unsafe Index.clear(page, depth: pageDepth + 1)
        unsafe Index.clear(upper, depth: pageDepth + 1)
        let bit = UInt64(1) << UInt64(63 - pageDepth)
        unsafe prefetchScratchRecords()
        unsafe Index.forEachRef(in: scratch) { ref in
            let hash = unsafe self.hash(of: records[ref])
            unsafe Index.insert(into: hash & bit == 0 ? page : upper, hash: hash, ref: ref)
        }
        // The directory entries of the upper half: all that begin with the page's bits and a 1.
        let width = 1 << (depth - pageDepth - 1)
        let first = (Int(hash >> UInt64(64 - depth)) & ~(width * 2 - 1)) + width
        for entry in first..<first + width { unsafe directory[entry] = added }
    }

    private mutating func doubleDirectory() {
        invariant(depth < Index.depthMax, "the index's directory is at its bound")
        let larger = UnsafeMutablePointer<UInt32>.allocate(capacity: 2 << depth)
        for entry in 0..<1 << depth {
            unsafe larger[entry * 2] = unsafe directory[entry]
            unsafe larger[entry * 2 + 1] = unsafe directory[entry]
        }
        unsafe directory.deallocate()
        unsafe directory = larger
        depth += 1
    }

    @unsafe private mutating func mergePageIfSparse(of hash: UInt64, pages: inout Pages) {
        let entry = Int(hash >> UInt64(64 - depth))
        let mine = unsafe directory[entry]
        let page = unsafe pages.page(mine)
        let pageDepth = unsafe Index.depth(of: page)
        guard pageDepth > 1, unsafe Index.entryCount(of: page) <= Index.mergeAt / 2 else { return }
        let width = 1 << (depth - pageDepth)
        let first = entry & ~(width - 1)
        let buddyFirst = first ^ width
        let buddy = unsafe directory[buddyFirst]
        let other = unsafe pages.page(buddy)
        guard unsafe Index.depth(of: other) == pageDepth,
            unsafe Index.entryCount(of: page) + Index.entryCount(of: other) <= Index.mergeAt
        else { return }
        unsafe scratch.copyMemory(from: page, byteCount: Pages.pageBytes)
        unsafe prefetchScratchRecords()
        unsafe Index.forEachRef(in: scratch) { ref in
            unsafe Index.insert(into: other, hash: self.hash(of: records[ref]), ref: ref)
        }
        unsafe Index.setDepth(other, pageDepth - 1)
        for entry in first..<first + width { unsafe directory[entry] = buddy }
        unsafe pages.freePage(mine)
    }

    /// Rehashing a page reads hundreds of records from all over the arena. Touching them all first
    /// lets the cache misses overlap.
    @unsafe private func prefetchScratchRecords() {
        var seen: UInt8 = 0
        unsafe Index.forEachRef(in: scratch) { unsafe seen &+= records[$0].recency }
        withExtendedLifetime(seen) {}
    }

    // MARK: Buckets

    @inline(__always)
    private func page(of hash: UInt64) -> UnsafeMutableRawPointer {
        // The depth is at least 1, so the shift is less than 64.
        let entry = Int(truncatingIfNeeded: hash &>> UInt64(truncatingIfNeeded: 64 &- depth))
        return unsafe pagesBase + Int(directory[entry]) << 12
    }

    @inline(__always)
    private static func homeBucket(_ hash: UInt64) -> Int { Int(hash >> 8) & (bucketsPerPage - 1) }

    @inline(__always)
    private static func tag(_ hash: UInt64) -> UInt8 {
        let low = UInt8(truncatingIfNeeded: hash)
        return low == 0 ? 1 : low
    }

    /// One bit for each of a bucket's twelve slots that has this tag.
    @inline(__always)
    private static func matchMask(in line: UnsafeMutableRawPointer, tag: UInt8) -> UInt32 {
        let tags = unsafe line.load(as: SIMD16<UInt8>.self)
        return UInt32(nt_top_bits(nt_lanes_equal(tags, tag))) & (1 << slotsPerBucket - 1)
    }

    @inline(__always)
    private static func firstSlot(in hits: UInt32) -> Int { hits.trailingZeroBitCount }

    @inline(__always)
    private static func ref(in line: UnsafeMutableRawPointer, slot: Int) -> Ref {
        unsafe line.load(fromByteOffset: 16 + slot << 2, as: Ref.self)
    }

    private static func depth(of page: UnsafeMutableRawPointer) -> Int {
        // A new index has one page for both halves of its directory: depth 0.
        Int(unsafe page.load(fromByteOffset: 13, as: UInt8.self))
    }

    private static func setDepth(_ page: UnsafeMutableRawPointer, _ depth: Int) {
        unsafe page.storeBytes(
            of: UInt8(truncatingIfNeeded: depth), toByteOffset: 13, as: UInt8.self)
    }

    private static func entryCount(of page: UnsafeMutableRawPointer) -> Int {
        Int(unsafe page.load(fromByteOffset: 14, as: UInt16.self))
    }

    private static func setEntryCount(_ page: UnsafeMutableRawPointer, _ count: Int) {
        unsafe page.storeBytes(
            of: UInt16(truncatingIfNeeded: count), toByteOffset: 14, as: UInt16.self)
    }

    private static func clear(_ page: UnsafeMutableRawPointer, depth: Int) {
        unsafe page.initializeMemory(as: UInt8.self, repeating: 0, count: Pages.pageBytes)
        unsafe setDepth(page, depth)
    }

    private static func forEachRef(in page: UnsafeMutableRawPointer, _ visit: (Ref) -> Void) {
        for bucket in 0..<bucketsPerPage {
            let line = unsafe page + bucket << 6
            for slot in 0..<slotsPerBucket
            where unsafe line.load(fromByteOffset: slot, as: UInt8.self) != 0 {
                visit(unsafe ref(in: line, slot: slot))
            }
        }
    }

    @inline(always)
    private static func insert(into page: UnsafeMutableRawPointer, hash: UInt64, ref: Ref) {
        var bucket = homeBucket(hash)
        while true {
            let line = unsafe page + bucket << 6
            let empty = unsafe matchMask(in: line, tag: 0)
            if empty != 0 {
                let slot = firstSlot(in: empty)
                unsafe line.storeBytes(of: tag(hash), toByteOffset: slot, as: UInt8.self)
                unsafe line.storeBytes(of: ref, toByteOffset: 16 + slot << 2, as: Ref.self)
                unsafe setEntryCount(page, entryCount(of: page) + 1)
                return
            }
            let overflows = unsafe line.load(fromByteOffset: 12, as: UInt8.self)
            if overflows < 255 {
                unsafe line.storeBytes(of: overflows + 1, toByteOffset: 12, as: UInt8.self)
            }
            bucket = (bucket + 1) & (bucketsPerPage - 1)
        }
    }

    /// Decrements the overflow counts of these buckets. A count of 255 is saturated and stays.
    private static func decrementOverflows(in page: UnsafeMutableRawPointer, from: Int, to end: Int)
    {
        var bucket = from
        while bucket != end {
            let line = unsafe page + bucket << 6
            let overflows = unsafe line.load(fromByteOffset: 12, as: UInt8.self)
            if overflows < 255 {
                unsafe line.storeBytes(of: overflows - 1, toByteOffset: 12, as: UInt8.self)
            }
            bucket = (bucket + 1) & (bucketsPerPage - 1)
        }
    }

    @inline(__always)
    private static func locate(_ ref: Ref, hash: UInt64, in page: UnsafeMutableRawPointer) -> (
        bucket: Int, slot: Int
    ) {
        var bucket = Index.homeBucket(hash)
        while true {
            let line = unsafe page + bucket << 6
            var hits = unsafe Index.matchMask(in: line, tag: Index.tag(hash))
            while hits != 0 {
                let slot = Index.firstSlot(in: hits)
                if unsafe Index.ref(in: line, slot: slot) == ref { return (bucket, slot) }
                hits &= hits &- 1
            }
            invariant(
                unsafe line.load(fromByteOffset: 12, as: UInt8.self) != 0,
                "a record is not in the index")
            bucket = (bucket + 1) & (Index.bucketsPerPage - 1)
        }
    }
}
