import Accounts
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

    /// A copy of the body. nil: the body is not JSON or is too long, and the error reply has been
    /// sent.
    static func requireJSONBody(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat, bytesMax: Int,
        on shard: inout Shard
    ) -> [UInt8]? {
        if shard.isLoading {
            connection.replyLoading(format, on: &shard)
            return nil
        }
        if let type = request.value(of: .contentType), !Request.isJSON(type) {
            connection.replyError(
                format, .unsupportedMediaType, message: .notSentAsJSON, on: &shard)
            return nil
        }
        guard request.bodySpan.count <= bytesMax else {
            connection.replyError(
                format, .contentTooLarge, message: "The request body is too large", on: &shard)
            return nil
        }
        return Array(request.bodySpan)
    }

    static func signUp(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        guard AccountRoutes.maySignUp(connection, request, on: &shard) else {
            return connection.replyError(
                format, .forbidden,
                message:
                    "New accounts are made by the admin, unless the node runs with --signup open",
                on: &shard)
        }
        logIn(connection, request: request, format: format, route: .signup, on: &shard) {
            body throws(SignupRequest.Fault) in
            try SignupRequest(signingUp: body)
        }
    }

    static func logInByEMailOrUsername(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        logIn(connection, request: request, format: format, route: .session, on: &shard) {
            body throws(SignupRequest.Fault) in
            try SignupRequest(loggingIn: body)
        }
    }

    private static func logIn(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        route: LoginRoute, on shard: inout Shard,
        parse: ([UInt8]) throws(SignupRequest.Fault) -> SignupRequest
    ) {
        guard
            var body = requireJSONBody(
                connection, request: request, format: format, bytesMax: bodyBytesMax, on: &shard)
        else { return }
        defer {
            unsafe body.withUnsafeMutableBytes {
                unsafe wipe($0.baseAddress.unsafelyUnwrapped, count: $0.count)
            }
        }
        let parsed: SignupRequest
        do throws(SignupRequest.Fault) {
            parsed = try parse(body)
        } catch {
            return connection.replyError(
                format, .badRequest,
                message: AccountBody.errorText(for: error, isSignup: route == .signup), on: &shard)
        }
        let peer = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        AccountRoutes.warnOfUntrustedProxy(request, peer: peer, on: &shard)
        let address = shard.clientAddress(of: request, from: peer)
        let isLocal = address.isLoopback && !request.isForwarded
        var name: [UInt8] = []
        parsed.name?.append(to: &name)
        var password = parsed.password
        defer {
            unsafe password.withUnsafeMutableBytes {
                unsafe wipe($0.baseAddress.unsafelyUnwrapped, count: $0.count)
            }
        }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        let login = LoginRequest(
            name: name.bytes, secret: password.bytes, from: address, onlyKnown: route == .session,
            isLocal: isLocal, email: parsed.email, route: route)
        let isSent = shard.sendLogin(login, ticket: ticket)
        if !isSent { AccountRoutes.replyTooManyLogins(ticket: ticket, on: &shard) }
    }

    /// `POST /token/refresh` `{"refresh_token":…}`: the next tokens of the same login.
    static func refreshTokens(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        guard
            let body = requireJSONBody(
                connection, request: request, format: format, bytesMax: bodyBytesMax, on: &shard)
        else {
            return
        }
        guard let token = SignupRequest.refreshToken(in: body) else {
            return connection.replyError(
                format, .badRequest, message: "The body needs one field, refresh_token, a string",
                on: &shard)
        }
        let verdict = shard.accounts.authenticator.verifyRefreshToken(
            token.bytes, nowS: shard.turn.wallMs / 1000)
        guard case .valid(let claims) = verdict, claims.subject != .admin || shard.settings.hasAdmin
        else {
            return connection.replyError(
                format, .unauthorized,
                message: verdict == .refused(.expired)
                    ? "The refresh token has expired: log in with POST /login"
                    : "This refresh token is not valid here: log in with POST /login", on: &shard)
        }
        shard.submitAccountOperation(.renew(claims), for: connection, format: format)
    }
}
