/// Public keys from the numbers of a JSON Web Key, in the form that OpenSSL reads:
/// SubjectPublicKeyInfo (RFC 5280 section 4.1), which PEM files hold too.
enum PublicKeyDER {
    /// RFC 8017 appendix A.1.1.
    static func rsa(modulus: [UInt8], exponent: [UInt8]) -> [UInt8] {
        // 1.2.840.113549.1.1.1, without parameters.
        let algorithm: [UInt8] = [
            0x06, 0x09, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01, 0x05, 0x00,
        ]
        let key = sequence(integer(modulus) + integer(exponent))
        return sequence(sequence(algorithm) + bits(key))
    }

    /// RFC 5480: a point on P-256, not compressed.
    static func p256(_ x: [UInt8], _ y: [UInt8]) -> [UInt8] {
        // 1.2.840.10045.2.1 with 1.2.840.10045.3.1.7.
        let algorithm: [UInt8] = [
            0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01,
            0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07,
        ]
        return sequence(sequence(algorithm) + bits([4] + x + y))
    }

    /// RFC 8410.
    static func ed25519(_ key: [UInt8]) -> [UInt8] {
        // 1.3.101.112.
        sequence(sequence([0x06, 0x03, 0x2b, 0x65, 0x70]) + bits(key))
    }

    private static func sequence(_ content: [UInt8]) -> [UInt8] { element(0x30, content) }

    private static func bits(_ content: [UInt8]) -> [UInt8] { element(0x03, [0] + content) }

    /// A DER integer has no leading zeros, except one if the top bit would make it negative.
    private static func integer(_ bytes: [UInt8]) -> [UInt8] {
        let digits = Array(bytes.drop { $0 == 0 })
        return element(0x02, (digits.first ?? 0x80) >= 0x80 ? [0] + digits : digits)
    }

    private static func element(_ tag: UInt8, _ content: [UInt8]) -> [UInt8] {
        var length: [UInt8] = []
        var rest = content.count
        while rest > 0 {
            length.insert(UInt8(truncatingIfNeeded: rest), at: 0)
            rest >>= 8
        }
        if content.count < 0x80 {
            return [tag, UInt8(content.count)] + content
        }
        return [tag, 0x80 | UInt8(length.count)] + length + content
    }
}
