import Accounts
import HTTPAPI
import Storage
import Identity
import Keyspace
import Wire

extension Message {
    /// Carries an account operation other than a login to shard 0.
    struct Order {
        var kind = Kind.order
        var ticket: UInt64
        var order: AccountOrder
    }
}

/// Routes with which users manage their own account, and the admin manages all accounts.
extension Shard {
    // MARK: One's own

    /// The user who sent the request, if they logged in here with their own secret. API keys and
    /// the application's tokens may neither end logins nor change secrets, so a leaked one cannot
    /// take over the account.
    mutating func person(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Identity.Principal? {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        let caller = unsafe accounts.authenticator.caller(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
        guard case .user(let principal) = caller else {
            replyError(line, shape, .unauthorized, tokenRefusal(request))
            return nil
        }
        // For an API key, the login's identifier is the key's own identifier.
        let isKey =
            principal.login == principal.credential && principal.login != principal.user
        guard !isKey, !principal.opensTopics, principal.topics == 0 else {
            replyError(
                line, shape, .forbidden,
                isKey
                    ? "An API key may not do this: log in with POST /login"
                    : "This needs a token from POST /auth/NAME: yours was signed by an application")
            return nil
        }
        return principal
    }

    /// `POST /logout`: this login ends, or with `{"all":true}` every login of the user.
    mutating func routeLogout(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let endsSeen = accounts.authenticator.ends
        guard let principal = person(line, request, shape) else { return }
        var everywhere = false
        // Clients that always send JSON send an empty object.
        if unsafe request.body.count > 0, unsafe !request.body.bytes.equals("{}") {
            switch unsafe AccountBody.flag("all", in: request.body) {
            case .some(let value): everywhere = value
            case .none:
                return replyError(
                    line, shape, .badRequest, "The body is empty, or an object with the member all"
                )
            }
        }
        order(
            .logOut(
                LogOut(
                    login: principal.login, user: principal.user,
                    expiresAtS: principal.expiresAtS, everywhere: everywhere, endsSeen: endsSeen)),
            line, shape)
    }

    /// `POST /password` `{"secret":…,"new_secret":…}`: replies with a new token and revokes all
    /// earlier ones.
    mutating func routePassword(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard let principal = person(line, request, shape) else { return }
        let room = unsafe UnsafeMutableRawBufferPointer(
            start: http.scratch, count: HTTPState.scratchBytes)
        defer { unsafe wipe(http.scratch, HTTPState.scratchBytes) }
        guard let (secret, newSecret) = unsafe AccountBody.secrets(in: request.body, room) else {
            return replyError(
                line, shape, .badRequest,
                "The body has two members, secret and new_secret, each a string of 1 to 1024 bytes")
        }
        let peer = PeerAddress.of(transport.fd(of: line))
        let address = client(of: request, from: peer)
        let ticket = awaitAnswer(line, shape)
        let isAsked = unsafe sendLogin(
            store.owners.name(of: principal.owner), secret, from: address, ticket: ticket,
            onlyKnown: true, newSecret: newSecret)
        if !isAsked { deliverBusy(ticket) }
    }

    // MARK: The admin's

    mutating func routeUsers(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        var place = 0
        var limit = AccountService.usersPerPageMax
        let all = unsafe request.bytes.bytes
        var items = request.queryItems
        while let item = items.next(in: all) {
            let isLimit = QueryName.isNamed(all.slice(item.name), "limit")
            guard let number = AccountBody.number(all.slice(item.value)) else {
                return replyError(line, shape, .badRequest, "limit and cursor are whole numbers")
            }
            if isLimit { limit = number } else { place = number }
        }
        order(.list(from: place, limit: limit), line, shape)
    }

    mutating func routeUser(_ line: Line, _ request: borrowing Request, _ shape: ReplyShape) {
        var state = Account.State.deleted
        if request.method == .patch {
            guard let isActive = unsafe AccountBody.flag("is_active", in: request.body) else {
                return replyError(
                    line, shape, .badRequest, "The body looks like {\"is_active\":false}")
            }
            state = isActive ? .active : .inactive
        }
        let prefix = "/admin/users/".utf8.count
        guard let name = UserName(request.path, prefix..<request.path.byteCount) else {
            return replyError(line, shape, .notFound, "There is no user of this name")
        }
        order(.change(name, state), line, shape)
    }

    // MARK: The way to the service

    mutating func order(_ order: AccountOrder, _ line: Line, _ shape: ReplyShape) {
        let ticket = awaitAnswer(line, shape)
        if unsafe accounts.service != nil {
            return runOrder(order, for: LoginAsker(shard: number, ticket: ticket))
        }
        var message = Message.Order(ticket: ticket, order: order)
        unsafe withUnsafeBytes(of: &message) { unsafe postCopy($0, to: 0) }
    }

    mutating func receiveOrder(_ message: UnsafeRawBufferPointer, from shard: Int) {
        let head = unsafe message.load(as: Message.Order.self)
        runOrder(head.order, for: LoginAsker(shard: shard, ticket: head.ticket))
    }

    private mutating func runOrder(_ order: AccountOrder, for asker: LoginAsker) {
        guard let service = unsafe accounts.service else { return }
        let answer = unsafe service.pointee.carryOut(
            order, asker: asker.number, nowMs: UInt64(turn.wallMs))
        if let answer { deliver(answer, to: asker) }
        storeAccounts()
    }
}
