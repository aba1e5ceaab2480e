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
    static func accountBody(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat, bytesMax: Int,
        on shard: inout Shard
    ) -> [UInt8]? {
        if shard.isLoading {
            connection.replyLoading(shape, on: &shard)
            return nil
        }
        if let type = request.value(of: .contentType), !Request.isJSON(type) {
            connection.replyError(shape, .unsupportedMediaType, .notSentAsJSON, on: &shard)
            return nil
        }
        guard request.bodySpan.count <= bytesMax else {
            connection.replyError(
                shape, .contentTooLarge, "The request body is too large", on: &shard)
            return nil
        }
        return Array(request.bodySpan)
    }

    static func signUp(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        guard AccountRoutes.maySignUp(connection, request, on: &shard) else {
            return connection.replyError(
                shape, .forbidden,
                "New accounts are made by the admin, unless the node runs with --signup open",
                on: &shard)
        }
        logIn(connection, request, shape, .signup, on: &shard) { body throws(SignupRequest.Fault) in
            try SignupRequest(signingUp: body)
        }
    }

    static func openSession(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        logIn(connection, request, shape, .session, on: &shard) {
            body throws(SignupRequest.Fault) in
            try SignupRequest(loggingIn: body)
        }
    }

    private static func logIn(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        _ form: LoginRoute, on shard: inout Shard,
        _ read: ([UInt8]) throws(SignupRequest.Fault) -> SignupRequest
    ) {
        guard
            var body = accountBody(connection, request, shape, bytesMax: bodyBytesMax, on: &shard)
        else { return }
        defer {
            unsafe body.withUnsafeMutableBytes {
                unsafe wipe($0.baseAddress.unsafelyUnwrapped, count: $0.count)
            }
        }
        let asked: SignupRequest
        do throws(SignupRequest.Fault) {
            asked = try read(body)
        } catch {
            return connection.replyError(
                shape, .badRequest, AccountBody.errorText(for: error, isSignup: form == .signup),
                on: &shard)
        }
        let peer = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        AccountRoutes.warnOfProxy(request, peer, on: &shard)
        let address = shard.clientAddress(of: request, from: peer)
        let isNear = address.isLoopback && !request.isForwarded
        var name: [UInt8] = []
        asked.name?.append(to: &name)
        var password = asked.password
        defer {
            unsafe password.withUnsafeMutableBytes {
                unsafe wipe($0.baseAddress.unsafelyUnwrapped, count: $0.count)
            }
        }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        let isAsked = shard.sendLogin(
            name: name.bytes, secret: password.bytes, from: address, ticket: ticket,
            onlyKnown: form == .session,
            isLocal: isNear, email: asked.email, form: form)
        if !isAsked { AccountRoutes.deliverBusy(ticket, on: &shard) }
    }

    /// `POST /token/refresh` `{"refresh_token":…}`: the next tokens of the same login.
    static func renew(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        guard let body = accountBody(connection, request, shape, bytesMax: bodyBytesMax, on: &shard)
        else {
            return
        }
        guard let token = SignupRequest.refreshToken(in: body) else {
            return connection.replyError(
                shape, .badRequest, "The body needs one field, refresh_token, a string", on: &shard)
        }
        let verdict = shard.accounts.authenticator.verifyRefreshToken(
            token.bytes, nowS: shard.turn.wallMs / 1000)
        guard case .valid(let claims) = verdict, claims.subject != .admin || shard.settings.hasAdmin
        else {
            return connection.replyError(
                shape, .unauthorized,
                verdict == .refused(.expired)
                    ? "The refresh token has expired: log in with POST /login"
                    : "This refresh token is not valid here: log in with POST /login", on: &shard)
        }
        shard.submitAccountOperation(.renew(claims), for: connection, format: shape)
    }
}
