import Safety
internal import Wire

/// The permissions of a credential. A user's own token has `read` and `write`.
public struct Scopes: OptionSet, Sendable, BitwiseCopyable {
    public let rawValue: UInt8

    @inlinable public init(rawValue: UInt8) { self.rawValue = rawValue }

    @inlinable public static var read: Scopes { Scopes(rawValue: 1) }
    @inlinable public static var write: Scopes { Scopes(rawValue: 2) }
    @inlinable public static var admin: Scopes { Scopes(rawValue: 4) }
    @inlinable public static var backend: Scopes { Scopes(rawValue: 8) }

    /// The scope with this name, or nil. An unknown scope is a client error and is never ignored.
    public init?(name: RawSpan) {
        if name.equals("read") {
            self = .read
        } else if name.equals("write") {
            self = .write
        } else if name.equals("admin") {
            self = .admin
        } else if name.equals("backend") {
            self = .backend
        } else {
            return nil
        }
    }
}

/// `ntl_` and 256 random bits in base64url: 47 characters.
///
/// The store keeps a digest and a short prefix, never the key. One round of SHA-256 is enough,
/// because the key is random. Digests are compared in constant time.
public enum APIKey {
    public static let randomBytes = 32
    public static let textCount = 47

    /// `ntl_` and 8 characters. That is enough to tell a user's keys apart, and 208 bits stay
    /// secret.
    public static let displayPrefixCount = 12

    /// Builds a key from 32 random bytes. The user sees it only once.
    public static func make(random: RawSpan) -> [UInt8] {
        invariant(random.byteCount == randomBytes, "an API key is 32 random bytes")
        var text: [UInt8] = []
        text.append(ascii: "ntl_")
        Base64.append(random, .urlSafe, to: &text)
        return text
    }

    /// The digest used to look up a key. Returns nil, without hashing, if the key is malformed.
    public static func digest(of text: RawSpan) -> Digest? {
        guard text.byteCount == textCount, text.extracting(0..<4).equals("ntl_") else { return nil }
        var scratch = InlineArray<32, UInt8>(repeating: 0)
        var span = scratch.mutableSpan
        var raw = unsafe span.mutableBytes
        guard Base64.decode(text, range: 4..<textCount, .urlSafe, into: &raw) == randomBytes else {
            return nil
        }
        return .sha256(text)
    }
}
