import Safety

/// Searches and walks a collection for `Members`, which describes the operations.
struct MemberReader: ~Escapable {
    let form: MemberForm
    let isPaged: Bool
    let count: Int

    @inline(__always) @_lifetime(copy form)
    init(form: MemberForm, isPaged: Bool, count: Int) {
        self.form = form
        self.isPaged = isPaged
        self.count = count
    }

    var kind: ValueKind { form.kind }
    var valueBytes: Int { form.ground.count }

    var ground: Ground {
        @inline(__always) @_lifetime(copy self) get { form.ground }
    }

    var paged: PagedMembers {
        @inline(__always) @_lifetime(copy self) get { PagedMembers(ground, valueBytes: valueBytes) }
    }

    // MARK: By name

    @inline(__always)
    private func place(of name: RawSpan) -> Int? {
        if isPaged { return paged.find(name) }
        return form.find(name, from: Members.flatHeadBytes, to: valueBytes)?.at
    }

    @_lifetime(copy self)
    func find(_ name: RawSpan) -> Member? {
        guard let place = place(of: name) else { return nil }
        return form.member(place)
    }

    func contains(_ name: RawSpan) -> Bool { place(of: name) != nil }

    func score(of name: RawSpan) -> Double? {
        place(of: name).map { form.score(ofMember: $0) }
    }

    // MARK: By rank

    @_lifetime(copy self)
    func member(at rank: Int) -> Member {
        invariant(rank >= 0 && rank < count, "a member was asked for by a rank beyond the last")
        let (leaf, index) = leaf(of: rank)
        var at = leaf.at
        for _ in 0..<index { at = form.end(at) }
        return form.member(at)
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
            kind == .sortedSet ? paged.ordered : paged.hashed
        }
    }

    private func leaf(of rank: Int) -> (Leaf, index: Int) {
        guard isPaged else { return (Leaf(at: Members.flatHeadBytes, end: valueBytes), rank) }
        let tree = tree
        let (page, index) = tree.leaf(of: rank)
        return (leaf(page, tree), index)
    }

    private func leaf(_ page: Int, _ tree: MemberTree) -> Leaf {
        let at = tree.body(page)
        return Leaf(
            at: at, end: at + tree.bytes(ofLeaf: page), next: tree.next(page),
            previous: tree.previous(page))
    }

    func each(_ ranks: Range<Int>, isReversed: Bool = false, _ body: (Member) -> Void) {
        eachPlace(ranks, isReversed: isReversed) { body(form.member($0)) }
    }

    func eachPlace(_ ranks: Range<Int>, isReversed: Bool = false, _ body: (Int) -> Void) {
        guard !ranks.isEmpty else { return }
        invariant(
            ranks.lowerBound >= 0 && ranks.upperBound <= count, "ranks beyond a collection's last")
        var left = ranks.count
        var (leaf, index) = leaf(of: isReversed ? ranks.upperBound - 1 : ranks.lowerBound)
        if isReversed { return eachReversed(leaf, index, left, body) }
        var at = leaf.at
        for _ in 0..<index { at = form.end(at) }
        while true {
            while at < leaf.end, left > 0 {
                body(at)
                at = form.end(at)
                left -= 1
            }
            guard left > 0 else { return }
            leaf = self.leaf(leaf.next, tree)
            at = leaf.at
        }
    }

    private func eachReversed(_ first: Leaf, _ index: Int, _ count: Int, _ body: (Int) -> Void) {
        // Members can only be decoded forwards, so collect their offsets first.
        unsafe withUnsafeTemporaryAllocation(of: Int32.self, capacity: MemberTree.bodyMax) {
            places in
            var leaf = first
            var last = index
            var left = count
            while true {
                var at = leaf.at
                var seen = 0
                while at < leaf.end, seen <= last {
                    checkIndex(seen, count: places.count)
                    unsafe places[seen] = Int32(truncatingIfNeeded: at - leaf.at)
                    at = form.end(at)
                    seen += 1
                }
                while seen > 0, left > 0 {
                    seen -= 1
                    left -= 1
                    unsafe body(leaf.at + Int(places[seen]))
                }
                guard left > 0 else { return }
                leaf = self.leaf(leaf.previous, tree)
                last = Int.max
            }
        }
    }

    // MARK: In the order of a sorted set

    func count(before score: Double, orAt: Bool) -> Int {
        invariant(kind == .sortedSet, "scores are searched in a collection that has none")
        let key = MemberForm.orderKey(score) + (orAt ? 1 : 0)
        return rank(MemberTree.Probe(key: key, name: RawSpan()))
    }

    func count(before name: RawSpan, orAt: Bool) -> Int {
        guard count > 0 else { return 0 }
        let score = member(at: 0).score
        let before =
            score == member(at: count - 1).score
            ? rank(MemberTree.ordered(score, name)) : bisect(name)
        guard orAt, before < count, member(at: before).name.compare(name) == 0
        else { return before }
        return before + 1
    }

    /// The rank of the first member that does not come before a name, whatever the scores are.
    private func bisect(_ name: RawSpan) -> Int {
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
        guard let place = place(of: name) else { return nil }
        if kind == .sortedSet {
            return rank(MemberTree.ordered(form.score(ofMember: place), name))
        }
        var rank = 0
        var at = Members.flatHeadBytes
        if isPaged {
            let tree = paged.hashed
            var way = MemberTree.Way()
            tree.find(tree.hashed(name), &way)
            rank = tree.rank(way)
            at = tree.body(way.leaf)
        }
        while at < place {
            at = form.end(at)
            rank += 1
        }
        return rank
    }

    private func rank(_ probe: MemberTree.Probe) -> Int {
        if isPaged { return paged.rank(before: probe) }
        return form.place(of: probe, from: Members.flatHeadBytes, to: valueBytes).index
    }

    // MARK: Incremental scan

    func scan(_ cursor: UInt64, count: Int, _ body: (Member) -> Void) -> UInt64 {
        guard self.count > 0 else { return 0 }
        guard isPaged else {
            // The cursor may come from a time when the collection still had pages.
            each(0..<self.count, body)
            return 0
        }
        let tree = paged.hashed
        var cursor = cursor
        var left = count
        repeat {
            let (page, next) = tree.leaf(atHash: cursor)
            let leaf = leaf(page, tree)
            var at = leaf.at
            while at < leaf.end {
                body(form.member(at))
                at = form.end(at)
                left -= 1
            }
            cursor = next
        } while left > 0 && cursor != 0
        return cursor
    }
}
