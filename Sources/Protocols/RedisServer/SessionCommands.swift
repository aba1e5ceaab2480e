import Accounts
import Identity
import Keyspace
import Machine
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
        let state = unsafe shard.stateAddress(of: .redis)
        switch metadata.command {
        case .select:
            unsafe selectDatabase(session, arguments, into: &state.pointee.out, on: &shard)
        case .readonly, .readwrite:
            shard[.redis].sessions[session].readsLocally = metadata.command == .readonly
            shard[.redis].out.writeOK()
        case .quit:
            // The session exists until the client closes, but it must get no more redirected
            // notifications.
            let id = shard[.redis].sessions[session].id
            shard[.redis].shared.clients.withLock { $0[id] = nil }
            shard[.redis].out.writeOK()
            connection.flags.insert(.closeAfterReply)
        case .reset: unsafe resetSession(connection, session, into: &state.pointee.out, on: &shard)
        case .auth: handleAuth(connection, session, arguments: arguments, on: &shard)
        case .hello: handleHello(connection, session, arguments: arguments, on: &shard)
        case .client:
            ClientCommand.handleClientCommand(connection, session, arguments: arguments, on: &shard)
        case .monitor:
            unsafe Monitors.startMonitoring(
                connection, session, into: &state.pointee.out, on: &shard)
        case .acl:
            ACLCommand.handleACLCommand(
                arguments, user: shard[.redis].sessions[session].user,
                mayAdminister: Dispatch.mayAdminister(session, on: &shard),
                lookup: shard[.redis].lookup, into: &shard[.redis].out)
        default: invariantBroken("not a command about the session")
        }
    }

    private static func selectDatabase(
        _ session: RESPSessionID, _ arguments: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        switch Databases.table(
            selectedBy: arguments[1], context: shard[.redis].sessions[session].context, on: &shard)
        {
        case .refused(let reason): out.writeError(reason)
        case .table(let table):
            shard[.redis].sessions[session].context.table = table
            out.writeOK()
        }
    }

    private static func resetSession(
        _ connection: Connection, _ session: RESPSessionID, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        Tracking.stopTracking(connection, session, on: &shard)
        Monitors.stopMonitoring(connection, session, on: &shard)
        PubSub.dropSubscriptions(session, on: &shard)
        shard[.redis].sessions[session].multi.discard()
        shard[.redis].sessions[session].name = []
        shard[.redis].sessions[session].user = []
        shard[.redis].sessions[session].apiKey = 0
        shard[.redis].sessions[session].apiKeyEndsAtMs = .max
        shard[.redis].sessions[session].replies = .on
        shard[.redis].sessions[session].readsLocally = false
        shard[.redis].sessions[session].context.version = 2
        shard[.redis].sessions[session].context.caller =
            shard[.redis].sessions[session].isTrusted ? .defaultUser : .nobody
        if let table = shard.store.databaseTable(0) {
            shard[.redis].sessions[session].context.table = table
        }
        Sessions.applyLogin(connection, session, on: &shard)
        out.version = 2
        out.writeSimpleString("RESET")
    }

    // MARK: Logging in

    private static func handleAuth(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        let state = unsafe shard.stateAddress(of: .redis)
        switch arguments.count {
        case 2 where APIKey.digest(of: arguments[1]) != nil:
            unsafe logIn(
                connection, session, apiKey: arguments[1], into: &state.pointee.out, on: &shard)
        // A client with the URL `redis://:PASSWORD@HOST` sends only a password.
        case 2 where shard.settings.hasAdmin:
            logIn(connection, session, name: adminName.bytes, secret: arguments[1], on: &shard)
        case 2:
            shard[.redis].out.writeError(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?"
            )
        case 3:
            logIn(connection, session, name: arguments[1], secret: arguments[2], on: &shard)
        default: shard[.redis].out.writeError(RedisError.syntax)
        }
    }

    /// Logs in with an API key. The client then sees its user's private space: the same keys as
    /// `/v1/kv`.
    private static func logIn(
        _ connection: Connection, _ session: RESPSessionID, apiKey: RawSpan,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let authentication = shard.authenticate(token: apiKey)
        guard case .user(let principal) = authentication,
            let table = shard.privateTable(of: principal.user)
        else {
            return out.writeError(wrongPassword)
        }
        if let newOwner = shard.accounts.authenticator.takeNewOwner() {
            shard.storeOwnerName(id: newOwner.id, name: newOwner.name)
        }
        shard[.redis].sessions[session].user = Array(shard.store.owners.name(of: principal.owner))
        shard[.redis].sessions[session].context.caller = authentication.caller
        shard[.redis].sessions[session].apiKey = principal.credential.low
        shard[.redis].sessions[session].apiKeyEndsAtMs =
            shard.credential(of: authentication).endsAtMs
        shard[.redis].sessions[session].context.table = table
        Sessions.applyLogin(connection, session, on: &shard)
        out.writeOK()
    }

    static var wrongPassword: StaticString {
        "WRONGPASS invalid username-password pair or user is disabled."
    }

    private static var adminName: StaticString { "admin" }
    /// Sends a name and a secret to shard 0, which handles logins. Later commands on the connection
    /// wait for the answer, because they may depend on who the client is.
    private static func logIn(
        _ connection: Connection, _ session: RESPSessionID, name: RawSpan, secret: RawSpan,
        on shard: inout Shard
    ) {
        // Clients that have only a password send Redis' user name `default`.
        if shard.settings.hasAdmin, name.equals("default") {
            return logIn(connection, session, name: adminName.bytes, secret: secret, on: &shard)
        }
        // No account has such a long name or secret, and it would not fit in the login message to
        // shard 0.
        guard name.count <= OwnerNumbers.nameBytesMax, secret.count <= Shard.secretBytesMax else {
            shard[.redis].sessions[session].pendingHello = nil
            return shard[.redis].out.writeError(wrongPassword)
        }
        guard let slot = shard.replySlots.reserve(for: .request) else {
            shard[.redis].sessions[session].pendingHello = nil
            return shard[.redis].out.writeError(TransactionJournal.busyError)
        }
        Sessions.flushReplies(connection, on: &shard)
        shard[.redis].sessions[session].pendingUser = Array(name)
        let address = PeerAddress.read(ofSocket: shard.transport.fd(of: connection))
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let login = LoginRequest(name: name, secret: secret, from: address, onlyKnown: true)
        if !shard.sendLogin(login, ticket: ticket) {
            shard.deliverReplyInOrder(ticket) { shard, connection, _ in
                finishLogin(connection, verdict: .busy, on: &shard)
            }
        }
    }

    /// The result of a RESP client's login.
    enum LoginVerdict { case accepted, refused, busy, throttled }

    static func handleLoginReply(
        for connection: Connection, _ reply: LoginReply, on shard: inout Shard
    ) {
        switch reply.status {
        case .ok:
            finishLogin(
                connection, verdict: .accepted,
                authentication: shard.authenticate(loginReply: reply), on: &shard)
        case .serviceUnavailable: finishLogin(connection, verdict: .busy, on: &shard)
        case .tooManyRequests: finishLogin(connection, verdict: .throttled, on: &shard)
        default: finishLogin(connection, verdict: .refused, on: &shard)
        }
    }

    static func finishLogin(
        _ connection: Connection, verdict: LoginVerdict,
        authentication: Authentication = .invalid, on shard: inout Shard
    ) {
        guard let session = connection.resp else { return }
        let hello = shard[.redis].sessions[session].pendingHello
        shard[.redis].sessions[session].pendingHello = nil
        shard[.redis].out.version = shard[.redis].sessions[session].context.version
        switch verdict {
        case .accepted:
            guard case .user = authentication else {
                shard[.redis].out.writeError(wrongPassword)
                break
            }
            shard[.redis].sessions[session].user = shard[.redis].sessions[session].pendingUser
            shard[.redis].sessions[session].apiKey = 0
            shard[.redis].sessions[session].apiKeyEndsAtMs = .max
            // A login with a user's secret switches to the shared space, regardless of the previous
            // login.
            let before = shard[.redis].sessions[session].context.table
            if shard.store.tables[before].space != .shared, let table = shard.store.databaseTable(0)
            {
                shard[.redis].sessions[session].context.table = table
            }
            // Local Redis clients keep access to records written without a user after they log in.
            // An account alone gives no right to those records.
            var rights: Caller.Rights = shard[.redis].sessions[session].isTrusted ? .ownerless : []
            // The admin's password stands for `requirepass`, whose records no web page may show.
            if authentication.caller.isAdmin { rights.insert(.writesAsNobody) }
            shard[.redis].sessions[session].context.caller = authentication.caller.adding(rights)
            Sessions.applyLogin(connection, session, on: &shard)
            if let hello {
                completeHello(session, version: hello.version, name: hello.name, on: &shard)
            } else {
                shard[.redis].out.writeOK()
            }
        case .refused: shard[.redis].out.writeError(wrongPassword)
        case .busy: shard[.redis].out.writeError("ERR Too many logins are in progress, try again")
        case .throttled:
            shard[.redis].out.writeError("ERR Too many logins have failed, try later")
        }
        Sessions.flushReplies(connection, on: &shard)
        shard.makeRunnable(connection)
    }

    // MARK: Protocol version

    private static func handleHello(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        var version = shard[.redis].sessions[session].context.version
        if arguments.count > 1 {
            guard let number = RESPNumber.parseInteger(arguments[1]) else {
                return shard[.redis].out.writeError(
                    "ERR Protocol version is not an integer or out of range")
            }
            guard number == 2 || number == 3 else {
                return shard[.redis].out.writeError("NOPROTO unsupported protocol version")
            }
            version = UInt8(number)
        }
        var name: [UInt8]? = nil
        var login: Int? = nil
        var index = 2
        while index < arguments.count {
            let left = arguments.count - 1 - index
            if arguments[index].equalsOption("auth"), left >= 2 {
                login = index + 1
                index += 3
            } else if arguments[index].equalsOption("setname"), left >= 1 {
                guard isValidClientName(arguments[index + 1]) else {
                    return shard[.redis].out.writeError(badName)
                }
                name = Array(arguments[index + 1])
                index += 2
            } else {
                return shard[.redis].out.writeError(
                    "ERR Syntax error in HELLO option '", quoting: arguments[index], tail: "'")
            }
        }
        if let login {
            shard[.redis].sessions[session].pendingHello = (version, name)
            return logIn(
                connection, session, name: arguments[login], secret: arguments[login + 1],
                on: &shard)
        }
        guard shard[.redis].sessions[session].isAuthorized else {
            return shard[.redis].out.writeError(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time"
            )
        }
        completeHello(session, version: version, name: name, on: &shard)
    }

    private static func completeHello(
        _ session: RESPSessionID, version: UInt8, name: [UInt8]?, on shard: inout Shard
    ) {
        shard[.redis].sessions[session].context.version = version
        if let name { shard[.redis].sessions[session].name = name }
        shard[.redis].out.version = version
        shard[.redis].out.beginMap(7)
        shard[.redis].out.writeBulk("server")
        shard[.redis].out.writeBulk("redis")
        shard[.redis].out.writeBulk("version")
        shard[.redis].out.writeBulk(RedisInfo.redisVersion)
        shard[.redis].out.writeBulk("proto")
        shard[.redis].out.writeInteger(Int(version))
        shard[.redis].out.writeBulk("id")
        shard[.redis].out.writeInteger(Int64(shard[.redis].sessions[session].id))
        shard[.redis].out.writeBulk("mode")
        shard[.redis].out.writeBulk(serverMode(on: shard))
        shard[.redis].out.writeBulk("role")
        shard[.redis].out.writeBulk("master")
        shard[.redis].out.writeBulk("modules")
        shard[.redis].out.beginArray(0)
    }

    static func serverMode(on shard: borrowing Shard) -> String {
        Redirects.isEnabled(on: shard) ? "cluster" : "standalone"
    }

    static var badName: StaticString {
        "ERR Client names cannot contain spaces, newlines or special characters."
    }

    static func isValidClientName(_ name: RawSpan) -> Bool {
        // The name is stored for as long as the connection exists.
        name.count <= nameBytesMax && name.allSatisfy { (0x21...0x7E).contains($0) }
    }
}

/// The longest name that a client may give itself.
private let nameBytesMax = 1024
