import Accounts
import Glibc
import HTTPAPI
import HTTPServer
import Identity
import Keyspace
import Machine
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Routes with which users log in and manage their own account, and the admin manages all accounts.
enum AccountRoutes {
    private static let hasWarnedOfProxy = Atomic(false)

    // MARK: Logins

    /// `POST /auth/{user}`
    static func logIn(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        if shard.settings.isLocalMode, AccountBody.isAdminWithoutSecret(request) {
            return logInLocalAdmin(connection, request: request, format: format, on: &shard)
        }
        let name: UnsafeRawBufferPointer
        let secret: UnsafeRawBufferPointer
        do throws(RequestRefusal) {
            unsafe (name, secret) = try AccountBody.parseLogin(
                request, scratch: shard.requestScratchMemory, capacity: Shard.requestScratchBytes)
        } catch {
            return connection.replyError(format, error.status, message: error.message, on: &shard)
        }
        let peer = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        warnOfUntrustedProxy(request, peer: peer, on: &shard)
        let address = shard.clientAddress(of: request, from: peer)

        let mayCreate = maySignUp(connection, request, on: &shard)
        let isLocal = address.isLoopback && !request.isForwarded
        // From here on the login has its own copy of the secret.
        defer { unsafe explicit_bzero(shard.requestScratchMemory + name.count, secret.count) }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        let login = unsafe LoginRequest(
            name: name.bytes, secret: secret.bytes, from: address, onlyKnown: !mayCreate,
            isLocal: isLocal)
        if !shard.sendLogin(login, ticket: ticket) {
            replyTooManyLogins(ticket: ticket, on: &shard)
        }
    }

    static func replyTooManyLogins(ticket: UInt64, on shard: inout Shard) {
        shard.deliverReplyInOrder(ticket) { shard, connection, format in
            connection.replyError(
                format, .serviceUnavailable,
                message: "Too many logins are pending: try again in a few seconds", on: &shard)
        }
    }

    /// Whether a request may create an account. With `--signup open` anybody may. Otherwise only
    /// the admin may, and in local mode the OS user who runs the node.
    static func maySignUp(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) -> Bool {
        switch shard.signup {
        case .open: return true
        case .local where Authorization.isLocalRequest(connection, request, on: &shard): return true
        case .local, .closed: break
        }
        return KeyRoute.authenticatedCaller(of: request, on: &shard)?.mayAdminister == true
    }

    /// Warns once that logins come through an untrusted proxy on this machine. The failed logins of
    /// all clients behind it are then counted together.
    static func warnOfUntrustedProxy(
        _ request: borrowing Request, peer: IPAddress, on shard: inout Shard
    ) {
        guard peer.isLoopback, !shard.isTrustedProxy(peer),
            !hasWarnedOfProxy.load(ordering: .relaxed)
        else { return }
        guard request.isForwarded,
            !hasWarnedOfProxy.exchange(true, ordering: .relaxed)
        else { return }
        shard.log.warn(
            "a proxy is not trusted", ("addr", peer.text),
            (
                "hint",
                "all its clients share one limit of failed logins: start with --trusted-proxy \(peer.text)"
            ))
    }

    /// `POST /auth/admin` without a secret. The OS user who runs the node can read its signing key
    /// anyway. A web page in that user's browser cannot, so only the node's own pages get a token.
    static func logInLocalAdmin(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        guard Authorization.isLocalRequest(connection, request, on: &shard),
            let port = SocketAddress.local(of: shard.transport.fd(of: connection))?.port,
            request.hasNoForeignOrigin(port: port)
        else {
            return connection.replyError(
                format, .forbidden,
                message:
                    "Only the user who runs the node gets the admin's token without a secret: at localhost, without a proxy, and not from another site's page",
                on: &shard)
        }
        shard.submitAccountOperation(.admitLocalAdmin, for: connection, format: format)
    }

    // MARK: The user's own account

    /// The user who sent the request, if they logged in here with their own secret. API keys and
    /// the application's tokens may neither end logins nor change secrets, so a leaked one cannot
    /// take over the account.
    static func requireLoggedInUser(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Identity.Principal? {
        // A logout could not be stored yet, and would hold on this node alone.
        guard !shard.isLoading else {
            connection.replyLoading(format, on: &shard)
            return nil
        }
        guard case .user(let principal) = Authorization.authenticate(of: request, on: &shard) else {
            connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
            return nil
        }
        // For an API key, the login's identifier is the key's own identifier.
        let isKey =
            principal.login == principal.credential && principal.login != principal.user
        guard !isKey, !principal.opensTopics, principal.topics == 0 else {
            connection.replyError(
                format, .forbidden,
                message: isKey
                    ? "An API key may not do this: log in with POST /login"
                    : "This needs a login, such as POST /auth/admin or /auth/NAME: your token was signed by an application or by needletail token",
                on: &shard)
            return nil
        }
        return principal
    }

    /// `POST /logout`: this login ends, or with `{"all":true}` every login of the user.
    static func logOut(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        let revocationsSeen = shard.accounts.authenticator.revocationCount
        guard
            let principal = requireLoggedInUser(
                connection, request: request, format: format, on: &shard)
        else { return }
        var everywhere = false
        // Clients that always send JSON send an empty object.
        if request.bodySpan.count > 0, !request.bodySpan.equals("{}") {
            switch AccountBody.parseFlag(named: "all", in: request.bodySpan) {
            case .some(let value): everywhere = value
            case .none:
                return connection.replyError(
                    format, .badRequest,
                    message: "The body must be empty, or an object with the field all", on: &shard)
            }
        }
        shard.submitAccountOperation(
            .logOut(
                LogOut(
                    login: principal.login, user: principal.user, expiresAtS: principal.expiresAtS,
                    everywhere: everywhere, revocationsSeen: revocationsSeen)), for: connection,
            format: format)
    }

    /// `POST /password` `{"secret":…,"new_secret":…}`: replies with a new token and revokes all
    /// earlier ones.
    static func changePassword(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        guard
            let principal = requireLoggedInUser(
                connection, request: request, format: format, on: &shard)
        else { return }
        guard principal.user != .admin else {
            return connection.replyError(
                format, .forbidden,
                message:
                    "To change the admin's password, restart the node with another ADMIN_PASSWORD",
                on: &shard)
        }
        let buffer = unsafe UnsafeMutableRawBufferPointer(
            start: shard.requestScratchMemory, count: Shard.requestScratchBytes)
        defer { unsafe wipe(shard.requestScratchMemory, count: Shard.requestScratchBytes) }
        guard
            let (secret, newSecret) = unsafe AccountBody.parseSecrets(
                in: request.bodySpan, into: buffer)
        else {
            return connection.replyError(
                format, .badRequest,
                message:
                    "The body needs two fields, secret and new_secret, each a string of 1 to 1024 bytes",
                on: &shard)
        }
        let peer = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        let address = shard.clientAddress(of: request, from: peer)
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        let login = unsafe LoginRequest(
            name: shard.store.owners.name(of: principal.owner), secret: secret.bytes,
            newSecret: newSecret.bytes, from: address, onlyKnown: true)
        let isSent = shard.sendLogin(login, ticket: ticket)
        if !isSent { replyTooManyLogins(ticket: ticket, on: &shard) }
    }

    /// `GET /usage` and `GET /usage/stats`
    static func replyUsage(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        form requested: TableWork.Form, on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        var form = requested
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            let period = all.slice(item.value)
            if period.equals("day") {
                form = .usageByDay
            } else if !period.equals("hour") {
                return connection.replyError(
                    format, .badRequest, message: "period must be hour or day", on: &shard)
            }
        }
        guard
            let (user, caller) = PrivateSpaceRoutes.requireUser(
                connection, request: request, format: format, on: &shard)
        else { return }
        if let database = shard.accounts.database {
            let owner = caller.principal.rawValue
            shard.trySubmitToDatabase(
                database, work: .showUsage(Shard.usageView(for: form), owner: owner), user: user,
                for: connection, format: format)
            return
        }
        var id: [UInt8] = []
        user.append(to: &id)
        unsafe shard.withWork(.get, form: form, as: .admin, in: ReservedTable.usage, key: id) {
            shard, work in
            unsafe KeyRoute.submit(work, replyingTo: connection, format, on: &shard)
        }
    }

    // MARK: Administration

    static func listUsers(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        var cursor = 0
        var limit = AccountService.usersPerPageMax
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            let isLimit = QueryName.isNamed(all.slice(item.name), "limit")
            guard let number = WholeNumber.parse(all.slice(item.value)) else {
                return connection.replyError(
                    format, .badRequest, message: "limit and cursor must be whole numbers",
                    on: &shard)
            }
            if isLimit { limit = number } else { cursor = number }
        }
        shard.submitAccountOperation(
            .list(from: cursor, limit: limit), for: connection, format: format)
    }

    static func updateOrDeleteUser(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        var state = Account.State.deleted
        if request.method == .patch {
            guard let isActive = AccountBody.parseFlag(named: "is_active", in: request.bodySpan)
            else {
                return connection.replyError(
                    format, .badRequest, message: "The body must look like {\"is_active\":false}",
                    on: &shard)
            }
            state = isActive ? .active : .inactive
        }
        let prefix = "/admin/users/".utf8.count
        guard let name = UserName(request.path, prefix..<request.path.byteCount) else {
            return connection.replyError(
                format, .notFound, message: "There is no user with this name", on: &shard)
        }
        shard.submitAccountOperation(.change(name, state), for: connection, format: format)
    }
}
