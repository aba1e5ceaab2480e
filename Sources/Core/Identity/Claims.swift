import Safety
import Wire

/// What a token is for. A refresh token can only be exchanged for new tokens.
public enum TokenUse: Sendable, BitwiseCopyable {
    case access, refresh

    var text: StaticString {
        switch self {
        case .access: "access"
        case .refresh: "refresh"
        }
    }
}

/// The claims of our own tokens: exactly `iss`, `sub`, `name`, `exp`, `iat`, `jti`, `sid` and
/// `typ`. `iss` is `needletail`. Any other token signed with our secret is an application's.
///
/// A field we don't know might narrow what the token allows, so a token that has one is refused
/// rather than read in part. Times are whole seconds since 1970 (RFC 7519 section 2).
public struct Claims: Equatable, Sendable, BitwiseCopyable {
    public var subject: Identifier
    public var name: UserName
    public var expiresAtS: UInt64
    public var issuedAtS: UInt64
    public var token: Identifier
    public var login: Identifier
    public var use: TokenUse

    public init(
        subject: Identifier, name: UserName, expiresAtS: UInt64, issuedAtS: UInt64,
        token: Identifier, login: Identifier, use: TokenUse
    ) {
        self.subject = subject
        self.name = name
        self.expiresAtS = expiresAtS
        self.issuedAtS = issuedAtS
        self.token = token
        self.login = login
        self.use = use
    }

    /// Reads a payload. Returns nil unless it has our exact format, apart from white space and
    /// field order. A duplicate field is refused, as RFC 7519 section 4 allows.
    init?(_ payload: RawSpan) {
        var isOurs = false
        var subject: Identifier?
        var name: UserName?
        var expiresAtS: UInt64?
        var issuedAtS: UInt64?
        var token: Identifier?
        var login: Identifier?
        var use: TokenUse?
        var object = FlatObject(payload)
        walk: while true {
            switch object.next() {
            case .malformed: return nil
            case .end: break walk
            case .field(let field, .number(let number)):
                if payload.extracting(field).equals("exp"), expiresAtS == nil {
                    expiresAtS = number
                } else if payload.extracting(field).equals("iat"), issuedAtS == nil {
                    issuedAtS = number
                } else {
                    return nil
                }
            case .field(let field, .text(let text)):
                if payload.extracting(field).equals("iss"), !isOurs {
                    isOurs = payload.extracting(text).equals(Token.issuer)
                    if !isOurs { return nil }
                } else if payload.extracting(field).equals("sub"), subject == nil {
                    subject = Identifier(payload, text)
                    if subject == nil { return nil }
                } else if payload.extracting(field).equals("name"), name == nil {
                    name = UserName(payload, text)
                    if name == nil { return nil }
                } else if payload.extracting(field).equals("jti"), token == nil {
                    token = Identifier(payload, text)
                    if token == nil { return nil }
                } else if payload.extracting(field).equals("sid"), login == nil {
                    login = Identifier(payload, text)
                    if login == nil { return nil }
                } else if payload.extracting(field).equals("typ"), use == nil {
                    if payload.extracting(text).equals(TokenUse.access.text) {
                        use = .access
                    } else if payload.extracting(text).equals(TokenUse.refresh.text) {
                        use = .refresh
                    } else {
                        return nil
                    }
                } else {
                    return nil
                }
            }
        }
        guard isOurs, let subject, let name, let expiresAtS, let issuedAtS, let token, let login,
            let use
        else { return nil }
        self.init(
            subject: subject, name: name, expiresAtS: expiresAtS, issuedAtS: issuedAtS,
            token: token, login: login, use: use)
    }

    /// No part needs an escape, because each has its own narrow alphabet.
    var payload: [UInt8] {
        JSONText([
            "iss": Token.issuer, "sub": subject.text, "name": name.text, "exp": expiresAtS,
            "iat": issuedAtS, "jti": token.text, "sid": login.text, "typ": use.text,
        ]).bytes
    }
}
