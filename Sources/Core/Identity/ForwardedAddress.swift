import Safety

/// The proxies that we trust to report client addresses (`--trusted-proxy`).
public struct TrustedProxies: Sendable {
    /// Enough for a hand-written list. Each block is checked for each hop of each request.
    public static let blocksMax = 64

    private let blocks: [AddressBlock]

    /// Returns nil if there are more than `blocksMax` blocks.
    public init?(_ blocks: [AddressBlock]) {
        guard blocks.count <= Self.blocksMax else { return nil }
        self.blocks = blocks
    }

    public func contains(_ address: IPAddress) -> Bool {
        for block in blocks where block.contains(address) { return true }
        return false
    }
}

/// Finds the client behind trusted proxies from `X-Forwarded-For` or `Forwarded` (RFC 7239).
///
/// Each proxy appends its peer's address, so the list is read from the right while the hops are
/// trusted. A client may have forged anything further left. What isn't an address (`unknown`, an
/// obfuscated name, junk) ends the walk at the last hop that is known.
///
/// A proxy usually writes one of the two headers and forwards the other unchanged. If both are
/// present and disagree, either could be forged. Both are then ignored, and the proxy's own address
/// is used.
public struct ForwardedAddress: ~Copyable {
    /// A longer chain of proxies isn't followed.
    public static let hopsMax = 16

    private struct Walk {
        var address: IPAddress
        var isOpen: Bool
        var hops = 0
        var isPresent = false
    }

    private let peer: IPAddress
    private var plain: Walk
    private var forwarded: Walk

    /// Begins at the address the connection really comes from.
    public init(peer: IPAddress, trusted: borrowing TrustedProxies) {
        self.peer = peer
        let isOpen = trusted.contains(peer)
        plain = Walk(address: peer, isOpen: isOpen)
        forwarded = Walk(address: peer, isOpen: isOpen)
    }

    /// One `X-Forwarded-For` line. A request's lines are read from the last to the first.
    public mutating func read(xForwardedFor value: RawSpan, trusted: borrowing TrustedProxies) {
        plain.isPresent = true
        var end = value.byteCount
        while plain.isOpen, end >= 0 {
            var start = end
            while start > 0, value[start - 1] != UInt8(ascii: ",") { start -= 1 }
            Self.advance(
                &plain, to: Self.parseAddress(value, in: trimWhitespace(value, in: start..<end)),
                trusted: trusted)
            end = start - 1
        }
    }

    /// Reads one `Forwarded` line. A request's lines are read from the last to the first.
    public mutating func read(forwarded value: RawSpan, trusted: borrowing TrustedProxies) {
        forwarded.isPresent = true
        var end = value.byteCount
        while forwarded.isOpen, end >= 0 {
            guard let start = elementStart(value, before: end) else {
                forwarded.isOpen = false
                return
            }
            Self.advance(
                &forwarded,
                to: forAddress(inElement: trimWhitespace(value, in: start..<end), of: value),
                trusted: trusted)
            end = start - 1
        }
    }

    public var client: IPAddress {
        if plain.isPresent && forwarded.isPresent {
            return plain.address == forwarded.address ? plain.address : peer
        }
        return plain.isPresent ? plain.address : forwarded.address
    }

    private static func advance(
        _ walk: inout Walk, to node: IPAddress?, trusted: borrowing TrustedProxies
    ) {
        walk.hops += 1
        guard let node, walk.hops <= hopsMax else {
            walk.isOpen = false
            return
        }
        walk.address = node
        walk.isOpen = trusted.contains(node)
    }

    /// The start of the last element before `end`; nil if quotes are unbalanced. A quoted comma is
    /// not a separator. Quotes are counted from the left, in the order they were written.
    private func elementStart(_ value: RawSpan, before end: Int) -> Int? {
        var start = 0
        var quoted = false
        for index in 0..<end {
            switch value[index] {
            case UInt8(ascii: "\""): quoted.toggle()
            case UInt8(ascii: "\\") where quoted: return nil
            case UInt8(ascii: ",") where !quoted: start = index + 1
            default: break
            }
        }
        return quoted ? nil : start
    }

    /// The address of the one `for=` in an element.
    private func forAddress(inElement element: Range<Int>, of value: RawSpan) -> IPAddress? {
        var found: IPAddress?
        var start = element.lowerBound
        while start < element.upperBound {
            var end = start
            var quoted = false
            while end < element.upperBound, quoted || value[end] != UInt8(ascii: ";") {
                if value[end] == UInt8(ascii: "\"") { quoted.toggle() }
                end += 1
            }
            let pair = trimWhitespace(value, in: start..<end)
            if pair.count >= 4,
                value.extracting(pair.lowerBound..<pair.lowerBound + 4).equalsIgnoringCase("for=")
            {
                var name = pair.lowerBound + 4..<pair.upperBound
                if name.count >= 2, value[name.lowerBound] == UInt8(ascii: "\""),
                    value[name.upperBound - 1] == UInt8(ascii: "\"")
                {
                    name = name.lowerBound + 1..<name.upperBound - 1
                }
                guard found == nil, let address = Self.parseAddress(value, in: name) else {
                    return nil
                }
                found = address
            }
            start = end + 1
        }
        return found
    }

    /// `1.2.3.4`, `1.2.3.4:5`, `2001:db8::1`, `[2001:db8::1]`, `[2001:db8::1]:5`.
    private static func parseAddress(_ value: RawSpan, in range: Range<Int>) -> IPAddress? {
        guard let first = range.first else { return nil }
        if value[first] == UInt8(ascii: "[") {
            guard let close = range.first(where: { value[$0] == UInt8(ascii: "]") }) else {
                return nil
            }
            guard isEmptyOrPort(value, in: close + 1..<range.upperBound),
                let address = IPAddress(value, first + 1..<close)
            else { return nil }
            // Only IPv6 addresses, which contain a colon, may have brackets.
            return (first + 1..<close).contains { value[$0] == UInt8(ascii: ":") } ? address : nil
        }
        if let address = IPAddress(value, range) { return address }
        guard let colon = range.first(where: { value[$0] == UInt8(ascii: ":") }),
            isEmptyOrPort(value, in: colon..<range.upperBound)
        else { return nil }
        return IPAddress(value, first..<colon)
    }

    /// Nothing, or a colon and up to five digits.
    private static func isEmptyOrPort(_ value: RawSpan, in range: Range<Int>) -> Bool {
        guard let first = range.first else { return true }
        guard value[first] == UInt8(ascii: ":"), (2...6).contains(range.count) else {
            return false
        }
        return range.dropFirst().allSatisfy { value[$0] &- UInt8(ascii: "0") < 10 }
    }
}

/// `range` without spaces and tabs at its ends.
private func trimWhitespace(_ value: RawSpan, in range: Range<Int>) -> Range<Int> {
    var start = range.lowerBound
    var end = range.upperBound
    while start < end, value[start] == 0x20 || value[start] == 0x09 { start += 1 }
    while end > start, value[end - 1] == 0x20 || value[end - 1] == 0x09 { end -= 1 }
    return start..<end
}
