internal import COpenSSL
internal import Glibc

/// The node's certificate, its chain to an authority, and its private key.
///
/// It is safe because it owns its certificates and its key, and never changes them.
@safe public final class TLSIdentity: @unchecked Sendable {
    let certificate: OpaquePointer
    let key: OpaquePointer
    /// The further certificates, in the order of their file.
    let chain: [OpaquePointer]

    private init(certificate: OpaquePointer, key: OpaquePointer, chain: [OpaquePointer]) {
        unsafe self.certificate = certificate
        unsafe self.key = key
        unsafe self.chain = chain
    }

    deinit {
        unsafe X509_free(certificate)
        unsafe EVP_PKEY_free(key)
        unsafe chain.forEach { unsafe X509_free($0) }
    }

    /// Loads the two PEM files that certbot and most authorities issue: fullchain.pem and
    /// privkey.pem.
    public static func fromPEM(
        certificates: [UInt8], key: [UInt8]
    ) throws(TLSFailure) -> TLSIdentity {
        var all = unsafe readCertificates(certificates)
        guard unsafe !all.isEmpty else {
            throw TLSFailure(
                "no certificate in the file",
                hint: "it must hold -----BEGIN CERTIFICATE-----; for PKCS#12 use --tls-p12")
        }
        let secret = unsafe withBIO(of: key) {
            // The callback refuses to give a password. Without it, OpenSSL would prompt for one.
            unsafe PEM_read_bio_PrivateKey($0, nil, { _, _, _, _ in -1 }, nil)
        }
        guard let secret = unsafe secret else {
            unsafe all.forEach { unsafe X509_free($0) }
            throw TLSFailure(
                "no usable key in the file",
                hint: "it must hold an unencrypted -----BEGIN PRIVATE KEY-----; openssl pkey -in "
                    + "FILE -out NEW removes the password")
        }
        let first = unsafe all.removeFirst()
        return unsafe try TLSIdentity(certificate: first, key: secret, chain: all)
            .checkingKeyMatches()
    }

    /// Reads the certificate, chain and key from a password-protected PKCS#12 file.
    public static func fromPKCS12(
        _ bytes: [UInt8], password: String
    ) throws(TLSFailure) -> TLSIdentity {
        let parsed = unsafe withBIO(of: bytes) { unsafe d2i_PKCS12_bio($0, nil) }
        guard let parsed = unsafe parsed else {
            throw TLSFailure("not a PKCS#12 file", hint: "for PEM use --tls-cert and --tls-key")
        }
        defer { unsafe PKCS12_free(parsed) }
        var key: OpaquePointer?
        var certificate: OpaquePointer?
        var others: OpaquePointer?
        guard unsafe PKCS12_parse(parsed, password, &key, &certificate, &others) == 1 else {
            if unsafe PKCS12_verify_mac(parsed, password, -1) != 1 {
                throw TLSFailure(
                    "the password of the PKCS#12 file is wrong", hint: "set TLS_P12_PASSWORD")
            }
            throw TLSFailure(
                "the PKCS#12 file cannot be read (\(TLSFailure.openSSLReason))",
                hint: "it may use a legacy cipher: openssl pkcs12 -legacy -in FILE -nodes gives "
                    + "PEM for --tls-cert and --tls-key")
        }
        var chain: [OpaquePointer] = unsafe []
        while let others = unsafe others, let next = unsafe OPENSSL_sk_shift(others) {
            unsafe chain.append(OpaquePointer(next))
        }
        if let others = unsafe others { unsafe OPENSSL_sk_free(others) }
        guard let key = unsafe key, let certificate = unsafe certificate else {
            if let key = unsafe key { unsafe EVP_PKEY_free(key) }
            if let certificate = unsafe certificate { unsafe X509_free(certificate) }
            unsafe chain.forEach { unsafe X509_free($0) }
            throw TLSFailure(
                "the PKCS#12 file lacks a certificate or its key",
                hint: "openssl pkcs12 -export -inkey KEY -in CERT -out FILE writes both")
        }
        return unsafe try TLSIdentity(certificate: certificate, key: key, chain: chain)
            .checkingKeyMatches()
    }

    private consuming func checkingKeyMatches() throws(TLSFailure) -> TLSIdentity {
        guard unsafe X509_check_private_key(certificate, key) == 1 else {
            throw TLSFailure(
                "the key does not belong to the certificate",
                hint:
                    "the server certificate must come first in its file, before the CA certificates"
            )
        }
        return self
    }

    /// When the certificate becomes valid and when it expires, in seconds since 1970.
    public var notBeforeS: Int64 { unsafe Self.epochSeconds(of: X509_get0_notBefore(certificate)) }
    public var notAfterS: Int64 { unsafe Self.epochSeconds(of: X509_get0_notAfter(certificate)) }

    private static func epochSeconds(of moment: UnsafePointer<ASN1_TIME>?) -> Int64 {
        var time = unsafe tm()
        guard unsafe ASN1_TIME_to_tm(moment, &time) == 1 else { return 0 }
        return unsafe Int64(timegm(&time))
    }
}

/// All certificates of a PEM text; the caller frees them.
func readCertificates(_ pem: [UInt8]) -> [OpaquePointer] {
    unsafe withBIO(of: pem) { bio in
        var found: [OpaquePointer] = unsafe []
        while let next = unsafe PEM_read_bio_X509(bio, nil, nil, nil) { unsafe found.append(next) }
        // OpenSSL reports the end of the input as an error, so clear it.
        ERR_clear_error()
        return unsafe found
    }
}

func withBIO<Result>(of bytes: [UInt8], _ body: (OpaquePointer?) -> Result) -> Result {
    unsafe bytes.withUnsafeBytes { raw in
        let bio = unsafe BIO_new_mem_buf(raw.baseAddress, Int32(clamping: raw.count))
        defer { unsafe BIO_free(bio) }
        return unsafe body(bio)
    }
}
