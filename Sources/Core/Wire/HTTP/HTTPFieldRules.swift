import Safety

/// Collects and checks the header fields that frame a message (RFC 9112 6), line by line.
struct HTTPFieldRules {
    private var length: UInt64 = 0
    private var flags: Flags = []

    private struct Flags: OptionSet {
        var rawValue: UInt8

        static let lastCodingIsChunked = Flags(rawValue: 1)
        static let unknownCoding = Flags(rawValue: 2)
        static let close = Flags(rawValue: 4)
        static let keepAlive = Flags(rawValue: 8)
        static let upgrade = Flags(rawValue: 16)
        static let expectContinue = Flags(rawValue: 32)
    }

    @inline(__always)
    init() {}

    /// Processes one line of a known field and records the range of its value.
    @inline(__always)
    mutating func parseField(
        _ field: HTTPKnownField, in bytes: RawSpan, from start: Int, to end: Int,
        into head: inout HTTPRequestHead
    ) -> HTTPRequestParser.Step {
        if head.present & field.bit != 0 {
            if HTTPKnownField.onlyOnce & field.bit != 0 {
                return .invalid(violation(forRepeated: field))
            }
            head.repeated |= field.bit
        } else {
            head.present |= field.bit
            // The host of an absolute target is already stored and takes precedence (RFC 9112
            // 3.2.2).
            if field != .host || head.target != .absolute {
                head.setValueRange(of: field, from: start, to: end)
            }
        }
        guard HTTPKnownField.readByParser & field.bit != 0 else { return .done }
        if field == .host {
            return HTTPTargetForms.isValidHost(bytes, from: start, to: end)
                ? .done : .invalid(.malformedHost)
        }
        return parseValue(
            of: field, in: bytes, from: start, to: end, minorVersion: head.minorVersion)
    }

    /// Runs the checks that need all field lines.
    @inline(__always)
    func validateAllFields(limits: HTTPLimits, head: inout HTTPRequestHead)
        -> HTTPRequestParser.Step
    {
        if !head.has(.host), head.minorVersion > 0 { return .invalid(.hostMissing) }
        if head.target == .absolute { head.present |= HTTPKnownField.host.bit }
        if head.present & HTTPKnownField.readByParser == HTTPKnownField.host.bit {
            // The common case: no field concerns the framing or the connection.
            head.keepAlive = head.minorVersion > 0
            return .done
        }
        if head.has(.transferEncoding) {
            if head.has(.contentLength) { return .invalid(.lengthAndCoding) }
            if !flags.contains(.lastCodingIsChunked) { return .invalid(.chunkedNotLast) }
            if flags.contains(.unknownCoding) { return .invalid(.unknownTransferCoding) }
            head.body = .chunked
        } else if head.has(.contentLength) {
            if length > limits.bodyBytesMax { return .invalid(.bodyTooLarge) }
            head.body = .length(length)
        }
        if head.minorVersion == 0 {
            head.keepAlive = flags.contains(.keepAlive) && !flags.contains(.close)
        } else {
            head.keepAlive = !flags.contains(.close)
            head.isUpgrade = flags.contains(.upgrade) && head.has(.upgrade)
            // Ignore `Expect: 100-continue` if the request has no body.
            head.expectsContinue =
                flags.contains(.expectContinue) && (head.body == .chunked || length > 0)
        }
        return .done
    }

    // MARK: One line

    @inline(never)
    private mutating func parseValue(
        of field: HTTPKnownField, in bytes: RawSpan, from start: Int, to end: Int,
        minorVersion: UInt8
    ) -> HTTPRequestParser.Step {
        switch field {
        case .contentLength: return parseContentLength(bytes, from: start, to: end)
        case .transferEncoding:
            // RFC 9112 6.1: Transfer-Encoding from an HTTP/1.0 client can't be trusted.
            if minorVersion == 0 { return .invalid(.codingInOldVersion) }
            return parseTransferEncoding(bytes, from: start, to: end)
        case .connection:
            parseConnection(bytes, from: start, to: end)
            return .done
        case .expect:
            guard Self.is100Continue(bytes, from: start, to: end) else {
                return .invalid(.unknownExpectation)
            }
            flags.insert(.expectContinue)
            return .done
        default: return .done
        }
    }

    @inline(never)
    private func violation(forRepeated field: HTTPKnownField) -> HTTPViolation {
        switch field {
        case .host: .hostRepeated
        case .contentLength: .contentLengthRepeated
        default: .fieldRepeated
        }
    }

    /// Digits only, and no list: RFC 9110 8.6 lets a recipient refuse even equal values.
    static func contentLength(_ bytes: RawSpan, from start: Int, to end: Int) -> UInt64? {
        guard start < end else { return nil }
        var number: UInt64 = 0
        for index in start..<end {
            let digit = bytes.byte(index) &- 0x30
            guard digit < 10 else { return nil }
            let (tens, overTens) = number.multipliedReportingOverflow(by: 10)
            let (sum, overSum) = tens.addingReportingOverflow(UInt64(digit))
            if overTens || overSum { return nil }
            number = sum
        }
        return number
    }

    private mutating func parseContentLength(
        _ bytes: RawSpan, from start: Int, to end: Int
    ) -> HTTPRequestParser.Step {
        guard let number = Self.contentLength(bytes, from: start, to: end) else {
            return .invalid(.malformedContentLength)
        }
        length = number
        return .done
    }

    /// The lines of Transfer-Encoding form one list. RFC 9110 5.6.1 allows empty elements, but we
    /// refuse them, because here they can only cause confusion.
    private mutating func parseTransferEncoding(
        _ bytes: RawSpan, from start: Int, to end: Int
    ) -> HTTPRequestParser.Step {
        var list = HTTPListElements(from: start, to: end)
        while let element = list.next(in: bytes) {
            guard !element.isEmpty else { return .invalid(.malformedTransferCoding) }
            if flags.contains(.lastCodingIsChunked) { return .invalid(.chunkedNotLast) }
            let nameEnd = ByteScan.tokenEnd(bytes, from: element.lowerBound, to: element.upperBound)
            guard nameEnd > element.lowerBound else { return .invalid(.malformedTransferCoding) }
            let name = ByteRange(element.lowerBound, upTo: nameEnd)
            if bytes.slice(name).equalsIgnoringCase("chunked") {
                // RFC 9112 7.1: chunked has no parameters, and having some is an error.
                guard nameEnd == element.upperBound else {
                    return .invalid(.malformedTransferCoding)
                }
                flags.insert(.lastCodingIsChunked)
            } else {
                guard nameEnd == element.upperBound || Self.beginsParameters(bytes.byte(nameEnd))
                else { return .invalid(.malformedTransferCoding) }
                flags.insert(.unknownCoding)
            }
        }
        return .done
    }

    private static func beginsParameters(_ byte: UInt8) -> Bool {
        byte == 0x3B || ByteScan.isBlank(byte)
    }

    private mutating func parseConnection(_ bytes: RawSpan, from start: Int, to end: Int) {
        var list = HTTPListElements(from: start, to: end)
        while let element = list.next(in: bytes) {
            let option = bytes.slice(ByteRange(element.lowerBound, upTo: element.upperBound))
            switch option.byteCount {
            case 5 where option.equalsIgnoringCase("close"): flags.insert(.close)
            case 7 where option.equalsIgnoringCase("upgrade"): flags.insert(.upgrade)
            case 10 where option.equalsIgnoringCase("keep-alive"): flags.insert(.keepAlive)
            default: break
            }
        }
    }

    private static func is100Continue(_ bytes: RawSpan, from start: Int, to end: Int) -> Bool {
        bytes.slice(ByteRange(start, upTo: end)).equalsIgnoringCase("100-continue")
    }
}

/// The elements of a comma-separated list (RFC 9110 5.6.1) without the blanks around them. Always
/// at least one, perhaps an empty one. Not for lists whose elements hold quoted strings.
struct HTTPListElements {
    private var start: Int
    private let end: Int
    private var isDone = false

    init(from start: Int, to end: Int) {
        self.start = start
        self.end = end
    }

    mutating func next(in bytes: RawSpan) -> Range<Int>? {
        guard !isDone else { return nil }
        var comma = start
        while comma < end, bytes.byte(comma) != 0x2C { comma &+= 1 }
        var from = start
        var to = comma
        while from < to, ByteScan.isBlank(bytes.byte(from)) { from &+= 1 }
        while to > from, ByteScan.isBlank(bytes.byte(to &- 1)) { to &-= 1 }
        isDone = comma == end
        start = comma &+ 1
        return unsafe Range(uncheckedBounds: (from, to))
    }
}

extension RawSpan {
    /// Whether this field value is a list that names `token` (in lower case): `Upgrade: websocket`,
    /// `Accept-Encoding: gzip`. Parameters after a semicolon are disregarded.
    public func containsListToken(_ token: StaticString) -> Bool {
        var list = HTTPListElements(from: 0, to: byteCount)
        while let element = list.next(in: self) {
            let nameEnd = ByteScan.tokenEnd(self, from: element.lowerBound, to: element.upperBound)
            let name = ByteRange(element.lowerBound, upTo: nameEnd)
            if !slice(name).isEmpty, slice(name).equalsIgnoringCase(token) { return true }
        }
        return false
    }
}
