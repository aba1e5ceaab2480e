import Safety

/// Consistency checks of a collection, for tests.
extension MemberReader {
    /// Stops the process when counts, order or pages disagree.
    func audit() {
        invariant(count > 0, "a collection without members was kept")
        var earliest: Int64 = 0
        if kind == .hash {
            forEach(0..<count) { earliest = earlierExpiry(earliest, $0.expiresAtMs) }
        }
        invariant(earliest == earliestExpiryMs, "a hash names another end than its earliest")
        guard isPaged else {
            var at = Members.flatHeadBytes
            var seen = 0
            while at < valueBytes {
                at = encoding.memberEnd(at: at)
                seen += 1
            }
            invariant(at == valueBytes && seen == count, "a small collection is miscounted")
            return
        }
        let paged = paged
        var pagesSeen = 0
        var bytesSeen = 0
        for isOrdered in kind == .sortedSet ? [false, true] : [false] {
            let tree = isOrdered ? paged.scoreTree : paged.hashTree
            bytesSeen = 0
            var last = 0
            let count = tree.audit(
                tree.root, levels: tree.levels, lastLeaf: &last, pagesSeen: &pagesSeen,
                bytesSeen: &bytesSeen)
            invariant(count == self.count, "a tree has more or fewer members than there are")
            invariant(tree.nextLeaf(after: last) == 0, "the leaves go on behind the last")
        }
        let pages = paged.pages
        invariant(pagesSeen == pages.used - pages.free, "a page of a collection was lost")
        invariant(pages.used <= pages.capacity, "a collection has pages beyond its value")
        invariant(
            bytesSeen == view.u64(MemberPages.bytesAt), "the bytes of a collection are miscounted"
        )
    }
}

extension MemberTree {
    /// Checks a page and its subtree, and returns the number of members.
    fileprivate func audit(
        _ page: Int, levels: Int, lastLeaf last: inout Int, pagesSeen: inout Int,
        bytesSeen: inout Int
    ) -> Int {
        pagesSeen += 1
        guard levels == 0 else {
            var sum = 0
            for index in 0..<childCount(of: page) {
                let count = audit(
                    self.childPage(page, at: index), levels: levels - 1, lastLeaf: &last,
                    pagesSeen: &pagesSeen, bytesSeen: &bytesSeen)
                invariant(
                    count == self.childMemberCount(page, at: index),
                    "a page's members are miscounted")
                invariant(
                    !hasExpiries
                        || childExpiry(page, at: index)
                            == earliestExpiry(
                                in: self.childPage(page, at: index), levels: levels - 1),
                    "a page names another end than its earliest")
                sum += count
            }
            return sum
        }
        invariant(previousLeaf(before: page) == last, "a leaf names another before it")
        invariant(last == 0 || nextLeaf(after: last) == page, "a leaf names another behind it")
        last = page
        var at = bodyOffset(of: page)
        let end = at + usedBytes(ofLeaf: page)
        var count = 0
        var path = Path()
        while at < end {
            if view.u8(at) == MemberEncoding.farMark {
                pagesSeen += MemberPages.sizeClass(forBytes: view.u32(at + 5)).pages
            }
            bytesSeen += encoding.encodedSize(ofMemberAt: at)
            let name = encoding.name(at: at)
            let probe =
                isOrdered
                ? MemberTree.scoreKey(encoding.score(ofMember: at), name: name) : hashKey(for: name)
            findLeaf(for: probe, path: &path)
            invariant(path.leaf == page, "a member can't be found in its tree")
            if isOrdered {
                invariant(position(of: probe, in: page).at == at, "members are out of order")
            }
            at = encoding.memberEnd(at: at)
            count += 1
        }
        invariant(at == end && count == self.count(ofLeaf: page), "a leaf is miscounted")
        return count
    }
}
