import Safety

/// A tree that orders a large collection's members in its pages. A tree by hash finds a member by
/// name. A tree by score and name gives the order of a sorted set.
///
/// ```
/// leaf   0 u16 bytes, 2 u16 members, 4 u32 next leaf, 8 u32 previous leaf, 12 members side by side
/// inner  0 u16 children, 16 children: u64 key, u64 prefix, u32 page, u32 members below
/// ```
///
/// A child's key and prefix are no greater than those of any member below it, and no less than
/// those of any member before it; the first child's are ignored. If both equal those of the search
/// key, the names decide. Inner pages count the members below each child, so rank lookups are as
/// fast as lookups by name. Within a leaf by hash the members have no order.
struct MemberTree: ~Escapable {
    static let bodyAt = 12
    /// Eight bytes stay free, so that a score can be read whatever its length.
    static let bodyMax = MemberPages.pageBytes - bodyAt - 8
    /// A longer member is stored in its own pages.
    static let memberBytesMax = 500
    private static let childrenAt = 16
    private static let childBytes = 24
    static let childrenMax = (MemberPages.pageBytes - childrenAt) / childBytes

    let encoding: MemberEncoding
    /// The offset in the header of the root's page number.
    let rootAt: Int

    @inline(__always) @_lifetime(copy encoding)
    init(encoding: MemberEncoding, rootAt: Int) {
        self.encoding = encoding
        self.rootAt = rootAt
    }

    var view: ByteView {
        @inline(__always) @_lifetime(copy self) get { encoding.view }
    }
    var pages: MemberPages {
        @inline(__always) @_lifetime(copy self) get { MemberPages(view) }
    }
    @inline(__always) var isOrdered: Bool { rootAt == MemberPages.orderedAt }

    /// A search key.
    struct SearchKey: ~Escapable {
        let key: UInt64
        let prefix: UInt64
        let name: RawSpan

        @inline(__always) @_lifetime(copy name)
        init(key: UInt64, prefix: UInt64 = 0, name: RawSpan) {
            self.key = key
            self.prefix = prefix
            self.name = name
        }
    }

    /// The pages from the root to a leaf, and which child was taken in each.
    struct Path {
        var pages = InlineArray<8, Int>(repeating: 0)
        var indices = InlineArray<8, Int>(repeating: 0)
        /// The number of inner pages on the path.
        var depth = 0
        var leaf = 0
    }

    // MARK: Search keys

    @inline(__always)
    @_lifetime(copy name)
    func hashKey(for name: RawSpan) -> SearchKey {
        SearchKey(key: Self.hash(name, using: makeHasher()), name: name)
    }

    private func makeHasher() -> KeyHash { KeyHash(seed: view.u64(MemberPages.seedAt)) }

    /// Hashes a name to 52 bits, so that a scan cursor is exact even as a double.
    @inline(__always)
    private static func hash(_ name: RawSpan, using hasher: KeyHash) -> UInt64 {
        hasher.hash(0, name) >> 12
    }

    @_lifetime(copy name)
    static func scoreKey(_ score: Double, name: RawSpan) -> SearchKey {
        SearchKey(
            key: MemberEncoding.orderKey(for: score), prefix: sortablePrefix(of: name), name: name)
    }

    /// The first bytes of a name, as an integer that sorts like the name.
    private static func sortablePrefix(of name: RawSpan) -> UInt64 {
        if name.count >= 8 { return name.integer(at: 0, as: UInt64.self).bigEndian }
        var prefix: UInt64 = 0
        for index in 0..<8 {
            prefix = prefix << 8 | (index < name.count ? UInt64(name[index]) : 0)
        }
        return prefix
    }

    // MARK: Pages

    static func initializeLeaf(in view: ByteView, at: Int) {
        view.put64(at, 0)
        view.put32(at + 8, 0)
    }

    @inline(__always) func usedBytes(ofLeaf page: Int) -> Int {
        view.u16(MemberPages.offset(ofPage: page))
    }
    @inline(__always) func count(ofLeaf page: Int) -> Int {
        view.u16(MemberPages.offset(ofPage: page) + 2)
    }
    @inline(__always) func nextLeaf(after leaf: Int) -> Int {
        view.u32(MemberPages.offset(ofPage: leaf) + 4)
    }
    @inline(__always) func previousLeaf(before leaf: Int) -> Int {
        view.u32(MemberPages.offset(ofPage: leaf) + 8)
    }
    @inline(__always) func bodyOffset(of leaf: Int) -> Int {
        MemberPages.offset(ofPage: leaf) + MemberTree.bodyAt
    }

    private func setUsedBytes(of leaf: Int, to bytes: Int) {
        view.put16(MemberPages.offset(ofPage: leaf), bytes)
    }
    private func setCount(of leaf: Int, to count: Int) {
        view.put16(MemberPages.offset(ofPage: leaf) + 2, count)
    }
    private func setNext(of leaf: Int, to next: Int) {
        if leaf != 0 { view.put32(MemberPages.offset(ofPage: leaf) + 4, next) }
    }
    private func setPrevious(of leaf: Int, to previous: Int) {
        if leaf != 0 { view.put32(MemberPages.offset(ofPage: leaf) + 8, previous) }
    }

    @inline(__always) func childCount(of inner: Int) -> Int {
        view.u16(MemberPages.offset(ofPage: inner))
    }
    private func setChildCount(of inner: Int, to count: Int) {
        view.put16(MemberPages.offset(ofPage: inner), count)
    }
    @inline(__always) func childOffset(_ inner: Int, at index: Int) -> Int {
        MemberPages.offset(ofPage: inner) &+ MemberTree.childrenAt &+ index &* MemberTree.childBytes
    }
    @inline(__always) func childPage(_ inner: Int, at index: Int) -> Int {
        view.u32(childOffset(inner, at: index) + 16)
    }
    @inline(__always) func childMemberCount(_ inner: Int, at index: Int) -> Int {
        view.u32(childOffset(inner, at: index) &+ 20)
    }
    private func addToMemberCount(_ more: Int, in inner: Int, at index: Int) {
        let at = childOffset(inner, at: index) + 20
        view.put32(at, view.u32(at) + more)
    }

    private func writeChild(
        in inner: Int, at index: Int, key: UInt64, prefix: UInt64, page: Int, count: Int
    ) {
        let at = childOffset(inner, at: index)
        view.put64(at, key)
        view.put64(at + 8, prefix)
        view.put32(at + 16, page)
        view.put32(at + 20, count)
    }

    var root: Int { view.u32(rootAt) }
    var levels: Int { view.u32(rootAt + 4) }

    // MARK: Lookup

    /// Finds the leaf where a member is or belongs, and the path to that leaf.
    func findLeaf(for probe: SearchKey, path: inout Path) {
        var page = root
        let levels = levels
        path.depth = levels
        for level in 0..<levels {
            let child = childIndex(for: probe, in: page, levelsBelow: levels - level - 1)
            path.pages[level] = page
            path.indices[level] = child
            page = self.childPage(page, at: child)
        }
        path.leaf = page
    }

    /// The last child that starts at or before the probe.
    private func childIndex(for probe: SearchKey, in inner: Int, levelsBelow: Int) -> Int {
        var low = 0
        var high = childCount(of: inner)
        while high &- low > 1 {
            let middle = (low &+ high) >> 1
            let at = childOffset(inner, at: middle)
            let key = view.u64(at)
            var isAfter = key > probe.key
            if key == probe.key, isOrdered {
                let prefix = view.u64(at + 8)
                isAfter =
                    prefix == probe.prefix
                    ? subtreeStarts(
                        self.childPage(inner, at: middle), levels: levelsBelow, after: probe)
                    : prefix > probe.prefix
            }
            if isAfter { high = middle } else { low = middle }
        }
        return low
    }

    @inline(never)
    private func subtreeStarts(_ page: Int, levels: Int, after probe: SearchKey) -> Bool {
        var page = page
        for _ in 0..<levels { page = self.childPage(page, at: 0) }
        let first = bodyOffset(of: page)
        let key = MemberEncoding.orderKey(for: encoding.score(ofMember: first))
        if key != probe.key { return key > probe.key }
        return encoding.name(at: first).compare(probe.name) > 0
    }

    /// A member's offset in a leaf, or -1 if it is absent.
    func offset(of name: RawSpan, in leaf: Int) -> Int {
        let start = bodyOffset(of: leaf)
        return encoding.find(name, from: start, to: start + usedBytes(ofLeaf: leaf))?.at ?? -1
    }

    /// A member's insertion offset in a leaf of the score tree, and its index in that leaf.
    func position(of probe: SearchKey, in leaf: Int) -> (at: Int, index: Int) {
        encoding.position(
            of: probe, from: bodyOffset(of: leaf),
            to: bodyOffset(of: leaf) + usedBytes(ofLeaf: leaf))
    }

    /// The rank of the leaf's first member. Each page is counted from its nearer end.
    func firstRank(ofLeafAt path: Path) -> Int {
        var rank = 0
        var total = view.u32(MemberPages.countAt)
        for level in 0..<path.depth {
            let page = path.pages[level]
            let index = path.indices[level]
            let children = childCount(of: page)
            rank +=
                2 * index <= children
                ? memberCount(below: 0..<index, in: page)
                : total - memberCount(below: index..<children, in: page)
            total = childMemberCount(page, at: index)
        }
        return rank
    }

    private func memberCount(below children: Range<Int>, in inner: Int) -> Int {
        var count = 0
        for index in children { count &+= childMemberCount(inner, at: index) }
        return count
    }

    /// The leaf that holds the member with this rank, and the member's index in that leaf. Each
    /// page is searched from its nearer end.
    func leaf(atRank rank: Int) -> (leaf: Int, index: Int) {
        var page = root
        var rank = rank
        var total = view.u32(MemberPages.countAt)
        for _ in 0..<levels {
            let isBackward = 2 * rank > total
            var skipped = isBackward ? total - 1 - rank : rank
            var index = isBackward ? childCount(of: page) - 1 : 0
            total = childMemberCount(page, at: index)
            while skipped >= total {
                skipped &-= total
                index &+= isBackward ? -1 : 1
                total = childMemberCount(page, at: index)
            }
            rank = isBackward ? total - 1 - skipped : skipped
            page = childPage(page, at: index)
        }
        return (page, rank)
    }

    /// The leaf that covers a hash, and the first hash of the next leaf (0 if there is none).
    func leaf(atHash hash: UInt64) -> (leaf: Int, next: UInt64) {
        var page = root
        var next: UInt64 = 0
        for level in 0..<levels {
            let child = childIndex(
                for: SearchKey(key: hash, name: RawSpan()), in: page,
                levelsBelow: levels - level - 1)
            if child + 1 < childCount(of: page) {
                next = view.u64(childOffset(page, at: child + 1))
            }
            page = self.childPage(page, at: child)
        }
        return (page, next)
    }

    // MARK: Insertion

    /// Splits pages until the probe's leaf has space for `bytes`. Returns false if there are not
    /// enough pages. The tree stays consistent either way.
    func splitUntilFits(_ bytes: Int, for probe: SearchKey, path: inout Path) -> Bool {
        while true {
            findLeaf(for: probe, path: &path)
            if self.usedBytes(ofLeaf: path.leaf) + bytes <= MemberTree.bodyMax { return true }
            guard pages.unusedPages >= MemberTree.pagesPerSplit else { return false }
            splitPage(along: path, for: probe)
        }
    }

    /// Updates the member counts on the path to a leaf after an insertion or a removal.
    func adjustCounts(by more: Int, along path: Path) {
        for level in 0..<path.depth {
            addToMemberCount(more, in: path.pages[level], at: path.indices[level])
        }
        setCount(of: path.leaf, to: count(ofLeaf: path.leaf) + more)
    }

    /// Resizes the entry at `at` in a leaf from `old` to `new` bytes.
    func resizeEntry(in leaf: Int, at: Int, from old: Int, to new: Int) {
        let bytes = usedBytes(ofLeaf: leaf)
        view.move(from: at + old, to: at + new, count: bodyOffset(of: leaf) + bytes - at - old)
        setUsedBytes(of: leaf, to: bytes + new - old)
    }

    /// A split needs a sibling page, and perhaps a new root.
    static let pagesPerSplit = 2

    /// Splits the lowest page on the path whose parent has space for another child.
    private func splitPage(along path: Path, for probe: SearchKey) {
        var level = path.depth
        while level > 0, childCount(of: path.pages[level - 1]) == MemberTree.childrenMax {
            level -= 1
        }
        let page = level == path.depth ? path.leaf : path.pages[level]
        let new = pages.allocatePage()
        let part: (key: UInt64, prefix: UInt64, count: Int)
        if level < path.depth {
            part = splitInner(
                page, into: new, isAtEnd: path.indices[level] == MemberTree.childrenMax - 1)
        } else {
            part =
                isOrdered
                ? splitScoreLeaf(page, into: new, for: probe) : splitHashLeaf(page, into: new)
        }
        var parent = 0
        var index = 0
        if level == 0 {
            parent = pages.allocatePage()
            setChildCount(of: parent, to: 1)
            let count = view.u32(MemberPages.countAt)
            writeChild(in: parent, at: 0, key: 0, prefix: 0, page: page, count: count)
            view.put32(rootAt, parent)
            view.put32(rootAt + 4, path.depth + 1)
        } else {
            parent = path.pages[level - 1]
            index = path.indices[level - 1]
        }
        addToMemberCount(-part.count, in: parent, at: index)
        let count = childCount(of: parent)
        view.move(
            from: childOffset(parent, at: index + 1), to: childOffset(parent, at: index + 2),
            count: (count - index - 1) * MemberTree.childBytes)
        writeChild(
            in: parent, at: index + 1, key: part.key, prefix: part.prefix, page: new,
            count: part.count)
        setChildCount(of: parent, to: count + 1)
        for half in index...(index + 1) {
            updateExpiry(parent, at: half, levelsBelow: path.depth - level)
        }
    }

    /// Moves half of the children to a new page. If the page grows at its end, moves only the last.
    private func splitInner(
        _ page: Int, into new: Int, isAtEnd: Bool
    ) -> (key: UInt64, prefix: UInt64, count: Int) {
        let count = childCount(of: page)
        let left = isAtEnd ? count - 1 : count / 2
        let first = childOffset(page, at: left)
        view.move(
            from: first, to: childOffset(new, at: 0), count: (count - left) * MemberTree.childBytes)
        setChildCount(of: page, to: left)
        setChildCount(of: new, to: count - left)
        let members = memberCount(below: 0..<count - left, in: new)
        return (view.u64(first), view.u64(first + 8), members)
    }

    private func linkLeaf(_ new: Int, after leaf: Int) {
        let next = nextLeaf(after: leaf)
        setNext(of: new, to: next)
        setPrevious(of: new, to: leaf)
        setNext(of: leaf, to: new)
        setPrevious(of: next, to: new)
    }

    /// Moves the half of the members with the higher hashes to a new leaf.
    private func splitHashLeaf(
        _ leaf: Int, into new: Int
    ) -> (key: UInt64, prefix: UInt64, count: Int) {
        let start = bodyOffset(of: leaf)
        let end = start + usedBytes(ofLeaf: leaf)
        let hasher = makeHasher()
        var lowest = UInt64.max
        var highest: UInt64 = 0
        var at = start
        while at < end {
            let hash = Self.hash(encoding.name(at: at), using: hasher)
            lowest = min(lowest, hash)
            highest = max(highest, hash)
            at = encoding.memberEnd(at: at)
        }
        invariant(highest > lowest, "the members of a full page have one hash")
        let middle = lowest + (highest - lowest) / 2 + 1
        MemberTree.initializeLeaf(in: view, at: MemberPages.offset(ofPage: new))
        linkLeaf(new, after: leaf)
        var keptEnd = start
        var movedEnd = bodyOffset(of: new)
        var moved = 0
        at = start
        while at < end {
            let next = encoding.memberEnd(at: at)
            if Self.hash(encoding.name(at: at), using: hasher) >= middle {
                view.move(from: at, to: movedEnd, count: next - at)
                movedEnd += next - at
                moved += 1
            } else {
                view.move(from: at, to: keptEnd, count: next - at)
                keptEnd += next - at
            }
            at = next
        }
        setUsedBytes(of: leaf, to: keptEnd - start)
        setCount(of: leaf, to: count(ofLeaf: leaf) - moved)
        setUsedBytes(of: new, to: movedEnd - bodyOffset(of: new))
        setCount(of: new, to: moved)
        return (middle, 0, moved)
    }

    /// Moves the upper half of the members to a new leaf. If members arrive in order, moves only
    /// the last.
    private func splitScoreLeaf(
        _ leaf: Int, into new: Int, for probe: SearchKey
    ) -> (key: UInt64, prefix: UInt64, count: Int) {
        let start = bodyOffset(of: leaf)
        let used = usedBytes(ofLeaf: leaf)
        var cut = 0
        var before = 0
        var last = start
        var at = start
        var index = 0
        while at < start + used {
            if cut == 0, at - start >= used / 2 {
                cut = at
                before = index
            }
            last = at
            at = encoding.memberEnd(at: at)
            index += 1
        }
        if nextLeaf(after: leaf) == 0, encoding.memberSorts(at: last, before: probe) {
            cut = last
            before = index - 1
        }
        invariant(cut > start, "a page was split that has one member")
        MemberTree.initializeLeaf(in: view, at: MemberPages.offset(ofPage: new))
        linkLeaf(new, after: leaf)
        let bytes = start + used - cut
        view.move(from: cut, to: bodyOffset(of: new), count: bytes)
        setUsedBytes(of: leaf, to: cut - start)
        setCount(of: leaf, to: before)
        setUsedBytes(of: new, to: bytes)
        setCount(of: new, to: index - before)
        let first = separatorKey(ofMemberAt: bodyOffset(of: new))
        return (first.key, first.prefix, index - before)
    }

    private func separatorKey(ofMemberAt at: Int) -> (key: UInt64, prefix: UInt64) {
        let first = MemberTree.scoreKey(encoding.score(ofMember: at), name: encoding.name(at: at))
        return (first.key, first.prefix)
    }

    // MARK: Removal

    /// Removes a member from a leaf, and merges pages that become sparse.
    func removeMember(along path: Path, at: Int, bytes: Int) {
        resizeEntry(in: path.leaf, at: at, from: bytes, to: 0)
        adjustCounts(by: -1, along: path)
        if hasExpiries { updateExpiries(along: path) }
        mergeSparsePages(along: path)
    }

    private func mergeSparsePages(along path: Path) {
        guard path.depth > 0, usedBytes(ofLeaf: path.leaf) < MemberTree.bodyMax / 4 else { return }
        var level = path.depth - 1
        guard mergeLeaf(path.leaf, parent: path.pages[level], index: path.indices[level]) else {
            return
        }
        while level > 0, childCount(of: path.pages[level]) < MemberTree.childrenMax / 4 {
            let inner = path.pages[level]
            level -= 1
            guard mergeInner(inner, parent: path.pages[level], index: path.indices[level]) else {
                break
            }
        }
        while levels > 0, childCount(of: root) == 1 {
            let old = root
            view.put32(rootAt, childPage(old, at: 0))
            view.put32(rootAt + 4, levels - 1)
            pages.releasePages(old)
        }
    }

    /// Removes an empty leaf, or merges the leaf with a neighbour. Returns false if it does
    /// neither.
    private func mergeLeaf(_ leaf: Int, parent: Int, index: Int) -> Bool {
        if usedBytes(ofLeaf: leaf) == 0 {
            removeLeaf(leaf, parent: parent, index: index)
            return true
        }
        // The merged leaf must still have space for a member of any size.
        let limit = MemberTree.bodyMax - MemberTree.memberBytesMax
        for left in [index, index - 1] where left >= 0 && left + 1 < childCount(of: parent) {
            let one = childPage(parent, at: left)
            let other = childPage(parent, at: left + 1)
            let bytes = self.usedBytes(ofLeaf: one)
            let more = self.usedBytes(ofLeaf: other)
            guard bytes + more <= limit else { continue }
            view.move(from: bodyOffset(of: other), to: bodyOffset(of: one) + bytes, count: more)
            setUsedBytes(of: one, to: bytes + more)
            let moved = count(ofLeaf: other)
            setCount(of: one, to: count(ofLeaf: one) + moved)
            addToMemberCount(moved, in: parent, at: left)
            updateExpiry(parent, at: left, levelsBelow: 0)
            removeLeaf(other, parent: parent, index: left + 1)
            return true
        }
        return false
    }

    private func removeLeaf(_ leaf: Int, parent: Int, index: Int) {
        setNext(of: previousLeaf(before: leaf), to: nextLeaf(after: leaf))
        setPrevious(of: nextLeaf(after: leaf), to: previousLeaf(before: leaf))
        pages.releasePages(leaf)
        removeChild(of: parent, at: index)
    }

    private func mergeInner(_ inner: Int, parent: Int, index: Int) -> Bool {
        if childCount(of: inner) == 0 {
            pages.releasePages(inner)
            removeChild(of: parent, at: index)
            return true
        }
        let limit = MemberTree.childrenMax * 3 / 4
        for left in [index, index - 1] where left >= 0 && left + 1 < childCount(of: parent) {
            let one = childPage(parent, at: left)
            let other = childPage(parent, at: left + 1)
            let count = childCount(of: one)
            let more = childCount(of: other)
            guard count + more <= limit else { continue }
            view.move(
                from: childOffset(other, at: 0), to: childOffset(one, at: count),
                count: more * MemberTree.childBytes)
            // A first child's key is ignored. This child is no longer first, so it needs a valid
            // key.
            let separator = childOffset(parent, at: left + 1)
            view.put64(childOffset(one, at: count), view.u64(separator))
            if isOrdered { view.put64(childOffset(one, at: count) + 8, view.u64(separator + 8)) }
            setChildCount(of: one, to: count + more)
            updateExpiry(parent, at: left, levelsBelow: 1)
            addToMemberCount(self.childMemberCount(parent, at: left + 1), in: parent, at: left)
            pages.releasePages(other)
            removeChild(of: parent, at: left + 1)
            return true
        }
        return false
    }

    private func removeChild(of inner: Int, at index: Int) {
        let count = childCount(of: inner)
        view.move(
            from: childOffset(inner, at: index + 1), to: childOffset(inner, at: index),
            count: (count - index - 1) * MemberTree.childBytes)
        setChildCount(of: inner, to: count - 1)
    }

    // MARK: Moving to other pages

    /// Copies the tree into another value's pages, skipping free pages.
    func copy(to other: MemberPages) {
        var last = 0
        let new = copySubtree(root, levels: levels, to: other, lastLeaf: &last)
        other.view.put32(rootAt, new)
        other.view.put32(rootAt + 4, levels)
    }

    private func copySubtree(
        _ page: Int, levels: Int, to other: MemberPages, lastLeaf last: inout Int
    ) -> Int {
        let new = other.allocatePage()
        let target = MemberPages.offset(ofPage: new)
        other.view.write(
            at: target,
            view.bytes(at: MemberPages.offset(ofPage: page), count: MemberPages.pageBytes))
        guard levels == 0 else {
            for index in 0..<childCount(of: page) {
                let below = copySubtree(
                    self.childPage(page, at: index), levels: levels - 1, to: other, lastLeaf: &last)
                other.view.put32(
                    target + MemberTree.childrenAt + index * MemberTree.childBytes + 16, below)
            }
            return new
        }
        other.view.put32(target + 4, 0)
        other.view.put32(target + 8, last)
        if last != 0 { other.view.put32(MemberPages.offset(ofPage: last) + 4, new) }
        last = new
        var at = target + MemberTree.bodyAt
        let end = at + usedBytes(ofLeaf: page)
        let encoding = MemberEncoding(view: other.view, kind: encoding.kind)
        while at < end {
            if other.view.u8(at) == MemberEncoding.farMark {
                let bytes = other.view.u32(at + 5)
                let run = other.allocatePages(bytes: bytes)
                other.view.write(
                    at: MemberPages.offset(ofPage: run),
                    view.bytes(at: MemberPages.offset(ofPage: other.view.u32(at + 1)), count: bytes)
                )
                other.view.put32(at + 1, run)
            }
            at = encoding.memberEnd(at: at)
        }
        return new
    }
}
