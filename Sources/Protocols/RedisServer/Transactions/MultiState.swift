import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// A watched key, and the stamp that its record had at WATCH.
struct WatchedKey {
    let table: TableNumber
    let key: [UInt8]
    /// 0: the key did not exist.
    let stamp: UInt64

    func shard(in store: inout Store) -> Int { store.shard(of: key.bytes, in: table) }

    func hasChanged(for caller: Caller, in store: inout Store) -> Bool {
        store.watchStamp(of: key.bytes, in: table, for: caller) != stamp
    }
}

/// What a session has prepared for EXEC: the commands since MULTI, and the watched keys.
struct MultiState {
    enum Verdict {
        case queued
        /// The command is not queued, because it ends or concerns the transaction itself.
        case runsNow
        case refused(StaticString)
    }

    /// EXEC looks up all tables that its SELECT commands name in one turn.
    private static let selectsByNameMax = 1024
    /// The most commands in the transaction of an ordinary user.
    private static let commandsMax = 250_000
    /// The most keys that an ordinary user's connection watches. EXEC checks them in one step.
    private static let watchedKeysMax = 8192

    /// nil outside a transaction.
    private(set) var queue: CommandQueue?
    /// A command was refused while queueing, so EXEC refuses the whole transaction.
    private(set) var isBroken = false
    private var selectsByName = 0
    private(set) var watched: [WatchedKey] = []
    /// The client memory that the watched keys use.
    private(set) var watchedBytes: HeldBytes?

    var isOpen: Bool { queue != nil }

    mutating func begin(heldBy held: HeldBytes) { queue = CommandQueue(heldBy: held) }

    /// Makes EXEC fail, if a transaction is open.
    mutating func fail() { isBroken = isOpen }

    /// Leaves MULTI, and forgets its commands and the watched keys.
    mutating func discard() { self = MultiState() }

    /// Like `discard`, but keys stay watched if no transaction is open.
    mutating func discardIfOpen() {
        if isOpen { discard() }
    }

    /// Leaves MULTI, and hands everything to EXEC.
    mutating func take() -> MultiState { exchange(&self, with: MultiState()) }

    /// Undoes `take`, because EXEC must be tried again.
    mutating func restore(_ taken: MultiState) { self = taken }

    /// The queue, with the context that each command will have. nil: EXEC fails.
    mutating func prepareExec(startingWith context: RESPContext, on shard: inout Shard)
        -> CommandQueue?
    {
        if isBroken { return nil }
        queue?.assignContexts(startingWith: context, on: &shard)
        return queue
    }

    // MARK: Queueing

    /// Queues a command of an open transaction. `arrived` is its own buffer, if it has one.
    mutating func enqueue(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        arrived: ArrivingCommand?, memory: inout ReplyMemory
    ) -> Verdict {
        let notAllowed: StaticString = "ERR Command not allowed inside a transaction"
        switch metadata.command {
        case .multi, .exec, .discard, .watch, .quit, .reset: return .runsNow
        case .auth, .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe,
            .sunsubscribe, .save, .monitor:
            return refuse(notAllowed)
        case .hello:
            for index in 2..<max(2, arguments.count) where arguments[index].equalsOption("auth") {
                return refuse(notAllowed)
            }
        case .select where RESPDatabases.isTableName(arguments[1]):
            selectsByName += 1
            if selectsByName > Self.selectsByNameMax {
                return refuse("ERR a transaction selects at most 1024 tables by name")
            }
        default: break
        }
        if context.caller.isOrdinaryUser, queue?.entries.count == Self.commandsMax {
            return refuse("ERR a transaction takes at most 250000 commands")
        }
        memory.dropUnusedTexts(for: 2 * arguments.packedBytes)
        let isQueued: Bool?
        if let arrived, arguments.packedBytes >= CommandQueue.adoptedBytesMin {
            isQueued = unsafe queue?.appendWithoutCopying(
                metadata, context: context, command: arrived)
        } else {
            isQueued = queue?.append(metadata, context: context, arguments: arguments)
        }
        if isQueued == true { return .queued }
        return refuse(Self.reportOutOfMemory(of: queue?.held, to: memory))
    }

    /// The error for memory that could not grow.
    static func reportOutOfMemory(of held: HeldBytes?, to memory: borrowing ReplyMemory)
        -> StaticString
    {
        if held?.isOverShare == true {
            return "OOM The open transactions of this user hold their share of --client-memory"
        }
        memory.signalMemoryPressure()
        return RedisError.outOfClientMemory
    }

    private mutating func refuse(_ error: StaticString) -> Verdict {
        fail()
        return .refused(error)
    }

    // MARK: Watching

    /// Reserves client memory for the keys of a WATCH. False: client memory is full. A name that is
    /// too long for a key can never exist or change, so nothing is stored for it.
    mutating func reserveMemory(
        toWatch arguments: RESPArguments, for tenant: Tenant, in memory: inout ReplyMemory
    ) -> Bool {
        var bytes = 0
        for index in 1..<arguments.count {
            let count = arguments[index].count
            if count <= Key.bytesMax { bytes += 2 * MemoryLayout<WatchedKey>.stride + 32 + count }
        }
        let held = watchedBytes ?? HeldBytes(countedIn: memory.client, keptBy: tenant)
        watchedBytes = held
        memory.dropUnusedTexts(for: bytes)
        return held.tryGrow(by: bytes)
    }

    /// Why a client may not watch this many more keys.
    func refusalToWatch(count: Int, for caller: Caller) -> StaticString? {
        caller.isOrdinaryUser && watched.count + count > Self.watchedKeysMax
            ? "ERR a connection watches at most 8192 keys" : nil
    }

    mutating func watch(_ keys: [WatchedKey]) { watched += keys }

    mutating func unwatch() {
        watched = []
        watchedBytes = nil
    }
}
