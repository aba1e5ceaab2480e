import Accounts
@_spi(Runtime) import FeatureKit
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

    static func declare(in server: inout Declarations) {
        server.route(
            .post, "/auth/{user...}", summary: "Log in, or create an account", body: .bytes,
            traits: .servedWithoutMemory, handler: logIn)
        server.route(
            .post, "/logout", summary: "Log out of this session, or of all", body: .bytes,
            access: .person, traits: .servedWithoutMemory, handler: logOut)
        server.route(
            .post, "/password", summary: "Change your secret", body: .bytes, access: .person,
            handler: changePassword)
        server.route(
            .get, "/usage", summary: "Read your usage of /v1 over time", query: ["period"],
            access: .person
        ) { try replyUsage($0, request: $1, form: usageForm(for: $1), on: &$2) }
        server.route(.get, "/usage/stats", summary: "Read your usage totals", access: .person) {
            replyUsage($0, request: $1, form: .usageTotals, on: &$2)
        }
        server.route(
            .get, "/admin/users", summary: "List the users", query: ["limit", "cursor"],
            access: .admin
        ) { call, request, shard in try call.submit(listCommand(for: request), on: &shard) }
        server.route(
            .patch, "/admin/users/{user...}", summary: "Enable or disable a user", body: .bytes,
            access: .admin
        ) { call, request, shard in try call.submit(changeCommand(for: request), on: &shard) }
        server.route(
            .delete, "/admin/users/{user...}", summary: "Delete a user", access: .admin
        ) { call, request, shard in try call.submit(changeCommand(for: request), on: &shard) }
    }

    // MARK: Logins

    private static func logIn(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        guard let connection = call.connection else { return }
        if shard.settings.isLocalMode, AccountBody.isAdminWithoutSecret(request) {
            let isLocal = Authorization.isLocalRequest(connection, request, on: &shard)
            try requireOwnPage(
                request, isLocal: isLocal, socket: shard.transport.fd(of: connection))
            return call.submit(.admitLocalAdmin, on: &shard)
        }
        // The login makes its own copy of the secret.
        defer { shard.wipeRequestScratch() }
        var scratch = shard.requestScratch
        let (name, secret) = try AccountBody.parseLogin(request, into: &scratch)
        let (address, isLocal) = loginAddress(of: request, from: connection, on: &shard)
        let mayCreate = maySignUp(connection, request, on: &shard)
        let text = scratch.bytes()
        let login = LoginRequest(
            name: text.extracting(name), secret: text.extracting(secret), from: address,
            onlyKnown: !mayCreate, isLocal: isLocal)
        call.submit(login, on: &shard)
    }

    /// The address whose failed logins are counted, and whether the client is on this machine.
    static func loginAddress(
        of request: borrowing Request, from connection: Connection, on shard: inout Shard
    ) -> (address: IPAddress, isLocal: Bool) {
        let peer = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        if peer.isLoopback, !shard.isTrustedProxy(peer), request.isForwarded {
            warnOfUntrustedProxy(at: peer, in: shard.log)
        }
        let address = shard.clientAddress(of: request, from: peer)
        return (address, address.isLoopback && !request.isForwarded)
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
        return Authorization.signedInCaller(of: request, on: &shard)?.mayAdminister == true
    }

    /// Warns once that logins come through an untrusted proxy on this machine. The failed logins of
    /// all clients behind it are then counted together.
    private static func warnOfUntrustedProxy(at peer: IPAddress, in log: Logger) {
        if hasWarnedOfProxy.exchange(true, ordering: .relaxed) { return }
        log.warn(
            "a proxy is not trusted", ("addr", peer.text),
            (
                "hint",
                "all its clients share one limit of failed logins: start with --trusted-proxy \(peer.text)"
            ))
    }

    /// `POST /auth/admin` without a secret. The OS user who runs the node can read its signing key
    /// anyway. A web page in that user's browser cannot, so only the node's own pages get a token.
    private static func requireOwnPage(
        _ request: borrowing Request, isLocal: Bool, socket: Int32
    ) throws {
        guard isLocal, let port = SocketAddress.local(of: socket)?.port,
            request.hasNoForeignOrigin(port: port)
        else {
            throw Refusal(
                .forbidden,
                "Only the user who runs the node gets the admin's token without a secret: at localhost, without a proxy, and not from another site's page"
            )
        }
    }

    /// Who has sent the request. Throws unless it has a valid token or API key.
    static func requirePrincipal(of request: borrowing Request, on shard: inout Shard) throws
        -> Identity.Principal
    {
        guard case .user(let principal) = Authorization.authenticate(of: request, on: &shard) else {
            throw RequestRefusal(
                status: .unauthorized, message: shard.accounts.tokenRefusal(request, in: shard.turn)
            )
        }
        return principal
    }

    // MARK: The user's own account

    /// This login ends, or with `{"all":true}` every login of the user.
    private static func logOut(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        let principal = try requirePrincipal(of: request, on: &shard).requireOwnLogin()
        var everywhere = false
        // Clients that always send JSON send an empty object.
        if request.bodySpan.count > 0, !request.bodySpan.equals("{}") {
            guard let all = AccountBody.parseFlag(named: "all", in: request.bodySpan) else {
                throw Refusal(
                    .badRequest, "The body must be empty, or an object with the field all")
            }
            everywhere = all
        }
        let logOut = LogOut(
            login: principal.login, user: principal.user, expiresAtS: principal.expiresAtS,
            everywhere: everywhere)
        call.submit(.logOut(logOut), on: &shard)
    }

    /// `{"secret":…,"new_secret":…}`: replies with a new token and revokes all earlier ones.
    private static func changePassword(
        _ call: Call, request: borrowing Request, on shard: inout Shard
    ) throws {
        guard let connection = call.connection else { return }
        let principal = try requirePrincipal(of: request, on: &shard).requireOwnLogin()
        guard principal.user != .admin else {
            throw Refusal(
                .forbidden,
                "To change the admin's password, restart the node with another ADMIN_PASSWORD")
        }
        defer { shard.wipeRequestScratch() }
        var scratch = shard.requestScratch
        let (secret, newSecret) = try AccountBody.parseSecrets(in: request.bodySpan, into: &scratch)
        let name = Array(shard.store.owners.name(of: principal.owner))
        let address = shard.clientAddress(of: request, on: connection)
        let text = scratch.bytes()
        let login = LoginRequest(
            name: name.bytes, secret: text.extracting(secret),
            newSecret: text.extracting(newSecret), from: address, onlyKnown: true)
        call.submit(login, on: &shard)
    }

    private static func usageForm(for request: borrowing Request) throws -> TableWork.Form {
        var form = TableWork.Form.usageByHour
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            let period = request.slice(item.value)
            if period.equals("day") {
                form = .usageByDay
            } else if !period.equals("hour") {
                throw Refusal(.badRequest, "period must be hour or day")
            }
        }
        return form
    }

    private static func replyUsage(
        _ call: Call, request: borrowing Request, form: TableWork.Form, on shard: inout Shard
    ) {
        guard let connection = call.takeOver(on: &shard) else { return }
        PrivateSpaceRoutes.serveUsage(
            connection, request: request, format: call.format, form: form, on: &shard)
    }

    // MARK: Administration

    private static func listCommand(for request: borrowing Request) throws -> AccountCommand {
        var cursor = 0
        var limit = AccountService.usersPerPageMax
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            let isLimit = QueryName.isNamed(request.slice(item.name), "limit")
            guard let number = WholeNumber.parse(request.slice(item.value)) else {
                throw Refusal(.badRequest, "limit and cursor must be whole numbers")
            }
            if isLimit { limit = number } else { cursor = number }
        }
        return .list(from: cursor, limit: limit)
    }

    private static func changeCommand(for request: borrowing Request) throws -> AccountCommand {
        var state = Account.State.deleted
        if request.method == .patch {
            guard let isActive = AccountBody.parseFlag(named: "is_active", in: request.bodySpan)
            else { throw Refusal(.badRequest, "The body must look like {\"is_active\":false}") }
            state = isActive ? .active : .inactive
        }
        let text = request.path(after: "/admin/users/")
        guard let name = UserName(text.bytes) else {
            throw Refusal(.notFound, "There is no user with this name")
        }
        return .change(name, state)
    }
}

extension Identity.Principal {
    /// For an API key, the login's identifier is the key's own.
    var isAPIKey: Bool { login == credential && login != user }

    /// Throws unless the user has logged in here with their own secret. API keys and the application's
    /// tokens may neither end logins nor change secrets, so a leaked one cannot take over the account.
    func requireOwnLogin() throws -> Self {
        if isAPIKey {
            throw Refusal(.forbidden, "An API key may not do this: log in with POST /login")
        }
        guard opensTopics || topics != 0 else { return self }
        throw Refusal(
            .forbidden,
            "This needs a login, such as POST /auth/admin or /auth/NAME: your token was signed by an application or by needletail token"
        )
    }
}

extension Call {
    /// The account service answers the call.
    func submit(_ command: AccountCommand, on shard: inout Shard) {
        guard let connection = takeOver(on: &shard) else { return }
        shard.submitAccountOperation(command, by: author, for: connection, format: format)
    }

    /// The account service answers the call.
    func submit(_ login: LoginRequest, on shard: inout Shard) {
        guard let connection = takeOver(on: &shard),
            let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format)
        else { return }
        var login = login
        login.author = author
        if shard.sendLogin(login, ticket: ticket) { return }
        shard.sendReply(
            status: .serviceUnavailable, extras: .none,
            body: .error("Too many logins are pending: try again in a few seconds"), ticket: ticket)
    }
}
