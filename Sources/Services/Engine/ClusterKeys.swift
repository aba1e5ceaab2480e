internal import COpenSSL
internal import Glibc
import Safety
internal import TLS

/// All keys and passwords that the nodes of a cluster share, made from CLUSTER_SECRET.
///
/// Anyone who reaches a port may see data derived from one of the keys. scrypt makes guessing the
/// secret slow. HKDF then derives a key for each use, so that no key reveals another.
public struct ClusterKeys: Sendable {
    /// The password for connections between engines.
    public let routePassword: String
    /// The password of this node's ``EngineLink``.
    public let accountPassword: String
    /// The password of the engine's system account.
    public let systemPassword: String
    private let sealing: [UInt8]
    private let authority: [UInt8]

    private static let keyBytes = 32
    private static let nonceBytes = 12
    private static let tagBytes = 16
    /// Every node must generate the same certificate, so its validity is fixed: a hundred years
    /// from 2020.
    private static let authorityStartS: Int64 = 1_577_836_800
    private static let certificateDays = 36_500

    /// Derives the keys. This takes 0.1 s and 32 MB, so it is done once, at startup.
    public init(secret: String) {
        let main = Self.stretch(Array(secret.utf8))
        func key(for use: String) -> [UInt8] { Self.deriveKey(from: main, for: use) }
        func password(for use: String) -> String {
            key(for: use).map { ($0 < 16 ? "0" : "") + String($0, radix: 16) }.joined()
        }
        routePassword = password(for: "engine routes")
        accountPassword = password(for: "engine account")
        systemPassword = password(for: "engine system")
        sealing = key(for: "sealed messages")
        authority = key(for: "authority")
    }

    private static func stretch(_ secret: [UInt8]) -> [UInt8] {
        let salt = Array("needletail cluster 1".utf8)
        var key = [UInt8](repeating: 0, count: keyBytes)
        let isDone = unsafe secret.withUnsafeBytes { secret in
            // The memory limit covers scrypt's 32 MiB plus OpenSSL's overhead.
            unsafe EVP_PBE_scrypt(
                secret.baseAddress?.assumingMemoryBound(to: CChar.self), secret.count, salt,
                salt.count, 1 << 15, 8, 1, 64 << 20, &key, key.count)
        }
        invariant(isDone == 1, "OpenSSL cannot stretch the cluster's secret")
        return key
    }

    /// HKDF-Expand (RFC 5869) with one block of output.
    private static func deriveKey(from main: [UInt8], for use: String) -> [UInt8] {
        let text = Array(use.utf8) + [1]
        var key = [UInt8](repeating: 0, count: keyBytes)
        var count = 0
        let isDone =
            unsafe EVP_Q_mac(
                nil, "HMAC", nil, "SHA256", nil, main, main.count, text, text.count, &key,
                key.count, &count) != nil
        invariant(isDone && count == keyBytes, "OpenSSL cannot derive a key")
        return key
    }

    // MARK: Messages

    /// Encrypts a message to another node: AES-256-GCM with a random nonce in front. It decrypts
    /// only with the same purpose. To prevent replays, include a value from the request, such as
    /// the peer's random number.
    public func seal(_ message: [UInt8], for purpose: String) -> [UInt8] {
        var sealed = [UInt8](repeating: 0, count: Self.nonceBytes)
        let isRandom = unsafe RAND_bytes(&sealed, Int32(Self.nonceBytes)) == 1
        invariant(isRandom, "OpenSSL has no randomness")
        var tag = [UInt8](repeating: 0, count: Self.tagBytes)
        let text = applyCipher(
            to: message, nonce: sealed, purpose: purpose, tag: &tag, encrypts: true)
        invariant(text != nil, "OpenSSL cannot encrypt")
        return sealed + (text ?? []) + tag
    }

    /// Decrypts a message. nil: it was encrypted with another secret or for another purpose, or was
    /// modified.
    public func open(_ sealed: [UInt8], for purpose: String) -> [UInt8]? {
        guard sealed.count >= Self.nonceBytes + Self.tagBytes else { return nil }
        var tag = Array(sealed.suffix(Self.tagBytes))
        let text = Array(sealed.dropFirst(Self.nonceBytes).dropLast(Self.tagBytes))
        return applyCipher(
            to: text, nonce: Array(sealed.prefix(Self.nonceBytes)), purpose: purpose, tag: &tag,
            encrypts: false)
    }

    private func applyCipher(
        to input: [UInt8], nonce: [UInt8], purpose: String, tag: inout [UInt8], encrypts: Bool
    ) -> [UInt8]? {
        let context = unsafe EVP_CIPHER_CTX_new()
        defer { unsafe EVP_CIPHER_CTX_free(context) }
        let further = Array(purpose.utf8)
        // Add one byte, because the input may be empty and an empty array has no address.
        var output = [UInt8](repeating: 0, count: input.count + 1)
        var count: Int32 = 0
        var last: Int32 = 0
        let tagBytes = Int32(Self.tagBytes)
        var isDone =
            unsafe EVP_CipherInit_ex(
                context, EVP_aes_256_gcm(), nil, sealing, nonce, encrypts ? 1 : 0) == 1
            && EVP_CipherUpdate(context, nil, &count, further, Int32(further.count)) == 1
            && EVP_CipherUpdate(context, &output, &count, input, Int32(input.count)) == 1
        if isDone, !encrypts {
            isDone = unsafe EVP_CIPHER_CTX_ctrl(context, EVP_CTRL_AEAD_SET_TAG, tagBytes, &tag) == 1
        }
        var rest = [UInt8](repeating: 0, count: 16)
        isDone = unsafe isDone && EVP_CipherFinal_ex(context, &rest, &last) == 1
        if isDone, encrypts {
            isDone = unsafe EVP_CIPHER_CTX_ctrl(context, EVP_CTRL_AEAD_GET_TAG, tagBytes, &tag) == 1
        }
        return isDone ? Array(output.prefix(Int(count))) : nil
    }

    // MARK: Certificates

    /// The certificate authority that every node trusts. Each node derives it from the secret.
    public var authorityPEM: [UInt8] { certificateAuthority.certificatePEM }

    /// A certificate for a node that others reach under these names or addresses, and its key.
    public func makeCertificate(
        names: [String]
    ) throws(EngineFailure) -> (certificate: [UInt8], key: [UInt8]) {
        do throws(TLSFailure) {
            return try certificateAuthority.issueCertificate(
                names: names, nowS: Self.authorityStartS, serial: UInt64.random(in: 1 ... .max),
                days: Self.certificateDays)
        } catch {
            throw EngineFailure(error.what, hint: error.hint)
        }
    }

    private var certificateAuthority: LocalAuthority {
        LocalAuthority.derived(
            from: authority, name: "Needletail cluster", startS: Self.authorityStartS,
            days: Self.certificateDays)
    }
}
