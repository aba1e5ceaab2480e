import Safety

/// Whether bytes that arrive in pieces are UTF-8 so far, by the table of RFC 3629 §4.
///
/// RFC 6455 8.1 requires that a text message fails if it is not UTF-8. Frames and reads can split a
/// message in the middle of a character. So the state holds how many bytes the current character
/// still needs, and the allowed range of the next byte. The check fails at the first invalid byte.
public struct UTF8StreamValidator: Equatable, Sendable, BitwiseCopyable {
    /// Bytes that the current character still needs.
    private var missing: UInt8 = 0
    private var low: UInt8 = 0x80
    private var high: UInt8 = 0xBF

    public init() {}

    /// Whether the text may end here: no character is open.
    public var isBetweenCharacters: Bool { missing == 0 }

    /// Validates the next bytes. Returns false if the text cannot be UTF-8, whatever follows.
    public mutating func validate(_ bytes: RawSpan) -> Bool {
        let end = bytes.count
        var at = 0
        while at < end {
            if missing == 0 {
                at = UTF8Text.asciiEnd(bytes, from: at)
                if at == end { break }
                guard beginCharacter(bytes[at]) else {
                    return false
                }
            } else {
                let byte = bytes[at]
                guard byte >= low, byte <= high else { return false }
                low = 0x80
                high = 0xBF
                missing &-= 1
            }
            at &+= 1
        }
        return true
    }

    /// Handles the first byte of a non-ASCII character. Narrows the range of the next byte to
    /// exclude overlong forms, surrogates and code points above U+10FFFF.
    private mutating func beginCharacter(_ byte: UInt8) -> Bool {
        switch byte {
        case 0xC2...0xDF: missing = 1
        case 0xE0...0xEF:
            missing = 2
            if byte == 0xE0 { low = 0xA0 }
            if byte == 0xED { high = 0x9F }
        case 0xF0...0xF4:
            missing = 3
            if byte == 0xF0 { low = 0x90 }
            if byte == 0xF4 { high = 0x8F }
        default: return false
        }
        return true
    }

}
