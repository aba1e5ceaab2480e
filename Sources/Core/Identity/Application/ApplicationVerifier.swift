import Safety
internal import Wire

public enum ApplicationVerdict: Equatable, Sendable {
    case valid(ApplicationClaims)
    case refused(TokenRefusal)
    /// No known key has the token's `kid`. The key may have been published after the keys were
    /// loaded.
    case unknownKey
}

/// Verifies tokens issued by an application or its login service.
///
/// HS256 is for a backend that knows our signing secret and can then sign tokens in three lines.
/// The other algorithms use public keys from `--token-keys`. Each algorithm has its own keys, so a
/// public key is never used as an HMAC secret.
public struct ApplicationVerifier: ~Copyable {
    /// Login services put roles and groups into their tokens. A request head has no space for more.
    public static let tokenBytesMax = 8192

    /// The header is untrusted, because it is parsed before the signature is checked. Headers from
    /// login services have two to five fields.
    static let headerBytesMax = 1024
    static let headerFieldsMax = 16

    /// The issuer and audience that a token must have. A token signed with our own secret may omit
    /// either, as tokens from `needletail token` do.
    public struct Expectations: Sendable {
        public var issuer: [UInt8]?
        public var audience: [UInt8]?

        public init(issuer: [UInt8]? = nil, audience: [UInt8]? = nil) {
            self.issuer = issuer
            self.audience = audience
        }
    }

    private let secret: HMACKey
    private let formerSecret: HMACKey?
    private let expectations: Expectations
    /// Replaced when the keys are read again.
    public var keys: PublicKeys?

    /// nil if a secret is shorter than `Token.keyBytesMin`. `formerSecret` is also accepted, to
    /// allow rotation.
    public init?(
        secret: RawSpan, formerSecret: [UInt8]? = nil, keys: PublicKeys? = nil,
        expectations: Expectations = Expectations()
    ) {
        guard secret.byteCount >= Token.keyBytesMin,
            (formerSecret?.count ?? Token.keyBytesMin) >= Token.keyBytesMin
        else { return nil }
        self.secret = HMACKey(secret)
        if let formerSecret {
            self.formerSecret = HMACKey(formerSecret.bytes)
        } else {
            self.formerSecret = nil
        }
        self.keys = keys
        self.expectations = expectations
    }

    /// Whether the token's header names a public-key algorithm.
    public static func usesPublicKeyAlgorithm(_ token: RawSpan) -> Bool {
        guard token.byteCount <= tokenBytesMax, let parts = TokenVerifier.Parts(token),
            let header = header(of: token, parts: parts)
        else { return false }
        let name = header.string(forField: "alg")
        return TokenAlgorithm.allCases.contains { $0 != .hs256 && $0.isNamed(name) }
    }

    /// Checks the signature against the keys. This slow part of `verify` is meant for a worker.
    public static func isSigned(_ token: RawSpan, by keys: PublicKeys) -> Bool {
        guard token.byteCount <= tokenBytesMax, let parts = TokenVerifier.Parts(token),
            let header = header(of: token, parts: parts), let name = header.string(forField: "alg"),
            let algorithm = TokenAlgorithm.allCases.first(where: { $0.isNamed(name) }),
            algorithm != .hs256, let signature = decodePart(of: token, in: parts.signature)
        else { return false }
        return keys.verify(
            token.extracting(0..<parts.payload.upperBound),
            signature: signature.bytes, algorithm: algorithm, name: header.string(forField: "kid"))
    }

    private static func header(of token: RawSpan, parts: TokenVerifier.Parts) -> JSONText? {
        guard parts.header.count <= headerBytesMax,
            let text = decodePart(of: token, in: parts.header)
        else {
            return nil
        }
        return JSONText(object: text, membersMax: headerFieldsMax)
    }

    /// Checks the signature first, so that a forged token reaches little code. A public-key check
    /// takes tens of microseconds and allocates, so callers cache the verdict. `isSigned` is an
    /// earlier result of `isSigned(_:by:)` for the same keys.
    public func verify(
        _ token: RawSpan, nowS: UInt64, isSigned: Bool? = nil
    ) -> ApplicationVerdict {
        let verdict = verifySignatureAndParseClaims(of: token, isSigned: isSigned)
        guard case .valid(let claims) = verdict else { return verdict }
        let isSecretOurs = claims.isSignedWithOurSecret
        if let issuer = expectations.issuer, claims.issuer != issuer,
            !isSecretOurs || !claims.issuer.isEmpty
        {
            return .refused(.wrongClaim(.iss))
        }
        if let audience = expectations.audience, !claims.audiences.contains(audience),
            !isSecretOurs || !claims.audiences.isEmpty
        {
            return .refused(.wrongClaim(.aud))
        }
        guard claims.notBeforeS <= nowS &+ Token.clockSkewMaxS else {
            return .refused(.notYetValid)
        }
        guard nowS < claims.expiresAtS else { return .refused(.expired) }
        return .valid(claims)
    }

    /// The claims of a token with a good signature, though it may have expired or be meant for
    /// another audience. They tell an operator whose token was refused, and give no rights.
    public func claimsForDiagnostics(of token: RawSpan, isSigned: Bool?) -> ApplicationClaims? {
        guard case .valid(let claims) = verifySignatureAndParseClaims(of: token, isSigned: isSigned)
        else {
            return nil
        }
        return claims
    }

    private func verifySignatureAndParseClaims(of token: RawSpan, isSigned: Bool?)
        -> ApplicationVerdict
    {
        guard token.byteCount <= Self.tokenBytesMax else { return .refused(.tooLong) }
        guard let parts = TokenVerifier.Parts(token),
            let header = Self.header(of: token, parts: parts)
        else { return .refused(.malformed) }
        // RFC 7515 section 4.1.11: `crit` lists mandatory extensions, and we support none.
        guard !header.hasField("crit"), let name = header.string(forField: "alg"),
            let algorithm = TokenAlgorithm.allCases.first(where: { $0.isNamed(name) })
        else { return .refused(.unsupportedHeader) }
        guard let signature = Self.decodePart(of: token, in: parts.signature) else {
            return .refused(.malformed)
        }
        let message = token.extracting(0..<parts.payload.upperBound)
        if algorithm == .hs256 {
            guard let mac = Digest(signature.bytes), isSignedWithOurSecret(message, mac: mac) else {
                return .refused(.wrongSignature)
            }
        } else {
            guard let keys else { return .refused(.unsupportedHeader) }
            let keyName = header.string(forField: "kid")
            guard
                isSigned
                    ?? keys.verify(
                        message, signature: signature.bytes, algorithm: algorithm, name: keyName)
            else {
                if let keyName, keys.lacksKey(named: keyName) { return .unknownKey }
                return .refused(.wrongSignature)
            }
        }
        guard let payload = Self.decodePart(of: token, in: parts.payload) else {
            return .refused(.malformed)
        }
        var claims: ApplicationClaims
        do { claims = try ApplicationClaims(payload) } catch { return .refused(error) }
        // Our own tokens must pass the stricter `TokenVerifier`, so they are refused here.
        guard claims.issuer != Array("\(Token.issuer)".utf8) else { return .refused(.wrongClaims) }
        claims.isSignedWithOurSecret = algorithm == .hs256
        if algorithm != .hs256 {
            claims.isAdmin = false
            claims.isBackend = false
        }
        return .valid(claims)
    }

    private func isSignedWithOurSecret(_ message: RawSpan, mac: Digest) -> Bool {
        if secret.mac(of: message) == mac { return true }
        switch formerSecret {
        case .some(let former): return former.mac(of: message) == mac
        case .none: return false
        }
    }

    private static func decodePart(of token: RawSpan, in range: Range<Int>) -> [UInt8]? {
        Base64.decoded(token.extracting(range), .urlSafe)
    }
}
