import Safety

/// A permanent 128-bit id of a user (`sub`), a login (`sid`), a token (`jti`) or an API key.
///
/// It consists of 16 random bytes from the caller, so it reveals no creation time or order. Its
/// text is 26 characters of lower-case Crockford base32, which has no case to lose in a URL or a
/// database, and no letters that look like digits. Every such text that begins with `0` to `7`
/// decodes to a distinct identifier.
public struct Identifier: Hashable, Sendable, BitwiseCopyable {
    public static let textCount = 26

    public let high: UInt64
    public let low: UInt64

    @inlinable public init(high: UInt64, low: UInt64) {
        self.high = high
        self.low = low
    }

    /// Reads the 26 characters at `range`. Only lower case is accepted, so that equal identifiers
    /// have equal texts.
    public init?(_ text: RawSpan, _ range: Range<Int>) {
        guard range.count == Self.textCount else { return nil }
        var high: UInt64 = 0
        var low: UInt64 = 0
        for index in range {
            guard let value = Self.base32Value(of: text[index]), high >> 59 == 0 else { return nil }
            high = high << 5 | low >> 59
            low = low << 5 | UInt64(value)
        }
        self.high = high
        self.low = low
    }

    public init?(_ text: RawSpan) { self.init(text, 0..<text.byteCount) }

    public func append(to output: inout [UInt8]) {
        for index in 0..<Self.textCount {
            let shift = UInt64(125 - 5 * index)
            var value = shift >= 64 ? high >> (shift - 64) : low >> shift
            if shift < 64 && shift > 59 { value |= high << (64 - shift) }
            output.append(Self.base32Character(for: UInt8(value & 31)))
        }
    }

    public var text: String {
        var bytes: [UInt8] = []
        append(to: &bytes)
        return String(decoding: bytes, as: UTF8.self)
    }

    /// The built-in `admin` and `default` have fixed identifiers. They are never created, so nodes
    /// could not agree on random ones.
    @inlinable public static var admin: Identifier { Identifier(high: 0, low: 1) }
    public static let `default` = Identifier(high: 0, low: 2)

    /// The id of a token or an API key that the admin got in local mode, without a secret. Such a
    /// credential is valid only in local mode, where no other credential of the admin is.
    public var forLocalAdmin: Identifier { Identifier(high: 0, low: low) }
    public var isForLocalAdmin: Bool { high == 0 }

    private static func base32Character(for value: UInt8) -> UInt8 {
        ("0123456789abcdefghjkmnpqrstvwxyz" as StaticString).bytes[Int(value)]
    }

    private static func base32Value(of character: UInt8) -> UInt8? {
        switch character {
        case UInt8(ascii: "0")...UInt8(ascii: "9"): character - UInt8(ascii: "0")
        case UInt8(ascii: "a")...UInt8(ascii: "h"): character - UInt8(ascii: "a") + 10
        case UInt8(ascii: "j"), UInt8(ascii: "k"): character - UInt8(ascii: "j") + 18
        case UInt8(ascii: "m"), UInt8(ascii: "n"): character - UInt8(ascii: "m") + 20
        case UInt8(ascii: "p")...UInt8(ascii: "t"): character - UInt8(ascii: "p") + 22
        case UInt8(ascii: "v")...UInt8(ascii: "z"): character - UInt8(ascii: "v") + 27
        default: nil
        }
    }
}
