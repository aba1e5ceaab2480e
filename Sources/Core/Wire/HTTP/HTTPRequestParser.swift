/// The result of parsing a request head from a connection's unread bytes.
public enum HTTPHeadParsed: Sendable, BitwiseCopyable {
    /// Nothing is wrong so far, and the head has not ended: parse again with more bytes.
    case needMore
    case head(HTTPRequestHead)
    case violation(HTTPViolation)
}

/// Like `HTTPHeadParsed`, for parsing into an existing head.
public enum HTTPHeadVerdict: Equatable, Sendable, BitwiseCopyable {
    case needMore
    /// The head that was handed in now describes the request.
    case head
    case violation(HTTPViolation)
}

/// Reads the head of an HTTP/1.1 or HTTP/1.0 request (RFC 9112 2 to 6), strictly.
///
/// Parsing restarts from the first unread byte whenever more bytes arrive. Every decision is made
/// at the earliest possible byte, so the verdict can't depend on how the input was split: each
/// prefix gives either `needMore` or the final verdict. The server never waits for the rest of an
/// invalid request. Forms that HTTP parsers disagree on are refused, because they allow request
/// smuggling.
public enum HTTPRequestParser {
    @inlinable
    public static func parse(_ bytes: RawSpan, limits: HTTPLimits) -> HTTPHeadParsed {
        var head = HTTPRequestHead()
        switch parse(bytes, limits: limits, into: &head) {
        case .needMore: return .needMore
        case .head: return .head(head)
        case .violation(let violation): return .violation(violation)
        }
    }

    /// Parses into an existing head, such as the one in a connection's slot. A head is over 160 bytes,
    /// and copying it costs a quarter of parsing a short request. The head is valid only if the
    /// verdict is `head`.
    public static func parse(
        _ bytes: RawSpan, limits: HTTPLimits, into head: inout HTTPRequestHead
    ) -> HTTPHeadVerdict {
        let limit = limits.headBytesMax
        let end = min(bytes.byteCount, limit)
        head.reset()
        var offset = 0
        var step = parseRequestLine(bytes, end: end, limits: limits, offset: &offset, into: &head)
        if step == .done {
            step = parseFields(bytes, end: end, limits: limits, offset: &offset, into: &head)
        }
        switch step {
        case .done:
            head.headByteCount = UInt32(truncatingIfNeeded: offset)
            return .head
        case .incomplete: return end < limit ? .needMore : .violation(.headTooLarge)
        case .invalid(let violation): return .violation(violation)
        }
    }

    /// How reading one part of a head ended.
    enum Step: Equatable {
        case done
        /// Parsing reached `end`: the input is incomplete, or it exceeds a limit.
        case incomplete
        case invalid(HTTPViolation)
    }

    // MARK: Request line

    @inline(__always)
    private static func parseRequestLine(
        _ bytes: RawSpan, end: Int, limits: HTTPLimits, offset: inout Int,
        into head: inout HTTPRequestHead
    ) -> Step {
        var step = Step.done
        if offset < end, bytes.byte(offset) < 0x20 {
            var slow = offset
            step = skipEmptyLines(bytes, end: end, offset: &slow)
            offset = slow
        }
        if step == .done { step = parseMethod(bytes, end: end, offset: &offset, into: &head) }
        if step == .done {
            step = parseTarget(bytes, end: end, limits: limits, offset: &offset, into: &head)
        }
        if head.target != .absolute { head.fieldsBase = UInt32(truncatingIfNeeded: offset) }
        if step == .done { step = parseVersion(bytes, end: end, offset: &offset, into: &head) }
        if step == .done, head.target == .asterisk, head.method != .options {
            return .invalid(.asteriskWithoutOptions)
        }
        return step
    }

    /// RFC 9112 2.2: skips a limited number of CRLFs before a request line.
    @inline(never)
    private static func skipEmptyLines(_ bytes: RawSpan, end: Int, offset: inout Int) -> Step {
        var lines = 0
        while offset < end {
            let first = bytes.byte(offset)
            if first == 0x0A { return .invalid(.bareLineFeed) }
            guard first == 0x0D else { return .done }
            if lines == HTTPLimits.emptyLinesMax { return .invalid(.tooManyEmptyLines) }
            let step = skipLineEnd(bytes, end: end, offset: &offset)
            if step != .done { return step }
            lines += 1
        }
        return .incomplete
    }

    @inline(__always)
    private static func parseMethod(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> Step {
        if offset &+ 8 <= end {
            let word = bytes.uint64(at: offset)
            if word & 0xFFFF_FFFF == 0x2054_4547 {
                head.method = .get
                offset &+= 4
                return .done
            }
            if word & 0xFFFF_FFFF == 0x2054_5550 {
                head.method = .put
                offset &+= 4
                return .done
            }
            // Finds the lowest space exactly. A borrow can only affect the bytes above it.
            let spaces = word ^ 0x2020_2020_2020_2020
            let zeros = (spaces &- 0x0101_0101_0101_0101) & ~spaces & 0x8080_8080_8080_8080
            if zeros != 0 {
                let length = zeros.trailingZeroBitCount &>> 3
                let method = HTTPMethod(word: word, length: length)
                if method != .other {
                    head.method = method
                    offset &+= length &+ 1
                    return .done
                }
            }
        }
        // A copy, so that `offset` itself can stay in a register.
        var slow = offset
        defer { offset = slow }
        return parseMethodSlowPath(bytes, end: end, offset: &slow, into: &head)
    }

    @inline(never)
    private static func parseMethodSlowPath(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> Step {
        let start = offset
        var word: UInt64 = 0
        while offset < end {
            let byte = bytes.byte(offset)
            let length = offset &- start
            if byte == 0x20, length > 0 {
                head.method = HTTPMethod(word: word, length: length)
                offset &+= 1
                return .done
            }
            guard ASCIISet.token.contains(byte) else { return .invalid(.malformedMethod) }
            if length == HTTPLimits.methodBytesMax { return .invalid(.unknownLongMethod) }
            if length < 8 { word |= UInt64(byte) &<< UInt64(length &* 8) }
            offset &+= 1
        }
        return .incomplete
    }

    @inline(__always)
    private static func parseTarget(
        _ bytes: RawSpan, end: Int, limits: HTTPLimits, offset: inout Int,
        into head: inout HTTPRequestHead
    ) -> Step {
        guard offset < end else { return .incomplete }
        // Scan one byte past the longest target, because that byte may be the space that ends it.
        let bound = offset &+ limits.targetBytesMax &+ 1
        let stop = min(end, bound)
        let step: Step
        if bytes.byte(offset) == 0x2F, head.method != .connect {
            step = parsePathAndQuery(bytes, end: stop, offset: &offset, into: &head)
        } else {
            var slow = offset
            step = HTTPTargetForms.parseNonPathTarget(bytes, end: stop, offset: &slow, into: &head)
            offset = slow
        }
        guard step == .incomplete else { return step }
        let tooLong = bound <= end || end == limits.headBytesMax
        return tooLong ? .invalid(.targetTooLong) : .incomplete
    }

    /// Reads from the path's first slash to the space after the target.
    ///
    /// Controls, spaces, fragments and bytes beyond ASCII are refused (RFC 3986 has them encoded).
    /// Visible characters that a URI should not hold either, such as `{` or `|`, are let through:
    /// people type them, curl sends them, and nobody reads them differently.
    @inline(__always)
    static func parsePathAndQuery(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> Step {
        let start = offset
        var stop = ByteScan.targetEnd(bytes, from: start, to: end)
        guard stop < end else { return .incomplete }
        head.path = ByteRange(start, upTo: stop)
        if bytes.byte(stop) == 0x3F {
            let query = stop &+ 1
            repeat {
                stop = ByteScan.targetEnd(bytes, from: stop &+ 1, to: end)
                guard stop < end else { return .incomplete }
            } while bytes.byte(stop) == 0x3F
            head.hasQuery = true
            head.query = ByteRange(query, upTo: stop)
        }
        guard bytes.byte(stop) == 0x20 else { return .invalid(.malformedTarget) }
        offset = stop &+ 1
        return .done
    }

    @inline(__always)
    private static func parseVersion(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> Step {
        if offset &+ 10 <= end, bytes.uint64(at: offset) == 0x312E_312F_5054_5448,
            bytes.uint16(at: offset &+ 8) == 0x0A0D
        {
            offset &+= 10
            return .done
        }
        var slow = offset
        defer { offset = slow }
        return parseVersionSlowPath(bytes, end: end, offset: &slow, into: &head)
    }

    @inline(never)
    private static func parseVersionSlowPath(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> Step {
        // RFC 9112 2.3: the name is case-sensitive, each number is one digit.
        let name: StaticString = "HTTP/"
        for index in 0..<name.utf8CodeUnitCount {
            guard offset < end else { return .incomplete }
            guard unsafe bytes.byte(offset) == name.utf8Start[index] else {
                return .invalid(.malformedVersion)
            }
            offset &+= 1
        }
        guard offset < end else { return .incomplete }
        guard ByteScan.isDigit(bytes.byte(offset)) else { return .invalid(.malformedVersion) }
        guard bytes.byte(offset) == 0x31 else { return .invalid(.unsupportedVersion) }
        offset &+= 1
        guard offset < end else { return .incomplete }
        guard bytes.byte(offset) == 0x2E else { return .invalid(.malformedVersion) }
        offset &+= 1
        guard offset < end else { return .incomplete }
        guard ByteScan.isDigit(bytes.byte(offset)) else { return .invalid(.malformedVersion) }
        // A later minor version is answered as the highest one known (RFC 9110 2.5).
        head.minorVersion = bytes.byte(offset) == 0x30 ? 0 : 1
        offset &+= 1
        guard offset < end else { return .incomplete }
        if bytes.byte(offset) == 0x0A { return .invalid(.bareLineFeed) }
        guard bytes.byte(offset) == 0x0D else { return .invalid(.malformedVersion) }
        return skipLineEnd(bytes, end: end, offset: &offset)
    }

    /// Steps over the LF after a CR at `offset`.
    @inline(__always)
    private static func skipLineEnd(_ bytes: RawSpan, end: Int, offset: inout Int) -> Step {
        guard offset &+ 1 < end else { return .incomplete }
        guard bytes.byte(offset &+ 1) == 0x0A else { return .invalid(.bareCarriageReturn) }
        offset &+= 2
        return .done
    }

    // MARK: Fields

    @inline(__always)
    private static func parseFields(
        _ bytes: RawSpan, end: Int, limits: HTTPLimits, offset: inout Int,
        into head: inout HTTPRequestHead
    ) -> Step {
        head.fieldsStart = UInt32(truncatingIfNeeded: offset)
        var rules = HTTPFieldRules()
        var left = limits.headerCountMax
        if left > 0, let next = parsePlainHostLine(bytes, end: end, offset: offset, into: &head) {
            left &-= 1
            offset = next
            // A request without fields, as health checks and benchmarks send it.
            if offset &+ 2 <= end, bytes.uint16(at: offset) == 0x0A0D {
                offset &+= 2
                return rules.validateAllFields(limits: limits, head: &head)
            }
        }
        while true {
            guard offset < end else { return .incomplete }
            if bytes.byte(offset) == 0x0D {
                let step = skipLineEnd(bytes, end: end, offset: &offset)
                return step == .done ? rules.validateAllFields(limits: limits, head: &head) : step
            }
            if left == 0 { return .invalid(.tooManyFields) }
            left &-= 1

            let name = offset
            let colon = ByteScan.tokenEnd(bytes, from: name, to: end)
            guard colon < end else { return .incomplete }
            guard bytes.byte(colon) == 0x3A, colon > name else {
                return .invalid(violation(forNameByte: bytes.byte(colon), isFirst: colon == name))
            }

            var value = colon &+ 1
            while value < end, ByteScan.isBlank(bytes.byte(value)) { value &+= 1 }
            var valueEnd = ByteScan.fieldValueEnd(bytes, from: value, to: end)
            guard valueEnd < end else { return .incomplete }
            guard bytes.byte(valueEnd) == 0x0D else {
                return .invalid(
                    bytes.byte(valueEnd) == 0x0A ? .bareLineFeed : .malformedFieldValue)
            }
            offset = valueEnd
            let step = skipLineEnd(bytes, end: end, offset: &offset)
            guard step == .done else { return step }
            while valueEnd > value, ByteScan.isBlank(bytes.byte(valueEnd &- 1)) { valueEnd &-= 1 }

            if let field = HTTPKnownField(name: bytes, at: name, length: colon &- name) {
                let step = rules.parseField(
                    field, in: bytes, from: value, to: valueEnd, into: &head)
                guard step == .done else { return step }
            }
        }
    }

    /// Fast path for the usual first field: `Host: ` and a plain name with an optional port. Any
    /// other form, valid or not, goes to the general path. That path gives the same result but
    /// costs three times as much.
    @inline(__always)
    private static func parsePlainHostLine(
        _ bytes: RawSpan, end: Int, offset: Int, into head: inout HTTPRequestHead
    ) -> Int? {
        guard offset &+ 8 <= end,
            (bytes.uint64(at: offset) | 0x2020_2020) & 0xFFFF_FFFF_FFFF == 0x203A_7473_6F68
        else { return nil }
        let start = offset &+ 6
        var stop = ByteScan.plainHostEnd(bytes, from: start, to: end)
        guard stop > start, stop &+ 2 <= end else { return nil }
        if bytes.byte(stop) == 0x3A { stop = ByteScan.digitsEnd(bytes, from: stop &+ 1, to: end) }
        guard stop &+ 2 <= end, bytes.uint16(at: stop) == 0x0A0D else { return nil }
        head.present |= HTTPKnownField.host.bit
        if head.target != .absolute { head.setValueRange(of: .host, from: start, to: stop) }
        return stop &+ 2
    }

    @inline(never)
    private static func violation(forNameByte byte: UInt8, isFirst first: Bool) -> HTTPViolation {
        switch byte {
        case 0x20, 0x09: first ? .foldedField : .blankBeforeColon
        case 0x0A: .bareLineFeed
        case 0x0D: .fieldWithoutColon
        default: .malformedFieldName
        }
    }
}
