import Accounts
import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Names a session until its connection's slot is released, which never happens during a command. The
/// ID is then reused, so code that runs later finds the session with `session(of:withClientID:)`.
typealias RESPSessionID = SlotID<RESPSession>

/// The state of a RESP connection, in addition to its connection slot. HTTP connections have none.
struct RESPSession: ~Copyable {
    /// Whom the client has logged in as.
    struct Login {
        let user: [UInt8]
        /// The lower half of the identifier of the API key; 0: the login used a user's secret.
        let apiKey: UInt64
        let endsAtMs: Int64

        init(user: [UInt8] = [], apiKey: UInt64 = 0, endsAtMs: Int64 = .max) {
            self.user = user
            self.apiKey = apiKey
            self.endsAtMs = endsAtMs
        }
    }

    let id: UInt64
    private(set) var context: RESPContext
    private(set) var limits = RESPLimits()
    /// Served without AUTH: the client connects from loopback, to a listener that no other machine
    /// can reach.
    private(set) var isTrusted: Bool
    private(set) var login = Login()
    private var pendingLogin: PendingLogin? = nil
    /// READONLY: reads of strong tables get what this node has.
    private(set) var readsLocally = false
    /// A long command of which only a part has arrived.
    private(set) var arriving: ArrivingCommand? = nil
    /// CLIENT TRACKING; nil while it is off.
    private(set) var tracking: ClientTracking? = nil

    var info: ClientInfo
    var mode = DispatchMode()
    var delay = CommandDelay()
    var subscriptions = Subscriptions()
    var writes = ClusterWrites()
    var multi = MultiState()
    var proxy = ProxyState()
    var readBarrier = ReadBarrier()

    init(id: UInt64, table: TableNumber, isTrusted: Bool, allowsInline: Bool, info: ClientInfo) {
        self.id = id
        self.isTrusted = isTrusted
        self.info = info
        context = RESPContext(table: table, caller: isTrusted ? .defaultUser : .nobody)
        context.client = id
        limits.allowsInline = allowsInline
    }

    /// Whether this client may run commands that need authentication.
    var isAuthorized: Bool { isTrusted || context.caller.isSignedIn }
    /// The reply to CLIENT GETREDIR.
    var redirectID: Int64 { tracking.map { Int64($0.options.redirect) } ?? -1 }
    /// The session runs the commands of a client of another node.
    var isProxied: Bool { proxy.isProxied }
    var isSubscribed: Bool { subscriptions.count > 0 }
    /// The running command was copied out of the input, so it cannot be tried again. Its message to
    /// another shard must be sent now, even if the mailbox is full.
    var mustSend: Bool { arriving != nil }

    var summary: CommandSession {
        CommandSession(
            credential: Credential(caller: context.caller, endsAtMs: login.endsAtMs),
            subscriptionCount: subscriptions.count, bodyBytes: arriving?.capacity ?? 0,
            waitsToPublish: delay.waitsToPublish,
            tenants: (subscriptions.tenant, multi.watchedBytes?.tenant))
    }

    /// Anybody can create an account, so an account gives no rights over the data of others.
    func mayAdminister(hasAdmin: Bool) -> Bool {
        hasAdmin ? context.caller.mayAdminister : isTrusted && !context.caller.isSignedIn
    }

    // MARK: Logins. `Sessions.applyLogin` follows each change of the user.

    mutating func beginLogin(_ login: PendingLogin) { pendingLogin = login }

    mutating func takePendingLogin() -> PendingLogin? { pendingLogin.take() }

    mutating func logIn(_ login: Login, as caller: Caller, in table: TableNumber) {
        self.login = login
        context.caller = caller
        context.table = table
    }

    /// False: its credential was revoked.
    mutating func recheckLogin(in store: inout Store) -> Bool {
        guard let caller = store.recheck(context.caller) else { return false }
        context.caller = caller
        return true
    }

    /// A proxied session takes over what its client has set on the other node.
    mutating func standIn(
        for client: RESPContext, apiKey: UInt64, readsLocally: Bool, isTrusted: Bool,
        address: String
    ) {
        logIn(Login(apiKey: apiKey), as: client.caller, in: client.table)
        context.version = client.version
        self.readsLocally = readsLocally
        self.isTrusted = isTrusted
        info.showAsProxy(of: address)
    }

    /// Only an authorized client may send long commands.
    mutating func updateLimits(valueBytesMax: Int) {
        let allowsInline = limits.allowsInline
        limits = isAuthorized ? RESPLimits() : RESPLimits.unauthenticated
        limits.allowsInline = allowsInline
        if isAuthorized { limits.bulkBytesMax = valueBytesMax }
    }

    // MARK: What commands change

    mutating func select(_ table: TableNumber) { context.table = table }

    mutating func switchProtocol(to version: UInt8) { context.version = version }

    mutating func allowLocalReads(_ isAllowed: Bool) { readsLocally = isAllowed }

    mutating func startTracking(_ tracking: ClientTracking) { self.tracking = tracking }

    /// False: tracking was off.
    mutating func stopTracking() -> Bool { tracking.take() != nil }

    /// RESET. `table` is database 0.
    mutating func reset(to table: TableNumber?) {
        multi.discard()
        logIn(Login(), as: isTrusted ? .defaultUser : .nobody, in: table ?? context.table)
        context.version = 2
        readsLocally = false
        info.rename(to: [])
        mode.unmute()
    }

    // MARK: Long commands

    mutating func beginArrival(of command: ArrivingCommand) { arriving = command }

    /// The caller releases the command's memory.
    mutating func endArrival() -> ArrivingCommand? { arriving.take() }
}

extension Slab<RESPSession> {
    /// nil: that client has left, and another may have its connection's slot.
    func session(of connection: Connection, withClientID id: UInt64) -> RESPSessionID? {
        guard let session = connection.resp, self[session].id == id else { return nil }
        return session
    }

    /// See `RESPSession.mustSend`.
    func mustSend(_ connection: Connection) -> Bool {
        connection.resp.map { self[$0].mustSend } ?? false
    }

    /// The client does not want a reply to the command that runs.
    func isMuted(_ connection: Connection) -> Bool {
        connection.resp.map { self[$0].mode.isMuted } ?? false
    }

    /// The command that runs, or for whose reply the connection is paused.
    @inline(__always)
    func lastCommand(of connection: Connection) -> RESPCommand? {
        guard let session = connection.resp else { return nil }
        return self[session].info.lastCommand
    }
}

extension Connection {
    /// The session, if the connection speaks RESP.
    @inline(always)
    var resp: RESPSessionID? {
        guard case .resp(let number) = session else { return nil }
        return RESPSessionID(rawValue: number)
    }
}
