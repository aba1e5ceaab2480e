import Safety

/// Consistency checks of a collection, for tests.
extension MemberReader {
    /// Stops the process when counts, order or pages disagree.
    func audit() {
        invariant(count > 0, "a collection without members was kept")
        var earliest: Int64 = 0
        if kind == .hash { each(0..<count) { earliest = earlierEnd(earliest, $0.endMs) } }
        invariant(earliest == earliestEndMs, "a hash names another end than its earliest")
        guard isPaged else {
            var at = Members.flatHeadBytes
            var seen = 0
            while at < valueBytes {
                at = form.end(at)
                seen += 1
            }
            invariant(at == valueBytes && seen == count, "a small collection is miscounted")
            return
        }
        let paged = paged
        var pagesSeen = 0
        var bytesSeen = 0
        for isOrdered in kind == .sortedSet ? [false, true] : [false] {
            let tree = isOrdered ? paged.ordered : paged.hashed
            bytesSeen = 0
            var last = 0
            let count = tree.audit(tree.root, tree.levels, &last, &pagesSeen, &bytesSeen)
            invariant(count == self.count, "a tree has more or fewer members than there are")
            invariant(tree.next(last) == 0, "the leaves go on behind the last")
        }
        let pages = paged.pages
        invariant(pagesSeen == pages.used - pages.free, "a page of a collection was lost")
        invariant(pages.used <= pages.capacity, "a collection has pages beyond its value")
        invariant(
            bytesSeen == ground.u64(MemberPages.bytesAt), "the bytes of a collection are miscounted"
        )
    }
}

extension MemberTree {
    /// Checks a page and its subtree, and returns the number of members.
    fileprivate func audit(
        _ page: Int, _ levels: Int, _ last: inout Int, _ pagesSeen: inout Int,
        _ bytesSeen: inout Int
    ) -> Int {
        pagesSeen += 1
        guard levels == 0 else {
            var sum = 0
            for place in 0..<children(page) {
                let count = audit(self.page(page, place), levels - 1, &last, &pagesSeen, &bytesSeen)
                invariant(count == self.count(page, place), "a page's members are miscounted")
                invariant(
                    !hasEnds
                        || endMs(page, place)
                            == earliestEnd(in: self.page(page, place), levels - 1),
                    "a page names another end than its earliest")
                sum += count
            }
            return sum
        }
        invariant(previous(page) == last, "a leaf names another before it")
        invariant(last == 0 || next(last) == page, "a leaf names another behind it")
        last = page
        var at = body(page)
        let end = at + bytes(ofLeaf: page)
        var count = 0
        var way = Way()
        while at < end {
            if ground.u8(at) == MemberForm.farMark {
                pagesSeen += MemberPages.run(ground.u32(at + 5)).pages
            }
            bytesSeen += form.length(at)
            let name = form.name(at)
            let probe =
                isOrdered
                ? MemberTree.ordered(form.score(ofMember: at), name) : hashed(name)
            find(probe, &way)
            invariant(way.leaf == page, "a member can't be found in its tree")
            if isOrdered {
                invariant(place(of: probe, in: page).at == at, "members are out of order")
            }
            at = form.end(at)
            count += 1
        }
        invariant(at == end && count == self.count(ofLeaf: page), "a leaf is miscounted")
        return count
    }
}
