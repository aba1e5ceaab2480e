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

    let pages: MemberPages
    let form: MemberForm
    /// The offset in the header of the root's page number.
    let rootAt: Int
    let hashing: KeyHash

    @inline(__always) @_lifetime(copy pages, copy form)
    init(pages: MemberPages, form: MemberForm, rootAt: Int, hashing: KeyHash) {
        self.pages = pages
        self.form = form
        self.rootAt = rootAt
        self.hashing = hashing
    }

    var ground: Ground {
        @inline(__always) @_lifetime(copy self) get { pages.ground }
    }
    @inline(__always) var isOrdered: Bool { rootAt == MemberPages.orderedAt }

    /// A search key.
    struct Probe: ~Escapable {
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
    struct Way {
        var pages = InlineArray<8, Int>(repeating: 0)
        var places = InlineArray<8, Int>(repeating: 0)
        /// The number of inner pages on the path.
        var depth = 0
        var leaf = 0
    }

    // MARK: Search keys

    @inline(__always)
    @_lifetime(copy name)
    func hashed(_ name: RawSpan) -> Probe {
        Probe(key: hash(name), name: name)
    }

    /// Hashes a name to 52 bits, so that a scan cursor is exact even as a double.
    @inline(__always)
    func hash(_ name: RawSpan) -> UInt64 { hashing.hash(0, name) >> 12 }

    @_lifetime(copy name)
    static func ordered(_ score: Double, _ name: RawSpan) -> Probe {
        Probe(key: MemberForm.orderKey(score), prefix: prefix(name), name: name)
    }

    /// The first bytes of a name, as an integer that sorts like the name.
    private static func prefix(_ name: RawSpan) -> UInt64 {
        if name.count >= 8 { return name.integer(at: 0, as: UInt64.self).bigEndian }
        var prefix: UInt64 = 0
        for place in 0..<8 {
            prefix = prefix << 8 | (place < name.count ? UInt64(name[place]) : 0)
        }
        return prefix
    }

    // MARK: Pages

    static func beginLeaf(_ ground: Ground, _ at: Int) {
        ground.put64(at, 0)
        ground.put32(at + 8, 0)
    }

    @inline(__always) func bytes(ofLeaf page: Int) -> Int { ground.u16(MemberPages.offset(page)) }
    @inline(__always) func count(ofLeaf page: Int) -> Int {
        ground.u16(MemberPages.offset(page) + 2)
    }
    @inline(__always) func next(_ leaf: Int) -> Int { ground.u32(MemberPages.offset(leaf) + 4) }
    @inline(__always) func previous(_ leaf: Int) -> Int { ground.u32(MemberPages.offset(leaf) + 8) }
    @inline(__always) func body(_ leaf: Int) -> Int {
        MemberPages.offset(leaf) + MemberTree.bodyAt
    }

    private func setBytes(_ leaf: Int, _ bytes: Int) {
        ground.put16(MemberPages.offset(leaf), bytes)
    }
    private func setCount(_ leaf: Int, _ count: Int) {
        ground.put16(MemberPages.offset(leaf) + 2, count)
    }
    private func setNext(_ leaf: Int, _ next: Int) {
        if leaf != 0 { ground.put32(MemberPages.offset(leaf) + 4, next) }
    }
    private func setPrevious(_ leaf: Int, _ previous: Int) {
        if leaf != 0 { ground.put32(MemberPages.offset(leaf) + 8, previous) }
    }

    @inline(__always) func children(_ inner: Int) -> Int { ground.u16(MemberPages.offset(inner)) }
    private func setChildren(_ inner: Int, _ count: Int) {
        ground.put16(MemberPages.offset(inner), count)
    }
    @inline(__always) func child(_ inner: Int, _ place: Int) -> Int {
        MemberPages.offset(inner) &+ MemberTree.childrenAt &+ place &* MemberTree.childBytes
    }
    @inline(__always) func page(_ inner: Int, _ place: Int) -> Int {
        ground.u32(child(inner, place) + 16)
    }
    @inline(__always) func count(_ inner: Int, _ place: Int) -> Int {
        ground.u32(child(inner, place) + 20)
    }
    private func add(_ more: Int, _ inner: Int, _ place: Int) {
        let at = child(inner, place) + 20
        ground.put32(at, ground.u32(at) + more)
    }

    private func putChild(
        _ inner: Int, _ place: Int, _ key: UInt64, _ prefix: UInt64, _ page: Int, _ count: Int
    ) {
        let at = child(inner, place)
        ground.put64(at, key)
        ground.put64(at + 8, prefix)
        ground.put32(at + 16, page)
        ground.put32(at + 20, count)
    }

    var root: Int { ground.u32(rootAt) }
    var levels: Int { ground.u32(rootAt + 4) }

    // MARK: Lookup

    /// Finds the leaf where a member is or belongs, and the path to that leaf.
    func find(_ probe: Probe, _ way: inout Way) {
        var page = root
        let levels = levels
        way.depth = levels
        for level in 0..<levels {
            let place = place(of: probe, in: page, levelsBelow: levels - level - 1)
            way.pages[level] = page
            way.places[level] = place
            page = self.page(page, place)
        }
        way.leaf = page
    }

    /// The last child that starts at or before the probe.
    private func place(of probe: Probe, in inner: Int, levelsBelow: Int) -> Int {
        var low = 0
        var high = children(inner)
        while high &- low > 1 {
            let middle = (low &+ high) >> 1
            let at = child(inner, middle)
            let key = ground.u64(at)
            var isAfter = key > probe.key
            if key == probe.key, isOrdered {
                let prefix = ground.u64(at + 8)
                isAfter =
                    prefix == probe.prefix
                    ? begins(self.page(inner, middle), levelsBelow, after: probe)
                    : prefix > probe.prefix
            }
            if isAfter { high = middle } else { low = middle }
        }
        return low
    }

    @inline(never)
    private func begins(_ page: Int, _ levels: Int, after probe: Probe) -> Bool {
        var page = page
        for _ in 0..<levels { page = self.page(page, 0) }
        let first = body(page)
        let key = MemberForm.orderKey(form.score(ofMember: first))
        if key != probe.key { return key > probe.key }
        return form.name(first).compare(probe.name) > 0
    }

    /// A member's offset in a leaf, or -1 if it is absent.
    func place(of name: RawSpan, in leaf: Int) -> Int {
        let start = body(leaf)
        return form.find(name, from: start, to: start + bytes(ofLeaf: leaf))?.at ?? -1
    }

    /// A member's insertion offset in a leaf of the score tree, and its index in that leaf.
    func place(of probe: Probe, in leaf: Int) -> (at: Int, index: Int) {
        form.place(of: probe, from: body(leaf), to: body(leaf) + bytes(ofLeaf: leaf))
    }

    /// The rank of the leaf's first member.
    func rank(_ way: Way) -> Int {
        var rank = 0
        for level in 0..<way.depth {
            for place in 0..<way.places[level] { rank += count(way.pages[level], place) }
        }
        return rank
    }

    /// The leaf that holds the member with this rank, and the member's index in that leaf.
    func leaf(of rank: Int) -> (leaf: Int, index: Int) {
        var page = root
        var left = rank
        for _ in 0..<levels {
            var place = 0
            var count = self.count(page, 0)
            while left >= count {
                left -= count
                place += 1
                count = self.count(page, place)
            }
            page = self.page(page, place)
        }
        return (page, left)
    }

    /// The leaf that covers a hash, and the first hash of the next leaf (0 if there is none).
    func leaf(atHash hash: UInt64) -> (leaf: Int, next: UInt64) {
        var page = root
        var next: UInt64 = 0
        for level in 0..<levels {
            let place = place(
                of: Probe(key: hash, name: RawSpan()), in: page, levelsBelow: levels - level - 1)
            if place + 1 < children(page) { next = ground.u64(child(page, place + 1)) }
            page = self.page(page, place)
        }
        return (page, next)
    }

    // MARK: Insertion

    /// Splits pages until the probe's leaf has room for `bytes`. Returns false if there are not
    /// enough pages. The tree stays consistent either way.
    func makeRoom(_ bytes: Int, for probe: Probe, _ way: inout Way) -> Bool {
        while true {
            find(probe, &way)
            if self.bytes(ofLeaf: way.leaf) + bytes <= MemberTree.bodyMax { return true }
            guard pages.room >= MemberTree.pagesPerSplit else { return false }
            split(way, for: probe)
        }
    }

    /// Updates the member counts on the path to a leaf after an insertion or a removal.
    func count(_ more: Int, _ way: Way) {
        for level in 0..<way.depth { add(more, way.pages[level], way.places[level]) }
        setCount(way.leaf, count(ofLeaf: way.leaf) + more)
    }

    /// Resizes the entry at `at` in a leaf from `old` to `new` bytes.
    func resize(_ leaf: Int, _ at: Int, from old: Int, to new: Int) {
        let bytes = bytes(ofLeaf: leaf)
        ground.move(at + old, to: at + new, body(leaf) + bytes - at - old)
        setBytes(leaf, bytes + new - old)
    }

    /// A split needs a sibling page, and perhaps a new root.
    static let pagesPerSplit = 2

    /// Splits the lowest page on the path whose parent has room for another child.
    private func split(_ way: Way, for probe: Probe) {
        var level = way.depth
        while level > 0, children(way.pages[level - 1]) == MemberTree.childrenMax { level -= 1 }
        let page = level == way.depth ? way.leaf : way.pages[level]
        let new = pages.take()
        let part: (key: UInt64, prefix: UInt64, count: Int)
        if level < way.depth {
            part = splitInner(page, new, isAtEnd: way.places[level] == MemberTree.childrenMax - 1)
        } else {
            part = isOrdered ? splitOrdered(page, new, for: probe) : splitHashed(page, new)
        }
        var parent = 0
        var place = 0
        if level == 0 {
            parent = pages.take()
            setChildren(parent, 1)
            let count = ground.u32(MemberPages.countAt)
            putChild(parent, 0, 0, 0, page, count)
            ground.put32(rootAt, parent)
            ground.put32(rootAt + 4, way.depth + 1)
        } else {
            parent = way.pages[level - 1]
            place = way.places[level - 1]
        }
        add(-part.count, parent, place)
        let count = children(parent)
        ground.move(
            child(parent, place + 1), to: child(parent, place + 2),
            (count - place - 1) * MemberTree.childBytes)
        putChild(parent, place + 1, part.key, part.prefix, new, part.count)
        setChildren(parent, count + 1)
        for half in place...(place + 1) { renewEnd(parent, half, levelsBelow: way.depth - level) }
    }

    /// Moves half of the children to a new page. If the page grows at its end, moves only the last.
    private func splitInner(
        _ page: Int, _ new: Int, isAtEnd: Bool
    ) -> (key: UInt64, prefix: UInt64, count: Int) {
        let count = children(page)
        let left = isAtEnd ? count - 1 : count / 2
        let first = child(page, left)
        ground.move(first, to: child(new, 0), (count - left) * MemberTree.childBytes)
        setChildren(page, left)
        setChildren(new, count - left)
        var members = 0
        for place in 0..<count - left { members += self.count(new, place) }
        return (ground.u64(first), ground.u64(first + 8), members)
    }

    private func link(_ new: Int, behind leaf: Int) {
        let next = next(leaf)
        setNext(new, next)
        setPrevious(new, leaf)
        setNext(leaf, new)
        setPrevious(next, new)
    }

    /// Moves the half of the members with the higher hashes to a new leaf.
    private func splitHashed(
        _ leaf: Int, _ new: Int
    ) -> (key: UInt64, prefix: UInt64, count: Int) {
        let start = body(leaf)
        let end = start + bytes(ofLeaf: leaf)
        var least = UInt64.max
        var most: UInt64 = 0
        var at = start
        while at < end {
            let hash = hash(form.name(at))
            least = min(least, hash)
            most = max(most, hash)
            at = form.end(at)
        }
        invariant(most > least, "the members of a full page have one hash")
        let middle = least + (most - least) / 2 + 1
        MemberTree.beginLeaf(ground, MemberPages.offset(new))
        link(new, behind: leaf)
        var stay = start
        var go = body(new)
        var moved = 0
        at = start
        while at < end {
            let next = form.end(at)
            if hash(form.name(at)) >= middle {
                ground.move(at, to: go, next - at)
                go += next - at
                moved += 1
            } else {
                ground.move(at, to: stay, next - at)
                stay += next - at
            }
            at = next
        }
        setBytes(leaf, stay - start)
        setCount(leaf, count(ofLeaf: leaf) - moved)
        setBytes(new, go - body(new))
        setCount(new, moved)
        return (middle, 0, moved)
    }

    /// Moves the upper half of the members to a new leaf. If members arrive in order, moves only
    /// the last.
    private func splitOrdered(
        _ leaf: Int, _ new: Int, for probe: Probe
    ) -> (key: UInt64, prefix: UInt64, count: Int) {
        let start = body(leaf)
        let used = bytes(ofLeaf: leaf)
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
            at = form.end(at)
            index += 1
        }
        if next(leaf) == 0, form.comes(last, before: probe) {
            cut = last
            before = index - 1
        }
        invariant(cut > start, "a page was split that has one member")
        MemberTree.beginLeaf(ground, MemberPages.offset(new))
        link(new, behind: leaf)
        let bytes = start + used - cut
        ground.move(cut, to: body(new), bytes)
        setBytes(leaf, cut - start)
        setCount(leaf, before)
        setBytes(new, bytes)
        setCount(new, index - before)
        let first = separator(body(new))
        return (first.key, first.prefix, index - before)
    }

    private func separator(_ at: Int) -> (key: UInt64, prefix: UInt64) {
        let first = MemberTree.ordered(form.score(ofMember: at), form.name(at))
        return (first.key, first.prefix)
    }

    // MARK: Removal

    /// Removes a member from a leaf, and merges pages that become sparse.
    func remove(_ way: Way, at: Int, bytes: Int) {
        resize(way.leaf, at, from: bytes, to: 0)
        count(-1, way)
        if hasEnds { renewEnds(way) }
        settle(way)
    }

    private func settle(_ way: Way) {
        guard way.depth > 0, bytes(ofLeaf: way.leaf) < MemberTree.bodyMax / 4 else { return }
        var level = way.depth - 1
        guard joinLeaf(way.leaf, way.pages[level], way.places[level]) else { return }
        while level > 0, children(way.pages[level]) < MemberTree.childrenMax / 4 {
            let inner = way.pages[level]
            level -= 1
            guard joinInner(inner, way.pages[level], way.places[level]) else { break }
        }
        while levels > 0, children(root) == 1 {
            let old = root
            ground.put32(rootAt, page(old, 0))
            ground.put32(rootAt + 4, levels - 1)
            pages.give(old)
        }
    }

    /// Removes an empty leaf, or merges the leaf with a neighbour. Returns false if it does
    /// neither.
    private func joinLeaf(_ leaf: Int, _ parent: Int, _ place: Int) -> Bool {
        if bytes(ofLeaf: leaf) == 0 {
            drop(leaf, parent, place)
            return true
        }
        // The merged leaf must still have room for a member of any size.
        let most = MemberTree.bodyMax - MemberTree.memberBytesMax
        for left in [place, place - 1] where left >= 0 && left + 1 < children(parent) {
            let one = page(parent, left)
            let other = page(parent, left + 1)
            let bytes = self.bytes(ofLeaf: one)
            let more = self.bytes(ofLeaf: other)
            guard bytes + more <= most else { continue }
            ground.move(body(other), to: body(one) + bytes, more)
            setBytes(one, bytes + more)
            let moved = count(ofLeaf: other)
            setCount(one, count(ofLeaf: one) + moved)
            add(moved, parent, left)
            renewEnd(parent, left, levelsBelow: 0)
            drop(other, parent, left + 1)
            return true
        }
        return false
    }

    private func drop(_ leaf: Int, _ parent: Int, _ place: Int) {
        setNext(previous(leaf), next(leaf))
        setPrevious(next(leaf), previous(leaf))
        pages.give(leaf)
        removeChild(parent, place)
    }

    private func joinInner(_ inner: Int, _ parent: Int, _ place: Int) -> Bool {
        if children(inner) == 0 {
            pages.give(inner)
            removeChild(parent, place)
            return true
        }
        let most = MemberTree.childrenMax * 3 / 4
        for left in [place, place - 1] where left >= 0 && left + 1 < children(parent) {
            let one = page(parent, left)
            let other = page(parent, left + 1)
            let count = children(one)
            let more = children(other)
            guard count + more <= most else { continue }
            ground.move(child(other, 0), to: child(one, count), more * MemberTree.childBytes)
            // A first child's key is ignored. This child is no longer first, so it needs a valid
            // key.
            let separator = child(parent, left + 1)
            ground.put64(child(one, count), ground.u64(separator))
            if isOrdered { ground.put64(child(one, count) + 8, ground.u64(separator + 8)) }
            setChildren(one, count + more)
            renewEnd(parent, left, levelsBelow: 1)
            add(self.count(parent, left + 1), parent, left)
            pages.give(other)
            removeChild(parent, left + 1)
            return true
        }
        return false
    }

    private func removeChild(_ inner: Int, _ place: Int) {
        let count = children(inner)
        ground.move(
            child(inner, place + 1), to: child(inner, place),
            (count - place - 1) * MemberTree.childBytes)
        setChildren(inner, count - 1)
    }

    // MARK: Moving to other pages

    /// Copies the tree into another value's pages, skipping free pages.
    func copy(to other: MemberPages) {
        var last = 0
        let new = copy(root, levels, to: other, &last)
        other.ground.put32(rootAt, new)
        other.ground.put32(rootAt + 4, levels)
    }

    private func copy(_ page: Int, _ levels: Int, to other: MemberPages, _ last: inout Int) -> Int {
        let new = other.take()
        let target = MemberPages.offset(new)
        other.ground.put(target, ground.bytes(MemberPages.offset(page), MemberPages.pageBytes))
        guard levels == 0 else {
            for place in 0..<children(page) {
                let below = copy(self.page(page, place), levels - 1, to: other, &last)
                other.ground.put32(
                    target + MemberTree.childrenAt + place * MemberTree.childBytes + 16, below)
            }
            return new
        }
        other.ground.put32(target + 4, 0)
        other.ground.put32(target + 8, last)
        if last != 0 { other.ground.put32(MemberPages.offset(last) + 4, new) }
        last = new
        var at = target + MemberTree.bodyAt
        let end = at + bytes(ofLeaf: page)
        let form = MemberForm(ground: other.ground, kind: form.kind)
        while at < end {
            if other.ground.u8(at) == MemberForm.farMark {
                let bytes = other.ground.u32(at + 5)
                let run = other.take(bytes: bytes)
                other.ground.put(
                    MemberPages.offset(run),
                    ground.bytes(MemberPages.offset(other.ground.u32(at + 1)), bytes))
                other.ground.put32(at + 1, run)
            }
            at = form.end(at)
        }
        return new
    }
}
