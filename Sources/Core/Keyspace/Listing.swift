import Glibc
import Safety

/// The records of one table in the order of their keys: a tree of 512-byte blocks that hold
/// refs and no keys.
///
/// A leaf holds up to 126 refs in order; an inner block up to 31 children, each with the first
/// record under it and eight bytes of that record's key. Keys are read from the records, so a
/// listing costs four bytes a record plus the room its blocks leave, and a record that moves has
/// to be found by its key and replaced.
///
/// Reading a key is a cache miss, so inner blocks carry the eight bytes that tell their children
/// apart: those after the prefix that all their keys share (`skip` bytes long). Searching one reads
/// one key to check the prefix, and others only where eight bytes don't decide.
///
/// ```
/// block:  count u16 · level u8 · unused u8 · skip u16 · unused u16
///         leaf: refs u32 | inner: (first u32, child u32, head u64)
/// ```
struct Listing {
    static let leafMax = 126
    static let innerMax = 31
    /// Two neighbouring blocks merge if together they fill less than three quarters of a block.
    static let leafJoin = 96
    static let innerJoin = 24
    /// Each inner block has at least six children, so 12 levels hold more records than a `Ref` can
    /// address.
    static let levelsMax = 12

    /// The path from the root to a leaf entry: a block and a position for each level.
    private struct Path {
        var blocks = InlineArray<12, UInt32>(repeating: 0)
        var places = InlineArray<12, Int>(repeating: 0)
        var height = 0
    }

    /// The root block; 0 for an empty table.
    private(set) var root: UInt32 = 0

    /// The most blocks that an insertion needs: one per level, and a new root.
    static let pagesForInsertion = levelsMax + 1

    // MARK: Changing

    mutating func insert(_ ref: Ref, _ records: RecordSpace, _ pages: inout Pages) {
        if root == 0 {
            root = unsafe Listing.makeBlock(level: 0, &pages)
            unsafe Block(root, pages).insertRef(ref, at: 0)
            return
        }
        var path = unsafe descend(to: records[ref].key, records, pages)
        let leaf = unsafe Block(path.blocks[0], pages)
        let place = unsafe leaf.lowerBound(records[ref].key, records)
        path.places[0] = place
        if unsafe leaf.count < Listing.leafMax {
            unsafe leaf.insertRef(ref, at: place)
        } else {
            let right = unsafe splitLeaf(path, pages: &pages)
            if unsafe place > leaf.count || (place == leaf.count && Block(right, pages).count == 0)
            {
                unsafe Block(right, pages).insertRef(ref, at: place - leaf.count)
            } else {
                unsafe leaf.insertRef(ref, at: place)
            }
            unsafe addSibling(right, above: 0, path, records, &pages)
        }
        unsafe mendFirsts(path, records, pages)
    }

    mutating func remove(_ ref: Ref, _ records: RecordSpace, _ pages: inout Pages) {
        var path = unsafe descend(to: records[ref].key, records, pages)
        let leaf = unsafe Block(path.blocks[0], pages)
        let place = unsafe leaf.find(ref)
        invariant(place >= 0, "a record to remove is not in its table's listing")
        path.places[0] = place
        unsafe leaf.removeRef(at: place)
        unsafe mendFirsts(path, records, pages)
        unsafe mendSparse(path, records, &pages)
    }

    /// Updates the ref of a record that has moved. Both the old and the new block must still hold
    /// the key.
    func replace(_ old: Ref, with new: Ref, _ records: RecordSpace, _ pages: borrowing Pages) {
        var path = unsafe descend(to: records[new].key, records, pages)
        let leaf = unsafe Block(path.blocks[0], pages)
        let place = unsafe leaf.find(old)
        invariant(place >= 0, "a record that moved is not in its table's listing")
        path.places[0] = place
        unsafe leaf.setRef(new, at: place)
        unsafe mendFirsts(path, records, pages)
    }

    /// Bulk loads the tree of an empty table from sorted records.
    mutating func fill(
        _ sorted: UnsafeBufferPointer<KeyOrder.Entry>, _ records: RecordSpace,
        _ pages: inout Pages
    ) {
        invariant(root == 0, "a listing that has records was to be filled anew")
        var blocks: [UInt32] = []
        Listing.spread(sorted.count, Listing.leafFill) { range in
            let number = unsafe Listing.makeBlock(level: 0, &pages)
            unsafe Block(number, pages).takeRefs(sorted, range)
            blocks.append(number)
        }
        var level = 0
        while blocks.count > 1 {
            level += 1
            let below = blocks
            blocks.removeAll(keepingCapacity: true)
            Listing.spread(below.count, Listing.innerFill) { range in
                let number = unsafe Listing.makeBlock(level: level, &pages)
                unsafe Block(number, pages).takeChildren(below[range], records, pages)
                blocks.append(number)
            }
        }
        root = blocks.first ?? 0
    }

    /// Leaves keep some spare room. If all were full, the next insertions would split nearly all of
    /// them.
    private static let leafFill = 112
    private static let innerFill = 28

    /// Distributes `count` entries evenly over the fewest blocks that can hold them.
    private static func spread(_ count: Int, _ most: Int, _ body: (Range<Int>) -> Void) {
        let blocks = (count + most - 1) / most
        for block in 0..<blocks { body(count * block / blocks..<count * (block + 1) / blocks) }
    }

    /// Copies a block to another and updates its parent; the old one is no longer needed.
    mutating func relocate(
        _ old: UInt32, to new: UInt32, _ records: RecordSpace, _ pages: borrowing Pages
    ) {
        let block = unsafe Block(old, pages)
        let path = unsafe descend(to: records[block.first].key, records, pages)
        let level = unsafe block.level
        invariant(path.blocks[level] == old, "a block to relocate is not in its table's listing")
        unsafe Block(new, pages).copy(block)
        if level + 1 == path.height {
            root = new
        } else {
            unsafe Block(path.blocks[level + 1], pages).setChild(new, at: path.places[level + 1])
        }
    }

    /// Returns a record in or below a block. That record identifies the table that owns the block.
    @unsafe static func firstRecord(_ block: UInt32, _ pages: borrowing Pages) -> Ref {
        unsafe Block(block, pages).first
    }

    // MARK: Reading

    /// The leaf and position of the first key at or after `key`. The block is 0 if there is none.
    func seek(
        _ key: UnsafeRawBufferPointer, past isPast: Bool, _ records: RecordSpace,
        _ pages: borrowing Pages
    ) -> (block: UInt32, place: Int) {
        guard root != 0 else { return (0, 0) }
        var path = unsafe descend(to: key, records, pages)
        let leaf = unsafe Block(path.blocks[0], pages)
        var place = unsafe leaf.lowerBound(key, records)
        if isPast, unsafe place < leaf.count,
            unsafe records[leaf.ref(place)].compareKey(with: key) == 0
        {
            place += 1
        }
        if unsafe place < leaf.count { return (path.blocks[0], place) }
        // The next leaf: up to the first block with a later child, then down its first children.
        var level = 1
        while level < path.height {
            let block = unsafe Block(path.blocks[level], pages)
            if unsafe path.places[level] + 1 < block.count {
                path.places[level] += 1
                var below = unsafe block.child(path.places[level])
                while unsafe Block(below, pages).level > 0 {
                    below = unsafe Block(below, pages).child(0)
                }
                return (below, 0)
            }
            level += 1
        }
        return (0, 0)
    }

    /// A random record, or 0 for an empty table. A block's children hold about equally many
    /// records.
    @unsafe func pick(_ random: UInt64, _ pages: borrowing Pages) -> Ref {
        guard root != 0 else { return 0 }
        var random = random
        var block = unsafe Block(root, pages)
        while unsafe block.level > 0 {
            let (rest, place) = unsafe random.quotientAndRemainder(dividingBy: UInt64(block.count))
            random = rest
            unsafe block = Block(block.child(Int(place)), pages)
        }
        return unsafe block.ref(Int(random % UInt64(block.count)))
    }

    /// The ref at a position in a leaf, and whether it is the leaf's last.
    @unsafe @inline(__always)
    static func entry(
        _ block: UInt32, _ place: Int, _ pages: borrowing Pages
    ) -> (ref: Ref, isLast: Bool) {
        let leaf = unsafe Block(block, pages)
        return unsafe (leaf.ref(place), place + 1 == leaf.count)
    }

    /// Checks the tree's order, counts and first records. Visits every ref and returns the number
    /// of blocks.
    func audit(
        _ records: RecordSpace, _ pages: borrowing Pages, _ visit: (Ref) -> Void
    ) -> Int {
        guard root != 0 else { return 0 }
        var previous: Ref = 0
        return unsafe audit(root, records, pages) { ref in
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
        _ number: UInt32, _ records: RecordSpace, _ pages: borrowing Pages,
        _ visit: (Ref) -> Void
    ) -> Int {
        let block = unsafe Block(number, pages)
        var blocks = 1
        unsafe invariant(block.count > 0, "a block of a listing is empty")
        for place in unsafe 0..<block.count {
            if unsafe block.level == 0 {
                unsafe visit(block.ref(place))
            } else {
                let child = unsafe Block(block.child(place), pages)
                unsafe invariant(child.level == block.level - 1, "a listing's levels are mixed up")
                unsafe invariant(
                    child.first == block.firstBelow(place), "a listing's first record is stale")
                unsafe blocks += audit(block.child(place), records, pages, visit)
            }
        }
        if unsafe block.level > 0 {
            unsafe invariant(block.headsAreRight(records), "a listing's heads are stale")
        }
        return blocks
    }

    // MARK: Private parts

    @unsafe private static func makeBlock(level: Int, _ pages: inout Pages) -> UInt32 {
        let number = pages.takeBlock()
        unsafe Block(number, pages).start(level: level)
        return number
    }

    @inline(__always)
    private func descend(
        to key: UnsafeRawBufferPointer, _ records: RecordSpace, _ pages: borrowing Pages
    ) -> Path {
        var path = Path()
        var number = root
        var block = unsafe Block(number, pages)
        var level = unsafe block.level
        path.height = level + 1
        path.blocks[level] = number
        while level > 0 {
            let place = unsafe block.childFor(key, records)
            path.places[level] = place
            number = unsafe block.child(place)
            unsafe block = Block(number, pages)
            level -= 1
            path.blocks[level] = number
        }
        return path
    }

    /// Splits a full leaf and returns the right half. At the end of the table no entries move, so
    /// keys inserted in order leave full leaves.
    @unsafe private func splitLeaf(_ path: Path, pages: inout Pages) -> UInt32 {
        let right = unsafe Listing.makeBlock(level: 0, &pages)
        let leaf = unsafe Block(path.blocks[0], pages)
        let isAtEnd = unsafe path.places[0] == leaf.count && isRightmost(path, pages)
        unsafe leaf.moveTail(from: isAtEnd ? leaf.count : leaf.count / 2, to: Block(right, pages))
        return right
    }

    @unsafe private func isRightmost(_ path: Path, _ pages: borrowing Pages) -> Bool {
        var level = 1
        while level < path.height {
            if unsafe path.places[level] + 1 != Block(path.blocks[level], pages).count {
                return false
            }
            level += 1
        }
        return true
    }

    /// Adds `sibling`, a new block to the right of the path's block at `level`, to the parent.
    private mutating func addSibling(
        _ sibling: UInt32, above level: Int, _ path: Path, _ records: RecordSpace,
        _ pages: inout Pages
    ) {
        let first = unsafe Block(sibling, pages).first
        if level + 1 == path.height {
            let left = path.blocks[level]
            root = unsafe Listing.makeBlock(level: level + 1, &pages)
            let top = unsafe Block(root, pages)
            unsafe top.insertChild(left, first: Block(left, pages).first, at: 0, records)
            unsafe top.insertChild(sibling, first: first, at: 1, records)
            return
        }
        let parent = unsafe Block(path.blocks[level + 1], pages)
        let place = path.places[level + 1] + 1
        if unsafe parent.count < Listing.innerMax {
            unsafe parent.insertChild(sibling, first: first, at: place, records)
            return
        }
        let right = unsafe Listing.makeBlock(level: level + 1, &pages)
        let rightBlock = unsafe Block(right, pages)
        let isAtEnd = unsafe place == parent.count
        unsafe parent.moveTail(from: isAtEnd ? parent.count - 1 : parent.count / 2, to: rightBlock)
        unsafe parent.findHeads(records)
        unsafe rightBlock.findHeads(records)
        if unsafe place > parent.count {
            unsafe rightBlock.insertChild(sibling, first: first, at: place - parent.count, records)
        } else {
            unsafe parent.insertChild(sibling, first: first, at: place, records)
        }
        unsafe addSibling(right, above: level + 1, path, records, &pages)
    }

    /// Updates the first-record entries in the path's inner blocks.
    private func mendFirsts(
        _ path: Path, _ records: RecordSpace, _ pages: borrowing Pages
    ) {
        var level = 0
        while level + 1 < path.height {
            let block = unsafe Block(path.blocks[level], pages)
            let parent = unsafe Block(path.blocks[level + 1], pages)
            let place = path.places[level + 1]
            // A split may have moved the path's child into the new sibling, which already
            // carries the right first record.
            if unsafe block.count > 0, unsafe place < parent.count,
                unsafe parent.child(place) == path.blocks[level]
            {
                unsafe parent.setFirst(block.first, at: place, records)
            }
            level += 1
        }
    }

    /// Drops empty blocks and merges sparse ones, from the leaf upwards.
    private mutating func mendSparse(
        _ path: Path, _ records: RecordSpace, _ pages: inout Pages
    ) {
        var level = 0
        while level + 1 < path.height {
            let number = path.blocks[level]
            let block = unsafe Block(number, pages)
            let parent = unsafe Block(path.blocks[level + 1], pages)
            let place = path.places[level + 1]
            if unsafe block.count == 0 {
                unsafe parent.removeChild(at: place)
                unsafe pages.giveBlock(number)
            } else {
                let limit = level == 0 ? Listing.leafJoin : Listing.innerJoin
                guard unsafe block.count <= limit / 2 else { break }
                if unsafe place + 1 < parent.count {
                    let right = unsafe parent.child(place + 1)
                    guard unsafe block.count + Block(right, pages).count <= limit else { break }
                    unsafe Block(right, pages).moveTail(from: 0, to: block)
                    if level > 0 { unsafe block.findHeads(records) }
                    unsafe parent.removeChild(at: place + 1)
                    unsafe pages.giveBlock(right)
                } else if place > 0 {
                    let left = unsafe Block(parent.child(place - 1), pages)
                    guard unsafe block.count + left.count <= limit else { break }
                    unsafe block.moveTail(from: 0, to: left)
                    if level > 0 { unsafe left.findHeads(records) }
                    unsafe parent.removeChild(at: place)
                    unsafe pages.giveBlock(number)
                } else {
                    break
                }
            }
            level += 1
            // A block's first record may have changed, so update its ancestors.
            var above = level
            while above + 1 < path.height {
                let child = unsafe Block(path.blocks[above], pages)
                guard unsafe child.count > 0 else { break }
                unsafe Block(path.blocks[above + 1], pages).setFirst(
                    child.first, at: path.places[above + 1], records)
                above += 1
            }
        }
        // A root with one child is replaced by that child. An empty root leaves the table empty.
        while root != 0 {
            let top = unsafe Block(root, pages)
            if unsafe top.count == 0 {
                unsafe pages.giveBlock(root)
                root = 0
            } else if unsafe top.level > 0, unsafe top.count == 1 {
                let child = unsafe top.child(0)
                unsafe pages.giveBlock(root)
                root = child
            } else {
                break
            }
        }
    }
}

/// One block of a listing, read and changed in place.
@unsafe private struct Block {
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

    func start(level: Int) {
        unsafe setCount(0)
        unsafe base.storeBytes(
            of: UInt8(truncatingIfNeeded: level), toByteOffset: 2, as: UInt8.self)
        unsafe setSkip(0)
    }

    func copy(_ other: Block) {
        unsafe base.copyMemory(from: other.base, byteCount: Pages.blockBytes)
    }

    private var entryBytes: Int { unsafe level == 0 ? 4 : 16 }

    @inline(__always)
    private func entry(_ place: Int) -> UnsafeMutableRawPointer {
        unsafe base + (Block.headBytes + place * entryBytes)
    }

    /// The first record in or below the block.
    var first: Ref { unsafe entry(0).load(as: Ref.self) }

    /// Moves the entries from `place` on to the end of `other`, a block of the same level.
    func moveTail(from place: Int, to other: Block) {
        let moved = unsafe count - place
        unsafe other.entry(other.count).copyMemory(
            from: entry(place), byteCount: moved * entryBytes)
        unsafe other.setCount(other.count + moved)
        unsafe setCount(place)
    }

    private func openGap(at place: Int) {
        let bytes = unsafe (count - place) * entryBytes
        unsafe (entry(place) + entryBytes).copyMemory(from: entry(place), byteCount: bytes)
        unsafe setCount(count + 1)
    }

    private func closeGap(at place: Int) {
        let bytes = unsafe (count - place - 1) * entryBytes
        unsafe entry(place).copyMemory(from: entry(place + 1), byteCount: bytes)
        unsafe setCount(count - 1)
    }

    // MARK: Leaves

    @inline(__always)
    func ref(_ place: Int) -> Ref {
        unsafe base.load(fromByteOffset: Block.headBytes + place << 2, as: Ref.self)
    }

    func setRef(_ ref: Ref, at place: Int) {
        unsafe base.storeBytes(of: ref, toByteOffset: Block.headBytes + place << 2, as: Ref.self)
    }

    func insertRef(_ ref: Ref, at place: Int) {
        unsafe openGap(at: place)
        unsafe setRef(ref, at: place)
    }

    func removeRef(at place: Int) { unsafe closeGap(at: place) }

    /// Fills an empty leaf with refs.
    func takeRefs(_ sorted: UnsafeBufferPointer<KeyOrder.Entry>, _ range: Range<Int>) {
        unsafe setCount(range.count)
        for place in range {
            unsafe setRef(unsafe sorted[place].ref, at: place - range.lowerBound)
        }
    }

    /// The position of this ref, or -1 if it is absent.
    func find(_ ref: Ref) -> Int {
        let count = unsafe count
        for place in 0..<count where unsafe self.ref(place) == ref { return place }
        return -1
    }

    /// The first position whose key is not less than `key`.
    func lowerBound(_ key: UnsafeRawBufferPointer, _ records: RecordSpace) -> Int {
        var low = 0
        var high = unsafe count
        while low < high {
            let middle = (low + high) >> 1
            if unsafe records[ref(middle)].compareKey(with: key) < 0 {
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
    private var skip: Int { Int(unsafe base.load(fromByteOffset: 4, as: UInt16.self)) }

    private func setSkip(_ skip: Int) {
        unsafe base.storeBytes(
            of: UInt16(truncatingIfNeeded: skip), toByteOffset: 4, as: UInt16.self)
    }

    @inline(__always)
    func firstBelow(_ place: Int) -> Ref {
        unsafe base.load(fromByteOffset: Block.headBytes + place << 4, as: Ref.self)
    }

    @inline(__always)
    func child(_ place: Int) -> UInt32 {
        unsafe base.load(fromByteOffset: Block.headBytes + 4 + place << 4, as: UInt32.self)
    }

    @inline(__always)
    private func head(_ place: Int) -> UInt64 {
        unsafe base.load(fromByteOffset: Block.headBytes + 8 + place << 4, as: UInt64.self)
    }

    private func setHead(_ head: UInt64, at place: Int) {
        unsafe base.storeBytes(
            of: head, toByteOffset: Block.headBytes + 8 + place << 4, as: UInt64.self)
    }

    func setChild(_ child: UInt32, at place: Int) {
        unsafe base.storeBytes(
            of: child, toByteOffset: Block.headBytes + 4 + place << 4, as: UInt32.self)
    }

    func setFirst(_ ref: Ref, at place: Int, _ records: RecordSpace) {
        guard unsafe firstBelow(place) != ref else { return }
        unsafe writeFirst(ref, at: place)
        unsafe findHead(at: place, records)
    }

    private func writeFirst(_ ref: Ref, at place: Int) {
        unsafe base.storeBytes(of: ref, toByteOffset: Block.headBytes + place << 4, as: Ref.self)
    }

    func insertChild(_ child: UInt32, first: Ref, at place: Int, _ records: RecordSpace) {
        unsafe openGap(at: place)
        unsafe writeFirst(first, at: place)
        unsafe setChild(child, at: place)
        // Recompute all heads now and then, because the common prefix may have grown.
        if unsafe count & (count - 1) == 0 {
            unsafe findHeads(records)
        } else {
            unsafe findHead(at: place, records)
        }
    }

    func removeChild(at place: Int) { unsafe closeGap(at: place) }

    /// Fills an empty inner block with children.
    func takeChildren(
        _ children: ArraySlice<UInt32>, _ records: RecordSpace, _ pages: borrowing Pages
    ) {
        unsafe setCount(children.count)
        var place = 0
        for number in children {
            unsafe writeFirst(Block(number, pages).first, at: place)
            unsafe setChild(number, at: place)
            unsafe setHead(0, at: place)
            place += 1
        }
        unsafe findHeads(records)
    }

    /// The child under which `key` belongs: the last whose first key is not greater than `key`.
    func childFor(_ key: UnsafeRawBufferPointer, _ records: RecordSpace) -> Int {
        let count = unsafe count
        guard count > 1 else { return 0 }
        let skip = unsafe skip
        if skip > 0 {
            let order = unsafe Block.order(key, against: records[firstBelow(1)].key, first: skip)
            if order != 0 { return order < 0 ? 0 : count - 1 }
        }
        let wanted = unsafe Record.head(of: key, behind: skip)
        var low = 1
        var high = count
        while low < high {
            let middle = (low + high) >> 1
            let head = unsafe head(middle)
            let isBehind =
                head == wanted
                ? unsafe records[firstBelow(middle)].compareKey(with: key) > 0 : head > wanted
            if isBehind {
                high = middle
            } else {
                low = middle + 1
            }
        }
        return low - 1
    }

    /// Recomputes the keys' common prefix and the heads that follow it.
    func findHeads(_ records: RecordSpace) {
        let count = unsafe count
        unsafe setSkip(0)
        guard count > 1 else { return }
        // The keys are sorted, so a prefix of both the first and the last is common to all.
        if count > 2 {
            unsafe setSkip(
                unsafe Block.shared(
                    records[firstBelow(1)].key, records[firstBelow(count - 1)].key))
        }
        for place in 1..<count {
            unsafe setHead(
                unsafe Record.head(of: records[firstBelow(place)].key, behind: skip), at: place)
        }
    }

    /// Recomputes a child's head after its first record has changed.
    private func findHead(at place: Int, _ records: RecordSpace) {
        guard place > 0 else { return }
        let key = unsafe records[firstBelow(place)].key
        if unsafe skip > 0 {
            let other = unsafe records[firstBelow(place == 1 ? count - 1 : 1)].key
            if unsafe Block.shared(key, other) < skip { return unsafe findHeads(records) }
        }
        unsafe setHead(unsafe Record.head(of: key, behind: skip), at: place)
    }

    func headsAreRight(_ records: RecordSpace) -> Bool {
        for place in unsafe 1..<max(1, count) {
            let key = unsafe records[firstBelow(place)].key
            guard unsafe Block.shared(key, records[firstBelow(1)].key) >= skip,
                unsafe Record.head(of: key, behind: skip) == head(place)
            else { return false }
        }
        return true
    }

    private static func shared(
        _ one: UnsafeRawBufferPointer, _ other: UnsafeRawBufferPointer
    ) -> Int {
        let most = min(one.count, other.count)
        var count = 0
        while count < most, unsafe one[count] == other[count] { count += 1 }
        return count
    }

    /// Compares a key with a prefix. Returns 0 if the key begins with that prefix.
    @inline(__always)
    private static func order(
        _ key: UnsafeRawBufferPointer, against other: UnsafeRawBufferPointer, first bytes: Int
    ) -> Int {
        guard let left = key.baseAddress, let right = other.baseAddress else { return -1 }
        let order = unsafe memcmp(left, right, min(key.count, bytes))
        return order != 0 ? Int(order) : (key.count < bytes ? -1 : 0)
    }
}
