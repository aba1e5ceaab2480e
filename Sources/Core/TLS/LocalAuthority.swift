internal import COpenSSL
internal import Glibc
import Safety

/// A private certificate authority, for a laptop, a test or a home network.
///
/// Browsers and curl accept a certificate once they trust its authority. The authority is kept, so
/// later certificates need no change on the clients.
///
/// It is safe because it owns its certificate and its key, and never changes them.
@safe public final class LocalAuthority: @unchecked Sendable {
    private let certificate: OpaquePointer
    private let key: OpaquePointer

    /// The authority lasts ten years. Its certificates last a year, the most all clients accept.
    private static let authorityDays = 3650
    public static let certificateDays = 365

    private init(certificate: OpaquePointer, key: OpaquePointer) {
        unsafe self.certificate = certificate
        unsafe self.key = key
    }

    deinit {
        unsafe X509_free(certificate)
        unsafe EVP_PKEY_free(key)
    }

    /// - Parameter name: shown in a browser's list of authorities.
    public static func make(name: String, nowS: Int64, serial: UInt64) -> LocalAuthority {
        unsafe make(name, key: generateKey(), nowS: nowS, days: authorityDays, serial: serial)
    }

    /// Derives an authority from 32 secret bytes. The same bytes give the same authority.
    public static func derived(
        from seed: [UInt8], name: String, startS: Int64, days: Int
    ) -> LocalAuthority {
        let key = unsafe EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, nil, seed, seed.count)
        guard let key = unsafe key else {
            invariantBroken("a key of Ed25519 has 32 bytes")
        }
        return unsafe make(name, key: key, nowS: startS, days: days, serial: 1)
    }

    private static func make(
        _ name: String, key: OpaquePointer, nowS: Int64, days: Int, serial: UInt64
    ) -> LocalAuthority {
        let certificate = unsafe makeUnsignedCertificate(
            subject: name, key: key, nowS: nowS, days: days, serial: serial)
        unsafe X509_set_issuer_name(certificate, X509_get_subject_name(certificate))
        unsafe addExtension(
            NID_basic_constraints, value: "critical,CA:TRUE,pathlen:0", to: certificate,
            issuer: certificate)
        unsafe addExtension(
            NID_key_usage, value: "critical,keyCertSign,cRLSign", to: certificate,
            issuer: certificate)
        unsafe addExtension(
            NID_subject_key_identifier, value: "hash", to: certificate, issuer: certificate)
        unsafe sign(certificate, with: key)
        return unsafe LocalAuthority(certificate: certificate, key: key)
    }

    /// Loads an existing authority from its files.
    public convenience init(certificate: [UInt8], key: [UInt8]) throws(TLSFailure) {
        let identity = try TLSIdentity.fromPEM(certificates: certificate, key: key)
        unsafe X509_up_ref(identity.certificate)
        unsafe EVP_PKEY_up_ref(identity.key)
        unsafe self.init(certificate: identity.certificate, key: identity.key)
    }

    public var certificatePEM: [UInt8] { unsafe LocalAuthority.encodePEM(certificate: certificate) }
    public var keyPEM: [UInt8] { unsafe LocalAuthority.encodePEM(key: key) }

    /// A certificate for a server under these names: hosts (`*.example.test` too) and addresses.
    public func issueCertificate(
        names: [String], nowS: Int64, serial: UInt64, days: Int = certificateDays
    ) throws(TLSFailure) -> (certificate: [UInt8], key: [UInt8]) {
        let own = unsafe LocalAuthority.generateKey()
        defer { unsafe EVP_PKEY_free(own) }
        let leaf = unsafe LocalAuthority.makeUnsignedCertificate(
            subject: names.first ?? "localhost", key: own, nowS: nowS,
            days: days, serial: serial)
        defer { unsafe X509_free(leaf) }
        unsafe X509_set_issuer_name(leaf, X509_get_subject_name(certificate))
        let alternatives = names.map { name in
            (LocalAuthority.isIPAddress(name) ? "IP:" : "DNS:") + name
        }
        let isNamed = unsafe LocalAuthority.addExtension(
            NID_subject_alt_name, value: alternatives.joined(separator: ","), to: leaf,
            issuer: certificate)
        guard isNamed else {
            throw TLSFailure(
                "no certificate can be made for \(names.joined(separator: ", "))",
                hint: "give host names or IP addresses, as in localhost 192.168.1.5")
        }
        unsafe LocalAuthority.addExtension(
            NID_basic_constraints, value: "critical,CA:FALSE", to: leaf, issuer: certificate)
        unsafe LocalAuthority.addExtension(
            NID_key_usage, value: "critical,digitalSignature", to: leaf, issuer: certificate)
        unsafe LocalAuthority.addExtension(
            NID_ext_key_usage, value: "serverAuth,clientAuth", to: leaf, issuer: certificate)
        unsafe LocalAuthority.addExtension(
            NID_subject_key_identifier, value: "hash", to: leaf, issuer: certificate)
        unsafe LocalAuthority.addExtension(
            NID_authority_key_identifier, value: "keyid", to: leaf, issuer: certificate)
        unsafe LocalAuthority.sign(leaf, with: key)
        // The authority's certificate follows the leaf, as in the files of other authorities.
        return unsafe (
            LocalAuthority.encodePEM(certificate: leaf) + certificatePEM,
            LocalAuthority.encodePEM(key: own)
        )
    }

    // MARK: Parts

    private static func generateKey() -> OpaquePointer {
        var key: OpaquePointer?
        let context = unsafe EVP_PKEY_CTX_new_id(EVP_PKEY_EC, nil)
        defer { unsafe EVP_PKEY_CTX_free(context) }
        let isMade =
            unsafe EVP_PKEY_keygen_init(context) == 1
            && EVP_PKEY_CTX_set_ec_paramgen_curve_nid(context, NID_X9_62_prime256v1) == 1
            && EVP_PKEY_keygen(context, &key) == 1
        invariant(isMade, "OpenSSL cannot make a key of P-256")
        return unsafe key!
    }

    private static func makeUnsignedCertificate(
        subject: String, key: OpaquePointer, nowS: Int64, days: Int, serial: UInt64
    ) -> OpaquePointer {
        let certificate = unsafe X509_new()!
        // The version counts from 0.
        unsafe X509_set_version(certificate, 2)
        // At most 20 bytes and positive (RFC 5280, 4.1.2.2).
        unsafe ASN1_INTEGER_set_uint64(X509_get_serialNumber(certificate), serial | 1)
        // Clocks of other machines may be behind.
        unsafe ASN1_TIME_set(X509_getm_notBefore(certificate), Int(nowS) - 3600)
        unsafe ASN1_TIME_set(X509_getm_notAfter(certificate), Int(nowS) + days * 86_400)
        unsafe X509_set_pubkey(certificate, key)
        // A common name has 64 characters at most.
        let name = Array(subject.utf8.prefix(64))
        unsafe X509_NAME_add_entry_by_txt(
            X509_get_subject_name(certificate), "CN", MBSTRING_UTF8, name, Int32(name.count), -1, 0)
        return unsafe certificate
    }

    @discardableResult
    private static func addExtension(
        _ kind: Int32, value: String, to certificate: OpaquePointer, issuer: OpaquePointer
    ) -> Bool {
        var context = unsafe X509V3_CTX()
        unsafe X509V3_set_ctx(&context, issuer, certificate, nil, nil, 0)
        guard let part = unsafe X509V3_EXT_conf_nid(nil, &context, kind, value) else {
            return false
        }
        defer { unsafe X509_EXTENSION_free(part) }
        return unsafe X509_add_ext(certificate, part, -1) == 1
    }

    private static func sign(_ certificate: OpaquePointer, with key: OpaquePointer) {
        // Ed25519 has a built-in hash, so OpenSSL must get no digest.
        let hash = unsafe EVP_PKEY_get_base_id(key) == EVP_PKEY_ED25519 ? nil : EVP_sha256()
        unsafe invariant(X509_sign(certificate, key, hash) > 0, "OpenSSL cannot sign")
    }

    static func isIPAddress(_ name: String) -> Bool {
        var address = in6_addr()
        return unsafe inet_pton(AF_INET, name, &address) == 1
            || inet_pton(AF_INET6, name, &address) == 1
    }

    private static func encodePEM(certificate: OpaquePointer) -> [UInt8] {
        unsafe collectBIOOutput { unsafe PEM_write_bio_X509($0, certificate) }
    }

    private static func encodePEM(key: OpaquePointer) -> [UInt8] {
        unsafe collectBIOOutput { unsafe PEM_write_bio_PrivateKey($0, key, nil, nil, 0, nil, nil) }
    }
}

/// Collects the bytes that `write` sends to a memory BIO.
private func collectBIOOutput(_ write: (OpaquePointer?) -> Int32) -> [UInt8] {
    let bio = unsafe BIO_new(BIO_s_mem())
    defer { unsafe BIO_free(bio) }
    unsafe invariant(write(bio) == 1, "OpenSSL cannot write to memory")
    var bytes = unsafe [UInt8](repeating: 0, count: Int(BIO_ctrl_pending(bio)))
    let count = unsafe BIO_read(bio, &bytes, Int32(bytes.count))
    return Array(bytes.prefix(Int(max(0, count))))
}

extension TLSIdentity {
    /// Exports the certificate, chain and key as a password-protected PKCS#12 file.
    public func exportPKCS12(password: String, name: String) -> [UInt8] {
        let further = unsafe OPENSSL_sk_new_null()
        defer { unsafe OPENSSL_sk_free(further) }
        unsafe chain.forEach { certificate in
            unsafe OPENSSL_sk_push(further, UnsafeRawPointer(certificate))
        }
        let file = unsafe PKCS12_create(password, name, key, certificate, further, 0, 0, 0, 0, 0)
        defer { unsafe PKCS12_free(file) }
        return unsafe collectBIOOutput { unsafe i2d_PKCS12_bio($0, file) }
    }
}
