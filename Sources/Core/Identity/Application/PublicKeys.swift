internal import COpenSSL
import Safety
import Wire

/// How a token is signed (RFC 7518 section 3.1). Anything else is refused, `none` above all.
public enum TokenAlgorithm: Sendable, BitwiseCopyable, CaseIterable {
    case hs256, rs256, es256, edDSA

    public var name: StaticString {
        switch self {
        case .hs256: "HS256"
        case .rs256: "RS256"
        case .es256: "ES256"
        case .edDSA: "EdDSA"
        }
    }
}

/// The public keys that verify an application's tokens: from a PEM file, or a JSON Web Key Set
/// (RFC 7517) as Keycloak, Auth0 and their like publish it.
///
/// Each key has the one algorithm that its kind allows, so a token can't choose how it is checked.
public final class PublicKeys: @unchecked Sendable {
    /// Providers publish two or three; while they rotate keys, a few more.
    public static let keysMax = 32
    /// RFC 7518 section 3.3.
    static let rsaBitsMin: Int32 = 2048

    /// It is safe because it owns the key, and the pointer can only be read with `unsafe`.
    @safe private final class Key {
        let algorithm: TokenAlgorithm
        /// The `kid`, as the token's header names it; a PEM file has none.
        let name: [UInt8]?
        let key: OpaquePointer

        init(algorithm: TokenAlgorithm, name: [UInt8]?, key: OpaquePointer) {
            self.algorithm = algorithm
            self.name = name
            unsafe self.key = key
        }

        deinit { unsafe EVP_PKEY_free(key) }
    }

    /// Why a key file is unusable, as a message for the operator.
    public struct Fault: Error, Equatable {
        public let reason: String
    }

    private var keys: [Key] = []

    private init() {}

    public var count: Int { keys.count }

    /// Whether no key has this `kid`, which may mean that the keys are out of date. Always false
    /// for a PEM file, whose keys have no names.
    func lacksKey(named name: [UInt8]) -> Bool {
        keys.allSatisfy { $0.name != nil && $0.name != name }
    }

    /// Whether `others` contains all of these keys.
    public func isSubset(of others: PublicKeys) -> Bool {
        keys.allSatisfy { key in
            others.keys.contains { other in
                unsafe other.algorithm == key.algorithm && other.name == key.name
                    && EVP_PKEY_eq(other.key, key.key) == 1
            }
        }
    }

    /// Parses a key file: as PEM if it begins with dashes, otherwise as a key set.
    public static func parse(_ file: [UInt8]) throws(Fault) -> PublicKeys {
        let text = file.drop { $0 == 0x20 || $0 == 0x0a || $0 == 0x0d || $0 == 0x09 }
        let keys = PublicKeys()
        if text.starts(with: Array("-----BEGIN ".utf8)) {
            try keys.addPEM(file)
        } else {
            try keys.addKeySet(file)
        }
        guard keys.count > 0 else {
            throw Fault(reason: "has no public key for RS256, ES256 or EdDSA")
        }
        return keys
    }

    /// Whether one of the keys has signed the message. `name` is the token's `kid`: where the token
    /// and a key both have one, they have to be the same.
    func verify(
        _ message: RawSpan, signature: RawSpan, algorithm: TokenAlgorithm, name: [UInt8]?
    ) -> Bool {
        for key in keys where key.algorithm == algorithm {
            if let name, let own = key.name, own != name { continue }
            if unsafe Self.verify(message, signature: signature, algorithm: algorithm, key: key.key)
            {
                return true
            }
        }
        return false
    }

    private static func verify(
        _ message: RawSpan, signature: RawSpan, algorithm: TokenAlgorithm, key: OpaquePointer
    ) -> Bool {
        guard let context = unsafe EVP_MD_CTX_new() else { return false }
        defer { unsafe EVP_MD_CTX_free(context) }
        // Ed25519 has a built-in hash, so OpenSSL must get no digest.
        let hash = unsafe algorithm == .edDSA ? nil : EVP_sha256()
        guard unsafe EVP_DigestVerifyInit(context, nil, hash, nil, key) == 1 else { return false }
        var given = Array(signature)
        if algorithm == .es256 {
            guard let der = derSignature(fromPair: given) else { return false }
            given = der
        }
        let text = Array(message)
        return unsafe EVP_DigestVerify(context, given, given.count, text, text.count) == 1
    }

    /// Converts an ECDSA signature to DER for OpenSSL. A token holds its two numbers side by side,
    /// 32 bytes each (RFC 7518 section 3.4).
    private static func derSignature(fromPair pair: [UInt8]) -> [UInt8]? {
        guard pair.count == 64, let signature = unsafe ECDSA_SIG_new() else { return nil }
        defer { unsafe ECDSA_SIG_free(signature) }
        let r = unsafe BN_bin2bn(pair, 32, nil)
        let s = unsafe BN_bin2bn(Array(pair[32...]), 32, nil)
        guard unsafe ECDSA_SIG_set0(signature, r, s) == 1 else {
            unsafe BN_free(r)
            unsafe BN_free(s)
            return nil
        }
        var output: UnsafeMutablePointer<UInt8>? = nil
        let count = unsafe i2d_ECDSA_SIG(signature, &output)
        guard count > 0, let start = unsafe output else { return nil }
        defer { unsafe CRYPTO_free(start, "", 0) }
        return unsafe Array(UnsafeBufferPointer(start: start, count: Int(count)))
    }

    // MARK: PEM

    private func addPEM(_ text: [UInt8]) throws(Fault) {
        startCryptography()
        // OpenSSL reads the text in place.
        defer { extendLifetime(text) }
        let bio = unsafe BIO_new_mem_buf(
            text.bytes.unsafeBuffer.baseAddress, Int32(clamping: text.count))
        defer { unsafe BIO_free(bio) }
        while count < Self.keysMax {
            guard let key = unsafe PEM_read_bio_PUBKEY(bio, nil, nil, nil) else { break }
            guard let algorithm = unsafe Self.algorithm(of: key) else {
                unsafe EVP_PKEY_free(key)
                throw Fault(
                    reason: "has a key that is neither RSA of 2048 bits or more, nor P-256, nor "
                        + "Ed25519")
            }
            unsafe keys.append(Key(algorithm: algorithm, name: nil, key: key))
        }
        ERR_clear_error()
        if count == 0 {
            throw Fault(
                reason: "has no \"BEGIN PUBLIC KEY\": `openssl pkey -in KEY -pubout` prints it")
        }
    }

    /// The algorithm that a key's kind allows.
    private static func algorithm(of key: OpaquePointer) -> TokenAlgorithm? {
        switch unsafe EVP_PKEY_get_base_id(key) {
        case EVP_PKEY_RSA: return unsafe EVP_PKEY_get_bits(key) >= rsaBitsMin ? .rs256 : nil
        case EVP_PKEY_ED25519: return .edDSA
        case EVP_PKEY_EC:
            var name = [CChar](repeating: 0, count: 32)
            var count = 0
            guard unsafe EVP_PKEY_get_group_name(key, &name, name.count, &count) == 1 else {
                return nil
            }
            let text = String(decoding: name[..<count].map { UInt8(bitPattern: $0) }, as: UTF8.self)
            return text == "prime256v1" || text == "P-256" ? .es256 : nil
        default: return nil
        }
    }

    // MARK: Key sets

    private func addKeySet(_ text: [UInt8]) throws(Fault) {
        startCryptography()
        guard let set = JSONText(object: text) else {
            throw Fault(reason: "is neither PEM nor JSON")
        }
        // A single key is treated as a set with one key.
        guard let list = set["keys"] else {
            if let key = Self.parseKey(set) { keys.append(key) }
            return
        }
        guard let elements = list.elements else {
            throw Fault(reason: "has a field \"keys\" that is not an array")
        }
        for element in elements.prefix(Self.keysMax) {
            // Providers also publish encryption keys and other kinds. They are skipped.
            guard let object = JSONText(object: element.bytes), let key = Self.parseKey(object)
            else {
                continue
            }
            keys.append(key)
        }
    }

    private static func parseKey(_ object: JSONText) -> Key? {
        if let use = object.string(forField: "use"), use != Array("sig".utf8) { return nil }
        let kind = object.string(forField: "kty").map { String(decoding: $0, as: UTF8.self) }
        let curve = object.string(forField: "crv").map { String(decoding: $0, as: UTF8.self) }
        let parsed: OpaquePointer?
        switch (kind, curve) {
        case ("RSA", _):
            guard let n = object.base64URLDecoded("n"), let e = object.base64URLDecoded("e") else {
                return nil
            }
            unsafe parsed = rsaKey(modulus: n, exponent: e)
        case ("EC", "P-256"):
            guard let x = object.base64URLDecoded("x"), let y = object.base64URLDecoded("y"),
                x.count == 32,
                y.count == 32
            else { return nil }
            unsafe parsed = p256Key(x: x, y: y)
        case ("OKP", "Ed25519"):
            guard let x = object.base64URLDecoded("x"), x.count == 32 else { return nil }
            unsafe parsed = EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, nil, x, x.count)
        default: return nil
        }
        guard let key = unsafe parsed else {
            ERR_clear_error()
            return nil
        }
        let declared = object.string(forField: "alg")
        guard let algorithm = unsafe algorithm(of: key),
            declared == nil || algorithm.isNamed(declared)
        else {
            unsafe EVP_PKEY_free(key)
            return nil
        }
        return unsafe Key(algorithm: algorithm, name: object.string(forField: "kid"), key: key)
    }

    private static func rsaKey(modulus: [UInt8], exponent: [UInt8]) -> OpaquePointer? {
        let n = unsafe BN_bin2bn(modulus, Int32(clamping: modulus.count), nil)
        defer { unsafe BN_free(n) }
        let e = unsafe BN_bin2bn(exponent, Int32(clamping: exponent.count), nil)
        defer { unsafe BN_free(e) }
        guard unsafe n != nil, unsafe e != nil else { return nil }
        return unsafe makeKey("RSA") { builder in
            unsafe OSSL_PARAM_BLD_push_BN(builder, staticCString("n"), n) == 1
                && OSSL_PARAM_BLD_push_BN(builder, staticCString("e"), e) == 1
        }
    }

    /// OpenSSL refuses a point that is not on the curve.
    private static func p256Key(x: [UInt8], y: [UInt8]) -> OpaquePointer? {
        // 4 marks a point that is not compressed (RFC 5480 section 2.2).
        let point: [UInt8] = [4] + x + y
        return unsafe point.withUnsafeBytes { point in
            unsafe makeKey("EC") { builder in
                unsafe OSSL_PARAM_BLD_push_utf8_string(
                    builder, staticCString("group"), staticCString("P-256"), 0) == 1
                    && OSSL_PARAM_BLD_push_octet_string(
                        builder, staticCString("pub"), point.baseAddress, point.count) == 1
            }
        }
    }

    /// Makes a public key of the parameters that `push` adds. The builder copies nothing, so their
    /// names and values must live until this returns.
    private static func makeKey(_ kind: String, push: (OpaquePointer) -> Bool) -> OpaquePointer? {
        guard let builder = unsafe OSSL_PARAM_BLD_new() else { return nil }
        defer { unsafe OSSL_PARAM_BLD_free(builder) }
        guard unsafe push(builder), let parameters = unsafe OSSL_PARAM_BLD_to_param(builder)
        else { return nil }
        defer { unsafe OSSL_PARAM_free(parameters) }
        guard let context = unsafe EVP_PKEY_CTX_new_from_name(nil, kind, nil) else { return nil }
        defer { unsafe EVP_PKEY_CTX_free(context) }
        var key: OpaquePointer? = nil
        guard unsafe EVP_PKEY_fromdata_init(context) == 1,
            unsafe EVP_PKEY_fromdata(context, &key, publicKeySelection, parameters) == 1
        else { return nil }
        return unsafe key
    }

    /// A C string that outlives the call that it is passed to.
    private static func staticCString(_ text: StaticString) -> UnsafePointer<CChar> {
        unsafe UnsafeRawPointer(text.utf8Start).assumingMemoryBound(to: CChar.self)
    }
}

extension TokenAlgorithm {
    func isNamed(_ text: [UInt8]?) -> Bool {
        guard let text else { return false }
        return text.bytes.equals(name)
    }
}
