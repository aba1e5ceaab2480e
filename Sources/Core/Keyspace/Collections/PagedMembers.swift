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

    let pages: MemberPages
    let form: MemberForm
    let hashed: MemberTree
    let ordered: MemberTree

    @_lifetime(copy ground)
    init(_ ground: Ground, valueBytes: Int) {
        pages = MemberPages(ground, valueBytes: valueBytes)
        form = MemberForm(
            ground: ground, kind: ValueKind(rawValue: UInt8(ground.u8(0) & 15)) ?? .set)
        let hashing = KeyHash(seed: ground.u64(MemberPages.seedAt))
        hashed = MemberTree(
            pages: pages, form: form, rootAt: MemberPages.hashedAt, hashing: hashing)
        ordered = MemberTree(
            pages: pages, form: form, rootAt: MemberPages.orderedAt, hashing: hashing)
    }

    var ground: Ground {
        @inline(__always) @_lifetime(copy self) get { pages.ground }
    }
    var count: Int { ground.u32(MemberPages.countAt) }

    /// Whether the collection would fit into half of its pages.
    var isSparse: Bool { pages.used > 16 && pages.free * 2 > pages.used }

    private func note(_ members: Int, _ bytes: Int) {
        if members != 0 { ground.put32(MemberPages.countAt, count + members) }
        let all = Int(ground.u64(MemberPages.bytesAt)) + bytes
        ground.put64(MemberPages.bytesAt, UInt64(all))
    }

    // MARK: Lookup

    /// A member's offset, or nil if it is absent.
    func find(_ name: RawSpan) -> Int? {
        var way = MemberTree.Way()
        hashed.find(hashed.hashed(name), &way)
        let at = hashed.place(of: name, in: way.leaf)
        return at < 0 ? nil : at
    }

    /// The number of members that sort before `probe` in score order.
    func rank(before probe: MemberTree.Probe) -> Int {
        var way = MemberTree.Way()
        ordered.find(probe, &way)
        return ordered.rank(way) + ordered.place(of: probe, in: way.leaf).index
    }

    // MARK: Changing

    /// Inserts a member, or replaces the member with the same name.
    func put(_ member: RawSpan) -> Outcome {
        let new = unsafe MemberForm(ground: Ground(reading: member), kind: form.kind)
        let name = new.name(0)
        let isFar = member.count > MemberTree.memberBytesMax
        let bytes = isFar ? MemberForm.farBytes : member.count
        let isScored = form.kind == .sortedSet

        var way = MemberTree.Way()
        let probe = hashed.hashed(name)
        hashed.find(probe, &way)
        var at = hashed.place(of: name, in: way.leaf)
        var old = 0
        var oldScore = 0.0
        if at >= 0 {
            old = form.end(at) - at
            if isSame(at, member) { return .done(0, isChanged: false) }
            if isScored { oldScore = form.score(ofMember: at) }
        }

        // Make room in the trees first, so that a failure leaves the members unchanged.
        if hashed.bytes(ofLeaf: way.leaf) + bytes - old > MemberTree.bodyMax {
            guard hashed.makeRoom(bytes, for: probe, &way)
            else { return .needs(pages: MemberTree.pagesPerSplit) }
            if at >= 0 { at = hashed.place(of: name, in: way.leaf) }
        }
        let place = isScored ? MemberTree.ordered(new.score(ofMember: 0), name) : probe
        var orderedWay = MemberTree.Way()
        if isScored {
            guard ordered.makeRoom(bytes, for: place, &orderedWay)
            else { return .needs(pages: MemberTree.pagesPerSplit) }
        }
        if isFar {
            let need = MemberPages.run(member.count).pages * (isScored ? 2 : 1)
            guard pages.room >= need else { return .needs(pages: need) }
        }

        let before = at < 0 ? 0 : form.length(at)
        if isScored, at >= 0 {
            removeOrdered(MemberTree.ordered(oldScore, name))
            ordered.find(place, &orderedWay)
        }
        if at < 0 {
            at = hashed.body(way.leaf) + hashed.bytes(ofLeaf: way.leaf)
            hashed.count(1, way)
        } else {
            free(at)
        }
        hashed.resize(way.leaf, at, from: old, to: bytes)
        write(member, at: at)
        if isScored {
            let at = ordered.place(of: place, in: orderedWay.leaf).at
            ordered.count(1, orderedWay)
            ordered.resize(orderedWay.leaf, at, from: 0, to: bytes)
            write(member, at: at)
        }
        if new.endMs(ofMember: 0) != 0 { ground.put8(0, ground.u8(0) | Members.endsMark) }
        if hashed.hasEnds { hashed.renewEnds(way) }
        note(old == 0 ? 1 : 0, member.count - before)
        return .done(old == 0 ? 1 : 0, isChanged: true)
    }

    func remove(_ name: RawSpan) -> Outcome {
        var way = MemberTree.Way()
        hashed.find(hashed.hashed(name), &way)
        let at = hashed.place(of: name, in: way.leaf)
        guard at >= 0 else { return .done(0, isChanged: false) }
        if form.kind == .sortedSet {
            removeOrdered(MemberTree.ordered(form.score(ofMember: at), name))
        }
        let bytes = form.length(at)
        free(at)
        hashed.remove(way, at: at, bytes: form.end(at) - at)
        note(-1, -bytes)
        return .done(-1, isChanged: true)
    }

    private func removeOrdered(_ probe: MemberTree.Probe) {
        var way = MemberTree.Way()
        ordered.find(probe, &way)
        let at = ordered.place(of: probe, in: way.leaf).at
        invariant(
            at < ordered.body(way.leaf) + ordered.bytes(ofLeaf: way.leaf),
            "a member of a sorted set is not in its order")
        free(at)
        ordered.remove(way, at: at, bytes: form.end(at) - at)
    }

    private func isSame(_ at: Int, _ member: RawSpan) -> Bool {
        guard form.length(at) == member.count else { return false }
        return ground.isEqual(form.near(at), member)
    }

    /// Frees the separate pages of a long member.
    private func free(_ at: Int) {
        guard ground.u8(at) == MemberForm.farMark else { return }
        pages.give(ground.u32(at + 1), bytes: ground.u32(at + 5))
    }

    private func write(_ member: RawSpan, at: Int) {
        guard member.count > MemberTree.memberBytesMax else {
            return ground.put(at, member)
        }
        let run = pages.take(bytes: member.count)
        ground.put(MemberPages.offset(run), member)
        ground.put8(at, MemberForm.farMark)
        ground.put32(at + 1, run)
        ground.put32(at + 5, member.count)
    }

    // MARK: Moving

    /// Copies all members into another value of the same length, skipping free pages.
    func copy(to ground: Ground, valueBytes: Int) {
        ground.put(0, self.ground.bytes(0, MemberPages.headBytes))
        for at in stride(from: MemberPages.usedAt, to: MemberPages.bytesAt, by: 8) {
            ground.put64(at, 0)
        }
        for at in stride(from: MemberPages.bytesAt + 8, to: MemberPages.headBytes, by: 8) {
            ground.put64(at, 0)
        }
        let other = MemberPages(ground, valueBytes: valueBytes)
        hashed.copy(to: other)
        if hashed.hasEnds {
            ground.put64(MemberPages.earliestEndAt, self.ground.u64(MemberPages.earliestEndAt))
        }
        if form.kind == .sortedSet { ordered.copy(to: other) }
    }
}
