/// Sorts many records of one table by key.
///
/// Reading a key is a cache miss, so the sort reads as few as possible. Each entry holds a ref and
/// the eight key bytes after the common prefix. An in-place radix sort orders the entries by these
/// bytes. Only keys that tie are read again, for their next eight bytes.
@unsafe struct KeyOrder {
    struct Entry {
        /// The sort key. While records are collected: the first eight bytes of the key.
        var sortKey: UInt64
        /// While records are collected: the next eight bytes of the key.
        var nextSortKey: UInt64
        var ref: Ref
        var table: TableNumber
    }

    /// Ranges up to this size use a comparison sort.
    private static let fewMax = 24

    private let records: RecordSpace

    init(_ records: RecordSpace) { unsafe self.records = unsafe records }

    /// Sorts entries as they were collected.
    func sort(_ entries: UnsafeMutableBufferPointer<Entry>) {
        guard let first = unsafe entries.first else { return }
        var differingBits: UInt64 = 0
        var nextDifferingBits: UInt64 = 0
        for index in entries.indices {
            unsafe differingBits |= entries[index].sortKey ^ first.sortKey
            unsafe nextDifferingBits |= entries[index].nextSortKey ^ first.nextSortKey
        }
        if differingBits | nextDifferingBits == 0 {
            return unsafe sort(entries, skipping: commonPrefixLength(of: entries))
        }
        // Keys shorter than the common prefix are padded with zeros, which sort like real zero
        // bytes.
        let skip = differingBits.leadingZeroBitCount / 8
        let bits = UInt64(skip * 8)
        for index in entries.indices {
            let more = unsafe entries[index].nextSortKey
            // If `bits` is 0, Swift's shift by 64 gives 0, as needed here.
            unsafe entries[index].sortKey = entries[index].sortKey << bits | more >> (64 - bits)
        }
        unsafe radixSort(entries, shift: 56)
        unsafe sortTies(entries, skipping: skip)
    }

    /// The length of the keys' common prefix: at least sixteen bytes, counting zero padding.
    private func commonPrefixLength(of entries: UnsafeMutableBufferPointer<Entry>) -> Int {
        let first = unsafe records[entries[0].ref]
        var count = unsafe max(16, first.keyCount)
        for index in entries.indices {
            let record = unsafe records[entries[index].ref]
            count = unsafe max(16, record.commonKeyPrefixLength(with: first, limit: count))
        }
        return count
    }

    /// Sorts entries whose keys all begin with the same `skip` bytes.
    private func sort(_ entries: UnsafeMutableBufferPointer<Entry>, skipping skip: Int) {
        for index in entries.indices {
            unsafe entries[index].sortKey = records[entries[index].ref].sortKey(skipping: skip)
        }
        unsafe radixSort(entries, shift: 56)
        unsafe sortTies(entries, skipping: skip)
    }

    /// Sorts each run of entries with equal sort keys. A sort key is the eight key bytes after
    /// `skip`.
    private func sortTies(_ entries: UnsafeMutableBufferPointer<Entry>, skipping skip: Int) {
        var start = 0
        while start < entries.count {
            let head = unsafe entries[start].sortKey
            var end = start + 1
            while end < entries.count, unsafe entries[end].sortKey == head { end += 1 }
            if end - start > 1 {
                let same = unsafe UnsafeMutableBufferPointer(rebasing: entries[start..<end])
                let ended = unsafe moveShortKeysToFront(same, endingBy: skip + 8)
                if end - start - ended > 1 {
                    unsafe sort(
                        UnsafeMutableBufferPointer(rebasing: same[ended...]), skipping: skip + 8)
                }
            }
            start = end
        }
    }

    /// Among entries with equal sort keys, moves those whose keys end by `end` to the front,
    /// shortest first, and returns their count. They differ only in their number of trailing zeros,
    /// so there are at most nine.
    private func moveShortKeysToFront(
        _ entries: UnsafeMutableBufferPointer<Entry>, endingBy end: Int
    ) -> Int {
        var ended = 0
        for index in entries.indices
        where unsafe records[entries[index].ref].keyCount <= end {
            unsafe entries.swapAt(index, ended)
            var at = ended
            while at > 0, unsafe keyLength(of: entries[at]) < keyLength(of: entries[at - 1]) {
                unsafe entries.swapAt(at, at - 1)
                at -= 1
            }
            ended += 1
        }
        return ended
    }

    private func keyLength(of entry: Entry) -> Int { unsafe records[entry.ref].keyCount }

    /// Sorts by the sort key's byte at `shift` and all lower bytes. The higher bytes are already
    /// equal.
    private func radixSort(_ entries: UnsafeMutableBufferPointer<Entry>, shift: UInt64) {
        guard unsafe entries.count > KeyOrder.fewMax else { return unsafe insertionSort(entries) }
        var ends = InlineArray<256, Int>(repeating: 0)
        var lowest = 255
        var highest = 0
        for index in entries.indices {
            let digit = unsafe KeyOrder.radixDigit(of: entries[index], shift: shift)
            ends[digit] &+= 1
            lowest = min(lowest, digit)
            highest = max(highest, digit)
        }
        // Keys are mostly text, which uses a small range of the digits.
        let digits = lowest..<highest + 1
        for digit in digits.dropFirst() { ends[digit] += ends[digit - 1] }
        if digits.count > 1 {
            unsafe moveToBuckets(entries, shift: shift, digits: digits, ends: ends.span)
        }
        guard shift > 0 else { return }
        var start = 0
        for digit in digits {
            if ends[digit] - start > 1 {
                unsafe radixSort(.init(rebasing: entries[start..<ends[digit]]), shift: shift - 8)
            }
            start = ends[digit]
        }
    }

    /// Orders the entries by one digit. `ends` has the end of each digit's bucket.
    ///
    /// Each swap moves one entry to its bucket. The displaced entry waits for a later round, so the
    /// processor can begin the next swap before this one has ended.
    private func moveToBuckets(
        _ entries: UnsafeMutableBufferPointer<Entry>, shift: UInt64, digits: Range<Int>,
        ends: Span<Int>
    ) {
        var next = InlineArray<256, Int>(repeating: 0)
        for digit in digits.dropFirst() { next[digit] = ends[digit - 1] }
        var left = entries.count
        while left > 0 {
            for digit in digits {
                let unsorted = next[digit]..<ends[digit]
                for index in unsorted {
                    let home = unsafe KeyOrder.radixDigit(of: entries[index], shift: shift)
                    unsafe entries.swapAt(index, next[home])
                    next[home] &+= 1
                }
                left -= unsorted.count
            }
        }
    }

    private func insertionSort(_ entries: UnsafeMutableBufferPointer<Entry>) {
        for index in 1..<max(1, entries.count) {
            let entry = unsafe entries[index]
            var at = index
            while at > 0, unsafe entries[at - 1].sortKey > entry.sortKey {
                unsafe entries[at] = entries[at - 1]
                at -= 1
            }
            unsafe entries[at] = entry
        }
    }

    @inline(__always)
    private static func radixDigit(of entry: Entry, shift: UInt64) -> Int {
        Int(entry.sortKey &>> shift & 0xFF)
    }
}

extension Record {
    /// Eight bytes of the key as an integer with the same sort order. Missing bytes count as zero.
    @inline(__always)
    func sortKey(skipping skip: Int) -> UInt64 { unsafe Record.sortKey(of: key, skipping: skip) }

    @inline(__always)
    static func sortKey(of key: UnsafeRawBufferPointer, skipping skip: Int) -> UInt64 {
        let left = key.count - skip
        guard let start = key.baseAddress, left > 0 else { return 0 }
        if key.count >= 8 {
            // Near the key's end, the load begins earlier, and the shift drops those bytes.
            let offset = min(skip, key.count - 8)
            let bytes = unsafe start.loadUnaligned(fromByteOffset: offset, as: UInt64.self)
            return UInt64(bigEndian: bytes) &<< UInt64((skip - offset) * 8)
        }
        var head: UInt64 = 0
        for index in skip..<key.count { head = head << 8 | UInt64(unsafe key[index]) }
        return head << UInt64(64 - left * 8)
    }

    /// The length of the common prefix of this key and another, up to `limit`.
    @inline(__always)
    fileprivate func commonKeyPrefixLength(with other: Record, limit: Int) -> Int {
        let mine = unsafe key
        let others = unsafe other.key
        let end = min(limit, min(mine.count, others.count))
        var count = 0
        while count < end, unsafe mine[count] == others[count] { count += 1 }
        return count
    }
}
