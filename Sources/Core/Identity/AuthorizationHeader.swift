import Safety

/// A parsed `Authorization` header (RFC 9110 section 11.4, RFC 6750 section 2.1).
///
/// The characters of a bearer token are not validated here. A cached token must match in every
/// byte, and any other must pass `TokenVerifier` or `APIKey`.
public enum AuthorizationHeader: Equatable, Sendable {
    case none
    /// The token's range in the header value.
    case bearer(Range<Int>)
    /// Another scheme, or a scheme without a credential.
    case other

    public static func parse(_ value: RawSpan) -> AuthorizationHeader {
        var end = value.byteCount
        while end > 0, isSpace(value[end - 1]) { end -= 1 }
        var start = 0
        while start < end, isSpace(value[start]) { start += 1 }
        guard start < end else { return .none }
        guard end - start > 7 else { return .other }
        // Compares seven bytes as one word. Setting 0x20 lowercases a letter and never turns
        // another byte into a letter.
        let word = value.integer(at: start, as: UInt64.self)
        guard UInt64(littleEndian: word) << 8 | 0x2020_2020_2020 << 8 == Self.bearer else {
            return .other
        }
        start += 7
        while start < end, value[start] == 0x20 { start += 1 }
        guard start < end else { return .other }
        return .bearer(start..<end)
    }

    /// `bearer ` as a little-endian word, shifted left by one byte.
    private static let bearer: UInt64 = 0x2072_6572_6165_6200

    @inline(__always)
    private static func isSpace(_ byte: UInt8) -> Bool { byte == 0x20 || byte == 0x09 }
}
