import Safety

/// A large collection: its members by hash, those of a sorted set also by score.
///
/// Each change touches a few pages. If there are not enough, nothing changes and the result says
/// how many are missing. The caller then enlarges the memory, which may move it, and retries.
struct PagedMembers: ~Escapable {
    enum Outcome: Equatable {
        /// The change in the member count. `isChanged` is false if nothing changed.
        case done(Int, isChanged: Bool)
        case needs(pages: Int)
    }

    let encoding: MemberEncoding

    @inline(__always) @_lifetime(copy view)
    init(_ view: ByteView, kind: ValueKind) { encoding = MemberEncoding(view: view, kind: kind) }

    var view: ByteView {
        @inline(__always) @_lifetime(copy self) get { encoding.view }
    }
    var pages: MemberPages {
        @inline(__always) @_lifetime(copy self) get { MemberPages(view) }
    }
    var hashTree: MemberTree {
        @inline(__always) @_lifetime(copy self) get {
            MemberTree(encoding: encoding, rootAt: MemberPages.hashedAt)
        }
    }
    var scoreTree: MemberTree {
        @inline(__always) @_lifetime(copy self) get {
            MemberTree(encoding: encoding, rootAt: MemberPages.orderedAt)
        }
    }
    var count: Int { view.u32(MemberPages.countAt) }
    /// The total encoded size of the members.
    var bytes: Int { Int(view.u64(MemberPages.bytesAt)) }

    /// Whether the collection would fit into half of its pages.
    var isSparse: Bool { pages.used > 16 && pages.free * 2 > pages.used }

    private func adjustTotals(members: Int, bytes: Int) {
        if members != 0 { view.put32(MemberPages.countAt, count + members) }
        view.put64(MemberPages.bytesAt, UInt64(self.bytes + bytes))
    }

    // MARK: Lookup

    /// A member's offset, or nil if it is absent.
    func offset(of name: RawSpan) -> Int? {
        var path = MemberTree.Path()
        hashTree.findLeaf(for: hashTree.hashKey(for: name), path: &path)
        let at = hashTree.offset(of: name, in: path.leaf)
        return at < 0 ? nil : at
    }

    /// The rank and offset of the first member that does not sort before `probe` in score order.
    /// The offset is nil if there is no such member.
    func seek(to probe: MemberTree.SearchKey) -> (rank: Int, at: Int?) {
        var path = MemberTree.Path()
        scoreTree.findLeaf(for: probe, path: &path)
        let (at, index) = scoreTree.position(of: probe, in: path.leaf)
        let rank = scoreTree.firstRank(ofLeafAt: path) + index
        if index < scoreTree.count(ofLeaf: path.leaf) { return (rank, at) }
        let next = scoreTree.nextLeaf(after: path.leaf)
        return (rank, next == 0 ? nil : scoreTree.bodyOffset(of: next))
    }

    // MARK: Changing

    /// Inserts a member, or replaces the member with the same name. `isNew` promises that there
    /// is none, which saves the search.
    func put(_ member: RawSpan, isNew: Bool = false) -> Outcome {
        let new = unsafe MemberEncoding(view: ByteView(reading: member), kind: encoding.kind)
        let name = new.name(at: 0)
        let isFar = member.count > MemberTree.memberBytesMax
        let bytes = isFar ? MemberEncoding.farBytes : member.count
        let isScored = encoding.kind == .sortedSet

        var path = MemberTree.Path()
        let probe = hashTree.hashKey(for: name)
        hashTree.findLeaf(for: probe, path: &path)
        var at = isNew ? -1 : hashTree.offset(of: name, in: path.leaf)
        var old = 0
        var oldScore = 0.0
        if at >= 0 {
            old = encoding.memberEnd(at: at) - at
            if isMember(at: at, equalTo: member) { return .done(0, isChanged: false) }
            if isScored { oldScore = encoding.score(ofMember: at) }
        }

        // Reserve space in the trees first, so that a failure leaves the members unchanged.
        if hashTree.usedBytes(ofLeaf: path.leaf) + bytes - old > MemberTree.bodyMax {
            guard hashTree.splitUntilFits(bytes, for: probe, path: &path)
            else { return .needs(pages: MemberTree.pagesPerSplit) }
            if at >= 0 { at = hashTree.offset(of: name, in: path.leaf) }
        }
        let scoreKey = isScored ? MemberTree.scoreKey(new.score(ofMember: 0), name: name) : probe
        var orderedPath = MemberTree.Path()
        if isScored {
            guard scoreTree.splitUntilFits(bytes, for: scoreKey, path: &orderedPath)
            else { return .needs(pages: MemberTree.pagesPerSplit) }
        }
        if isFar {
            let need = MemberPages.sizeClass(forBytes: member.count).pages * (isScored ? 2 : 1)
            guard pages.unusedPages >= need else { return .needs(pages: need) }
        }

        let before = at < 0 ? 0 : encoding.encodedSize(ofMemberAt: at)
        if isScored, at >= 0 {
            removeFromScoreTree(MemberTree.scoreKey(oldScore, name: name))
            scoreTree.findLeaf(for: scoreKey, path: &orderedPath)
        }
        if at < 0 {
            at = hashTree.bodyOffset(of: path.leaf) + hashTree.usedBytes(ofLeaf: path.leaf)
            hashTree.adjustCounts(by: 1, along: path)
        } else {
            freeOverflowPages(ofMemberAt: at)
        }
        hashTree.resizeEntry(in: path.leaf, at: at, from: old, to: bytes)
        write(member, at: at)
        if isScored {
            let at = scoreTree.position(of: scoreKey, in: orderedPath.leaf).at
            scoreTree.adjustCounts(by: 1, along: orderedPath)
            scoreTree.resizeEntry(in: orderedPath.leaf, at: at, from: 0, to: bytes)
            write(member, at: at)
        }
        if new.expiry(ofMember: 0) != 0 { view.put8(0, view.u8(0) | Members.expiriesMark) }
        if hashTree.hasExpiries { hashTree.updateExpiries(along: path) }
        adjustTotals(members: old == 0 ? 1 : 0, bytes: member.count - before)
        return .done(old == 0 ? 1 : 0, isChanged: true)
    }

    func remove(_ name: RawSpan) -> Outcome {
        var path = MemberTree.Path()
        hashTree.findLeaf(for: hashTree.hashKey(for: name), path: &path)
        let at = hashTree.offset(of: name, in: path.leaf)
        guard at >= 0 else { return .done(0, isChanged: false) }
        if encoding.kind == .sortedSet {
            removeFromScoreTree(MemberTree.scoreKey(encoding.score(ofMember: at), name: name))
        }
        let bytes = encoding.encodedSize(ofMemberAt: at)
        freeOverflowPages(ofMemberAt: at)
        hashTree.removeMember(along: path, at: at, bytes: encoding.memberEnd(at: at) - at)
        adjustTotals(members: -1, bytes: -bytes)
        return .done(-1, isChanged: true)
    }

    private func removeFromScoreTree(_ probe: MemberTree.SearchKey) {
        var path = MemberTree.Path()
        scoreTree.findLeaf(for: probe, path: &path)
        let at = scoreTree.position(of: probe, in: path.leaf).at
        invariant(
            at < scoreTree.bodyOffset(of: path.leaf) + scoreTree.usedBytes(ofLeaf: path.leaf),
            "a member of a sorted set is not in its order")
        freeOverflowPages(ofMemberAt: at)
        scoreTree.removeMember(along: path, at: at, bytes: encoding.memberEnd(at: at) - at)
    }

    private func isMember(at: Int, equalTo member: RawSpan) -> Bool {
        guard encoding.encodedSize(ofMemberAt: at) == member.count else { return false }
        return view.isEqual(at: encoding.dataOffset(at: at), to: member)
    }

    /// Frees the separate pages of a long member.
    private func freeOverflowPages(ofMemberAt at: Int) {
        guard view.u8(at) == MemberEncoding.farMark else { return }
        pages.releasePages(view.u32(at + 1), bytes: view.u32(at + 5))
    }

    private func write(_ member: RawSpan, at: Int) {
        guard member.count > MemberTree.memberBytesMax else {
            return view.write(at: at, member)
        }
        let run = pages.allocatePages(bytes: member.count)
        view.write(at: MemberPages.offset(ofPage: run), member)
        view.put8(at, MemberEncoding.farMark)
        view.put32(at + 1, run)
        view.put32(at + 5, member.count)
    }

    // MARK: Moving

    /// Copies all members into another value of the same length, skipping free pages.
    func copy(to view: ByteView) {
        view.write(at: 0, self.view.bytes(at: 0, count: MemberPages.headBytes))
        for at in stride(from: MemberPages.usedAt, to: MemberPages.bytesAt, by: 8) {
            view.put64(at, 0)
        }
        for at in stride(from: MemberPages.bytesAt + 8, to: MemberPages.headBytes, by: 8) {
            view.put64(at, 0)
        }
        let other = MemberPages(view)
        hashTree.copy(to: other)
        if hashTree.hasExpiries {
            view.put64(MemberPages.earliestExpiryAt, self.view.u64(MemberPages.earliestExpiryAt))
        }
        if encoding.kind == .sortedSet { scoreTree.copy(to: other) }
    }
}
