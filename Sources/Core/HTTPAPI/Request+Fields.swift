public import Identity
public import Keyspace
public import Safety
public import Wire

/// What single header fields of a request mean.
extension Request {
    /// What `X-Consistency` asks for: `inherited` without the field, nil for an unknown value.
    @inlinable @inline(__always)
    public var consistency: TableConsistency? {
        guard let text = value(of: .xConsistency) else { return .inherited }
        return Self.parseConsistency(text)
    }

    @inlinable
    public static func parseConsistency(_ text: RawSpan) -> TableConsistency? {
        if text.equals("strong") { return .strong }
        return text.equals("eventual") ? .eventual : nil
    }

    @inlinable
    public static func isJSON(_ type: RawSpan, orPatch: Bool = false) -> Bool {
        // The usual spelling.
        if type.equals("application/json") { return true }
        var end = 0
        while end < type.byteCount {
            let byte = type[end]
            if byte == UInt8(ascii: ";") || byte == 0x20 || byte == 0x09 { break }
            end += 1
        }
        let bare = type.extracting(0..<end)
        return bare.equalsIgnoringCase("application/json")
            || (orPatch && bare.equalsIgnoringCase("application/merge-patch+json"))
    }

    /// Where the token is in `bytes`: in its field, or in `?access_token=`.
    public var tokenRange: Range<Int>? {
        if let field = unsafe head.pointee.valueRange(of: .xAPIKey) {
            return Int(field.start)..<Int(field.end)
        }
        if let field = unsafe head.pointee.valueRange(of: .authorization) {
            guard case .bearer(let range) = AuthorizationHeader.parse(slice(field)) else {
                return nil
            }
            return Int(field.start) + range.lowerBound..<Int(field.start) + range.upperBound
        }
        var items = queryItems
        while let item = items.next(in: span) {
            if QueryName.isNamed(slice(item.name), "access_token") {
                return Int(item.value.start)..<Int(item.value.end)
            }
        }
        return nil
    }

    /// Check this before reading a request that was served. All requests share one head, and serving
    /// this one may have resumed another connection.
    public var isHeadValid: Bool { unsafe Int(head.pointee.headByteCount) <= bytes.count }

    /// Whether the browser says that the page has the origin of the request. A proxy may have changed
    /// the `Host`.
    public var isSameOrigin: Bool {
        var rest = fieldLines
        while let line = rest.next(in: span) {
            if slice(line.name).equalsIgnoringCase("sec-fetch-site") {
                return slice(line.value).equals("same-origin")
            }
        }
        return false
    }

    /// Copies of all header fields, with their names in lower case. A repeated field has its values
    /// joined by commas.
    public var copiedFields: [String: String] {
        var fields: [String: String] = [:]
        var rest = fieldLines
        while let line = rest.next(in: span) {
            let name = String(decoding: slice(line.name)).lowercased()
            let value = String(decoding: slice(line.value))
            fields[name] = fields[name].map { $0 + ", " + value } ?? value
        }
        return fields
    }

    /// Whether a proxy has forwarded the request for another client.
    public var isForwarded: Bool {
        var rest = fieldLines
        while let line = rest.next(in: span) {
            let name = slice(line.name)
            if name.extracting(first: 12).equalsIgnoringCase("x-forwarded-")
                || name.equalsIgnoringCase("forwarded") || name.equalsIgnoringCase("via")
                || name.equalsIgnoringCase("x-real-ip") || name.equalsIgnoringCase("x-client-ip")
                || name.equalsIgnoringCase("true-client-ip")
                || name.equalsIgnoringCase("cf-connecting-ip")
            {
                return true
            }
        }
        return false
    }

    /// The address of the client, as the trusted proxy `peer` and those before it report it.
    @inlinable
    public func clientAddress(behind peer: IPAddress, trusted: TrustedProxies) -> IPAddress {
        var walk = ForwardedAddress(peer: peer, trusted: trusted)
        // The header lines are evaluated from last to first, but can only be parsed from first to
        // last. So they are collected here. A request has at most a hundred.
        var lines: [(isPlain: Bool, value: ByteRange)] = []
        var rest = fieldLines
        while let line = rest.next(in: span) {
            let name = slice(line.name)
            if name.equalsIgnoringCase("x-forwarded-for") { lines.append((true, line.value)) }
            if name.equalsIgnoringCase("forwarded") { lines.append((false, line.value)) }
        }
        for line in lines.reversed() {
            let value = slice(line.value)
            if line.isPlain {
                walk.read(xForwardedFor: value, trusted: trusted)
            } else {
                walk.read(forwarded: value, trusted: trusted)
            }
        }
        return walk.client
    }

    /// Whether Host and Origin name this machine, and no proxy has forwarded the request.
    public var namesThisMachine: Bool {
        guard !isForwarded,
            let host = value(of: .host), Self.isLocalHostName(host)
        else { return false }
        if let origin = value(of: .origin) {
            var rest = origin
            if rest.begins(with: "http://") { rest = rest.extracting(7..<rest.byteCount) }
            if rest.begins(with: "https://") { rest = rest.extracting(8..<rest.byteCount) }
            guard Self.isLocalHostName(rest) else { return false }
        }
        return true
    }

    /// Whether no web page has sent the request, or one that the listener with this port has served.
    /// `namesThisMachine` also admits the pages of other programs on this machine.
    public func hasNoForeignOrigin(port: UInt16) -> Bool {
        guard let origin = value(of: .origin) else { return true }
        guard let host = value(of: .host) else { return false }
        let page = String(decoding: origin)
        let requestedHost = String(decoding: host)
        return [("http://", 80), ("https://", 443)].contains { scheme, usualPort in
            ["localhost", "127.0.0.1", "[::1]"].contains { name in
                page == scheme + requestedHost
                    && requestedHost == (port == usualPort ? name : "\(name):\(port)")
            }
        }
    }

    /// The decoded value of a query parameter; nil if it is absent. A broken escape gives "".
    public func parameter(_ name: StaticString, scratch: ByteWriter) -> String? {
        let all = span
        var items = queryItems
        while let item = items.next(in: all) {
            guard QueryName.isNamed(all.slice(item.name), name) else { continue }
            var writer = scratch
            guard PercentEncoding.decode(all.slice(item.value), as: .query, into: &writer) != nil
            else {
                return ""
            }
            return String(decoding: writer.bytes())
        }
        return nil
    }

    /// A web page can point its own host name at this machine (DNS rebinding), but it cannot use
    /// these names.
    private static func isLocalHostName(_ host: RawSpan) -> Bool {
        var end = host.byteCount
        var at = end
        while at > 0 {
            at -= 1
            let byte = host[at]
            if byte == UInt8(ascii: ":") {
                end = at
                break
            }
            if byte &- 0x30 >= 10 { break }
        }
        let name = host.extracting(0..<end)
        return name.equalsIgnoringCase("localhost") || name.equals("127.0.0.1")
            || name.equals("[::1]")
    }
}
