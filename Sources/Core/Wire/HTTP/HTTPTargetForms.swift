import Safety

/// Parses request targets other than a path (RFC 9112 3.2.2 to 3.2.4), and validates hosts. A host
/// has the same grammar in a target and in the Host field.
enum HTTPTargetForms {
    /// Reads a target that is not a path, including the space after it.
    @inline(never)
    static func parseNonPathTarget(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> HTTPRequestParser.Step {
        if head.method == .connect {
            return parseAuthorityForm(bytes, end: end, offset: &offset, into: &head)
        }
        if bytes.byte(offset) == 0x2A {
            return parseAsteriskForm(bytes, end: end, offset: &offset, into: &head)
        }
        return parseAbsoluteForm(bytes, end: end, offset: &offset, into: &head)
    }

    /// Whether the bytes are `uri-host [ ":" port ]` (RFC 9110 7.2) with a non-empty host. RFC 9110
    /// 4.2.1 requires that an `http` URI without a host is rejected.
    @inline(__always)
    static func isValidHost(_ bytes: RawSpan, from start: Int, to end: Int) -> Bool {
        let nameEnd = ByteScan.plainHostEnd(bytes, from: start, to: end)
        if nameEnd == end { return nameEnd > start }
        if bytes.byte(nameEnd) == 0x3A, nameEnd > start {
            return ByteScan.digitsEnd(bytes, from: nameEnd &+ 1, to: end) == end
        }
        return isValidHostSlowPath(bytes, from: start, to: end)
    }

    // MARK: Forms

    private static func parseAsteriskForm(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> HTTPRequestParser.Step {
        guard offset + 1 < end else { return .incomplete }
        guard bytes.byte(offset + 1) == 0x20 else { return .invalid(.malformedTarget) }
        head.target = .asterisk
        head.path = ByteRange(offset, upTo: offset + 1)
        offset += 2
        return .done
    }

    private static func parseAuthorityForm(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> HTTPRequestParser.Step {
        let start = offset
        let stop = ByteScan.targetEnd(bytes, from: start, to: end)
        guard stop < end else { return .incomplete }
        guard bytes.byte(stop) == 0x20, isValidHost(bytes, from: start, to: stop) else {
            return .invalid(.malformedTarget)
        }
        head.target = .authority
        head.path = ByteRange(start, upTo: stop)
        offset = stop + 1
        return .done
    }

    /// Parses `http://host/path?query`. Proxies send this form, and a server must accept it.
    private static func parseAbsoluteForm(
        _ bytes: RawSpan, end: Int, offset: inout Int, into head: inout HTTPRequestHead
    ) -> HTTPRequestParser.Step {
        var index = offset
        var step = skipScheme(bytes, end: end, offset: &index)
        guard step == .done else { return step }
        let host = index
        while index < end, !endsAuthority(bytes.byte(index)) { index += 1 }
        guard index < end else { return .incomplete }
        guard isValidHost(bytes, from: host, to: index) else { return .invalid(.malformedTarget) }

        let hostEnd = index
        if bytes.byte(index) == 0x2F {
            step = HTTPRequestParser.parsePathAndQuery(bytes, end: end, offset: &index, into: &head)
        } else {
            // An empty path means "/" (RFC 9110 4.2.3). Parse the query, if any. The path then
            // points to the slash before the host.
            step = HTTPRequestParser.parsePathAndQuery(bytes, end: end, offset: &index, into: &head)
            head.path = ByteRange(host - 1, upTo: host)
        }
        guard step == .done else { return step }
        head.target = .absolute
        head.setValueRange(of: .host, from: host, to: hostEnd)
        offset = index
        return .done
    }

    /// `http://` or `https://` in any case: TLS may have ended at a proxy before us.
    private static func skipScheme(
        _ bytes: RawSpan, end: Int, offset index: inout Int
    ) -> HTTPRequestParser.Step {
        let name: StaticString = "http"
        for letter in 0..<name.utf8CodeUnitCount {
            guard index < end else { return .incomplete }
            guard bytes.byte(index) | 0x20 == name.bytes[letter] else {
                return .invalid(.malformedTarget)
            }
            index += 1
        }
        guard index < end else { return .incomplete }
        if bytes.byte(index) | 0x20 == 0x73 { index += 1 }
        let mark: StaticString = "://"
        for letter in 0..<mark.utf8CodeUnitCount {
            guard index < end else { return .incomplete }
            guard bytes.byte(index) == mark.bytes[letter] else {
                return .invalid(.malformedTarget)
            }
            index += 1
        }
        return .done
    }

    private static func endsAuthority(_ byte: UInt8) -> Bool {
        byte == 0x2F || byte == 0x3F || byte == 0x23 || byte <= 0x20 || byte == 0x7F
    }

    // MARK: Hosts

    /// An IPv6 address in brackets, or a registered name with characters beyond the plain ones.
    @inline(never)
    private static func isValidHostSlowPath(_ bytes: RawSpan, from start: Int, to end: Int) -> Bool
    {
        guard start < end else { return false }
        var index = start
        if bytes.byte(start) == 0x5B {
            index += 1
            while index < end, isIPv6AddressByte(bytes.byte(index)) { index += 1 }
            // The shortest address is "::".
            guard index < end, bytes.byte(index) == 0x5D, index - start >= 3 else { return false }
            index += 1
        } else {
            while index < end, bytes.byte(index) != 0x3A {
                if bytes.byte(index) == 0x25 {
                    guard index + 2 < end, ByteScan.hexValue(bytes.byte(index + 1)) < 16,
                        ByteScan.hexValue(bytes.byte(index + 2)) < 16
                    else { return false }
                    index += 3
                } else {
                    guard ASCIISet.registeredName.contains(bytes.byte(index)) else { return false }
                    index += 1
                }
            }
            guard index > start else { return false }
        }
        if index == end { return true }
        return bytes.byte(index) == 0x3A
            && ByteScan.digitsEnd(bytes, from: index + 1, to: end) == end
    }

    private static func isIPv6AddressByte(_ byte: UInt8) -> Bool {
        ByteScan.hexValue(byte) < 16 || byte == 0x3A || byte == 0x2E
    }
}
