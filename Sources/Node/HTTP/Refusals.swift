import Identity
import Wire

/// Errors that several routes and protocols share. Each says what is wrong and what helps.
extension ErrorText {
    static var noSuchTable: ErrorText { ErrorText(noSuchTableSentence) }
    static var noSuchTableSentence: StaticString {
        "There is no such table: store its first record to create it, as in PUT /TABLE/key/KEY"
    }
    static var tooManyTables: ErrorText {
        "The node can hold no more tables: put more keys into fewer tables"
    }
    static var notSentAsJSON: ErrorText {
        "The body has to be sent as Content-Type: application/json, as curl does with --json"
    }
    static var badTable: ErrorText {
        "A table's name is 1 to 128 letters, digits, dots, dashes and underscores, and begins with neither dot nor underscore"
    }
    static var badEscape: ErrorText {
        "A percent sign is not followed by two hexadecimal digits: write %25 for the sign itself"
    }
    static var badTTL: ErrorText { "ttl is a time such as 30s, 5m or 1h30m, given once" }
    static var tooBusy: ErrorText { "The node is too busy just now: try again" }

    static func valueTooLong(_ count: Int, max: Int) -> ErrorText {
        "The value has \(count) bytes, and --max-value allows \(max)"
    }

    /// For 401. The token itself is never repeated.
    init(_ fault: TokenFault) {
        switch fault {
        case .missing:
            self =
                "This needs a token: get one with POST /auth/NAME and send it as Authorization: Bearer TOKEN"
        case .refused(let why): self = Self.sentence(why)
        case .noAdmin:
            self =
                "This node has no ADMIN_PASSWORD any more: an admin's token comes from needletail token --admin"
        case .ended: self = "This login has ended: get a new token with POST /auth/NAME"
        case .tooManyTopics:
            self = "The node holds as many lists of topics as it can: use fewer different ones"
        case .noKey:
            self = "There is no such API key, or its time is over: make one with POST /apikeys"
        }
    }

    private static func sentence(_ why: TokenRefusal) -> ErrorText {
        switch why {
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
        case .wrongClaim(.sub): "The token needs the claim sub, as a text or a whole number"
        case .wrongClaim(.exp): "The token needs the claim exp, as a number of seconds since 1970"
        case .wrongClaim(.nbf): "The token's claim nbf must be a number of seconds since 1970"
        case .wrongClaim(.iss): "The token's claim iss must be a text, and match any --token-issuer"
        case .wrongClaim(.aud):
            "The token's claim aud must be a text or a list of texts, and name any --token-audience"
        case .wrongClaim(.read): "The token's claim read must be a list of at most 64 topics"
        case .wrongClaim(.write): "The token's claim write must be a list of at most 64 topics"
        case .wrongClaim(.authorizationDetails):
            "The token's claim authorization_details needs actions and exact topics: for a prefix, use the claims read and write"
        }
    }
}

extension Shard {
    /// Why the request is not authenticated. Computed only after a refusal. `token` is the value of
    /// `?access_token=`, on routes that accept it.
    mutating func tokenRefusal(
        _ request: borrowing Request, _ token: [UInt8]? = nil
    ) -> ErrorText {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        if unsafe authorization == nil, unsafe apiKey == nil, let token {
            return unsafe ErrorText(
                accounts.authenticator.fault(token: token.span.bytes, nowS: turn.wallMs / 1000))
        }
        return unsafe ErrorText(
            accounts.authenticator.fault(
                authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000
            ))
    }

    /// Also the reply to a client with a valid token that is not the admin's.
    var adminNeeded: ErrorText {
        settings.hasAdmin
            ? "Only the admin may do this: log in with POST /auth/admin and the node's ADMIN_PASSWORD"
            : "Only the admin may do this: start the node with ADMIN_PASSWORD, or take a token from needletail token --admin"
    }
}
