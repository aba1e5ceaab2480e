import Safety

/// An in-place view of the members of a hash, a set or a sorted set. Valid as long as the record.
///
/// A small collection is two bytes (kind and count) followed by its members. Hashes and sets keep
/// insertion order; sorted sets order by score and name. A large collection has pages (see
/// `MemberPages`), in which hashes and sets are ordered by a secret hash.
///
/// It is safe because everything that reads through its pointer is `@unsafe`. Its caller must
/// know that the collection has not changed or moved. Offsets and ranks are checked.
@safe
public struct Members {
    static let pagedMark = 128
    /// Set in the first byte of a hash once a field has an expiry; see FieldExpiryLookup.swift.
    static let expiriesMark = 64
    static let flatHeadBytes = 2

    private let value: UnsafeRawBufferPointer
    public let kind: ValueKind
    public let isPaged: Bool
    public let count: Int
    /// The total encoded size of the members.
    public let bytes: Int

    @inline(__always)
    public init(_ value: UnsafeRawBufferPointer) {
        unsafe self.value = value
        let view = unsafe ByteView(reading: value.bytes)
        let first = view.u8(0)
        kind = ValueKind(rawValue: UInt8(first & 15)) ?? .set
        isPaged = first & Members.pagedMark != 0
        count = isPaged ? view.u32(MemberPages.countAt) : view.u8(1)
        bytes =
            isPaged
            ? Int(truncatingIfNeeded: view.u64(MemberPages.bytesAt))
            : view.count - Members.flatHeadBytes
    }

    /// An empty collection, for a key that does not exist.
    public init(none kind: ValueKind) {
        unsafe value = UnsafeRawBufferPointer(start: nil, count: 0)
        self.kind = kind
        isPaged = false
        count = 0
        bytes = 0
    }

    public var isEmpty: Bool { count == 0 }

    @unsafe var reader: MemberReader {
        @inline(__always) @_lifetime(immortal) get {
            let view = unsafe ByteView(.init(mutating: value.baseAddress), count: value.count)
            let encoding = MemberEncoding(view: view, kind: kind)
            return MemberReader(encoding: encoding, isPaged: isPaged, count: count)
        }
    }

    /// The used bytes of the value. The rest is spare capacity for more members.
    @unsafe
    public var usedBytes: Int { unsafe isPaged ? Self.usedBytes(of: value.bytes) : value.count }

    /// The same, without reading the rest of the head.
    @inline(always)
    static func usedBytes(of value: RawSpan) -> Int {
        guard Int(value[0]) & pagedMark != 0 else { return value.count }
        return MemberPages.valueBytes(
            pages: Int(value.integer(at: MemberPages.usedAt, as: UInt32.self)))
    }

    @unsafe @_lifetime(immortal)
    public func find(_ name: RawSpan) -> Member? {
        unsafe reader.find(name)
    }

    @unsafe
    public func contains(_ name: RawSpan) -> Bool {
        unsafe reader.contains(name)
    }

    /// A member's score in a sorted set.
    @unsafe
    public func score(of name: RawSpan) -> Double? {
        unsafe reader.score(of: name)
    }

    @unsafe @_lifetime(immortal)
    public func member(at rank: Int) -> Member {
        unsafe reader.member(at: rank)
    }

    /// Calls `body` for the members in a range of ranks, forwards or in reverse.
    @unsafe
    public func forEach(
        _ ranks: Range<Int>, isReversed: Bool = false, _ body: (Member) -> Void
    ) {
        unsafe reader.forEach(ranks, isReversed: isReversed, body)
    }

    /// The number of members with a lower score. `inclusive` also counts those with an equal score.
    @unsafe
    public func count(before score: Double, inclusive: Bool) -> Int {
        unsafe reader.count(before: score, inclusive: inclusive)
    }

    /// How many members come before a name, assuming that the names are in order. `inclusive`
    /// includes the member of that name.
    @unsafe
    public func count(before name: RawSpan, inclusive: Bool) -> Int {
        unsafe reader.count(before: name, inclusive: inclusive)
    }

    /// The first member that does not come before a name, assuming that the names are in order.
    @unsafe @_lifetime(immortal)
    public func firstMember(from name: RawSpan) -> Member? {
        unsafe reader.firstMember(from: name)
    }

    /// A member's position in the order of `forEach`.
    @unsafe
    public func rank(of name: RawSpan) -> Int? {
        unsafe reader.rank(of: name)
    }

    /// Visits `count` members or a few more. Returns the next cursor, or 0 at the end.
    ///
    /// The collection may change between calls. A member that exists throughout the scan is visited
    /// at least once.
    @unsafe
    public func scan(_ cursor: UInt64, count: Int, _ body: (Member) -> Void) -> UInt64 {
        unsafe reader.scan(cursor, count: count, body)
    }

    /// Calls `body` for each expired field until it returns false.
    @unsafe
    public func forEachExpired(at now: Int64, _ body: (Member) -> Bool) {
        unsafe reader.forEachExpired(at: now, body)
    }

    /// Whether any field has had an expiry since the hash was made.
    @unsafe
    public var hasExpiries: Bool { unsafe reader.hasExpiries }

    /// When the first field expires, in milliseconds since 1970; 0 is never.
    @unsafe
    public var earliestExpiryMs: Int64 { unsafe reader.earliestExpiryMs }

    @unsafe @inline(__always)
    public func hasExpired(at now: Int64) -> Bool { unsafe reader.hasExpired(at: now) }
}
