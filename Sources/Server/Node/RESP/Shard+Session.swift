import Accounts
import Identity
import Keyspace
import Machine
import Monitoring
import RedisCommands
import Safety
import Storage
import Wire

/// Commands about the connection itself: its user, its database, its protocol version.
extension Shard {
    mutating func sessionCommand(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) {
        let state = respState
        switch facts.command {
        case .select: select(session, words, into: &state.value.out)
        case .readonly, .readwrite:
            sessions[session].readsLocally = facts.command == .readonly
            resp.out.ok()
        case .quit:
            // The session exists until the client closes, but it must get no more redirected
            // notifications.
            let id = sessions[session].id
            nodeState.redisAdmin.clients.withLock { $0[id] = nil }
            resp.out.ok()
            connection.flags.insert(.closeAfterReply)
        case .reset: reset(connection, session, into: &state.value.out)
        case .auth: auth(connection, session, words)
        case .hello: hello(connection, session, words)
        case .client: client(connection, session, words)
        case .monitor: monitor(connection, session, into: &state.value.out)
        case .acl:
            ACLCommand.run(
                words, user: sessions[session].user, mayAdminister: mayAdminister(session),
                lookup: resp.lookup, into: &resp.out)
        default: invariantBroken("not a command about the session")
        }
    }

    private mutating func select(
        _ session: RESPSessionID, _ words: RESPWords, into out: inout RESPWriter
    ) {
        switch table(selectedBy: words[1], sessions[session].context) {
        case .refused(let why): out.error(why)
        case .table(let table):
            sessions[session].context.table = table
            out.ok()
        }
    }

    private mutating func reset(
        _ connection: Connection, _ session: RESPSessionID, into out: inout RESPWriter
    ) {
        stopTracking(connection, session)
        stopMonitoring(connection, session)
        dropSubscriptions(session)
        sessions[session].discardTransaction()
        sessions[session].name = []
        sessions[session].user = []
        sessions[session].apiKey = 0
        sessions[session].apiKeyEndsAtMs = .max
        sessions[session].replies = .on
        sessions[session].readsLocally = false
        sessions[session].context.version = 2
        sessions[session].context.caller = sessions[session].isTrusted ? .defaultUser : .nobody
        if let table = store.databaseTable(0) { sessions[session].context.table = table }
        applyLogin(connection, session)
        out.version = 2
        out.simple("RESET")
    }

    // MARK: Logging in

    private mutating func auth(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) {
        let state = respState
        switch words.count {
        case 2 where APIKey.digest(of: words[1]) != nil:
            logIn(connection, session, apiKey: words[1], into: &state.value.out)
        // A client with the URL `redis://:PASSWORD@HOST` sends only a password.
        case 2 where settings.hasAdmin:
            logIn(connection, session, name: Self.adminName.bytes, secret: words[1])
        case 2:
            resp.out.error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?"
            )
        case 3:
            logIn(connection, session, name: words[1], secret: words[2])
        default: resp.out.error(RedisError.syntax)
        }
    }

    /// Logs in with an API key. The client then sees its user's private space: the same keys as
    /// `/v1/kv`.
    private mutating func logIn(
        _ connection: Connection, _ session: RESPSessionID,
        apiKey: RawSpan, into out: inout RESPWriter
    ) {
        let authentication = authenticate(token: apiKey)
        guard case .user(let principal) = authentication, let table = ownTable(of: principal.user)
        else {
            return out.error(Self.wrongPassword)
        }
        if let met = accounts.authenticator.takeNewOwner() { storeOwner(met.id, met.name) }
        sessions[session].user = Array(store.owners.name(of: principal.owner))
        sessions[session].context.caller = authentication.caller
        sessions[session].apiKey = principal.credential.low
        sessions[session].apiKeyEndsAtMs = credential(of: authentication).endsAtMs
        sessions[session].context.table = table
        applyLogin(connection, session)
        out.ok()
    }

    static var wrongPassword: StaticString {
        "WRONGPASS invalid username-password pair or user is disabled."
    }

    private static var adminName: StaticString { "admin" }
    /// Sends a name and a secret to shard 0, which handles logins. Later commands on the connection
    /// wait for the answer, because they may depend on who the client is.
    private mutating func logIn(
        _ connection: Connection, _ session: RESPSessionID, name: RawSpan, secret: RawSpan
    ) {
        // Clients that have only a password send Redis' user name `default`.
        if settings.hasAdmin, name.equals("default") {
            return logIn(connection, session, name: Self.adminName.bytes, secret: secret)
        }
        // No account has such a long name or secret, and it would not fit in the login message to
        // shard 0.
        guard name.count <= OwnerNumbers.nameBytesMax, secret.count <= Self.secretBytesMax else {
            sessions[session].helloAsked = nil
            return resp.out.error(Self.wrongPassword)
        }
        guard let slot = replySlots.reserve(for: .request) else {
            sessions[session].helloAsked = nil
            return resp.out.error(Self.busy)
        }
        flushReplies(connection)
        sessions[session].userAsked = Array(name)
        let address = PeerAddress.of(transport.fd(of: connection))
        let ticket = awaitAnswer(connection, [], in: slot, pauses: true)
        if !sendLogin(name, secret, from: address, ticket: ticket, onlyKnown: true) {
            deliverInOrder(ticket) { shard, connection, _ in shard.logInEnded(connection, .busy) }
        }
    }

    /// The result of a RESP client's login.
    enum LoginVerdict { case accepted, refused, busy, throttled }

    mutating func logInAnswered(_ connection: Connection, _ reply: LoginReply) {
        switch reply.status {
        case .ok: logInEnded(connection, .accepted, authenticate(of: reply))
        case .serviceUnavailable: logInEnded(connection, .busy)
        case .tooManyRequests: logInEnded(connection, .throttled)
        default: logInEnded(connection, .refused)
        }
    }

    mutating func logInEnded(
        _ connection: Connection, _ verdict: LoginVerdict,
        _ authentication: Authentication = .invalid
    ) {
        guard let session = connection.resp else { return }
        let hello = sessions[session].helloAsked
        sessions[session].helloAsked = nil
        resp.out.version = sessions[session].context.version
        switch verdict {
        case .accepted:
            guard case .user = authentication else {
                resp.out.error(Self.wrongPassword)
                break
            }
            sessions[session].user = sessions[session].userAsked
            sessions[session].apiKey = 0
            sessions[session].apiKeyEndsAtMs = .max
            // A login with a user's secret switches to the shared space, regardless of the previous
            // login.
            let before = sessions[session].context.table
            if store.tables[before].space != .shared, let table = store.databaseTable(0) {
                sessions[session].context.table = table
            }
            // Local Redis clients keep access to records written without a user after they log in.
            // An account alone gives no right to those records.
            var rights: Caller.Rights = sessions[session].isTrusted ? .ownerless : []
            // The admin's password stands for `requirepass`, whose records no web page may show.
            if authentication.caller.isAdmin { rights.insert(.writesAsNobody) }
            sessions[session].context.caller = authentication.caller.adding(rights)
            applyLogin(connection, session)
            if let hello {
                greet(session, version: hello.version, name: hello.name)
            } else {
                resp.out.ok()
            }
        case .refused: resp.out.error(Self.wrongPassword)
        case .busy: resp.out.error("ERR Too many logins are in progress, try again")
        case .throttled:
            resp.out.error("ERR Too many logins have failed, try later")
        }
        flushReplies(connection)
        makeRunnable(connection)
    }

    // MARK: Protocol version

    private mutating func hello(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) {
        var version = sessions[session].context.version
        if words.count > 1 {
            guard let number = RESPNumber.integer(words[1]) else {
                return resp.out.error("ERR Protocol version is not an integer or out of range")
            }
            guard number == 2 || number == 3 else {
                return resp.out.error("NOPROTO unsupported protocol version")
            }
            version = UInt8(number)
        }
        var name: [UInt8]? = nil
        var login: Int? = nil
        var place = 2
        while place < words.count {
            let left = words.count - 1 - place
            if words[place].isOption("auth"), left >= 2 {
                login = place + 1
                place += 3
            } else if words[place].isOption("setname"), left >= 1 {
                guard Self.isName(words[place + 1]) else {
                    return resp.out.error(Self.badName)
                }
                name = Array(words[place + 1])
                place += 2
            } else {
                return resp.out.error("ERR Syntax error in HELLO option '", word: words[place], "'")
            }
        }
        if let login {
            sessions[session].helloAsked = (version, name)
            return logIn(connection, session, name: words[login], secret: words[login + 1])
        }
        guard sessions[session].isServed else {
            return resp.out.error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time"
            )
        }
        greet(session, version: version, name: name)
    }

    private mutating func greet(_ session: RESPSessionID, version: UInt8, name: [UInt8]?) {
        sessions[session].context.version = version
        if let name { sessions[session].name = name }
        resp.out.version = version
        resp.out.map(7)
        resp.out.bulk("server")
        resp.out.bulk("redis")
        resp.out.bulk("version")
        resp.out.bulk(RedisInfo.redisVersion)
        resp.out.bulk("proto")
        resp.out.integer(Int(version))
        resp.out.bulk("id")
        resp.out.integer(Int64(sessions[session].id))
        resp.out.bulk("mode")
        resp.out.bulk(mode)
        resp.out.bulk("role")
        resp.out.bulk("master")
        resp.out.bulk("modules")
        resp.out.array(0)
    }

    var mode: String { redirects ? "cluster" : "standalone" }

    static var badName: StaticString {
        "ERR Client names cannot contain spaces, newlines or special characters."
    }

    static func isName(_ word: RawSpan) -> Bool {
        // The name is stored for as long as the connection exists.
        word.count <= nameBytesMax && word.allSatisfy { (0x21...0x7E).contains($0) }
    }
}

/// The longest name that a client may give itself.
private let nameBytesMax = 1024
