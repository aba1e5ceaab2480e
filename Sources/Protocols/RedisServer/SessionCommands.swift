import Accounts
import Identity
import Keyspace
import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands about the connection itself: its user, its database, its protocol version.
enum SessionCommands {
    static func handleSessionCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) {
        switch metadata.command {
        case .select:
            select(arguments[1], session, in: &shard.states[.redis], &shard.storage.store)
        case .readonly, .readwrite:
            shard[.redis].sessions[session].allowLocalReads(metadata.command == .readonly)
            shard[.redis].out.writeOK()
        case .quit:
            // The session exists until the client closes, but it must get no more redirected
            // notifications.
            shard[.redis].shared.register(client: shard[.redis].sessions[session].id, at: nil)
            shard[.redis].out.writeOK()
            connection.closeAfterReply()
        case .reset:
            Sessions.stopPushes(
                to: connection, session, in: &shard.states[.redis], shard.storage.store)
            let table = shard.store.databaseTable(0)
            shard[.redis].sessions[session].reset(to: table)
            Sessions.applyLogin(connection, session, on: &shard)
            shard[.redis].out.version = 2
            shard[.redis].out.writeSimpleString("RESET")
        case .auth: handleAuth(connection, session, arguments: arguments, on: &shard)
        case .hello:
            let version = shard[.redis].sessions[session].context.version
            guard let hello = Hello(arguments, version: version, into: &shard[.redis].out) else {
                return
            }
            guard let index = hello.loginIndex else {
                let isCluster = Redirects.isEnabled(on: shard)
                return hello.complete(session, isCluster: isCluster, in: &shard[.redis])
            }
            PendingLogin(name: arguments[index], hello: hello, hasAdmin: shard.settings.hasAdmin)
                .send(secret: arguments[index + 1], for: connection, session, on: &shard)
        case .client:
            ClientCommand.handleClientCommand(connection, session, arguments: arguments, on: &shard)
        case .monitor:
            if shard[.redis].monitors.add(connection.number) {
                shard[.redis].shared.countMonitors(1)
            }
            shard[.redis].out.writeOK()
        case .acl:
            ACLCommand.handleACLCommand(
                arguments, user: shard[.redis].sessions[session].login.user,
                mayAdminister: shard[.redis].sessions[session].mayAdminister(
                    hasAdmin: shard.settings.hasAdmin),
                lookup: shard[.redis].lookup, into: &shard[.redis].out)
        default: invariantBroken("not a command about the session")
        }
    }

    private static func select(
        _ database: RawSpan, _ session: RESPSessionID, in redis: inout RESPState,
        _ store: inout Store
    ) {
        let context = redis.sessions[session].context
        switch Databases.table(
            selectedBy: database, context: context, shared: redis.sharedState, in: &store)
        {
        case .refused(let reason): redis.out.writeError(reason)
        case .table(let table):
            redis.sessions[session].select(table)
            redis.out.writeOK()
        }
    }

    private static func handleAuth(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        let hasAdmin = shard.settings.hasAdmin
        switch arguments.count {
        case 2 where APIKey.digest(of: arguments[1]) != nil:
            logIn(connection, session, apiKey: arguments[1], on: &shard)
        // A client with the URL `redis://:PASSWORD@HOST` sends only a password.
        case 2 where hasAdmin:
            PendingLogin.admin.send(secret: arguments[1], for: connection, session, on: &shard)
        case 2:
            shard[.redis].out.writeError(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?"
            )
        case 3:
            PendingLogin(name: arguments[1], hasAdmin: hasAdmin)
                .send(secret: arguments[2], for: connection, session, on: &shard)
        default: shard[.redis].out.writeError(RedisError.syntax)
        }
    }

    /// Logs in with an API key. The client then sees its user's private space: the same keys as
    /// `/v1/kv`.
    private static func logIn(
        _ connection: Connection, _ session: RESPSessionID, apiKey: RawSpan,
        on shard: inout Shard
    ) {
        if shard.isLoading { return shard[.redis].out.writeError(CommandChecks.loadingError) }
        let authentication = shard.authenticate(token: apiKey)
        guard case .user(let principal) = authentication else {
            return shard[.redis].out.writeError(wrongPassword)
        }
        guard let table = shard.privateTable(of: principal.user) else {
            return shard[.redis].out.writeError("ERR the node has reached its limit of tables")
        }
        if let newOwner = shard.accounts.authenticator.takeNewOwner() {
            shard.storeOwnerName(id: newOwner.id, name: newOwner.name)
        }
        let login = RESPSession.Login(
            user: Array(shard.store.owners.name(of: principal.owner)),
            apiKey: principal.credential.low,
            endsAtMs: shard.credential(of: authentication).endsAtMs)
        shard[.redis].sessions[session].logIn(login, as: authentication.caller, in: table)
        Sessions.applyLogin(connection, session, on: &shard)
        shard[.redis].out.writeOK()
    }
}

private var wrongPassword: StaticString {
    "WRONGPASS invalid username-password pair or user is disabled."
}

/// A login with a name and a secret. Shard 0 checks them. Later commands on the connection wait for
/// its answer, because they may depend on who the client is.
struct PendingLogin {
    private let user: [UInt8]
    /// The other options of a HELLO with AUTH. They are applied once the login succeeds.
    private let hello: Hello?

    static var admin: Self { Self(user: Array("admin".utf8), hello: nil) }

    private init(user: [UInt8], hello: Hello?) {
        self.user = user
        self.hello = hello
    }

    fileprivate init(name: RawSpan, hello: Hello? = nil, hasAdmin: Bool) {
        // Clients that have only a password send Redis' user name `default`.
        let isAdmin = hasAdmin && name.equals("default")
        let kept = name.extracting(first: OwnerNumbers.nameBytesMax + 1)
        self.init(user: isAdmin ? Self.admin.user : Array(kept), hello: hello)
    }

    fileprivate func send(
        secret: RawSpan, for connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        // No account has such a long name or secret, and it would not fit in the login message.
        guard user.count <= OwnerNumbers.nameBytesMax, secret.count <= Shard.secretBytesMax else {
            return shard[.redis].out.writeError(wrongPassword)
        }
        // Only the admin's password is known yet. Any other would count as a failed login.
        if shard.isLoading, !shard.settings.hasAdmin || user != Self.admin.user {
            return shard[.redis].out.writeError(CommandChecks.loadingError)
        }
        guard let slot = shard.replySlots.reserve(for: .request) else {
            return shard[.redis].out.writeError(RedisError.busy)
        }
        Sessions.flushReplies(connection, on: &shard)
        shard[.redis].sessions[session].beginLogin(self)
        let address = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let name = user
        let login = LoginRequest(name: name.bytes, secret: secret, from: address, onlyKnown: true)
        if shard.sendLogin(login, ticket: ticket) { return }
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in
            shard[.redis].sessions[session].takePendingLogin()?
                .finish(with: nil, for: connection, session, on: &shard)
        }
    }

    /// Without `reply`, the login could not be sent.
    func finish(
        with reply: LoginReply?, for connection: Connection, _ session: RESPSessionID,
        on shard: inout Shard
    ) {
        shard[.redis].out.version = shard[.redis].sessions[session].context.version
        let authentication = reply.map {
            $0.status == .ok ? shard.authenticate(loginReply: $0) : .invalid
        }
        if let authentication, case .user = authentication {
            logIn(
                &shard.states[.redis].sessions[session], as: authentication.caller,
                in: &shard.storage.store)
            Sessions.applyLogin(connection, session, on: &shard)
            if let hello {
                hello.complete(
                    session, isCluster: Redirects.isEnabled(on: shard), in: &shard[.redis])
            } else {
                shard[.redis].out.writeOK()
            }
        } else {
            let error: StaticString =
                switch reply?.status {
                case .serviceUnavailable, nil: "ERR Too many logins are in progress, try again"
                case .tooManyRequests: "ERR Too many logins have failed, try later"
                default: wrongPassword
                }
            shard[.redis].out.writeError(error)
        }
        Sessions.flushReplies(connection, on: &shard)
        shard.makeRunnable(connection)
    }

    private func logIn(_ session: inout RESPSession, as caller: Caller, in store: inout Store) {
        // A login with a user's secret switches to the shared space, regardless of the previous
        // login.
        var table = session.context.table
        if store.tables[table].space != .shared { table = store.databaseTable(0) ?? table }
        // Local Redis clients keep access to records written without a user after they log in.
        // An account alone gives no right to those records.
        var rights: Caller.Rights = session.isTrusted ? .ownerless : []
        // The admin's password stands for `requirepass`, whose records no web page may show.
        if caller.isAdmin { rights.insert(.writesAsNobody) }
        session.logIn(RESPSession.Login(user: user), as: caller.adding(rights), in: table)
    }
}

/// The options of HELLO.
private struct Hello {
    private var version: UInt8
    private var name: [UInt8]?
    /// The argument that has the user's name. The secret follows it.
    private(set) var loginIndex: Int?

    /// nil: the error has been written.
    init?(_ arguments: RESPArguments, version: UInt8, into out: inout RESPWriter) {
        self.version = version
        if arguments.count > 1 {
            guard let number = RESPNumber.parseInteger(arguments[1]) else {
                out.writeError("ERR Protocol version is not an integer or out of range")
                return nil
            }
            guard number == 2 || number == 3 else {
                out.writeError("NOPROTO unsupported protocol version")
                return nil
            }
            self.version = UInt8(number)
        }
        var index = 2
        while index < arguments.count {
            let left = arguments.count - 1 - index
            if arguments[index].equalsOption("auth"), left >= 2 {
                loginIndex = index + 1
                index += 3
            } else if arguments[index].equalsOption("setname"), left >= 1 {
                guard ClientInfo.isValidName(arguments[index + 1]) else {
                    out.writeError(ClientInfo.badName)
                    return nil
                }
                name = Array(arguments[index + 1])
                index += 2
            } else {
                out.writeError(
                    "ERR Syntax error in HELLO option '", quoting: arguments[index], tail: "'")
                return nil
            }
        }
    }

    func complete(_ session: RESPSessionID, isCluster: Bool, in redis: inout RESPState) {
        guard redis.sessions[session].isAuthorized else {
            return redis.out.writeError(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time"
            )
        }
        redis.sessions[session].switchProtocol(to: version)
        if let name { redis.sessions[session].info.rename(to: name) }
        redis.out.version = version
        redis.out.beginMap(7)
        redis.out.writeBulk("server")
        redis.out.writeBulk("redis")
        redis.out.writeBulk("version")
        redis.out.writeBulk(RedisInfo.redisVersion)
        redis.out.writeBulk("proto")
        redis.out.writeInteger(Int(version))
        redis.out.writeBulk("id")
        redis.out.writeInteger(Int64(redis.sessions[session].id))
        redis.out.writeBulk("mode")
        redis.out.writeBulk(isCluster ? "cluster" : "standalone" as String)
        redis.out.writeBulk("role")
        redis.out.writeBulk("master")
        redis.out.writeBulk("modules")
        redis.out.beginArray(0)
    }
}
