internal import CBytes
internal import Glibc
import Safety

/// A cache of parsed header sections. Repeated bytes are compared instead of parsed again.
///
/// A client's requests usually differ only in the path. The section after it (the version and all
/// fields) stays the same. The parse result depends only on the bytes and the limits, so an equal
/// section gives the same result. For a section with a token, comparing costs a tenth of parsing.
/// Writes also differ in the values of Content-Length and Idempotency-Key. If those keep their lengths,
/// only they are parsed again.
///
/// A connection's entry is its number modulo the entry count. The most recent section of any
/// connection is tried first. If sections keep changing, the cache stops storing them, except for
/// an occasional trial.
///
/// It is safe because it owns its memory, makes all entry numbers itself, and checks the length of
/// a section against both the entry and the bytes.
@safe
public struct HTTPHeadCache: ~Copyable {
    /// A longer section is parsed each time.
    static let bytesMax = 1024 - MemoryLayout<HTTPRequestHead>.stride
    private static let entryBytes = 1024
    static let entryCount = 256
    /// The cost of storing one section, measured in cache hits.
    private static let storeCost = 4
    private static let creditMax = 64
    /// A flag in `counts`: the fields need no handling (`fieldsArePlain`).
    private static let plainFlag: UInt16 = 1 << 15
    /// While cache hits do not pay for storing, only one missed head in this many is stored.
    private static let trialEvery = 16

    /// Each entry holds a head, then the bytes of its section. Unused entries are not touched.
    private let entries: UnsafeMutableRawPointer
    private let counts: UnsafeMutablePointer<UInt16>
    /// How many sections each entry has held.
    private let serials: UnsafeMutablePointer<UInt32>
    private var last = 0
    private var credit = creditMax
    private var misses = 0

    /// Identifies a cached section. Requests with an equal `Section` have the same fields, except for the
    /// values of Content-Length and Idempotency-Key. So the caller may cache the sender's identity by it.
    @frozen public struct Section: Equatable, Sendable, BitwiseCopyable {
        @usableFromInline let index: UInt32
        @usableFromInline let serial: UInt32

        @inlinable init(entry: Int, serial: UInt32) {
            index = UInt32(truncatingIfNeeded: entry)
            self.serial = serial
        }

        @inlinable public var entry: Int { Int(index) }

        @inlinable public static var none: Section { Section(entry: 0, serial: 0) }
        public static let count = entryCount
    }

    public init() {
        unsafe entries = .allocate(byteCount: Self.entryCount * Self.entryBytes, alignment: 64)
        unsafe counts = .allocate(capacity: Self.entryCount)
        unsafe counts.initialize(repeating: 0, count: Self.entryCount)
        unsafe serials = .allocate(capacity: Self.entryCount)
        unsafe serials.initialize(repeating: 0, count: Self.entryCount)
    }

    deinit {
        // The cached fields may contain tokens.
        unsafe explicit_bzero(entries, Self.entryCount * Self.entryBytes)
        unsafe entries.deallocate()
        unsafe counts.deallocate()
        unsafe serials.deallocate()
    }

    /// Parses a GET, PUT or POST of a plain path whose section is cached. False means a cache miss, and
    /// the caller must run the parser.
    @inline(__always)
    public mutating func parseFromCache(
        _ bytes: RawSpan, connection: UInt32, limits: borrowing HTTPLimits,
        into head: inout HTTPRequestHead
    ) -> Bool {
        guard bytes.byteCount >= 16 else { return false }
        let method: HTTPMethod
        if bytes.begins(with: "GET /") {
            method = .get
        } else if bytes.begins(with: "PUT /") {
            method = .put
        } else if bytes.begins(with: "POST /") {
            method = .post
        } else {
            return false
        }
        let start = method == .post ? 5 : 4
        let end = min(bytes.byteCount, limits.headBytesMax)
        let stop = ByteScan.targetEnd(bytes, from: start, to: end)
        guard stop < end, bytes.byte(stop) == 0x20, stop &- start <= limits.targetBytesMax
        else { return false }
        let offset = stop &+ 1
        if let entry = findEntry(matching: bytes, from: offset, to: end, connection: connection) {
            copyFields(ofEntry: entry, at: offset, into: &head)
        } else {
            guard method != .get,
                parseSimilarSection(
                    bytes.extracting(first: end), from: offset, connection: connection,
                    limits: limits, into: &head)
            else { return false }
        }
        head.method = method
        head.target = .origin
        head.hasQuery = false
        head.query = ByteRange(start: 0, count: 0)
        head.path = ByteRange(start, upTo: stop)
        return true
    }

    /// Like `parseFromCache`, for the most common request: a GET with plain fields, whose last path
    /// segment starts at `keyOffset` and needs no decoding. Returns the end of that segment, the
    /// end of the head and the section. nil means a cache miss.
    @inline(__always)
    public mutating func parsePlainGetFromCache(
        _ bytes: RawSpan, keyOffset: Int, connection: UInt32, limits: borrowing HTTPLimits
    ) -> (keyEnd: Int, headEnd: Int, section: Section)? {
        let end = min(bytes.byteCount, limits.headBytesMax)
        let stop = ByteScan.plainPathEnd(bytes, from: keyOffset, to: end)
        guard stop < end, bytes.byte(stop) == 0x20, stop &- 4 <= limits.targetBytesMax else {
            return nil
        }
        let offset = stop &+ 1
        guard let entry = findEntry(matching: bytes, from: offset, to: end, connection: connection)
        else { return nil }
        let count = unsafe counts[entry]
        guard count & Self.plainFlag != 0 else { return nil }
        return unsafe (
            stop, offset &+ Int(count & ~Self.plainFlag),
            Section(entry: entry, serial: serials[entry])
        )
    }

    /// Caches the section of a head that was just parsed from these bytes.
    public mutating func store(
        _ bytes: RawSpan, connection: UInt32, head: inout HTTPRequestHead
    ) {
        let offset = Int(head.fieldsBase)
        let count = Int(head.headByteCount) &- offset
        guard head.target == .origin,
            head.method == .get || head.method == .put || head.method == .post,
            count <= Self.bytesMax
        else { return }
        misses &+= 1
        guard credit >= Self.storeCost || misses % Self.trialEvery == 0 else { return }
        credit = max(0, credit &- Self.storeCost)
        let entry = Int(connection) & (Self.entryCount &- 1)
        last = entry
        let serials = unsafe serials
        unsafe serials[entry] &+= 1
        head.section = unsafe Section(entry: entry, serial: serials[entry])
        unsafe counts[entry] =
            UInt16(truncatingIfNeeded: count) | (head.fieldsArePlain ? Self.plainFlag : 0)
        unsafe self.headPointer(ofEntry: entry).initialize(to: head)
        let buffer = unsafe UnsafeMutableRawBufferPointer(
            start: sectionPointer(ofEntry: entry), count: Self.bytesMax)
        unsafe buffer.copyMemory(from: bytes.extracting(offset..<offset + count).unsafeBuffer)
    }

    /// The value of a field in a section that was just looked up.
    public mutating func value(of field: HTTPKnownField, in cached: Section)
        -> UnsafeRawBufferPointer?
    {
        let head = unsafe headPointer(ofEntry: cached.entry)
        guard let range = unsafe head.pointee.valueRange(of: field) else { return nil }
        let offset = unsafe Int(range.start &- head.pointee.fieldsBase)
        return unsafe UnsafeRawBufferPointer(
            start: sectionPointer(ofEntry: cached.entry) + offset, count: Int(range.count))
    }

    @inline(__always)
    private func copyFields(ofEntry entry: Int, at offset: Int, into head: inout HTTPRequestHead) {
        unsafe head.copyFields(
            from: headPointer(ofEntry: entry).pointee, at: UInt32(truncatingIfNeeded: offset))
        head.section = unsafe Section(entry: entry, serial: serials[entry])
    }

    /// Parses a section that differs from a cached one only in the values that change between writes.
    @inline(never)
    private mutating func parseSimilarSection(
        _ bytes: RawSpan, from offset: Int, connection: UInt32, limits: borrowing HTTPLimits,
        into head: inout HTTPRequestHead
    ) -> Bool {
        let rest = bytes.extracting(offset...)
        var entry = last
        var length = bodyLength(in: rest, ifSimilarTo: entry)
        if length == nil {
            entry = Int(connection) & (Self.entryCount &- 1)
            length = bodyLength(in: rest, ifSimilarTo: entry)
        }
        guard let length, length <= limits.bodyBytesMax else { return false }
        last = entry
        countHit()
        copyFields(ofEntry: entry, at: offset, into: &head)
        head.body = .length(length)
        return true
    }

    /// The Content-Length of the section with which `bytes` begin. nil: the parser would not find the
    /// entry's fields in it.
    private func bodyLength(in bytes: RawSpan, ifSimilarTo entry: Int) -> UInt64? {
        let count = unsafe Int(counts[entry] & ~Self.plainFlag)
        guard count > 0, count <= bytes.count else { return nil }
        let known = unsafe headPointer(ofEntry: entry)
        // Whether a client waits for `100 Continue` depends on the length.
        guard let length = unsafe known.pointee.rangeInSection(of: .contentLength),
            unsafe !known.pointee.has(.expect)
        else { return nil }
        let key = unsafe known.pointee.rangeInSection(of: .idempotencyKey) ?? count..<count
        let (first, second) = length.lowerBound < key.lowerBound ? (length, key) : (key, length)
        let section = unsafe RawSpan(
            unsafeBuffer: .init(start: sectionPointer(ofEntry: entry), count: count))
        @inline(always) func isSame(_ range: Range<Int>) -> Bool {
            bytes.extracting(range).equals(section.extracting(range))
        }
        guard isSame(0..<first.lowerBound), isSame(first.upperBound..<second.lowerBound),
            isSame(second.upperBound..<count),
            // Such a value has no blank and no line end.
            ByteScan.targetEnd(bytes, from: key.lowerBound, to: key.upperBound) == key.upperBound
        else { return nil }
        return HTTPFieldRules.contentLength(bytes, from: length.lowerBound, to: length.upperBound)
    }

    @inline(__always)
    private mutating func countHit() {
        if credit < Self.creditMax { credit &+= 1 }
    }

    /// The entry whose section matches the bytes at `offset`.
    @inline(__always)
    private mutating func findEntry(
        matching bytes: RawSpan, from offset: Int, to end: Int, connection: UInt32
    ) -> Int? {
        var entry = last
        if !matches(entry: entry, bytes, from: offset, to: end) {
            entry = Int(connection) & (Self.entryCount &- 1)
            guard matches(entry: entry, bytes, from: offset, to: end) else { return nil }
            last = entry
        }
        countHit()
        return entry
    }

    @inline(__always)
    private func headPointer(ofEntry entry: Int) -> UnsafeMutablePointer<HTTPRequestHead> {
        unsafe (entries + entry &* Self.entryBytes).assumingMemoryBound(to: HTTPRequestHead.self)
    }

    @inline(__always)
    private func sectionPointer(ofEntry entry: Int) -> UnsafeMutableRawPointer {
        unsafe entries + (entry &* Self.entryBytes &+ MemoryLayout<HTTPRequestHead>.stride)
    }

    /// Whether the bytes from `offset` on begin with an entry's section. A section is never shorter
    /// than its version and two line ends.
    @inline(__always)
    private func matches(entry: Int, _ bytes: RawSpan, from offset: Int, to end: Int) -> Bool {
        let count = unsafe Int(counts[entry] & ~Self.plainFlag)
        guard count > 8, offset &+ count <= end else { return false }
        let known = unsafe sectionPointer(ofEntry: entry)
        return unsafe bytes.withUnsafeBytes { mine in
            let start = unsafe mine.baseAddress.unsafelyUnwrapped + offset
            return unsafe count > 128
                ? memcmp(start, known, count) == 0 : nt_same(start, known, count)
        }
    }
}
