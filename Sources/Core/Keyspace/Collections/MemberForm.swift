import Safety

/// One member of a hash, a set or a sorted set. Its bytes are lent by the collection.
public struct Member: ~Escapable {
    /// The field name in a hash, or the member itself in a set.
    public let name: RawSpan
    /// The field's value, in a hash.
    public let value: RawSpan
    /// The member's score, in a sorted set.
    public let score: Double
    /// When a hash's field expires, in milliseconds since 1970; 0 is never.
    public let endMs: Int64

    @inline(__always) @_lifetime(copy name, copy value)
    init(name: RawSpan, value: RawSpan, score: Double, endMs: Int64 = 0) {
        self.name = name
        self.value = value
        self.score = score
        self.endMs = endMs
    }
}

/// The encoding of consecutive members, both in a small collection and in a page of a large one.
///
/// ```
/// of a set         name
/// of a hash        name · value
/// of a sorted set  name · score
///
/// name, value   length · bytes. A length is one byte up to 239; or 240 and a u16; or 241 and a u32
/// score         n · n bytes. Up to 7: a whole number, lowest byte first; 8: a double
/// far member    255 · u32 page · u32 bytes: it is long, and lies in pages of its own
/// ```
///
/// A value may begin with 242 and an i64: the time at which its field expires.
struct MemberForm: ~Escapable {
    let ground: Ground
    let kind: ValueKind

    static let farMark = 255
    static let farBytes = 9
    private static let endMark = 242

    @inline(__always) @_lifetime(copy ground)
    init(ground: Ground, kind: ValueKind) {
        self.ground = ground
        self.kind = kind
    }

    /// The encoded size of a length, in bytes.
    @inline(__always)
    static func lengthBytes(_ length: Int) -> Int {
        if length < 240 { return 1 }
        return length <= 0xFFFF ? 3 : 5
    }

    /// The offset and length of a length-prefixed string.
    @inline(__always)
    func text(_ at: Int) -> (at: Int, count: Int) {
        let first = ground.u8(at)
        return first < 240 ? (at &+ 1, first) : longText(at, first)
    }

    @inline(never)
    private func longText(_ at: Int, _ first: Int) -> (at: Int, count: Int) {
        if first == 240 { return (at + 3, ground.u16(at + 1)) }
        if first == 241 { return (at + 5, ground.u32(at + 1)) }
        invariant(first == MemberForm.endMark, "a member has a length of no known form")
        return text(at + 9)
    }

    /// The end offset of the member that starts at `at`.
    @inline(__always)
    func end(_ at: Int) -> Int {
        if ground.u8(at) == MemberForm.farMark { return at + MemberForm.farBytes }
        let name = text(at)
        return end(behind: name.at + name.count)
    }

    /// Where a member ends, given the end of its name.
    @inline(__always)
    func end(behind at: Int) -> Int {
        switch kind {
        case .hash:
            let value = text(at)
            return value.at &+ value.count
        case .sortedSet: return at &+ 1 &+ ground.u8(at)
        default: return at
        }
    }

    /// Searches the members between two offsets for a name.
    func find(_ name: RawSpan, from start: Int, to end: Int) -> (at: Int, end: Int)? {
        // Most commands spend their time here, so each kind gets a loop of its own.
        switch kind {
        case .hash: MemberForm(ground: ground, kind: .hash).search(name, start, end)
        case .sortedSet:
            MemberForm(ground: ground, kind: .sortedSet).search(name, start, end)
        default: MemberForm(ground: ground, kind: .set).search(name, start, end)
        }
    }

    @inline(__always)
    private func search(_ name: RawSpan, _ start: Int, _ end: Int) -> (at: Int, end: Int)? {
        let count = name.count
        // Names of one length often begin alike, so their ends are compared first.
        // An empty name ends with its length, which is 0.
        let last = name.last ?? 0
        let tail = count < 8 ? 0 : name.integer(at: count - 8, as: UInt64.self)
        guard start < end else { return nil }
        // This covers each member's first byte, and the check of `behind` covers its name.
        invariant(start >= 0 && end <= ground.count, "a search outside of its collection")
        var at = start
        while at < end {
            let first = unsafe Int(ground.unchecked(at, as: UInt8.self))
            guard _fastPath(first < 240) else {
                let text = text(near(at))
                let next = self.end(at)
                if text.count == count, ground.isEqual(text.at, name) { return (at, next) }
                at = next
                continue
            }
            let behind = at &+ 1 &+ first
            checkIndex(behind, count: kind == .set ? ground.count &+ 1 : ground.count)
            let next = self.end(behind: behind)
            if first == count,
                unsafe count < 8
                    ? ground.unchecked(behind &- 1, as: UInt8.self) == last
                    : ground.unchecked(behind &- 8, as: UInt64.self) == tail,
                ground.isEqual(at &+ 1, name)
            {
                return (at, next)
            }
            at = next
        }
        return nil
    }

    /// Finds a member's position among the sorted set members between two offsets. Returns its
    /// offset and the number of members before it.
    func place(
        of probe: MemberTree.Probe, from start: Int, to end: Int
    ) -> (at: Int, index: Int) {
        let score = MemberForm.score(ofKey: probe.key)
        var at = start
        var index = 0
        while at < end {
            (at, index) = skip(below: score, from: at, index, to: end)
            guard at < end, comes(at, before: probe) else { break }
            at = self.end(at)
            index &+= 1
        }
        return (at, index)
    }

    /// Skips the members that have short names and lower scores. ZADD spends its time
    /// here, so the loop calls nothing.
    @inline(__always)
    private func skip(
        below score: Double, from start: Int, _ index: Int, to end: Int
    ) -> (at: Int, index: Int) {
        // A short name and its score have less than 256 bytes, so the reads stay within the bytes.
        let end = min(end, ground.count &- 256)
        invariant(start >= 0, "a search outside of its collection")
        var at = start
        var index = index
        while at < end {
            let length = unsafe Int(ground.unchecked(at, as: UInt8.self))
            guard length < 240 else { break }
            let scoreAt = at &+ 1 &+ length
            let bytes = unsafe Int(ground.unchecked(scoreAt, as: UInt8.self))
            let word = unsafe ground.unchecked(scoreAt &+ 1, as: UInt64.self)
            if _fastPath(bytes & 7 != 0) {
                // A whole number of up to seven bytes, with its sign.
                let unused = Int64(64 &- 8 &* bytes)
                guard Double((Int64(bitPattern: word) &<< unused) &>> unused) < score else { break }
            } else {
                guard (bytes == 0 ? 0 : Double(bitPattern: word)) < score else { break }
            }
            at = scoreAt &+ 1 &+ bytes
            index &+= 1
        }
        return (at, index)
    }

    @inline(__always)
    func comes(_ at: Int, before probe: MemberTree.Probe) -> Bool {
        let key = MemberForm.orderKey(score(ofMember: at))
        if key != probe.key { return key < probe.key }
        return name(at).compare(probe.name) < 0
    }

    /// A member's encoded size, whether it is stored inline or in its own pages.
    func length(_ at: Int) -> Int {
        ground.u8(at) == MemberForm.farMark ? ground.u32(at + 5) : end(at) - at
    }

    /// The offset of a member's bytes, whether they are inline or in its own pages.
    @inline(__always)
    func near(_ at: Int) -> Int {
        ground.u8(at) == MemberForm.farMark ? MemberPages.offset(ground.u32(at + 1)) : at
    }

    @inline(__always)
    @_lifetime(copy self)
    func name(_ at: Int) -> RawSpan {
        let text = text(near(at))
        return ground.bytes(text.at, text.count)
    }

    @_lifetime(copy self)
    func member(_ at: Int) -> Member {
        let name = text(near(at))
        let next = name.at + name.count
        let bytes = ground.bytes(name.at, name.count)
        switch kind {
        case .hash:
            let value = text(next)
            return Member(
                name: bytes, value: ground.bytes(value.at, value.count), score: 0,
                endMs: endMs(next))
        case .sortedSet:
            return Member(name: bytes, value: RawSpan(), score: score(next))
        default: return Member(name: bytes, value: RawSpan(), score: 0)
        }
    }

    /// The score of the member at an offset.
    @inline(__always)
    func score(ofMember at: Int) -> Double {
        let name = text(near(at))
        return score(name.at + name.count)
    }

    // MARK: Field expiries

    @inline(__always)
    private func endMs(_ valueAt: Int) -> Int64 {
        ground.u8(valueAt) == MemberForm.endMark ? Int64(bitPattern: ground.u64(valueAt + 1)) : 0
    }

    @inline(__always)
    func endMs(ofMember at: Int) -> Int64 {
        guard kind == .hash else { return 0 }
        let name = text(near(at))
        return endMs(name.at + name.count)
    }

    /// Writes the expiry that precedes a field's value, and returns the value's offset.
    @inline(__always)
    static func write(endMs: Int64, _ ground: Ground, at start: Int) -> Int {
        guard endMs != 0 else { return start }
        ground.put8(start, endMark)
        ground.put64(start + 1, UInt64(bitPattern: endMs))
        return start + 9
    }

    // MARK: Scores

    @inline(__always)
    func score(_ at: Int) -> Double {
        let count = ground.u8(at)
        switch count {
        case 0: return 0
        case 1: return Double(Int8(truncatingIfNeeded: ground.u8(at + 1)))
        case 2: return Double(Int16(truncatingIfNeeded: ground.u16(at + 1)))
        case 8: return Double(bitPattern: ground.u64(at + 1))
        default:
            var number = UInt64(ground.u16(at + 1))
            for place in 2..<count { number |= UInt64(ground.u8(at + 1 + place)) << (8 * place) }
            let unused = 64 - 8 * count
            return Double(Int64(bitPattern: number << unused) >> unused)
        }
    }

    /// The encoded size of a score, without its first byte.
    static func scoreBytes(_ score: Double) -> Int {
        guard let number = wholeNumber(score) else { return 8 }
        if number == 0 { return 0 }
        let bits = 65 - (number < 0 ? ~number : number).leadingZeroBitCount
        return (bits + 7) / 8
    }

    /// The score as a whole number of up to seven bytes. Minus zero becomes zero, as it does in Redis.
    private static func wholeNumber(_ score: Double) -> Int64? {
        guard abs(score) < 0x1p53, score.rounded(.towardZero) == score else { return nil }
        return Int64(score)
    }

    /// An integer that sorts in the same order as the score.
    @inline(__always)
    static func orderKey(_ score: Double) -> UInt64 {
        let bits = (score + 0).bitPattern
        return bits >> 63 == 0 ? bits | 1 << 63 : ~bits
    }

    /// The inverse of `orderKey`. A key beyond the infinities gives NaN.
    @inline(__always)
    private static func score(ofKey key: UInt64) -> Double {
        Double(bitPattern: key >> 63 == 0 ? ~key : key ^ 1 << 63)
    }

    // MARK: Writing

    /// Writes a length-prefixed string and returns its end offset.
    static func write(_ text: RawSpan, _ ground: Ground, at start: Int) -> Int {
        let length = text.count
        let next = start + lengthBytes(length)
        if length < 240 {
            ground.put8(start, length)
        } else if length <= 0xFFFF {
            ground.put8(start, 240)
            ground.put16(start + 1, length)
        } else {
            ground.put8(start, 241)
            ground.put32(start + 1, length)
        }
        ground.put(next, text)
        return next + length
    }

    static func write(_ score: Double, _ ground: Ground, at start: Int) -> Int {
        let count = scoreBytes(score)
        ground.put8(start, count)
        if count == 8 {
            ground.put64(start + 1, score.bitPattern)
        } else {
            let number = Int64(score)
            for place in 0..<count {
                ground.put8(start + 1 + place, Int(truncatingIfNeeded: number >> (8 * place)))
            }
        }
        return start + 1 + count
    }
}
