import Accounts
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Identity
import Safety
import ShardRuntime
import Wire

/// `POST /signup`, `/login` and `/token/refresh`: accounts with an e-mail address, and logins that
/// renew. `AccountService` handles them, as it does `POST /auth/{user}`.
enum SignupRoutes {
    /// The longest body that these routes accept.
    private static let bodyBytesMax = 16 * 1024

    static func declare(in server: inout Declarations) {
        server.route(
            .post, "/signup", summary: "Create an account with an e-mail address", body: .bytes,
            traits: .servedWhileLoading, handler: signUp)
        server.route(
            .post, "/login", summary: "Log in and get an access token and a refresh token",
            body: .bytes, traits: .servedWithoutMemory
        ) { try logIn($0, request: $1, route: .session, on: &$2) }
        server.route(
            .post, "/token/refresh", summary: "Refresh the tokens of a login", body: .bytes
        ) { call, request, shard in
            let command = try renewal(
                for: request, accounts: shard.accounts, hasAdmin: shard.settings.hasAdmin,
                nowS: shard.turn.wallMs / 1000)
            call.submit(command, on: &shard)
        }
    }

    private static func signUp(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        guard let connection = call.connection else { return }
        guard AccountRoutes.maySignUp(connection, request, on: &shard) else {
            throw Refusal(
                .forbidden,
                "New accounts are made by the admin, unless the node runs with --signup open")
        }
        if shard.isLoading { throw Refusal.loading }
        try logIn(call, request: request, route: .signup, on: &shard)
    }

    private static func logIn(
        _ call: Call, request: borrowing Request, route: LoginRoute, on shard: inout Shard
    ) throws {
        guard let connection = call.connection else { return }
        var body = try request.jsonBody(bytesMax: bodyBytesMax)
        defer { AccountBody.wipe(&body) }
        let parsed = try AccountBody.parseSignup(body, isLogin: route == .session)
        let (address, isLocal) = AccountRoutes.loginAddress(
            of: request, from: connection, on: &shard)
        var name: [UInt8] = []
        parsed.name?.append(to: &name)
        let email = parsed.email
        // With a second reference to the password, only a copy of it would be wiped.
        var password = (consume parsed).password
        defer { AccountBody.wipe(&password) }
        let login = LoginRequest(
            name: name.bytes, secret: password.bytes, from: address, onlyKnown: route == .session,
            isLocal: isLocal, email: email, route: route)
        call.submit(login, on: &shard)
    }

    /// `{"refresh_token":…}`: the next tokens of the same login.
    private static func renewal(
        for request: borrowing Request, accounts: borrowing ShardAccounts, hasAdmin: Bool,
        nowS: Int64
    ) throws -> AccountCommand {
        let body = try request.jsonBody(bytesMax: bodyBytesMax)
        guard let token = SignupRequest.refreshToken(in: body) else {
            throw Refusal(.badRequest, "The body needs one field, refresh_token, a string")
        }
        let verdict = accounts.authenticator.verifyRefreshToken(token.bytes, nowS: nowS)
        guard case .valid(let claims) = verdict, claims.subject != .admin || hasAdmin
        else {
            throw Refusal(
                .unauthorized,
                verdict == .refused(.expired)
                    ? "The refresh token has expired: log in with POST /login"
                    : "This refresh token is not valid here: log in with POST /login")
        }
        return .renew(claims)
    }
}
