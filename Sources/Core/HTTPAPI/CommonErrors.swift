public import Identity

/// Errors that several routes and protocols share. Each says what is wrong and what helps.
extension ErrorText {
    public static func overQuota(owner: ClientText) -> ErrorText {
        "This write would exceed the key or byte quota of the owner \(owner): delete records, or write with a backend's token"
    }

    public static var noSuchTable: ErrorText { ErrorText(noSuchTableMessage) }
    public static var noSuchTableMessage: StaticString {
        "There is no such table: store its first record to create it, as in PUT /TABLE/key/KEY"
    }
    public static var tooManyTables: ErrorText {
        "The node has reached its limit of tables: put more keys into fewer tables"
    }
    public static var notSentAsJSON: ErrorText {
        "The body has to be sent as Content-Type: application/json, as curl does with --json"
    }
    public static var badTable: ErrorText {
        "A table name must be 1 to 128 letters, digits, dots, dashes or underscores, and not begin with a dot or underscore"
    }
    public static var badEscape: ErrorText {
        "A percent sign is not followed by two hexadecimal digits: write %25 for the sign itself"
    }
    public static var badTTL: ErrorText {
        "ttl must be a duration such as 30s, 5m or 1h30m, given once"
    }
    public static var databaseUnavailable: ErrorText {
        "The accounts database does not answer: try again. A change may or may not have been made"
    }
    public static var keyNotStorable: ErrorText {
        "The database can't store this name or these topics"
    }
    public static var loading: ErrorText { ErrorText(loadingMessage) }
    public static var loadingMessage: StaticString { "The node is still loading" }
    public static var tooBusy: ErrorText { "The node is too busy just now: try again" }
    public static var badConsistency: ErrorText { "X-Consistency must be eventual or strong" }
    public static var noSuchAPIKey: ErrorText { "You have no API key with this id" }
    public static var overRate: ErrorText {
        "You have made more requests than --rate allows: wait a moment and try again"
    }

    public static func valueTooLong(_ count: Int, max: Int) -> ErrorText {
        "The value has \(count) bytes, and --max-value allows \(max)"
    }

    public static func tokenRefused(_ reason: TokenRefusal) -> ErrorText {
        switch reason {
        case .expired: "The token has expired: get a new one with POST /auth/NAME"
        case .notYetValid: "The token's nbf or iat is in the future: check the clocks"
        case .wrongUse: "This is a refresh token: exchange it with POST /token/refresh"
        case .tooLong: "The token is longer than \(ApplicationVerifier.tokenBytesMax) bytes"
        case .malformed: "The token is neither a JWT nor an API key: get one with POST /auth/NAME"
        case .unsupportedHeader:
            "The token's alg must be HS256, or with --token-keys RS256, ES256 or EdDSA, and it may have no crit"
        case .wrongSignature:
            "The token's signature matches no key of this node: check JWT_SECRET and --token-keys, or get a token with POST /auth/NAME"
        case .wrongClaims:
            "The token's claims must be a JSON object with each name once, and only the node may use the iss needletail"
        case .wrongClaim(.sub): "The token needs the claim sub, as a string or a whole number"
        case .wrongClaim(.exp): "The token needs the claim exp, as a number of seconds since 1970"
        case .wrongClaim(.nbf): "The token's claim nbf must be a number of seconds since 1970"
        case .wrongClaim(.iss):
            "The token's claim iss must be a string, and match any --token-issuer"
        case .wrongClaim(.aud):
            "The token's claim aud must be a string or a list of strings, and include any --token-audience"
        case .wrongClaim(.read): "The token's claim read must be a list of at most 64 topics"
        case .wrongClaim(.write): "The token's claim write must be a list of at most 64 topics"
        case .wrongClaim(.mark): "The token's claim mark must be a list of at most 64 topics"
        case .wrongClaim(.authorizationDetails):
            "The token's claim authorization_details needs actions and exact topics: for a prefix, use the claims read and write"
        }
    }
}
