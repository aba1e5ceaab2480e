/// Finds the fields of a hash that expire first.
///
/// A tree by hash does not need a child's prefix for ordering. The prefix holds the earliest expiry
/// below that child instead, so a walk from the root finds the fields that are due. The header
/// holds the earliest expiry of all. 0 means never.
extension MemberReader {

    @inline(__always)
    var hasExpiries: Bool { count > 0 && view.u8(0) & Members.expiriesMark != 0 }

    var earliestExpiryMs: Int64 {
        guard hasExpiries else { return 0 }
        if isPaged { return Int64(bitPattern: view.u64(MemberPages.earliestExpiryAt)) }
        return encoding.earliestExpiry(from: Members.flatHeadBytes, to: valueBytes)
    }

    @inline(__always)
    func hasExpired(at now: Int64) -> Bool { hasExpiries && isDue(earliestExpiryMs, at: now) }

    func forEachExpired(at now: Int64, _ body: (Member) -> Bool) {
        guard hasExpiries else { return }
        if isPaged {
            let tree = paged.hashTree
            _ = tree.forEachExpired(in: tree.root, levels: tree.levels, at: now, body)
        } else {
            _ = encoding.forEachExpired(from: Members.flatHeadBytes, to: valueBytes, at: now, body)
        }
    }
}

extension Member {
    public func isExpired(at now: Int64) -> Bool { isDue(expiresAtMs, at: now) }
}

@inline(__always)
func isDue(_ expiresAtMs: Int64, at now: Int64) -> Bool { expiresAtMs != 0 && expiresAtMs <= now }

func earlierExpiry(_ one: Int64, _ other: Int64) -> Int64 {
    if one == 0 { return other }
    return other == 0 ? one : min(one, other)
}

extension MemberEncoding {
    fileprivate func earliestExpiry(from start: Int, to end: Int) -> Int64 {
        var earliest: Int64 = 0
        var at = start
        while at < end {
            earliest = earlierExpiry(earliest, expiry(ofMember: at))
            at = self.memberEnd(at: at)
        }
        return earliest
    }

    fileprivate func forEachExpired(
        from start: Int, to end: Int, at now: Int64, _ body: (Member) -> Bool
    ) -> Bool {
        var at = start
        while at < end {
            if isDue(expiry(ofMember: at), at: now), !body(member(at: at)) { return false }
            at = self.memberEnd(at: at)
        }
        return true
    }
}

extension MemberTree {
    @inline(__always) var hasExpiries: Bool { view.u8(0) & Members.expiriesMark != 0 }

    func childExpiry(_ inner: Int, at index: Int) -> Int64 {
        Int64(bitPattern: view.u64(childOffset(inner, at: index) + 8))
    }

    /// The earliest expiry in a page that is `levels` above the leaves.
    func earliestExpiry(in page: Int, levels: Int) -> Int64 {
        guard levels > 0 else {
            return encoding.earliestExpiry(
                from: bodyOffset(of: page), to: bodyOffset(of: page) + usedBytes(ofLeaf: page))
        }
        var earliest: Int64 = 0
        for index in 0..<childCount(of: page) {
            earliest = earlierExpiry(earliest, childExpiry(page, at: index))
        }
        return earliest
    }

    /// Recomputes a child's earliest expiry after its members have changed.
    func updateExpiry(_ inner: Int, at index: Int, levelsBelow: Int) {
        guard hasExpiries else { return }
        let earliest = earliestExpiry(in: childPage(inner, at: index), levels: levelsBelow)
        view.put64(childOffset(inner, at: index) + 8, UInt64(bitPattern: earliest))
    }

    /// Recomputes the earliest expiries on the path to a leaf whose members have changed.
    @inline(never)
    func updateExpiries(along path: Path) {
        for level in (0..<path.depth).reversed() {
            updateExpiry(
                path.pages[level], at: path.indices[level], levelsBelow: path.depth - level - 1)
        }
        view.put64(
            MemberPages.earliestExpiryAt,
            UInt64(bitPattern: earliestExpiry(in: root, levels: levels)))
    }

    fileprivate func forEachExpired(
        in page: Int, levels: Int, at now: Int64, _ visit: (Member) -> Bool
    ) -> Bool {
        guard levels > 0 else {
            return encoding.forEachExpired(
                from: bodyOffset(of: page), to: bodyOffset(of: page) + usedBytes(ofLeaf: page),
                at: now, visit)
        }
        for index in 0..<childCount(of: page) where isDue(childExpiry(page, at: index), at: now) {
            if !forEachExpired(
                in: self.childPage(page, at: index), levels: levels - 1, at: now, visit)
            {
                return false
            }
        }
        return true
    }
}
