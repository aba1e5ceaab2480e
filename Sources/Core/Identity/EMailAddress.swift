import Safety

/// An e-mail address that somebody signs up with.
///
/// The node checks only the minimum: printable ASCII, one `@`, and a domain with a dot. Only
/// sending a mail could show that the address works. Comparison ignores case, as mail servers and
/// users do.
public struct EMailAddress: Hashable, Sendable {
    /// RFC 5321 section 4.5.3.1.3, less the angle brackets.
    public static let bytesMax = 254
    private static let nameBytesMax = 64

    /// The address as the user wrote it.
    public let text: [UInt8]
    let folded: [UInt8]

    public init?(_ text: [UInt8]) {
        guard (3...Self.bytesMax).contains(text.count),
            let at = text.firstIndex(of: UInt8(ascii: "@")), (1...Self.nameBytesMax).contains(at)
        else { return nil }
        let domain = text[(at + 1)...]
        // No quotes and no backslash, so the address goes unescaped into JSON.
        let isPlain = text.allSatisfy { byte in
            byte > 0x20 && byte < 0x7f && !#""\<>()[],;:"#.utf8.contains(byte)
        }
        let labels = domain.split(separator: UInt8(ascii: "."), omittingEmptySubsequences: false)
        let isDomain =
            labels.count >= 2
            && labels.allSatisfy { label in
                !label.isEmpty && label.first != UInt8(ascii: "-")
                    && label.last != UInt8(ascii: "-")
                    && label.allSatisfy { $0.isAlphanumeric(or: "-") }
            }
        guard isPlain, isDomain else { return nil }
        self.text = text
        folded = text.map { $0 >= 0x41 && $0 <= 0x5a ? $0 | 0x20 : $0 }
    }

    public static func == (left: EMailAddress, right: EMailAddress) -> Bool {
        left.folded == right.folded
    }

    public func hash(into hasher: inout Hasher) { hasher.combine(folded) }
}
