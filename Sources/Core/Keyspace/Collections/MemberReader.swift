import Safety

/// Searches and walks a collection for `Members`, which describes the operations.
struct MemberReader: ~Escapable {
    let encoding: MemberEncoding
    let isPaged: Bool
    let count: Int

    @inline(__always) @_lifetime(copy encoding)
    init(encoding: MemberEncoding, isPaged: Bool, count: Int) {
        self.encoding = encoding
        self.isPaged = isPaged
        self.count = count
    }

    var kind: ValueKind { encoding.kind }
    var valueBytes: Int { encoding.view.count }

    var view: ByteView {
        @inline(__always) @_lifetime(copy self) get { encoding.view }
    }

    var paged: PagedMembers {
        @inline(__always) @_lifetime(copy self) get { PagedMembers(view, kind: kind) }
    }

    // MARK: By name

    @inline(__always)
    private func offset(of name: RawSpan) -> Int? {
        if isPaged { return paged.offset(of: name) }
        return encoding.find(name, from: Members.flatHeadBytes, to: valueBytes)?.at
    }

    @_lifetime(copy self)
    func find(_ name: RawSpan) -> Member? {
        guard let offset = offset(of: name) else { return nil }
        return encoding.member(at: offset)
    }

    func contains(_ name: RawSpan) -> Bool { offset(of: name) != nil }

    func score(of name: RawSpan) -> Double? {
        offset(of: name).map { encoding.score(ofMember: $0) }
    }

    // MARK: By rank

    @_lifetime(copy self)
    func member(at rank: Int) -> Member { encoding.member(at: offset(atRank: rank)) }

    private func offset(atRank rank: Int) -> Int {
        invariant(rank >= 0 && rank < count, "a member was asked for by a rank beyond the last")
        let (leaf, index) = leaf(atRank: rank)
        return encoding.offset(index, membersAfter: leaf.at, to: leaf.end)
    }

    /// A contiguous run of members.
    private struct Leaf {
        var at: Int
        var end: Int
        var next = 0
        var previous = 0
    }

    private var tree: MemberTree {
        @inline(__always) @_lifetime(copy self) get {
            kind == .sortedSet ? paged.scoreTree : paged.hashTree
        }
    }

    private func leaf(atRank rank: Int) -> (Leaf, index: Int) {
        guard isPaged else { return (Leaf(at: Members.flatHeadBytes, end: valueBytes), rank) }
        let tree = tree
        let (page, index) = tree.leaf(atRank: rank)
        return (leaf(page: page, in: tree), index)
    }

    private func leaf(page: Int, in tree: MemberTree) -> Leaf {
        let at = tree.bodyOffset(of: page)
        return Leaf(
            at: at, end: at + tree.usedBytes(ofLeaf: page), next: tree.nextLeaf(after: page),
            previous: tree.previousLeaf(before: page))
    }

    func forEach(_ ranks: Range<Int>, isReversed: Bool = false, _ body: (Member) -> Void) {
        forEachOffset(ranks, isReversed: isReversed) { body(encoding.member(at: $0)) }
    }

    func forEachOffset(_ ranks: Range<Int>, isReversed: Bool = false, _ body: (Int) -> Void) {
        guard !ranks.isEmpty else { return }
        invariant(
            ranks.lowerBound >= 0 && ranks.upperBound <= count, "ranks beyond a collection's last")
        var left = ranks.count
        var (leaf, index) = leaf(atRank: isReversed ? ranks.upperBound - 1 : ranks.lowerBound)
        if isReversed { return forEachReversed(from: leaf, index: index, count: left, body) }
        var at = encoding.offset(index, membersAfter: leaf.at, to: leaf.end)
        while true {
            while at < leaf.end, left > 0 {
                body(at)
                at = encoding.memberEnd(at: at)
                left -= 1
            }
            guard left > 0 else { return }
            leaf = self.leaf(page: leaf.next, in: tree)
            at = leaf.at
        }
    }

    private func forEachReversed(from first: Leaf, index: Int, count: Int, _ body: (Int) -> Void) {
        // Members can only be decoded forwards, so collect their offsets first.
        unsafe withUnsafeTemporaryAllocation(of: Int32.self, capacity: MemberTree.bodyMax) {
            offsets in
            var leaf = first
            var last = index
            var left = count
            while true {
                var at = leaf.at
                var seen = 0
                while at < leaf.end, seen <= last {
                    checkIndex(seen, count: offsets.count)
                    unsafe offsets[seen] = Int32(truncatingIfNeeded: at - leaf.at)
                    at = encoding.memberEnd(at: at)
                    seen += 1
                }
                while seen > 0, left > 0 {
                    seen -= 1
                    left -= 1
                    unsafe body(leaf.at + Int(offsets[seen]))
                }
                guard left > 0 else { return }
                leaf = self.leaf(page: leaf.previous, in: tree)
                last = Int.max
            }
        }
    }

    // MARK: In the order of a sorted set

    func count(before score: Double, inclusive: Bool) -> Int {
        invariant(kind == .sortedSet, "scores are searched in a collection that has none")
        let key = MemberEncoding.orderKey(for: score) + (inclusive ? 1 : 0)
        return seek(to: MemberTree.SearchKey(key: key, name: RawSpan())).rank
    }

    func count(before name: RawSpan, inclusive: Bool) -> Int {
        let (rank, at) = seek(toName: name)
        guard inclusive, let at, encoding.name(at: at).equals(name) else { return rank }
        return rank + 1
    }

    @_lifetime(copy self)
    func firstMember(from name: RawSpan) -> Member? {
        guard let at = seek(toName: name).at else { return nil }
        return encoding.member(at: at)
    }

    /// Like `seek(to:)`, in a sorted set whose names are in order.
    private func seek(toName name: RawSpan) -> (rank: Int, at: Int?) {
        guard count > 0 else { return (0, nil) }
        // Such a set usually has one score, and then its tree finds the name.
        let score = encoding.score(ofMember: offset(atRank: 0))
        let found = seek(to: MemberTree.scoreKey(score, name: name))
        guard let at = found.at, encoding.score(ofMember: at) != score else { return found }
        let rank = lowerBound(ofName: name)
        return (rank, rank < count ? offset(atRank: rank) : nil)
    }

    /// The rank of the first member that does not come before a name, whatever the scores are.
    private func lowerBound(ofName name: RawSpan) -> Int {
        var low = 0
        var high = count
        while low < high {
            let middle = (low + high) / 2
            if member(at: middle).name.compare(name) < 0 {
                low = middle + 1
            } else {
                high = middle
            }
        }
        return low
    }

    func rank(of name: RawSpan) -> Int? {
        guard let offset = offset(of: name) else { return nil }
        if kind == .sortedSet {
            return seek(to: MemberTree.scoreKey(encoding.score(ofMember: offset), name: name)).rank
        }
        var rank = 0
        var at = Members.flatHeadBytes
        if isPaged {
            let tree = paged.hashTree
            var path = MemberTree.Path()
            tree.findLeaf(for: tree.hashKey(for: name), path: &path)
            rank = tree.firstRank(ofLeafAt: path)
            at = tree.bodyOffset(of: path.leaf)
        }
        while at < offset {
            at = encoding.memberEnd(at: at)
            rank += 1
        }
        return rank
    }

    /// The rank and offset of the first member that does not sort before `probe`. The offset is nil
    /// if there is no such member.
    private func seek(to probe: MemberTree.SearchKey) -> (rank: Int, at: Int?) {
        if isPaged { return paged.seek(to: probe) }
        let (at, rank) = encoding.position(of: probe, from: Members.flatHeadBytes, to: valueBytes)
        return (rank, rank < count ? at : nil)
    }

    // MARK: Incremental scan

    func scan(_ cursor: UInt64, count: Int, _ body: (Member) -> Void) -> UInt64 {
        guard self.count > 0 else { return 0 }
        guard isPaged else {
            // The cursor may come from a time when the collection still had pages.
            forEach(0..<self.count, body)
            return 0
        }
        let tree = paged.hashTree
        var cursor = cursor
        var left = count
        repeat {
            let (page, next) = tree.leaf(atHash: cursor)
            let leaf = leaf(page: page, in: tree)
            var at = leaf.at
            while at < leaf.end {
                body(encoding.member(at: at))
                at = encoding.memberEnd(at: at)
                left -= 1
            }
            cursor = next
        } while left > 0 && cursor != 0
        return cursor
    }
}
