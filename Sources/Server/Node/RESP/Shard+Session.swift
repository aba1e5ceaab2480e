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
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ facts: CommandFacts,
        _ words: RESPWords
    ) {
        let state = respState
        switch facts.command {
        case .select: unsafe select(session, words, into: &state.value.out)
        case .readonly, .readwrite:
            unsafe session.pointee.readsLocally = facts.command == .readonly
            unsafe resp.out.ok()
        case .quit:
            // The session exists until the client closes, but it must get no more redirected
            // notifications.
            let id = unsafe session.pointee.id
            nodeState.redisAdmin.clients.withLock { $0[id] = nil }
            unsafe resp.out.ok()
            line.flags.insert(.closeAfterReply)
        case .reset: unsafe reset(line, session, into: &state.value.out)
        case .auth: unsafe auth(line, session, words)
        case .hello: unsafe hello(line, session, words)
        case .client: unsafe client(line, session, words)
        case .monitor: unsafe monitor(line, session, into: &state.value.out)
        case .acl:
            unsafe ACLCommand.run(
                words, user: session.pointee.user, mayAdminister: mayAdminister(session),
                lookup: resp.lookup, into: &resp.out)
        default: invariant(false, "not a command about the session")
        }
    }

    private mutating func select(
        _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords,
        into out: inout RESPWriter
    ) {
        switch unsafe table(selectedBy: words[1], session.pointee.context) {
        case .refused(let why): out.error(why)
        case .table(let table):
            unsafe session.pointee.context.table = table
            out.ok()
        }
    }

    private mutating func reset(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, into out: inout RESPWriter
    ) {
        unsafe stopTracking(line, session)
        unsafe stopMonitoring(line, session)
        unsafe dropSubscriptions(session)
        unsafe session.pointee.queue = nil
        unsafe session.pointee.unwatch()
        unsafe session.pointee.name = []
        unsafe session.pointee.user = []
        unsafe session.pointee.apiKey = 0
        unsafe session.pointee.apiKeyEndsAtMs = .max
        unsafe session.pointee.replies = .on
        unsafe session.pointee.readsLocally = false
        unsafe session.pointee.context.version = 2
        unsafe session.pointee.context.asker =
            unsafe session.pointee.isTrusted ? .defaultUser : .nobody
        if let table = store.databaseTable(0) { unsafe session.pointee.context.table = table }
        unsafe applyLogin(line, &session.pointee)
        out.version = 2
        out.simple("RESET")
    }

    // MARK: Logging in

    private mutating func auth(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords
    ) {
        let state = respState
        switch words.count {
        case 2 where unsafe APIKey.digest(of: words[1].bytes) != nil:
            unsafe logIn(line, session, apiKey: words[1], into: &state.value.out)
        // A client with the URL `redis://:PASSWORD@HOST` sends only a password.
        case 2 where settings.hasAdmin:
            var admin = Array("admin".utf8)
            unsafe admin.withUnsafeMutableBytes { name in
                unsafe logIn(
                    line, session, name: UnsafeRawBufferPointer(name), secret: words[1])
            }
        case 2:
            unsafe resp.out.error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?"
            )
        case 3: unsafe logIn(line, session, name: words[1], secret: words[2])
        default: unsafe resp.out.error(RedisError.syntax)
        }
    }

    /// Logs in with an API key. The client then sees its user's private space: the same keys as
    /// `/v1/kv`.
    private mutating func logIn(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>,
        apiKey: UnsafeRawBufferPointer, into out: inout RESPWriter
    ) {
        let caller = unsafe caller(token: apiKey.bytes)
        guard case .user(let principal) = caller, let table = ownTable(of: principal.user) else {
            return out.error(Self.wrongPassword)
        }
        if let met = accounts.authenticator.takeNewOwner() { storeOwner(met.id, met.name) }
        unsafe session.pointee.user = unsafe Array(store.owners.name(of: principal.owner))
        unsafe session.pointee.context.asker = caller.asker
        unsafe session.pointee.apiKey = principal.credential.low
        unsafe session.pointee.apiKeyEndsAtMs = credential(of: caller).endsAtMs
        unsafe session.pointee.context.table = table
        unsafe applyLogin(line, &session.pointee)
        out.ok()
    }

    static var wrongPassword: StaticString {
        "WRONGPASS invalid username-password pair or user is disabled."
    }

    static var secretBytesMax: Int { 1024 }

    /// Sends a name and a secret to shard 0, which handles logins. Later commands on the connection
    /// wait for the answer, because they may depend on who the client is.
    private mutating func logIn(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>,
        name: UnsafeRawBufferPointer, secret: UnsafeRawBufferPointer
    ) {
        // Clients that have only a password send Redis' user name `default`.
        if settings.hasAdmin, unsafe name.bytes.equals("default") {
            var admin = Array("admin".utf8)
            return unsafe admin.withUnsafeMutableBytes { name in
                unsafe logIn(
                    line, session, name: UnsafeRawBufferPointer(name), secret: secret)
            }
        }
        // No account has such a long name or secret, and it would not fit in the login message to
        // shard 0.
        guard name.count <= OwnerNumbers.nameBytesMax, secret.count <= Self.secretBytesMax else {
            unsafe session.pointee.helloAsked = nil
            return unsafe resp.out.error(Self.wrongPassword)
        }
        flushReplies(line)
        unsafe session.pointee.userAsked = unsafe Array(name)
        let address = PeerAddress.of(transport.fd(of: line))
        let ticket = awaitAnswer(line, [], pauses: true)
        if unsafe !sendLogin(name, secret, from: address, ticket: ticket, onlyKnown: true) {
            deliver(ticket) { shard, line, _ in shard.logInEnded(line, .busy) }
        }
    }

    /// The result of a RESP client's login.
    enum LoginVerdict { case accepted, refused, busy, throttled }

    mutating func logInAnswered(_ line: Line, _ reply: LoginReply) {
        switch reply.status {
        case .ok: logInEnded(line, .accepted, caller(of: reply))
        case .serviceUnavailable: logInEnded(line, .busy)
        case .tooManyRequests: logInEnded(line, .throttled)
        default: logInEnded(line, .refused)
        }
    }

    mutating func logInEnded(
        _ line: Line, _ verdict: LoginVerdict, _ caller: Caller = .invalid
    ) {
        guard let session = unsafe line.resp else { return }
        let hello = unsafe session.pointee.helloAsked
        unsafe session.pointee.helloAsked = nil
        unsafe resp.out.version = session.pointee.context.version
        switch verdict {
        case .accepted:
            guard case .user = caller else {
                unsafe resp.out.error(Self.wrongPassword)
                break
            }
            unsafe session.pointee.user = unsafe session.pointee.userAsked
            unsafe session.pointee.apiKey = 0
            unsafe session.pointee.apiKeyEndsAtMs = .max
            // A login with a user's secret switches to the shared space, regardless of the previous
            // login.
            let before = unsafe session.pointee.context.table
            if store.tables[before].space != .shared, let table = store.databaseTable(0) {
                unsafe session.pointee.context.table = table
            }
            // Local Redis clients keep access to records written without a user after they log in.
            // An account alone gives no right to those records.
            var rights: Asker.Rights = unsafe session.pointee.isTrusted ? .ownerless : []
            // The admin's password stands for `requirepass`, whose records no web page may show.
            if caller.asker.isAdmin { rights.insert(.writesAsNobody) }
            unsafe session.pointee.context.asker = caller.asker.adding(rights)
            unsafe applyLogin(line, &session.pointee)
            if let hello {
                unsafe greet(session, version: hello.version, name: hello.name)
            } else {
                unsafe resp.out.ok()
            }
        case .refused: unsafe resp.out.error(Self.wrongPassword)
        case .busy: unsafe resp.out.error("ERR Too many logins are in progress, try again")
        case .throttled:
            unsafe resp.out.error("ERR Too many logins have failed, try later")
        }
        flushReplies(line)
        makeRunnable(line)
    }

    // MARK: Protocol version

    private mutating func hello(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords
    ) {
        var version = unsafe session.pointee.context.version
        if words.count > 1 {
            guard let number = unsafe RESPNumber.integer(words[1]) else {
                return unsafe resp.out.error(
                    "ERR Protocol version is not an integer or out of range")
            }
            guard number == 2 || number == 3 else {
                return unsafe resp.out.error("NOPROTO unsupported protocol version")
            }
            version = UInt8(number)
        }
        var name: [UInt8]? = nil
        var login: Int? = nil
        var place = 2
        while place < words.count {
            let left = words.count - 1 - place
            if unsafe words[place].isOption("auth"), left >= 2 {
                login = place + 1
                place += 3
            } else if unsafe words[place].isOption("setname"), left >= 1 {
                guard unsafe Self.isName(words[place + 1]) else {
                    return unsafe resp.out.error(Self.badName)
                }
                name = unsafe Array(words[place + 1])
                place += 2
            } else {
                return unsafe resp.out.error(
                    "ERR Syntax error in HELLO option '", word: words[place], "'")
            }
        }
        if let login {
            unsafe session.pointee.helloAsked = (version, name)
            return unsafe logIn(
                line, session, name: words[login], secret: words[login + 1])
        }
        guard unsafe session.pointee.isServed else {
            return unsafe resp.out.error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time"
            )
        }
        unsafe greet(session, version: version, name: name)
    }

    private mutating func greet(
        _ session: UnsafeMutablePointer<RESPSession>, version: UInt8, name: [UInt8]?
    ) {
        unsafe session.pointee.context.version = version
        if let name { unsafe session.pointee.name = name }
        unsafe resp.out.version = version
        unsafe resp.out.map(7)
        unsafe resp.out.bulk("server")
        unsafe resp.out.bulk("redis")
        unsafe resp.out.bulk("version")
        unsafe resp.out.bulk(RedisInfo.redisVersion)
        unsafe resp.out.bulk("proto")
        unsafe resp.out.integer(Int(version))
        unsafe resp.out.bulk("id")
        unsafe resp.out.integer(Int64(session.pointee.id))
        unsafe resp.out.bulk("mode")
        unsafe resp.out.bulk(mode)
        unsafe resp.out.bulk("role")
        unsafe resp.out.bulk("master")
        unsafe resp.out.bulk("modules")
        unsafe resp.out.array(0)
    }

    var mode: String { redirects ? "cluster" : "standalone" }

    static var badName: StaticString {
        "ERR Client names cannot contain spaces, newlines or special characters."
    }

    static func isName(_ word: UnsafeRawBufferPointer) -> Bool {
        // The name is stored for as long as the connection exists.
        guard word.count <= nameBytesMax else { return false }
        for place in 0..<word.count where unsafe !(0x21...0x7E).contains(word[place]) {
            return false
        }
        return true
    }
}

/// The longest name that a client may give itself.
private let nameBytesMax = 1024

/// What the server reports about itself.
