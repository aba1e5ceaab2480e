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
    public let expiresAtMs: Int64

    @inline(__always) @_lifetime(copy name, copy value)
    init(name: RawSpan, value: RawSpan, score: Double, expiresAtMs: Int64 = 0) {
        self.name = name
        self.value = value
        self.score = score
        self.expiresAtMs = expiresAtMs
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
struct MemberEncoding: ~Escapable {
    let view: ByteView
    let kind: ValueKind

    static let farMark = 255
    static let farBytes = 9
    private static let expiryMark = 242

    @inline(__always) @_lifetime(copy view)
    init(view: ByteView, kind: ValueKind) {
        self.view = view
        self.kind = kind
    }

    /// The encoded size of a length, in bytes.
    @inline(__always)
    static func lengthBytes(_ length: Int) -> Int {
        if length < 240 { return 1 }
        return length <= 0xFFFF ? 3 : 5
    }

    /// The offset and length of a length-prefixed string. It calls nothing, so the loops over
    /// members keep their state in registers.
    @inline(__always)
    func stringRange(at start: Int) -> (at: Int, count: Int) {
        var at = start
        var first = view.u8(at)
        if _fastPath(first < 240) { return (at &+ 1, first) }
        if first == MemberEncoding.expiryMark {
            at &+= 9
            first = view.u8(at)
            if first < 240 { return (at &+ 1, first) }
        }
        if first == 240 { return (at &+ 3, view.u16(at &+ 1)) }
        invariant(first == 241, "a member has a length of no known form")
        return (at &+ 5, view.u32(at &+ 1))
    }

    /// The end offset of the member that starts at `at`.
    @inline(__always)
    func memberEnd(at: Int) -> Int {
        let length = view.u8(at)
        return _fastPath(length < 240)
            ? memberEnd(afterName: at &+ 1 &+ length) : longMemberEnd(at: at)
    }

    @inline(never)
    private func longMemberEnd(at: Int) -> Int {
        if view.u8(at) == MemberEncoding.farMark { return at + MemberEncoding.farBytes }
        let name = stringRange(at: at)
        return memberEnd(afterName: name.at + name.count)
    }

    /// Where a member ends, given the end of its name.
    @inline(__always)
    func memberEnd(afterName at: Int) -> Int {
        switch kind {
        case .hash:
            let value = stringRange(at: at)
            return value.at &+ value.count
        case .sortedSet: return at &+ 1 &+ view.u8(at)
        default: return at
        }
    }

    /// The offset that lies `count` members after `start`, or `end` if there are fewer.
    func offset(_ count: Int, membersAfter start: Int, to end: Int) -> Int {
        var at = start
        var left = count
        while left > 0, at < end {
            at = memberEnd(at: at)
            left &-= 1
        }
        return at
    }

    // MARK: Searching by name

    /// The length and the last eight bytes of a name. Names of one length often begin alike, so
    /// their ends tell them apart best.
    private struct NameEnding {
        let length: Int
        /// The bytes as they lie in the word that ends with the name.
        private var bytes: UInt64 = 0
        /// Leaves out the bytes before a short name.
        private var mask = UInt64.max

        @inline(__always)
        init(_ name: RawSpan) {
            length = name.count
            if length >= 8 {
                bytes = name.integer(at: length - 8)
            } else {
                mask = ~(UInt64.max &>> UInt64(8 &* length))
                for index in 0..<length { bytes = bytes >> 8 | UInt64(name[index]) << 56 }
            }
        }

        @inline(__always)
        func matches(_ word: UInt64) -> Bool { word & mask == bytes }
    }

    /// Searches the members between two offsets for a name.
    func find(_ name: RawSpan, from start: Int, to end: Int) -> (at: Int, end: Int)? {
        let ending = NameEnding(name)
        var at = start
        while at < end {
            at = nextCandidate(for: ending, from: at, to: end)
            guard at < end else { break }
            let next = memberEnd(at: at)
            if self.name(at: at).equals(name) { return (at, next) }
            at = next
        }
        return nil
    }

    /// Most commands spend their time here, so each kind gets a loop of its own.
    @inline(never)
    private func nextCandidate(for ending: NameEnding, from at: Int, to end: Int) -> Int {
        // The word that ends with a name must not begin before the collection.
        guard at >= 7 else { return at }
        let view = view.prefix(end)
        return switch kind {
        case .hash: MemberEncoding(view: view, kind: .hash).skipMembers(unlike: ending, from: at)
        case .sortedSet:
            MemberEncoding(view: view, kind: .sortedSet).skipMembers(unlike: ending, from: at)
        default: MemberEncoding(view: view, kind: .set).skipMembers(unlike: ending, from: at)
        }
    }

    /// Skips the members that have short names with another ending. `start` is at least 7.
    @inline(__always)
    private func skipMembers(unlike ending: NameEnding, from start: Int) -> Int {
        var at = start
        while view.contains(offset: at) {
            let length = view.u8(at)
            let behind = at &+ 1 &+ length
            guard _fastPath(length < 240 && view.contains(offset: behind)) else { break }
            let word = unsafe view.loadUnchecked(at: behind &- 8, as: UInt64.self)
            if _slowPath(ending.matches(word)), length == ending.length { break }
            at = memberEnd(afterName: behind)
        }
        return at
    }

    // MARK: Searching by score

    /// A comparison of names costs about as much as stepping over this many members.
    private static let comparisonStride = 8

    /// Finds a member's position among the sorted set members between two offsets. Returns its
    /// offset and the number of members before it.
    func position(
        of probe: MemberTree.SearchKey, from start: Int, to end: Int
    ) -> (at: Int, index: Int) {
        let score = MemberEncoding.score(ofKey: probe.key)
        var (at, index) = skipMembers(below: score, from: start, to: end)
        guard at < end, memberSorts(at: at, before: probe) else { return (at, index) }
        // The member at `at` always sorts before the probe. A step that goes too far is halved.
        var stride = MemberEncoding.comparisonStride
        while true {
            let ahead = offset(stride, membersAfter: at, to: end)
            if ahead < end, memberSorts(at: ahead, before: probe) {
                at = ahead
                index += stride
            } else if stride > 1 {
                stride /= 2
            } else {
                return (ahead, index + 1)
            }
        }
    }

    /// Skips the members that have short names and lower scores. ZADD spends its time
    /// here, so the loop calls nothing.
    @inline(__always)
    private func skipMembers(
        below score: Double, from start: Int, to end: Int
    ) -> (at: Int, index: Int) {
        // A short name and its score have less than 256 bytes, so the reads stay within the bytes.
        let end = min(end, view.count &- 256)
        invariant(start >= 0, "a search outside of its collection")
        var at = start
        var index = 0
        while at < end {
            let length = unsafe Int(view.loadUnchecked(at: at, as: UInt8.self))
            guard length < 240 else { break }
            let scoreAt = at &+ 1 &+ length
            let bytes = unsafe Int(view.loadUnchecked(at: scoreAt, as: UInt8.self))
            let bits = unsafe view.loadUnchecked(at: scoreAt &+ 1, as: UInt64.self)
            if _fastPath(bytes & 7 != 0) {
                // A whole number of up to seven bytes, with its sign.
                let unused = Int64(64 &- 8 &* bytes)
                guard Double((Int64(bitPattern: bits) &<< unused) &>> unused) < score else { break }
            } else {
                guard (bytes == 0 ? 0 : Double(bitPattern: bits)) < score else { break }
            }
            at = scoreAt &+ 1 &+ bytes
            index &+= 1
        }
        return (at, index)
    }

    @inline(__always)
    func memberSorts(at: Int, before probe: MemberTree.SearchKey) -> Bool {
        let key = MemberEncoding.orderKey(for: score(ofMember: at))
        if key != probe.key { return key < probe.key }
        return name(at: at).compare(probe.name) < 0
    }

    // MARK: Reading a member

    /// A member's encoded size, whether it is stored inline or in its own pages.
    func encodedSize(ofMemberAt at: Int) -> Int {
        view.u8(at) == MemberEncoding.farMark ? view.u32(at + 5) : memberEnd(at: at) - at
    }

    /// The offset of a member's bytes, whether they are inline or in its own pages.
    @inline(__always)
    func dataOffset(at: Int) -> Int {
        view.u8(at) == MemberEncoding.farMark ? MemberPages.offset(ofPage: view.u32(at + 1)) : at
    }

    @inline(__always)
    @_lifetime(copy self)
    func name(at: Int) -> RawSpan {
        let text = stringRange(at: dataOffset(at: at))
        return view.bytes(at: text.at, count: text.count)
    }

    @_lifetime(copy self)
    func member(at: Int) -> Member {
        let name = stringRange(at: dataOffset(at: at))
        let next = name.at + name.count
        let bytes = view.bytes(at: name.at, count: name.count)
        switch kind {
        case .hash:
            let value = stringRange(at: next)
            return Member(
                name: bytes, value: view.bytes(at: value.at, count: value.count), score: 0,
                expiresAtMs: expiry(at: next))
        case .sortedSet:
            return Member(name: bytes, value: RawSpan(), score: score(at: next))
        default: return Member(name: bytes, value: RawSpan(), score: 0)
        }
    }

    /// The score of the member at an offset.
    @inline(__always)
    func score(ofMember at: Int) -> Double {
        let name = stringRange(at: dataOffset(at: at))
        return score(at: name.at + name.count)
    }

    // MARK: Field expiries

    @inline(__always)
    private func expiry(at valueAt: Int) -> Int64 {
        view.u8(valueAt) == MemberEncoding.expiryMark ? Int64(bitPattern: view.u64(valueAt + 1)) : 0
    }

    @inline(__always)
    func expiry(ofMember at: Int) -> Int64 {
        guard kind == .hash else { return 0 }
        let name = stringRange(at: dataOffset(at: at))
        return expiry(at: name.at + name.count)
    }

    /// Writes the expiry that precedes a field's value, and returns the value's offset.
    @inline(__always)
    static func write(expiresAtMs: Int64, into view: ByteView, at start: Int) -> Int {
        guard expiresAtMs != 0 else { return start }
        view.put8(start, expiryMark)
        view.put64(start + 1, UInt64(bitPattern: expiresAtMs))
        return start + 9
    }

    // MARK: Scores

    @inline(__always)
    func score(at: Int) -> Double {
        let count = view.u8(at)
        switch count {
        case 0: return 0
        case 1: return Double(Int8(truncatingIfNeeded: view.u8(at + 1)))
        case 2: return Double(Int16(truncatingIfNeeded: view.u16(at + 1)))
        case 8: return Double(bitPattern: view.u64(at + 1))
        default:
            var number = UInt64(view.u16(at + 1))
            for index in 2..<count { number |= UInt64(view.u8(at + 1 + index)) << (8 * index) }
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
    static func orderKey(for score: Double) -> UInt64 {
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
    static func write(_ text: RawSpan, into view: ByteView, at start: Int) -> Int {
        let length = text.count
        let next = start + lengthBytes(length)
        if length < 240 {
            view.put8(start, length)
        } else if length <= 0xFFFF {
            view.put8(start, 240)
            view.put16(start + 1, length)
        } else {
            view.put8(start, 241)
            view.put32(start + 1, length)
        }
        view.write(at: next, text)
        return next + length
    }

    static func write(_ score: Double, into view: ByteView, at start: Int) -> Int {
        let count = scoreBytes(score)
        view.put8(start, count)
        if count == 8 {
            view.put64(start + 1, score.bitPattern)
        } else {
            let number = Int64(score)
            for index in 0..<count {
                view.put8(start + 1 + index, Int(truncatingIfNeeded: number >> (8 * index)))
            }
        }
        return start + 1 + count
    }
}
