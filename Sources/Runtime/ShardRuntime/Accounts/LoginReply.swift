import Accounts
import HTTPAPI
import Identity
import Monitoring
public import Wire

/// The reply to a login. RESP and FTP use its status and its token.
public struct LoginReply {
    /// 200 if the login has succeeded.
    public let status: HTTPStatus
    let extras: ReplyExtras
    let body: ReplyBody
    /// Identifies the user, if the login has succeeded.
    private(set) var token: [UInt8] = []

    /// The cluster could not confirm the request.
    init(unavailable message: StaticString) {
        status = .serviceUnavailable
        extras = ReplyExtras(retryAfterS: 1)
        body = .error(ErrorText(message))
    }

    /// `signup`: a refusal must not reveal which names exist.
    init(_ result: LoginResult, signup: Signup = .open, isDatabaseUnavailable: Bool = false) {
        var wait = 0
        switch result {
        case .created(let token):
            status = .ok
            self.token = token
            body = .json(
                JSONText(["status": "User created", "token": JSONText(string: token)]).bytes)
        case .accepted(let token), .changed(let token):
            status = .ok
            self.token = token
            body = .json(JSONText(["token": JSONText(string: token)]).bytes)
        case .signedUp(let account):
            status = .created
            body = .json(account.jsonForUser)
        case .nameTaken:
            status = .conflict
            body = .error("This username is taken: choose another")
        case .emailTaken:
            status = .conflict
            body = .error(
                "There is an account with this e-mail address: log in with POST /login")
        case .opened(let tokens):
            status = .ok
            let text = JSONText([
                "access_token": JSONText(string: tokens.access),
                "refresh_token": JSONText(string: tokens.refresh), "token_type": "Bearer",
                "expires_in": tokens.expiresInS, "user": JSONText(unchecked: tokens.user),
            ])
            body = .json(text.bytes)
        case .notRenewed:
            status = .unauthorized
            body = .error(
                "The refresh token was used before, or its login has ended: log in with POST /login"
            )
        case .tooManyLogins:
            status = .conflict
            body = .error(
                "You have renewed or ended \(EndedLogins.ofUserMax) logins in 30 days: send all: true to POST /logout, and log in again"
            )
        case .loggedOut:
            status = .ok
            body = ReplyBody(json: "{\"message\":\"Logged out\"}")
        case .user(let account):
            status = .ok
            body = .json(account.jsonForAdmin)
        case .users(let page):
            status = .ok
            body = .json(page)
        case .noSuchUser:
            status = .notFound
            body = .error("There is no user with this name")
        case .wrongSecret:
            status = .unauthorized
            body =
                switch signup {
                case .open: .error("The secret is wrong for this name")
                case .local:
                    .error(
                        "The name or the secret is wrong. Make new accounts with curl on the node's own machine"
                    )
                case .closed:
                    .error(
                        "The name or the secret is wrong. New accounts are made by the admin, unless the node runs with --signup open"
                    )
                }
        case .badName:
            status = .badRequest
            body = .error(
                """
                A name is 1 to 64 of A-Z, a-z, 0-9, dot, dash and underscore, and begins with a \
                letter or digit
                """)
        case .badSecret:
            status = .badRequest
            body = .error("A secret must be 1 to 1024 bytes")
        case .notAllowed:
            status = .unauthorized
            body = .error(
                "This account is disabled, or can't log in this way. For admin, start the node with ADMIN_PASSWORD in its environment"
            )
        case .busy:
            status = .serviceUnavailable
            wait = LoginResult.busyRetryAfterS
            body = .error(
                isDatabaseUnavailable
                    ? ErrorText.databaseUnavailable
                    : "Too many logins are pending: try again in a few seconds")
        case .throttled(let seconds):
            status = .tooManyRequests
            wait = seconds
            body = .error("Too many failed logins or new accounts: see Retry-After")
        case .full:
            status = .insufficientStorage
            body = .error("The node has reached its limit of accounts")
        }
        extras = ReplyExtras(retryAfterS: UInt32(clamping: wait), noStore: true)
    }
}

extension ShardCounters {
    mutating func countLogin(_ result: LoginResult) {
        switch result {
        case .created, .accepted, .signedUp, .opened: loginsAccepted &+= 1
        case .wrongSecret, .notAllowed, .badName, .badSecret, .notRenewed: loginsRefused &+= 1
        case .throttled: loginsThrottled &+= 1
        case .busy, .full, .tooManyLogins: loginsTurnedAway &+= 1
        case .changed, .loggedOut, .user, .users, .noSuchUser, .nameTaken, .emailTaken: break
        }
    }
}
