import Accounts
import HTTPAPI
import Identity
import Wire

/// The HTTP reply to a login.
struct LoginReply {
    let status: HTTPStatus
    let extras: AnswerExtras
    let body: [UInt8]

    /// `signup`: a refusal must not reveal which names exist.
    init(_ answer: LoginAnswer, signup: Signup = .open, isDatabaseAway: Bool = false) {
        var wait = 0
        let text: String
        switch answer {
        case .created(let token):
            status = .ok
            text =
                "{\"status\":\"User created\",\"token\":\"\(String(decoding: token, as: UTF8.self))\"}"
        case .accepted(let token), .changed(let token):
            status = .ok
            text = "{\"token\":\"\(String(decoding: token, as: UTF8.self))\"}"
        case .signedUp(let account):
            status = .created
            text = String(decoding: account.shownToUser, as: UTF8.self)
        case .nameTaken:
            status = .conflict
            text = Self.error("Somebody has this username: choose another")
        case .emailTaken:
            status = .conflict
            text = Self.error(
                "There is an account with this e-mail address: log in with POST /login")
        case .opened(let tokens):
            status = .ok
            text = """
                {"access_token":"\(String(decoding: tokens.access, as: UTF8.self))",\
                "refresh_token":"\(String(decoding: tokens.refresh, as: UTF8.self))",\
                "token_type":"Bearer","expires_in":\(tokens.expiresInS),\
                "user":\(String(decoding: tokens.user, as: UTF8.self))}
                """
        case .notRenewed:
            status = .unauthorized
            text = Self.error(
                "The refresh token was used before, or its login has ended: log in with POST /login"
            )
        case .tooManyLogins:
            status = .conflict
            text = Self.error(
                "You have renewed or ended \(EndedLogins.ofUserMax) logins in 30 days: send all: true to POST /logout, and log in again"
            )
        case .loggedOut:
            status = .ok
            text = "{\"message\":\"Logged out\"}"
        case .user(let account):
            status = .ok
            text = String(decoding: account.shown, as: UTF8.self)
        case .users(let page):
            status = .ok
            text = String(decoding: page, as: UTF8.self)
        case .noSuchUser:
            status = .notFound
            text = Self.error("There is no user of this name")
        case .wrongSecret:
            status = .unauthorized
            text =
                switch signup {
                case .open: Self.error("The secret is wrong: this name has another")
                case .local:
                    Self.error(
                        "The name or the secret is wrong. Make new accounts with curl on the node's own machine"
                    )
                case .closed:
                    Self.error(
                        "The name or the secret is wrong. New accounts are made by the admin, unless the node runs with --signup open"
                    )
                }
        case .badName:
            status = .badRequest
            text = Self.error(
                """
                A name is 1 to 64 of A-Z, a-z, 0-9, dot, dash and underscore, and begins with a \
                letter or digit
                """)
        case .badSecret:
            status = .badRequest
            text = Self.error("A secret is 1 to 1024 bytes")
        case .notAllowed:
            status = .unauthorized
            text = Self.error(
                "Nobody can log in under this name; for admin, start the node with ADMIN_PASSWORD in its environment"
            )
        case .busy:
            status = .serviceUnavailable
            wait = LoginAnswer.busyRetryAfterS
            text = Self.error(
                isDatabaseAway
                    ? ErrorText.databaseAway
                    : "Too many logins are pending: try again in a few seconds")
        case .throttled(let seconds):
            status = .tooManyRequests
            wait = seconds
            text = Self.error("Too many failed logins or new accounts: see Retry-After")
        case .full:
            status = .insufficientStorage
            text = Self.error("The node holds as many accounts as it can")
        }
        extras = AnswerExtras(retryAfterS: UInt32(clamping: wait), noStore: true)
        body = Array(text.utf8)
    }

    private static func error(_ sentence: ErrorText) -> String {
        String(decoding: sentence.body, as: UTF8.self)
    }
}
