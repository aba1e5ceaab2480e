import Safety

/// An in-place view of the members of a hash, a set or a sorted set. Valid as long as the record.
///
/// A small collection is two bytes (kind and count) followed by its members. Hashes and sets keep
/// insertion order; sorted sets order by score and name. A large collection has pages (see
/// `MemberPages`), in which hashes and sets are ordered by a secret hash.
@safe
public struct Members {
    static let pagedMark = 128
    /// Set in the first byte of a hash once a field has an expiry; see `FieldEnds`.
    static let endsMark = 64
    static let flatHeadBytes = 2

    let ground: Ground
    let valueBytes: Int
    let form: MemberForm
    public let isPaged: Bool
    public let count: Int

    @inline(__always)
    public init(_ value: UnsafeRawBufferPointer) {
        unsafe ground = Ground(reading: value)
        valueBytes = value.count
        let first = ground.u8(0)
        isPaged = first & Members.pagedMark != 0
        count = isPaged ? ground.u32(MemberPages.countAt) : ground.u8(1)
        form = MemberForm(ground: ground, kind: ValueKind(rawValue: UInt8(first & 15)) ?? .set)
    }

    /// An empty collection, for a key that does not exist.
    public init(none kind: ValueKind) {
        // Never read, as there is no member.
        unsafe ground = Ground(UnsafeMutableRawPointer(bitPattern: 8).unsafelyUnwrapped)
        valueBytes = 0
        isPaged = false
        count = 0
        form = MemberForm(ground: ground, kind: kind)
    }

    public var kind: ValueKind { form.kind }
    public var isEmpty: Bool { count == 0 }
    var paged: PagedMembers { PagedMembers(ground, valueBytes: valueBytes) }

    /// The total encoded size of the members.
    public var bytes: Int {
        isPaged
            ? Int(ground.u64(MemberPages.bytesAt)) : max(0, valueBytes - Members.flatHeadBytes)
    }

    /// The used bytes of the value. The rest is spare room for more members.
    public var usedBytes: Int {
        isPaged ? MemberPages.valueBytes(ground.u32(MemberPages.usedAt)) : valueBytes
    }

    // MARK: By name

    @inline(__always)
    private func place(of name: UnsafeRawBufferPointer) -> Int? {
        if isPaged { return unsafe paged.find(name) }
        return unsafe form.find(name, from: Members.flatHeadBytes, to: valueBytes)?.at
    }

    public func find(_ name: UnsafeRawBufferPointer) -> Member? {
        unsafe place(of: name).map { form.member($0) }
    }

    public func contains(_ name: UnsafeRawBufferPointer) -> Bool { unsafe place(of: name) != nil }

    /// A member's score in a sorted set.
    public func score(of name: UnsafeRawBufferPointer) -> Double? {
        unsafe place(of: name).map { form.score(ofMember: $0) }
    }

    // MARK: By rank

    public func member(at rank: Int) -> Member {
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

    private var tree: MemberTree { kind == .sortedSet ? paged.ordered : paged.hashed }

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

    /// Calls `body` for the members in a range of ranks, forwards or in reverse.
    public func each(
        _ ranks: Range<Int>, isReversed: Bool = false, _ body: (Member) -> Void
    ) {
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

    private func eachReversed(
        _ first: Leaf, _ index: Int, _ count: Int, _ body: (Int) -> Void
    ) {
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

    /// The number of members with a lower score. `orAt` also counts those with an equal score.
    public func count(before score: Double, orAt: Bool) -> Int {
        invariant(kind == .sortedSet, "scores are searched in a collection that has none")
        let key = MemberForm.orderKey(score) + (orAt ? 1 : 0)
        let nothing = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        return unsafe rank(MemberTree.Probe(key: key, name: nothing))
    }

    /// How many members come before a name, assuming that the names are in order. `orAt` includes
    /// the member of that name.
    public func count(before name: UnsafeRawBufferPointer, orAt: Bool) -> Int {
        guard count > 0 else { return 0 }
        let score = member(at: 0).score
        let before =
            unsafe score == member(at: count - 1).score
            ? rank(MemberTree.ordered(score, name)) : bisect(name)
        guard orAt, before < count, unsafe compareNames(member(at: before).name, name) == 0
        else { return before }
        return before + 1
    }

    /// The rank of the first member that does not come before a name, whatever the scores are.
    private func bisect(_ name: UnsafeRawBufferPointer) -> Int {
        var (low, high) = (0, count)
        while low < high {
            let middle = (low + high) / 2
            if unsafe compareNames(member(at: middle).name, name) < 0 {
                low = middle + 1
            } else {
                high = middle
            }
        }
        return low
    }

    /// A member's position in the order of `each`.
    public func rank(of name: UnsafeRawBufferPointer) -> Int? {
        guard let place = unsafe place(of: name) else { return nil }
        if kind == .sortedSet {
            return unsafe rank(MemberTree.ordered(form.score(ofMember: place), name))
        }
        var (rank, at) = (0, Members.flatHeadBytes)
        if isPaged {
            let tree = paged.hashed
            var way = MemberTree.Way()
            unsafe tree.find(tree.hashed(name), &way)
            (rank, at) = (tree.rank(way), tree.body(way.leaf))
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

    /// Visits `count` members or a few more. Returns the next cursor, or 0 at the end.
    ///
    /// The collection may change between calls. A member that exists throughout the scan is visited
    /// at least once.
    public func scan(_ cursor: UInt64, count: Int, _ body: (Member) -> Void) -> UInt64 {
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
