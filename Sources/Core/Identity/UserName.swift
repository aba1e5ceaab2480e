import Safety

/// A user's name: 1 to 64 of `A-Za-z0-9._-`, beginning with a letter or a digit.
///
/// Table names use the same characters. A name needs no escaping in URLs, JSON, RESP, log lines and
/// file names. It can't begin with `.`, `_` or `-`, so it is never a hidden file, a reserved name
/// or an option. Case matters: `Alice` is not `alice`. Names are stored inline and padded with
/// zeros, so they need no allocation and compare word by word.
public struct UserName: Hashable, Sendable, BitwiseCopyable {
    public static let bytesMax = 64

    private var words: InlineArray<8, UInt64>
    private var length: UInt8

    public init?(_ text: RawSpan, _ range: Range<Int>) {
        guard !range.isEmpty, range.count <= Self.bytesMax else { return nil }
        words = InlineArray(repeating: 0)
        length = UInt8(range.count)
        for (position, index) in range.enumerated() {
            let byte = text[index]
            guard byte.isAlphanumeric(or: position == 0 ? "" : "._-") else { return nil }
            words[position / 8] |= UInt64(byte) << UInt64(8 * (position % 8))
        }
    }

    public init?(_ text: RawSpan) { self.init(text, 0..<text.byteCount) }

    public init?(_ text: String) { self.init(Array(text.utf8).bytes) }

    /// A placeholder name for an unknown e-mail address. No account can have it, because it begins
    /// with an underscore. So such a login is refused, counted and throttled like any other.
    public init(standingFor email: EMailAddress) {
        words = InlineArray(repeating: 0)
        length = 0
        var text = Array("_".utf8)
        let digest = Digest.sha256(email.folded.bytes)
        for index in 0..<16 { text.append(UInt8(ascii: "a") + digest.bytes[index] % 26) }
        for (position, byte) in text.enumerated() {
            words[position / 8] |= UInt64(byte) << UInt64(8 * (position % 8))
        }
        length = UInt8(text.count)
    }

    public var count: Int { Int(length) }

    public func append(to output: inout [UInt8]) {
        for index in 0..<count {
            output.append(UInt8(truncatingIfNeeded: words[index / 8] >> UInt64(8 * (index % 8))))
        }
    }

    public var text: String {
        var bytes: [UInt8] = []
        append(to: &bytes)
        return String(decoding: bytes, as: UTF8.self)
    }

    public static func == (left: UserName, right: UserName) -> Bool {
        var difference = UInt64(left.length ^ right.length)
        for index in 0..<8 { difference |= left.words[index] ^ right.words[index] }
        return difference == 0
    }

    public func hash(into hasher: inout Hasher) {
        for index in 0..<(count + 7) / 8 { hasher.combine(words[index]) }
    }

    /// A keyed hash for tables of fixed size.
    func hashed(with key: SipKey) -> UInt64 {
        var hasher = SipHash(key)
        for index in 0..<(count + 7) / 8 { hasher.mix(words[index]) }
        return hasher.finish(UInt64(length))
    }

    /// The built-in users of every node: the operator, and RESP clients without AUTH. The names are
    /// reserved, or the first visitor could take them and own records that others wrote.
    public static let admin = UserName("admin")!
    public static let `default` = UserName("default")!
}
