/// An entry in a list of trusted addresses: one address, or a block such as `10.0.0.0/8`.
///
/// This type only validates the text; it compares no addresses. It refuses bits beyond a block's
/// length, because the setting decides whom to trust.
enum Network {
    /// Enough for a hand-written list. Each entry is checked for each hop of a request.
    static let listCountMax = 64

    /// Splits at commas and trims blanks. Returns nil if an entry is not a valid network.
    static func parseList(_ text: String) -> [String]? {
        let pieces = text.split(separator: ",", omittingEmptySubsequences: false)
        guard pieces.count <= listCountMax else { return nil }
        var networks: [String] = []
        for piece in pieces {
            var network = piece
            while network.first == " " { network.removeFirst() }
            while network.last == " " { network.removeLast() }
            guard isNetwork(String(network)) else { return nil }
            networks.append(String(network))
        }
        return networks
    }

    static func isNetwork(_ text: String) -> Bool {
        let pieces = text.split(separator: "/", omittingEmptySubsequences: false)
        guard (1...2).contains(pieces.count), let octets = parseOctets(String(pieces[0])) else {
            return false
        }
        guard pieces.count == 2 else { return true }
        guard pieces[1].utf8.count <= 3, let length = ValueText.parseWholeNumber(pieces[1]),
            length <= octets.count * 8, !isIPv4Mapped(octets)
        else { return false }
        return octets.indices.allSatisfy { index in
            let kept = min(max(length - index * 8, 0), 8)
            return octets[index] & ~(UInt8(truncatingIfNeeded: 0xFF00 >> kept)) == 0
        }
    }

    /// Detects IPv4-mapped addresses (`::ffff:10.0.0.0`), whose prefix length is ambiguous.
    private static func isIPv4Mapped(_ octets: [UInt8]) -> Bool {
        octets.count == 16 && octets[..<10].allSatisfy { $0 == 0 } && octets[10] == 0xFF
            && octets[11] == 0xFF
    }

    /// Four or sixteen bytes; nil where the text is no address.
    private static func parseOctets(_ text: String) -> [UInt8]? {
        text.contains(":") ? parseIPv6(text) : parseIPv4(text)
    }

    /// Four numbers without leading zeros, which some readers take for octal ones.
    private static func parseIPv4(_ text: String) -> [UInt8]? {
        let pieces = text.split(separator: ".", omittingEmptySubsequences: false)
        let octets = pieces.compactMap { piece in
            piece.utf8.count > 1 && piece.hasPrefix("0")
                ? nil : ValueText.parseWholeNumber(piece).flatMap { UInt8(exactly: $0) }
        }
        return pieces.count == 4 && octets.count == 4 ? octets : nil
    }

    /// Eight groups, or fewer around one `::` (RFC 4291 2.2). The form that ends in an IPv4 address
    /// is not supported, because proxies do not use it.
    private static func parseIPv6(_ text: String) -> [UInt8]? {
        var sides: [[UInt8]] = [[]]
        var rest = text[...]
        if rest.hasPrefix("::") {
            rest = rest.dropFirst(2)
            sides.append([])
        }
        while let digit = rest.first, digit != ":" {
            let group = rest.prefix { $0.isASCII && $0.isHexDigit }
            guard (1...4).contains(group.count), let value = UInt16(group, radix: 16) else {
                return nil
            }
            sides[sides.count - 1] += [UInt8(value >> 8), UInt8(value & 0xFF)]
            rest = rest.dropFirst(group.count)
            if rest.isEmpty { break }
            if rest.hasPrefix("::") {
                guard sides.count == 1 else { return nil }
                sides.append([])
                rest = rest.dropFirst(2)
            } else {
                guard rest.first == ":", rest.count > 1 else { return nil }
                rest = rest.dropFirst()
            }
        }
        let count = sides.reduce(0) { $0 + $1.count }
        guard rest.isEmpty, sides.count == 1 ? count == 16 : count <= 14 else { return nil }
        return sides[0] + [UInt8](repeating: 0, count: 16 - count)
            + (sides.count > 1 ? sides[1] : [])
    }
}
