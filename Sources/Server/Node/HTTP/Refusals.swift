public import Accounts
public import HTTPAPI
import Machine
import Safety
import Wire

extension ErrorText {
    /// The error for a stream that the node has no room for.
    public static var noRoomForStream: ErrorText {
        "The node has no room for this stream: see --max-connections and --client-memory"
    }

    /// For 401. The token itself is never repeated.
    public init(_ fault: TokenFault) {
        switch fault {
        case .missing:
            self =
                "This needs a token: get one with POST /auth/NAME and send it as Authorization: Bearer TOKEN"
        case .refused(let why): self = .tokenRefused(why)
        case .expired(let seconds):
            self.init("The token expired at " + Logger.time(epochMs: 1000 * seconds))
        case .noAdmin:
            self =
                "This node has no ADMIN_PASSWORD any more: an admin's token comes from needletail token --admin"
        case .notLocal:
            self = "This token is from local mode, and the node is not in local mode: log in again"
        case .ended: self = "This login has ended: get a new token with POST /auth/NAME"
        case .revoked(hasIssueTime: true): self = "This token was revoked: sign in again"
        case .revoked(hasIssueTime: false):
            self =
                "This user's earlier tokens were revoked: add the claim iat, in seconds, to show that a token is newer"
        case .tooManyTopics:
            self =
                "The node has reached its limit of distinct topic lists: use fewer different ones"
        case .noKey:
            self = "This API key is unknown or has expired: create one with POST /apikeys"
        }
    }
}

extension Shard {
    /// Why the request is not authenticated. Computed only after a refusal. `token` is the value of
    /// `?access_token=`, on routes that accept it.
    public mutating func tokenRefusal(
        _ request: borrowing Request, _ token: [UInt8]? = nil
    ) -> ErrorText {
        let authorization = request.value(of: .authorization)
        let apiKey = request.value(of: .xAPIKey)
        if authorization == nil, apiKey == nil, let token {
            return ErrorText(
                accounts.authenticator.fault(token: token.bytes, nowS: turn.wallMs / 1000))
        }
        return ErrorText(
            accounts.authenticator.fault(
                authorization: authorization, apiKey: apiKey, nowS: turn.wallMs / 1000
            ))
    }

    /// Who sent a request, with the rights of a local client if it is one. `accessToken` is the value of
    /// `?access_token=`, if the request has one.
    public mutating func credential(
        _ connection: Connection, _ request: borrowing Request, accessToken: [UInt8]?
    )
        -> Credential
    {
        guard let accessToken else { return credential(connection, request, token: nil) }
        return credential(connection, request, token: accessToken.bytes)
    }

    /// Also the reply to a client with a valid token that is not the admin's.
    var adminNeeded: ErrorText {
        if settings.isLocalMode {
            return
                "Only the admin may do this: send {} to POST /auth/admin on the node's machine, or take a token from needletail token --admin"
        }
        return settings.hasAdmin
            ? "Only the admin may do this: log in with POST /auth/admin and the node's ADMIN_PASSWORD"
            : "Only the admin may do this: start the node with ADMIN_PASSWORD, or take a token from needletail token --admin"
    }

    /// Whether the query has only parameters that the route knows. If not, the error reply has been
    /// sent.
    mutating func takes(
        _ known: QueryParameters, _ connection: Connection, _ request: borrowing Request,
        _ shape: ReplyShape
    ) -> Bool {
        guard let refusal = known.refusal(of: request.queryItems, in: request.span) else {
            return true
        }
        replyError(connection, shape, .badRequest, refusal)
        return false
    }
}
