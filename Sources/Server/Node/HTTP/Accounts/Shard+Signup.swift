import Accounts
import HTTPAPI
import Identity
import Keyspace
import Safety
import Wire

/// `POST /signup`, `/login` and `/token/refresh`: accounts with an e-mail address, and logins that
/// renew. `AccountService` handles them, as it does `POST /auth/{user}`.
extension Shard {
    /// The longest body that these routes accept.
    private static var bodyBytesMax: Int { 16 * 1024 }

    /// A copy of the body. nil: the body is not JSON or is too long, and the error reply has been
    /// sent.
    mutating func accountBody(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape, bytesMax: Int
    ) -> [UInt8]? {
        if isLoading {
            replyLoading(connection, shape)
            return nil
        }
        if let type = request.value(of: .contentType), !Request.isJSON(type) {
            replyError(connection, shape, .unsupportedMediaType, .notSentAsJSON)
            return nil
        }
        guard request.bodySpan.count <= bytesMax else {
            replyError(connection, shape, .contentTooLarge, "The request body is too large")
            return nil
        }
        return Array(request.bodySpan)
    }

    mutating func routeSignup(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard maySignUp(connection, request) else {
            return replyError(
                connection, shape, .forbidden,
                "New accounts are made by the admin, unless the node runs with --signup open")
        }
        logIn(connection, request, shape, .signup) { body throws(SignupRequest.Fault) in
            try SignupRequest(signingUp: body)
        }
    }

    mutating func routeSession(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        logIn(connection, request, shape, .session) { body throws(SignupRequest.Fault) in
            try SignupRequest(loggingIn: body)
        }
    }

    private mutating func logIn(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ form: LoginForm, _ read: ([UInt8]) throws(SignupRequest.Fault) -> SignupRequest
    ) {
        guard
            var body = accountBody(connection, request, shape, bytesMax: Self.bodyBytesMax)
        else { return }
        defer {
            unsafe body.withUnsafeMutableBytes {
                unsafe wipe($0.baseAddress.unsafelyUnwrapped, $0.count)
            }
        }
        let asked: SignupRequest
        do throws(SignupRequest.Fault) {
            asked = try read(body)
        } catch {
            return replyError(
                connection, shape, .badRequest,
                AccountBody.message(error, isSignup: form == .signup))
        }
        let peer = PeerAddress.of(transport.fd(of: connection))
        warnOfProxy(request, peer)
        let address = client(of: request, from: peer)
        let isNear = address.isLoopback && !request.isForwarded
        var name: [UInt8] = []
        asked.name?.append(to: &name)
        var password = asked.password
        defer {
            unsafe password.withUnsafeMutableBytes {
                unsafe wipe($0.baseAddress.unsafelyUnwrapped, $0.count)
            }
        }
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        let isAsked = sendLogin(
            name.bytes, password.bytes, from: address, ticket: ticket, onlyKnown: form == .session,
            isLocal: isNear, email: asked.email, form: form)
        if !isAsked { deliverBusy(ticket) }
    }

    /// `POST /token/refresh` `{"refresh_token":…}`: the next tokens of the same login.
    mutating func routeRenewal(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard let body = accountBody(connection, request, shape, bytesMax: Self.bodyBytesMax) else {
            return
        }
        guard let token = SignupRequest.refreshToken(in: body) else {
            return replyError(
                connection, shape, .badRequest, "The body needs one field, refresh_token, a string")
        }
        let verdict = accounts.authenticator.refreshClaims(token.bytes, nowS: turn.wallMs / 1000)
        guard case .valid(let claims) = verdict, claims.subject != .admin || settings.hasAdmin
        else {
            return replyError(
                connection, shape, .unauthorized,
                verdict == .refused(.expired)
                    ? "The refresh token has expired: log in with POST /login"
                    : "This refresh token is not valid here: log in with POST /login")
        }
        order(.renew(claims), connection, shape)
    }
}
