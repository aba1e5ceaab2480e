import Glibc
import Safety

/// The records of one table in the order of their keys: a tree of 512-byte blocks that hold
/// refs and no keys.
///
/// A leaf holds up to 126 refs in order; an inner block up to 31 children, each with the first
/// record under it and eight bytes of that record's key. Keys are read from the records, so a
/// listing costs four bytes a record plus the unused space in its blocks, and a record that moves
/// has to be found by its key and replaced.
///
/// Reading a key is a cache miss, so inner blocks carry the eight bytes that tell their children
/// apart: those after the prefix that all their keys share (`prefixLength` bytes long). Searching
/// one reads one key to check the prefix, and others only where eight bytes don't decide.
///
/// ```
/// block:  count u16 · level u8 · unused u8 · prefix length u16 · unused u16
///         leaf: refs u32 | inner: (first u32, child u32, sort key u64)
/// ```
struct Listing {
    static let leafMax = 126
    static let innerMax = 31
    /// Two neighbouring blocks merge if together they fill less than three quarters of a block.
    static let leafMergeMax = 96
    static let innerMergeMax = 24
    /// Each inner block has at least six children, so 12 levels hold more records than a `Ref` can
    /// address.
    static let levelsMax = 12

    /// The path from the root to a leaf entry: a block and a position for each level.
    private struct Path {
        var blocks = InlineArray<12, UInt32>(repeating: 0)
        var indices = InlineArray<12, Int>(repeating: 0)
        var height = 0
    }

    /// The root block; 0 for an empty table.
    private(set) var root: UInt32 = 0

    /// The most blocks that an insertion needs: one per level, and a new root.
    static let pagesForInsertion = levelsMax + 1

    // MARK: Changing

    mutating func insert(_ ref: Ref, records: RecordSpace, pages: inout Pages) {
        if root == 0 {
            root = unsafe Listing.makeBlock(level: 0, &pages)
            unsafe ListingBlock(root, pages).insertRef(ref, at: 0)
            return
        }
        var path = unsafe descend(to: records[ref].key, records: records, pages: pages)
        let leaf = unsafe ListingBlock(path.blocks[0], pages)
        let index = unsafe leaf.lowerBound(records[ref].key, records)
        path.indices[0] = index
        if unsafe leaf.count < Listing.leafMax {
            unsafe leaf.insertRef(ref, at: index)
        } else {
            let right = unsafe splitLeaf(path, pages: &pages)
            if unsafe index > leaf.count
                || (index == leaf.count && ListingBlock(right, pages).count == 0)
            {
                unsafe ListingBlock(right, pages).insertRef(ref, at: index - leaf.count)
            } else {
                unsafe leaf.insertRef(ref, at: index)
            }
            unsafe addSibling(right, above: 0, path: path, records: records, pages: &pages)
        }
        unsafe updateFirstRecords(along: path, records: records, pages: pages)
    }

    mutating func remove(_ ref: Ref, records: RecordSpace, pages: inout Pages) {
        var path = unsafe descend(to: records[ref].key, records: records, pages: pages)
        let leaf = unsafe ListingBlock(path.blocks[0], pages)
        let index = unsafe leaf.index(of: ref)
        invariant(index >= 0, "a record to remove is not in its table's listing")
        path.indices[0] = index
        unsafe leaf.removeRef(at: index)
        unsafe updateFirstRecords(along: path, records: records, pages: pages)
        unsafe mergeSparseBlocks(along: path, records: records, pages: &pages)
    }

    /// Updates the ref of a record that has moved. Both the old and the new block must still hold
    /// the key.
    func replace(_ old: Ref, with new: Ref, records: RecordSpace, pages: borrowing Pages) {
        var path = unsafe descend(to: records[new].key, records: records, pages: pages)
        let leaf = unsafe ListingBlock(path.blocks[0], pages)
        let index = unsafe leaf.index(of: old)
        invariant(index >= 0, "a record that moved is not in its table's listing")
        path.indices[0] = index
        unsafe leaf.setRef(new, at: index)
        unsafe updateFirstRecords(along: path, records: records, pages: pages)
    }

    /// Bulk loads the tree of an empty table from sorted records.
    mutating func bulkLoad(
        _ sorted: UnsafeBufferPointer<KeyOrder.Entry>, records: RecordSpace,
        pages: inout Pages
    ) {
        invariant(root == 0, "a listing that has records was to be filled anew")
        var blocks: [UInt32] = []
        Listing.distribute(sorted.count, perBlockMax: Listing.leafFill) { range in
            let number = unsafe Listing.makeBlock(level: 0, &pages)
            unsafe ListingBlock(number, pages).fillLeaf(from: sorted, range: range)
            blocks.append(number)
        }
        var level = 0
        while blocks.count > 1 {
            level += 1
            let below = blocks
            blocks.removeAll(keepingCapacity: true)
            Listing.distribute(below.count, perBlockMax: Listing.innerFill) { range in
                let number = unsafe Listing.makeBlock(level: level, &pages)
                unsafe ListingBlock(number, pages).fillInner(
                    with: below[range], records: records, pages: pages)
                blocks.append(number)
            }
        }
        root = blocks.first ?? 0
    }

    /// Leaves keep some spare capacity. If all were full, the next insertions would split nearly
    /// all of them.
    private static let leafFill = 112
    private static let innerFill = 28

    /// Distributes `count` entries evenly over the fewest blocks that can hold them.
    private static func distribute(_ count: Int, perBlockMax: Int, _ body: (Range<Int>) -> Void) {
        let blocks = (count + perBlockMax - 1) / perBlockMax
        for block in 0..<blocks { body(count * block / blocks..<count * (block + 1) / blocks) }
    }

    /// Copies a block to another and updates its parent; the old one is no longer needed.
    mutating func relocateBlock(
        _ old: UInt32, to new: UInt32, records: RecordSpace, pages: borrowing Pages
    ) {
        let block = unsafe ListingBlock(old, pages)
        let path = unsafe descend(to: records[block.first].key, records: records, pages: pages)
        let level = unsafe block.level
        invariant(path.blocks[level] == old, "a block to relocate is not in its table's listing")
        unsafe ListingBlock(new, pages).copy(from: block)
        if level + 1 == path.height {
            root = new
        } else {
            unsafe ListingBlock(path.blocks[level + 1], pages).setChild(
                new, at: path.indices[level + 1])
        }
    }

    /// Returns a record in or below a block. That record identifies the table that owns the block.
    @unsafe static func firstRecord(in block: UInt32, pages: borrowing Pages) -> Ref {
        unsafe ListingBlock(block, pages).first
    }

    // MARK: Reading

    /// The leaf and position of the first key at or after `key`. The block is 0 if there is none.
    func seek(
        _ key: UnsafeRawBufferPointer, past isPast: Bool, records: RecordSpace,
        pages: borrowing Pages
    ) -> (block: UInt32, index: Int) {
        guard root != 0 else { return (0, 0) }
        var path = unsafe descend(to: key, records: records, pages: pages)
        let leaf = unsafe ListingBlock(path.blocks[0], pages)
        var index = unsafe leaf.lowerBound(key, records)
        if isPast, unsafe index < leaf.count,
            unsafe records[leaf.ref(at: index)].compareKey(with: key) == 0
        {
            index += 1
        }
        if unsafe index < leaf.count { return (path.blocks[0], index) }
        // The next leaf: up to the first block with a later child, then down its first children.
        var level = 1
        while level < path.height {
            let block = unsafe ListingBlock(path.blocks[level], pages)
            if unsafe path.indices[level] + 1 < block.count {
                path.indices[level] += 1
                var below = unsafe block.child(at: path.indices[level])
                while unsafe ListingBlock(below, pages).level > 0 {
                    below = unsafe ListingBlock(below, pages).child(at: 0)
                }
                return (below, 0)
            }
            level += 1
        }
        return (0, 0)
    }

    /// A random record, or 0 for an empty table. A block's children hold about equally many
    /// records.
    @unsafe func randomRecord(_ random: UInt64, pages: borrowing Pages) -> Ref {
        guard root != 0 else { return 0 }
        var random = random
        var block = unsafe ListingBlock(root, pages)
        while unsafe block.level > 0 {
            let (rest, index) = unsafe random.quotientAndRemainder(dividingBy: UInt64(block.count))
            random = rest
            unsafe block = ListingBlock(block.child(at: Int(index)), pages)
        }
        return unsafe block.ref(at: Int(random % UInt64(block.count)))
    }

    /// The ref at a position in a leaf, and whether it is the leaf's last.
    @unsafe @inline(__always)
    static func entry(
        in block: UInt32, at index: Int, pages: borrowing Pages
    ) -> (ref: Ref, isLast: Bool) {
        let leaf = unsafe ListingBlock(block, pages)
        return unsafe (leaf.ref(at: index), index + 1 == leaf.count)
    }

    /// Checks the tree's order, counts and first records. Visits every ref and returns the number
    /// of blocks.
    func audit(
        records: RecordSpace, pages: borrowing Pages, _ visit: (Ref) -> Void
    ) -> Int {
        guard root != 0 else { return 0 }
        var previous: Ref = 0
        return unsafe audit(block: root, records: records, pages: pages) { ref in
            if previous != 0 {
                invariant(
                    unsafe records[previous].compareKey(with: records[ref].key) < 0,
                    "a listing is out of order")
            }
            previous = ref
            visit(ref)
        }
    }

    private func audit(
        block number: UInt32, records: RecordSpace, pages: borrowing Pages,
        _ visit: (Ref) -> Void
    ) -> Int {
        let block = unsafe ListingBlock(number, pages)
        var blocks = 1
        unsafe invariant(block.count > 0, "a block of a listing is empty")
        for index in unsafe 0..<block.count {
            if unsafe block.level == 0 {
                unsafe visit(block.ref(at: index))
            } else {
                let child = unsafe ListingBlock(block.child(at: index), pages)
                unsafe invariant(child.level == block.level - 1, "a listing's levels are mixed up")
                unsafe invariant(
                    child.first == block.firstRecord(ofChild: index),
                    "a listing's first record is stale")
                unsafe blocks += audit(
                    block: block.child(at: index), records: records, pages: pages, visit)
            }
        }
        if unsafe block.level > 0 {
            unsafe invariant(block.hasValidSortKeys(records), "a listing's heads are stale")
        }
        return blocks
    }

    // MARK: Private parts

    @unsafe private static func makeBlock(level: Int, _ pages: inout Pages) -> UInt32 {
        let number = pages.allocateBlock()
        unsafe ListingBlock(number, pages).initialize(level: level)
        return number
    }

    @inline(__always)
    private func descend(
        to key: UnsafeRawBufferPointer, records: RecordSpace, pages: borrowing Pages
    ) -> Path {
        var path = Path()
        var number = root
        var block = unsafe ListingBlock(number, pages)
        var level = unsafe block.level
        path.height = level + 1
        path.blocks[level] = number
        while level > 0 {
            let index = unsafe block.childIndex(for: key, records)
            path.indices[level] = index
            number = unsafe block.child(at: index)
            unsafe block = ListingBlock(number, pages)
            level -= 1
            path.blocks[level] = number
        }
        return path
    }

    /// Splits a full leaf and returns the right half. At the end of the table no entries move, so
    /// keys inserted in order leave full leaves.
    @unsafe private func splitLeaf(_ path: Path, pages: inout Pages) -> UInt32 {
        let right = unsafe Listing.makeBlock(level: 0, &pages)
        let leaf = unsafe ListingBlock(path.blocks[0], pages)
        let isAtEnd = unsafe path.indices[0] == leaf.count && isRightmost(path, pages)
        unsafe leaf.moveTail(
            from: isAtEnd ? leaf.count : leaf.count / 2, to: ListingBlock(right, pages))
        return right
    }

    @unsafe private func isRightmost(_ path: Path, _ pages: borrowing Pages) -> Bool {
        var level = 1
        while level < path.height {
            if unsafe path.indices[level] + 1 != ListingBlock(path.blocks[level], pages).count {
                return false
            }
            level += 1
        }
        return true
    }

    /// Adds `sibling`, a new block to the right of the path's block at `level`, to the parent.
    private mutating func addSibling(
        _ sibling: UInt32, above level: Int, path: Path, records: RecordSpace,
        pages: inout Pages
    ) {
        let first = unsafe ListingBlock(sibling, pages).first
        if level + 1 == path.height {
            let left = path.blocks[level]
            root = unsafe Listing.makeBlock(level: level + 1, &pages)
            let top = unsafe ListingBlock(root, pages)
            unsafe top.insertChild(left, first: ListingBlock(left, pages).first, at: 0, records)
            unsafe top.insertChild(sibling, first: first, at: 1, records)
            return
        }
        let parent = unsafe ListingBlock(path.blocks[level + 1], pages)
        let index = path.indices[level + 1] + 1
        if unsafe parent.count < Listing.innerMax {
            unsafe parent.insertChild(sibling, first: first, at: index, records)
            return
        }
        let right = unsafe Listing.makeBlock(level: level + 1, &pages)
        let rightBlock = unsafe ListingBlock(right, pages)
        let isAtEnd = unsafe index == parent.count
        unsafe parent.moveTail(from: isAtEnd ? parent.count - 1 : parent.count / 2, to: rightBlock)
        unsafe parent.recomputeSortKeys(records)
        unsafe rightBlock.recomputeSortKeys(records)
        if unsafe index > parent.count {
            unsafe rightBlock.insertChild(sibling, first: first, at: index - parent.count, records)
        } else {
            unsafe parent.insertChild(sibling, first: first, at: index, records)
        }
        unsafe addSibling(right, above: level + 1, path: path, records: records, pages: &pages)
    }

    /// Updates the first-record entries in the path's inner blocks.
    private func updateFirstRecords(
        along path: Path, records: RecordSpace, pages: borrowing Pages
    ) {
        var level = 0
        while level + 1 < path.height {
            let block = unsafe ListingBlock(path.blocks[level], pages)
            let parent = unsafe ListingBlock(path.blocks[level + 1], pages)
            let index = path.indices[level + 1]
            // A split may have moved the path's child into the new sibling, which already
            // carries the right first record.
            if unsafe block.count > 0, unsafe index < parent.count,
                unsafe parent.child(at: index) == path.blocks[level]
            {
                unsafe parent.setFirstRecord(block.first, at: index, records)
            }
            level += 1
        }
    }

    /// Drops empty blocks and merges sparse ones, from the leaf upwards.
    private mutating func mergeSparseBlocks(
        along path: Path, records: RecordSpace, pages: inout Pages
    ) {
        var level = 0
        while level + 1 < path.height {
            let number = path.blocks[level]
            let block = unsafe ListingBlock(number, pages)
            let parent = unsafe ListingBlock(path.blocks[level + 1], pages)
            let index = path.indices[level + 1]
            if unsafe block.count == 0 {
                unsafe parent.removeChild(at: index)
                unsafe pages.freeBlock(number)
            } else {
                let limit = level == 0 ? Listing.leafMergeMax : Listing.innerMergeMax
                guard unsafe block.count <= limit / 2 else { break }
                if unsafe index + 1 < parent.count {
                    let right = unsafe parent.child(at: index + 1)
                    guard unsafe block.count + ListingBlock(right, pages).count <= limit else {
                        break
                    }
                    unsafe ListingBlock(right, pages).moveTail(from: 0, to: block)
                    if level > 0 { unsafe block.recomputeSortKeys(records) }
                    unsafe parent.removeChild(at: index + 1)
                    unsafe pages.freeBlock(right)
                } else if index > 0 {
                    let left = unsafe ListingBlock(parent.child(at: index - 1), pages)
                    guard unsafe block.count + left.count <= limit else { break }
                    unsafe block.moveTail(from: 0, to: left)
                    if level > 0 { unsafe left.recomputeSortKeys(records) }
                    unsafe parent.removeChild(at: index)
                    unsafe pages.freeBlock(number)
                } else {
                    break
                }
            }
            level += 1
            // A block's first record may have changed, so update its ancestors.
            var above = level
            while above + 1 < path.height {
                let child = unsafe ListingBlock(path.blocks[above], pages)
                guard unsafe child.count > 0 else { break }
                unsafe ListingBlock(path.blocks[above + 1], pages).setFirstRecord(
                    child.first, at: path.indices[above + 1], records)
                above += 1
            }
        }
        // A root with one child is replaced by that child. An empty root leaves the table empty.
        while root != 0 {
            let top = unsafe ListingBlock(root, pages)
            if unsafe top.count == 0 {
                unsafe pages.freeBlock(root)
                root = 0
            } else if unsafe top.level > 0, unsafe top.count == 1 {
                let child = unsafe top.child(at: 0)
                unsafe pages.freeBlock(root)
                root = child
            } else {
                break
            }
        }
    }
}

/// One block of a listing, read and changed in place.
@unsafe private struct ListingBlock {
    private let base: UnsafeMutableRawPointer

    @inline(__always)
    init(_ number: UInt32, _ pages: borrowing Pages) {
        unsafe base = pages.block(number)
    }

    private static let headBytes = 8

    @inline(__always) var count: Int { Int(unsafe base.load(as: UInt16.self)) }
    @inline(__always) var level: Int {
        Int(unsafe base.load(fromByteOffset: 2, as: UInt8.self))
    }

    private func setCount(_ count: Int) {
        unsafe base.storeBytes(of: UInt16(truncatingIfNeeded: count), as: UInt16.self)
    }

    func initialize(level: Int) {
        unsafe setCount(0)
        unsafe base.storeBytes(
            of: UInt8(truncatingIfNeeded: level), toByteOffset: 2, as: UInt8.self)
        unsafe setPrefixLength(0)
    }

    func copy(from other: ListingBlock) {
        unsafe base.copyMemory(from: other.base, byteCount: Pages.blockBytes)
    }

    private var entryBytes: Int { unsafe level == 0 ? 4 : 16 }

    @inline(__always)
    private func entryAddress(at index: Int) -> UnsafeMutableRawPointer {
        unsafe base + (ListingBlock.headBytes + index * entryBytes)
    }

    /// The first record in or below the block.
    var first: Ref { unsafe entryAddress(at: 0).load(as: Ref.self) }

    /// Moves the entries from `index` on to the end of `other`, a block of the same level.
    func moveTail(from index: Int, to other: ListingBlock) {
        let moved = unsafe count - index
        unsafe other.entryAddress(at: other.count).copyMemory(
            from: entryAddress(at: index), byteCount: moved * entryBytes)
        unsafe other.setCount(other.count + moved)
        unsafe setCount(index)
    }

    private func openGap(at index: Int) {
        let bytes = unsafe (count - index) * entryBytes
        unsafe (entryAddress(at: index) + entryBytes).copyMemory(
            from: entryAddress(at: index), byteCount: bytes)
        unsafe setCount(count + 1)
    }

    private func closeGap(at index: Int) {
        let bytes = unsafe (count - index - 1) * entryBytes
        unsafe entryAddress(at: index).copyMemory(
            from: entryAddress(at: index + 1), byteCount: bytes)
        unsafe setCount(count - 1)
    }

    // MARK: Leaves

    @inline(__always)
    func ref(at index: Int) -> Ref {
        unsafe base.load(fromByteOffset: ListingBlock.headBytes + index << 2, as: Ref.self)
    }

    func setRef(_ ref: Ref, at index: Int) {
        unsafe base.storeBytes(
            of: ref, toByteOffset: ListingBlock.headBytes + index << 2, as: Ref.self)
    }

    func insertRef(_ ref: Ref, at index: Int) {
        unsafe openGap(at: index)
        unsafe setRef(ref, at: index)
    }

    func removeRef(at index: Int) { unsafe closeGap(at: index) }

    /// Fills an empty leaf with refs.
    func fillLeaf(from sorted: UnsafeBufferPointer<KeyOrder.Entry>, range: Range<Int>) {
        unsafe setCount(range.count)
        for index in range {
            unsafe setRef(unsafe sorted[index].ref, at: index - range.lowerBound)
        }
    }

    /// The position of this ref, or -1 if it is absent.
    func index(of ref: Ref) -> Int {
        let count = unsafe count
        for index in 0..<count where unsafe self.ref(at: index) == ref { return index }
        return -1
    }

    /// The first position whose key is not less than `key`.
    func lowerBound(_ key: UnsafeRawBufferPointer, _ records: RecordSpace) -> Int {
        var low = 0
        var high = unsafe count
        while low < high {
            let middle = (low + high) >> 1
            if unsafe records[ref(at: middle)].compareKey(with: key) < 0 {
                low = middle + 1
            } else {
                high = middle
            }
        }
        return low
    }

    // MARK: Inner blocks

    /// The length of the common prefix of the children's first keys, from position 1 on. Position 0
    /// is never compared: it takes every key that sorts before position 1.
    private var prefixLength: Int { Int(unsafe base.load(fromByteOffset: 4, as: UInt16.self)) }

    private func setPrefixLength(_ skip: Int) {
        unsafe base.storeBytes(
            of: UInt16(truncatingIfNeeded: skip), toByteOffset: 4, as: UInt16.self)
    }

    @inline(__always)
    func firstRecord(ofChild index: Int) -> Ref {
        unsafe base.load(fromByteOffset: ListingBlock.headBytes + index << 4, as: Ref.self)
    }

    @inline(__always)
    func child(at index: Int) -> UInt32 {
        unsafe base.load(fromByteOffset: ListingBlock.headBytes + 4 + index << 4, as: UInt32.self)
    }

    @inline(__always)
    private func sortKey(at index: Int) -> UInt64 {
        unsafe base.load(fromByteOffset: ListingBlock.headBytes + 8 + index << 4, as: UInt64.self)
    }

    private func setSortKey(_ head: UInt64, at index: Int) {
        unsafe base.storeBytes(
            of: head, toByteOffset: ListingBlock.headBytes + 8 + index << 4, as: UInt64.self)
    }

    func setChild(_ child: UInt32, at index: Int) {
        unsafe base.storeBytes(
            of: child, toByteOffset: ListingBlock.headBytes + 4 + index << 4, as: UInt32.self)
    }

    func setFirstRecord(_ ref: Ref, at index: Int, _ records: RecordSpace) {
        guard unsafe firstRecord(ofChild: index) != ref else { return }
        unsafe writeFirstRecord(ref, at: index)
        unsafe recomputeSortKey(at: index, records)
    }

    private func writeFirstRecord(_ ref: Ref, at index: Int) {
        unsafe base.storeBytes(
            of: ref, toByteOffset: ListingBlock.headBytes + index << 4, as: Ref.self)
    }

    func insertChild(_ child: UInt32, first: Ref, at index: Int, _ records: RecordSpace) {
        unsafe openGap(at: index)
        unsafe writeFirstRecord(first, at: index)
        unsafe setChild(child, at: index)
        // Recompute all sort keys now and then, because the common prefix may have grown.
        if unsafe count & (count - 1) == 0 {
            unsafe recomputeSortKeys(records)
        } else {
            unsafe recomputeSortKey(at: index, records)
        }
    }

    func removeChild(at index: Int) { unsafe closeGap(at: index) }

    /// Fills an empty inner block with children.
    func fillInner(
        with children: ArraySlice<UInt32>, records: RecordSpace, pages: borrowing Pages
    ) {
        unsafe setCount(children.count)
        var index = 0
        for number in children {
            unsafe writeFirstRecord(ListingBlock(number, pages).first, at: index)
            unsafe setChild(number, at: index)
            unsafe setSortKey(0, at: index)
            index += 1
        }
        unsafe recomputeSortKeys(records)
    }

    /// The child under which `key` belongs: the last whose first key is not greater than `key`.
    func childIndex(for key: UnsafeRawBufferPointer, _ records: RecordSpace) -> Int {
        let count = unsafe count
        guard count > 1 else { return 0 }
        let skip = unsafe prefixLength
        if skip > 0 {
            let order = unsafe ListingBlock.compare(
                key, toPrefixOf: records[firstRecord(ofChild: 1)].key, length: skip)
            if order != 0 { return order < 0 ? 0 : count - 1 }
        }
        let wanted = unsafe Record.sortKey(of: key, skipping: skip)
        var low = 1
        var high = count
        while low < high {
            let middle = (low + high) >> 1
            let head = unsafe sortKey(at: middle)
            let isAfter =
                head == wanted
                ? unsafe records[firstRecord(ofChild: middle)].compareKey(with: key) > 0
                : head > wanted
            if isAfter {
                high = middle
            } else {
                low = middle + 1
            }
        }
        return low - 1
    }

    /// Recomputes the keys' common prefix and the sort keys that follow it.
    func recomputeSortKeys(_ records: RecordSpace) {
        let count = unsafe count
        unsafe setPrefixLength(0)
        guard count > 1 else { return }
        // The keys are sorted, so a prefix of both the first and the last is common to all.
        if count > 2 {
            unsafe setPrefixLength(
                unsafe ListingBlock.commonPrefixLength(
                    records[firstRecord(ofChild: 1)].key,
                    records[firstRecord(ofChild: count - 1)].key))
        }
        for index in 1..<count {
            unsafe setSortKey(
                unsafe Record.sortKey(
                    of: records[firstRecord(ofChild: index)].key, skipping: prefixLength), at: index
            )
        }
    }

    /// Recomputes a child's sort key after its first record has changed.
    private func recomputeSortKey(at index: Int, _ records: RecordSpace) {
        guard index > 0 else { return }
        let key = unsafe records[firstRecord(ofChild: index)].key
        if unsafe prefixLength > 0 {
            let other = unsafe records[firstRecord(ofChild: index == 1 ? count - 1 : 1)].key
            if unsafe ListingBlock.commonPrefixLength(key, other) < prefixLength {
                return unsafe recomputeSortKeys(records)
            }
        }
        unsafe setSortKey(unsafe Record.sortKey(of: key, skipping: prefixLength), at: index)
    }

    func hasValidSortKeys(_ records: RecordSpace) -> Bool {
        for index in unsafe 1..<max(1, count) {
            let key = unsafe records[firstRecord(ofChild: index)].key
            guard
                unsafe ListingBlock.commonPrefixLength(key, records[firstRecord(ofChild: 1)].key)
                    >= prefixLength,
                unsafe Record.sortKey(of: key, skipping: prefixLength) == sortKey(at: index)
            else { return false }
        }
        return true
    }

    private static func commonPrefixLength(
        _ one: UnsafeRawBufferPointer, _ other: UnsafeRawBufferPointer
    ) -> Int {
        let limit = min(one.count, other.count)
        var count = 0
        while count < limit, unsafe one[count] == other[count] { count += 1 }
        return count
    }

    /// Compares a key with a prefix. Returns 0 if the key begins with that prefix.
    @inline(__always)
    private static func compare(
        _ key: UnsafeRawBufferPointer, toPrefixOf other: UnsafeRawBufferPointer, length bytes: Int
    ) -> Int {
        guard let left = key.baseAddress, let right = other.baseAddress else { return -1 }
        let order = unsafe memcmp(left, right, min(key.count, bytes))
        return order != 0 ? Int(order) : (key.count < bytes ? -1 : 0)
    }
}
