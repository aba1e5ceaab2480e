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
        case .expired: self = "The token has expired: get a new one with POST /auth/NAME"
        case .notOurs:
            self = "The token was not signed by this node: get another with POST /auth/NAME"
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
