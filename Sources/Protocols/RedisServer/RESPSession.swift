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
    /// The commands queued since MULTI; nil outside a transaction.
    var queue: CommandQueue? = nil
    var watched: [WatchedKey] = []
    /// The client memory that the watched keys use.
    var watchedBytes: HeldBytes? = nil
    var channels = Channels.SessionSubscriptions()
    var patterns = Channels.SessionSubscriptions()
    var shardedChannels = Channels.SessionSubscriptions()
    /// The client memory of these three.
    var subscriptionMemory: HeldBytes? = nil
    var isMonitor = false
    /// READONLY: reads of strong tables get what this node has.
    var readsLocally = false
    /// The result of the next command's wait: for this node to catch up with the strong log, or for
    /// the check that FLUSHDB meets no strong log.
    var barrierResult: Bool? = nil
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
    /// Set once the client has used a spread table.
    var forwarding: ForwardedCommands? = nil
    /// Set for a proxied session: the groups whose commands it bounces. See
    /// `ProxyControl.notRunReply`.
    var refusedGroups: GroupSet? = nil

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

    /// Leaves MULTI, and forgets its commands and the watched keys.
    mutating func discardTransaction() {
        queue = nil
        unwatch()
    }

    /// Forgets the watched keys.
    mutating func unwatch() {
        watched = []
        watchedBytes = nil
    }

    /// Whether this client may run commands that need authentication.
    var isAuthorized: Bool { isTrusted || context.caller.isSignedIn }
    /// The reply to CLIENT GETREDIR.
    var redirectID: Int64 { tracking.map { Int64($0.options.redirect) } ?? -1 }
    /// The session runs the commands of a client of another node.
    var isProxied: Bool { refusedGroups != nil }
    var isSubscribed: Bool { subscriptionCount > 0 }
    var subscriptionCount: Int { channels.count + patterns.count + shardedChannels.count }

    var summary: CommandSession {
        CommandSession(
            credential: Credential(caller: context.caller, login: apiKey),
            subscriptionCount: subscriptionCount, bodyBytes: arriving?.capacity ?? 0,
            waitsToPublish: isPaused && publishWaitsSinceMs != nil,
            tenants: (subscriptionMemory?.tenant, watchedBytes?.tenant))
    }

    private mutating func updateNeedsSlowPath() {
        needsSlowPath = logsRefusals || replies != .on || isNextMonitored
    }
}

/// The commands of a transaction. Short ones are packed into blocks; a long one keeps the buffer
/// that it arrived in.
struct CommandQueue {
    struct Entry {
        var metadata: CommandMetadata
        var context: RESPContext
        var location = Location.packed(block: 0, offset: 0)
    }

    /// Where the arguments of a command are.
    enum Location {
        /// `block` is an index in `fullBlocks`. One past the last index means `currentBlock`.
        case packed(block: Int, offset: Int)
        case adopted(index: Int)
    }

    /// A block grows by doubling up to this size. Copying a larger one would hold up the shard.
    private static let blockBytesMax = 1 << 20
    /// From this size on, MULTI adopts a command and does not pack it.
    static let adoptedBytesMin = 128 << 10

    var entries: [Entry] = []
    /// A command was refused while queueing, so EXEC refuses the whole transaction.
    var isBroken = false
    /// How many SELECT commands name a table. EXEC looks them all up in one turn.
    var selectsByName = 0
    static let selectsByNameMax = 1024
    /// Counts the queue as client memory if the client controls its length; nil: not counted.
    let held: HeldBytes?
    /// The packed commands: the block that is being filled, and the earlier ones.
    private var currentBlock: [UInt64] = []
    private var fullBlocks: [[UInt64]] = []
    private var adopted: [ArrivingCommand] = []

    init(heldBy held: HeldBytes? = nil) { self.held = held }

    private(set) var bytes = 0

    /// Whether any queued command may write.
    var writes: Bool {
        entries.contains {
            $0.metadata.flags.contains(.write) || $0.metadata.command.mayWriteByScript
        }
    }

    /// Whether the work of any queued command may depend on stored values.
    private(set) var isCostly = false

    private(set) var runsScripts = false

    /// False: client memory is full, and the command was not added.
    @discardableResult
    mutating func append(
        _ metadata: CommandMetadata, context: RESPContext, arguments command: RESPArguments
    ) -> Bool {
        let packedBytes = command.packedBytes
        let size = packedBytes + MemoryLayout<Entry>.stride
        // Reserves twice the size, because the array grows by doubling.
        if let held, !held.tryGrow(by: 2 * size) { return false }
        if !currentBlock.isEmpty, 8 * currentBlock.count + packedBytes > Self.blockBytesMax {
            fullBlocks.append(currentBlock)
            currentBlock = []
        }
        bytes += packedBytes
        let offset = currentBlock.count
        currentBlock.append(contentsOf: repeatElement(0, count: packedBytes / 8))
        unsafe currentBlock.withUnsafeMutableBytes { buffer in
            unsafe command.pack(to: buffer.baseAddress.unsafelyUnwrapped + offset * 8)
        }
        let location = Location.packed(block: fullBlocks.count, offset: offset * 8)
        if metadata.flags.contains(.costly) { isCostly = true }
        if metadata.command.runsScript { runsScripts = true }
        entries.append(Entry(metadata: metadata, context: context, location: location))
        return true
    }

    /// Adds a long command. It stays in its own buffer, because copying megabytes would block the
    /// shard. False: client memory is full.
    /// The command must be complete, and must not change while its arguments are lent.
    @unsafe mutating func appendWithoutCopying(
        _ metadata: CommandMetadata, context: RESPContext, command: ArrivingCommand
    ) -> Bool {
        if let held, !held.tryGrow(by: Self.memoryCost(of: command)) { return false }
        unsafe bytes += command.arguments.packedBytes
        if metadata.flags.contains(.costly) { isCostly = true }
        if metadata.command.runsScript { runsScripts = true }
        entries.append(
            Entry(metadata: metadata, context: context, location: .adopted(index: adopted.count)))
        adopted.append(command)
        return true
    }

    /// The client memory for an adopted command: its bytes, plus a position and a lock hash for
    /// each argument.
    static func memoryCost(of command: ArrivingCommand) -> Int {
        command.capacity + 16 * command.argumentCount
    }

    /// The memory that holds the arguments of one command. It is cheaper to keep than the queue.
    enum StoredArguments {
        case packed(block: [UInt64], offset: Int)
        case adopted(ArrivingCommand)

        /// Passes the arguments to `body`. They are valid only during the call.
        func withArguments<Result>(_ body: (RESPArguments) -> Result) -> Result {
            switch self {
            case .adopted(let command):
                return withExtendedLifetime(command) { unsafe body(command.arguments) }
            case .packed(let block, let offset):
                return unsafe block.withUnsafeBytes { bytes in
                    body(unsafe RESPArguments(packed: bytes.baseAddress.unsafelyUnwrapped + offset))
                }
            }
        }
    }

    func storedArguments(at entryIndex: Int) -> StoredArguments {
        switch entries[entryIndex].location {
        case .adopted(let index): .adopted(adopted[index])
        case .packed(let index, let offset):
            .packed(
                block: index < fullBlocks.count ? fullBlocks[index] : currentBlock, offset: offset)
        }
    }

    /// Passes the arguments of a queued command to `body`. They are valid only during the call.
    func withArguments<Result>(at entryIndex: Int, _ body: (RESPArguments) -> Result) -> Result {
        storedArguments(at: entryIndex).withArguments(body)
    }
}

/// A watched key, and the stamp that its record had at WATCH.
struct WatchedKey {
    var table: TableNumber
    var key: [UInt8]
    /// 0: the key did not exist.
    var stamp: UInt64
}

extension Connection {
    /// The session, if the connection speaks RESP.
    @inline(always)
    var resp: RESPSessionID? {
        guard case .resp(let number) = session else { return nil }
        return RESPSessionID(rawValue: number)
    }
}
