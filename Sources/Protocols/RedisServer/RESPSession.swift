import Accounts
import Buffers
import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Names a session until its connection's slot is released, which never happens during a command. The
/// ID is then reused, so code that runs later finds the session with `session(of:withClientID:)`.
typealias RESPSessionID = SlotID<RESPSession>

/// The state of a RESP connection, in addition to its connection slot. HTTP connections have none.
struct RESPSession: ~Copyable {
    let id: UInt64
    var context: RESPContext
    var limits = RESPLimits()
    /// Served without AUTH: the client connects from loopback, to a listener that no other machine
    /// can reach.
    var isTrusted: Bool
    var address: String
    let local: String
    let createdMs: UInt64
    var lastMs: UInt64
    var lastCommand = RESPCommand.ping
    var name: [UInt8] = []
    var libName: [UInt8] = []
    var libVersion: [UInt8] = []
    /// The user name of the last successful login.
    var user: [UInt8] = []
    /// The lower half of the identifier of the API key that logged in; 0: the login used a user's
    /// secret.
    var apiKey: UInt64 = 0
    var apiKeyEndsAtMs = Int64.max
    /// The user name of a login that is in progress.
    var pendingUser: [UInt8] = []
    /// The other options of a HELLO with AUTH. They are applied once the login succeeds.
    var pendingHello: (version: UInt8, name: [UInt8]?)? = nil

    /// A long command of which only a part has arrived.
    var arriving: ArrivingCommand? = nil
    var multi = MultiState()
    var proxy = ProxyState()
    var readBarrier = ReadBarrier()
    var channels = Channels.SessionSubscriptions()
    var patterns = Channels.SessionSubscriptions()
    var shardedChannels = Channels.SessionSubscriptions()
    /// The client memory of these three.
    var subscriptionMemory: HeldBytes? = nil
    var isMonitor = false
    /// READONLY: reads of strong tables get what this node has.
    var readsLocally = false
    var leaderWrites = LeaderWrites.none
    /// The groups whose replicas WAIT counts. The first write after a WAIT that succeeded starts
    /// anew.
    var writtenGroups: GroupSet = []
    var hasWaited = false
    /// CLIENT PAUSE is delaying this connection's next command.
    var isPaused = false
    /// Since when a PUBLISH waits for capacity in its topic.
    var publishWaitsSinceMs: UInt64? = nil
    /// The subcommand of `lastCommand`, if that has any.
    var lastSubcommand = ""
    /// CLIENT TRACKING; nil while it is off.
    var tracking: ClientTracking? = nil
    /// CLIENT REPLY: whether replies are sent.
    var replies = Replies.on { didSet { updateNeedsSlowPath() } }
    var logsRefusals = false { didSet { updateNeedsSlowPath() } }
    /// The next command had to wait, after MONITOR had shown it.
    var isNextMonitored = false { didSet { updateNeedsSlowPath() } }
    /// One of the three above needs attention. An ordinary command tests only this.
    private(set) var needsSlowPath = false

    enum Replies: UInt8 { case on, off, skipNext, skip }

    init(
        id: UInt64, context: RESPContext, isTrusted: Bool, address: String, local: String,
        nowMs: UInt64
    ) {
        self.id = id
        self.context = context
        self.isTrusted = isTrusted
        self.address = address
        self.local = local
        createdMs = nowMs
        lastMs = nowMs
        self.context.client = id
    }

    /// Whether this client may run commands that need authentication.
    var isAuthorized: Bool { isTrusted || context.caller.isSignedIn }
    /// The reply to CLIENT GETREDIR.
    var redirectID: Int64 { tracking.map { Int64($0.options.redirect) } ?? -1 }
    /// The session runs the commands of a client of another node.
    var isProxied: Bool { proxy.isProxied }
    var isSubscribed: Bool { subscriptionCount > 0 }
    var subscriptionCount: Int { channels.count + patterns.count + shardedChannels.count }

    var summary: CommandSession {
        CommandSession(
            credential: Credential(caller: context.caller, login: apiKey),
            subscriptionCount: subscriptionCount, bodyBytes: arriving?.capacity ?? 0,
            waitsToPublish: isPaused && publishWaitsSinceMs != nil,
            tenants: (subscriptionMemory?.tenant, multi.watchedBytes?.tenant))
    }

    private mutating func updateNeedsSlowPath() {
        needsSlowPath = logsRefusals || replies != .on || isNextMonitored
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
