/// Finds the fields of a hash that expire first.
///
/// A tree by hash does not need a child's prefix for ordering. The prefix holds the earliest expiry
/// below that child instead, so a walk from the root finds the fields that are due. The header
/// holds the earliest expiry of all. 0 means never.
extension MemberReader {

    @inline(__always)
    var hasEnds: Bool { count > 0 && ground.u8(0) & Members.endsMark != 0 }

    var earliestEndMs: Int64 {
        guard hasEnds else { return 0 }
        if isPaged { return Int64(bitPattern: ground.u64(MemberPages.earliestEndAt)) }
        return form.earliestEnd(from: Members.flatHeadBytes, to: valueBytes)
    }

    @inline(__always)
    func hasExpired(at now: Int64) -> Bool { hasEnds && isDue(earliestEndMs, at: now) }

    func eachExpired(at now: Int64, _ body: (Member) -> Bool) {
        guard hasEnds else { return }
        if isPaged {
            let tree = paged.hashed
            _ = tree.eachExpired(tree.root, tree.levels, at: now, body)
        } else {
            _ = form.eachExpired(from: Members.flatHeadBytes, to: valueBytes, at: now, body)
        }
    }
}

extension Member {
    public func isExpired(at now: Int64) -> Bool { isDue(endMs, at: now) }
}

@inline(__always)
func isDue(_ endMs: Int64, at now: Int64) -> Bool { endMs != 0 && endMs <= now }

func earlierEnd(_ one: Int64, _ other: Int64) -> Int64 {
    if one == 0 { return other }
    return other == 0 ? one : min(one, other)
}

extension MemberForm {
    fileprivate func earliestEnd(from start: Int, to end: Int) -> Int64 {
        var earliest: Int64 = 0
        var at = start
        while at < end {
            earliest = earlierEnd(earliest, endMs(ofMember: at))
            at = self.end(at)
        }
        return earliest
    }

    fileprivate func eachExpired(
        from start: Int, to end: Int, at now: Int64, _ body: (Member) -> Bool
    ) -> Bool {
        var at = start
        while at < end {
            if isDue(endMs(ofMember: at), at: now), !body(member(at)) { return false }
            at = self.end(at)
        }
        return true
    }
}

extension MemberTree {
    @inline(__always) var hasEnds: Bool { ground.u8(0) & Members.endsMark != 0 }

    func endMs(_ inner: Int, _ place: Int) -> Int64 {
        Int64(bitPattern: ground.u64(child(inner, place) + 8))
    }

    /// The earliest expiry in a page that is `levels` above the leaves.
    func earliestEnd(in page: Int, _ levels: Int) -> Int64 {
        guard levels > 0 else {
            return form.earliestEnd(from: body(page), to: body(page) + bytes(ofLeaf: page))
        }
        var earliest: Int64 = 0
        for place in 0..<children(page) { earliest = earlierEnd(earliest, endMs(page, place)) }
        return earliest
    }

    /// Recomputes a child's earliest expiry after its members have changed.
    func renewEnd(_ inner: Int, _ place: Int, levelsBelow: Int) {
        guard hasEnds else { return }
        let earliest = earliestEnd(in: page(inner, place), levelsBelow)
        ground.put64(child(inner, place) + 8, UInt64(bitPattern: earliest))
    }

    /// Recomputes the earliest expiries on the path to a leaf whose members have changed.
    @inline(never)
    func renewEnds(_ way: Way) {
        for level in (0..<way.depth).reversed() {
            renewEnd(way.pages[level], way.places[level], levelsBelow: way.depth - level - 1)
        }
        ground.put64(MemberPages.earliestEndAt, UInt64(bitPattern: earliestEnd(in: root, levels)))
    }

    fileprivate func eachExpired(
        _ page: Int, _ levels: Int, at now: Int64, _ take: (Member) -> Bool
    ) -> Bool {
        guard levels > 0 else {
            return form.eachExpired(
                from: body(page), to: body(page) + bytes(ofLeaf: page), at: now, take)
        }
        for place in 0..<children(page) where isDue(endMs(page, place), at: now) {
            if !eachExpired(self.page(page, place), levels - 1, at: now, take) { return false }
        }
        return true
    }
}
