/// A parsed request line and its fields. It copies nothing and holds only ranges of the
/// connection's bytes. All ranges count from the first byte that was parsed.
public struct HTTPRequestHead: Sendable, BitwiseCopyable {
    /// The form of the request target (RFC 9112 3.2).
    public enum TargetForm: UInt8, Sendable, BitwiseCopyable {
        case origin
        /// `http://host/path`; the host of the target replaces the Host field.
        case absolute
        /// `OPTIONS *`.
        case asterisk
        /// `CONNECT host:port`.
        case authority
    }

    public internal(set) var method: HTTPMethod = .other
    public internal(set) var target: TargetForm = .origin
    /// 1 for HTTP/1.1 and for any later minor version, 0 for HTTP/1.0.
    public internal(set) var minorVersion: UInt8 = 1
    /// Whether the connection may serve another request when this one is done.
    public internal(set) var keepAlive = true
    /// Whether the client waits for `100 Continue` before it sends its body.
    public internal(set) var expectsContinue = false
    /// Whether Connection names `upgrade` and there is an Upgrade field.
    public internal(set) var isUpgrade = false
    /// Whether there is a `?`; `/x?` has a query, an empty one.
    public internal(set) var hasQuery = false
    /// The path as it was sent, not percent-decoded, beginning with a slash.
    public internal(set) var path = ByteRange(start: 0, count: 0)
    /// The bytes after the first `?`.
    public internal(set) var query = ByteRange(start: 0, count: 0)
    /// Where the body, or the next request, begins.
    public internal(set) var headByteCount: UInt32 = 0
    /// Where the first field line begins.
    public internal(set) var fieldsStart: UInt32 = 0
    public internal(set) var body: HTTPBodyFraming = .none
    /// Where `HTTPHeadCache` has these fields, or `none`.
    public internal(set) var section = HTTPHeadCache.Section.none

    /// The base of the offsets in the slots: the position of the version, or the first byte if the
    /// target contains a host. So field offsets do not depend on the length of the path.
    @usableFromInline var fieldsBase: UInt32 = 0
    @usableFromInline var present: UInt32 = 0
    @usableFromInline var repeated: UInt32 = 0
    @usableFromInline var slots = InlineArray<29, UInt32>(repeating: 0)

    /// An empty head, for the parser to fill.
    public init() {}

    /// Copies the parsed fields of another head. This request must have the same field bytes, and
    /// its version starts at `base`.
    @inline(__always)
    mutating func copyFields(from other: borrowing HTTPRequestHead, at base: UInt32) {
        minorVersion = other.minorVersion
        keepAlive = other.keepAlive
        expectsContinue = other.expectsContinue
        isUpgrade = other.isUpgrade
        body = other.body
        present = other.present
        repeated = other.repeated
        slots = other.slots
        fieldsBase = base
        fieldsStart = base &+ (other.fieldsStart &- other.fieldsBase)
        headByteCount = base &+ (other.headByteCount &- other.fieldsBase)
    }

    /// Clears the previous request. The slots are not cleared: `present` marks the valid ones.
    @inline(__always)
    mutating func reset() {
        method = .other
        target = .origin
        minorVersion = 1
        keepAlive = true
        expectsContinue = false
        isUpgrade = false
        hasQuery = false
        query = ByteRange(start: 0, count: 0)
        body = .none
        section = .none
        fieldsBase = 0
        present = 0
        repeated = 0
    }

    @inlinable @inline(__always)
    public func has(_ field: HTTPKnownField) -> Bool { present & field.bit != 0 }

    /// True for a keep-alive HTTP/1.1 request with no body and no field that needs handling. The
    /// path alone then determines the reply to a public read.
    var fieldsArePlain: Bool {
        present & ~HTTPKnownField.irrelevantToRead == 0 && minorVersion == 1 && keepAlive
            && body == .none
    }

    /// The field's value, without surrounding white space. For a repeated field, the first value.
    @inlinable @inline(__always)
    public func valueRange(of field: HTTPKnownField) -> ByteRange? {
        guard has(field) else { return nil }
        let slot = slots[Int(field.rawValue)]
        return ByteRange(start: fieldsBase &+ (slot & 0xFFFF), count: slot &>> 16)
    }

    /// The same, counted from the version of the request line.
    func rangeInSection(of field: HTTPKnownField) -> Range<Int>? {
        valueRange(of: field).map { Int($0.start &- fieldsBase)..<Int($0.end &- fieldsBase) }
    }

    /// Whether the field has more than one line. Use `HTTPFieldLines` to read them all.
    @inlinable
    public func isRepeated(_ field: HTTPKnownField) -> Bool { repeated & field.bit != 0 }

    /// All field lines, in the order they were sent.
    public var fieldLines: HTTPFieldLines { HTTPFieldLines(self) }

    /// Offsets fit sixteen bits because no head is longer than `HTTPLimits.headBytesCeiling`.
    @inline(__always)
    mutating func setValueRange(of field: HTTPKnownField, from start: Int, to end: Int) {
        let count = UInt32(truncatingIfNeeded: end &- start)
        let from = UInt32(truncatingIfNeeded: start) &- fieldsBase
        slots[Int(field.rawValue)] = count &<< 16 | from
    }
}

/// How the end of a body is found (RFC 9112 6).
public enum HTTPBodyFraming: Equatable, Sendable, BitwiseCopyable {
    /// The request has no framing field, so it has no body.
    case none
    case length(UInt64)
    case chunked
}

/// Iterates over the field lines of a parsed head. Use it for unknown or repeated fields.
public struct HTTPFieldLines: Sendable, BitwiseCopyable {
    private var next: Int
    private let end: Int

    init(_ head: HTTPRequestHead) {
        next = Int(head.fieldsStart)
        end = Int(head.headByteCount) - 2
    }

    /// The next line. `bytes` must be the bytes the head was parsed from. The parser validated
    /// them, so they are not checked again.
    public mutating func next(in bytes: RawSpan) -> (name: ByteRange, value: ByteRange)? {
        guard next < end else { return nil }
        let nameEnd = ByteScan.tokenEnd(bytes, from: next, to: end)
        var start = nameEnd + 1
        while start < end, ByteScan.isBlank(bytes.byte(start)) { start += 1 }
        let lineEnd = ByteScan.fieldValueEnd(bytes, from: start, to: end)
        var valueEnd = lineEnd
        while valueEnd > start, ByteScan.isBlank(bytes.byte(valueEnd - 1)) { valueEnd -= 1 }
        let name = ByteRange(next, upTo: nameEnd)
        next = lineEnd + 2
        return (name, ByteRange(start, upTo: valueEnd))
    }
}
