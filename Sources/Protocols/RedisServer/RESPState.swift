import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// The state that a shard needs to serve RESP. Its buffers are reused for every command.
///
/// It is safe because `scratchMemory`, its only pointer, is never freed.
@safe struct RESPState: ~Copyable {
    /// Makes the type address-only, so that reading a field never copies the others.
    private let pinned = Atomic(false)
    let sharedState: Immortal<SharedRedisState>
    let lookup: CommandLookup
    let scratchMemory = UnsafeMutablePointer<CommandScratch>.allocate(capacity: 1)
    var sessions = Slab<RESPSession>(countMax: Int(Int32.max))
    var out: RESPWriter
    var argumentRanges = RESPArgumentRanges()
    var blocked = BlockedClients()
    var scripts = ShardScripts()
    var coordinator = CoordinatedTransactions()
    var longCommands = LongCommandQueue()
    var deferredCommands: [DeferredCommands] = []
    var spread = SpreadState()
    /// How many commands this shard had executed when their rate was last computed.
    var commandsAtLastRate: UInt64 = 0
    /// Connections of this shard that have a session, for CLIENT LIST.
    var sessionConnections: [UInt32] = []
    var nextID: UInt64
    var channels: Channels
    /// A buffer to write a subscriber's message in.
    var pushBuffer = RESPWriter(capacity: 1024)
    /// Connections that wait for the reply to SAVE.
    var saves: [SaveWaiter] = []
    /// A message to another shard must be sent now, even if the mailbox is full: the command's
    /// bytes are freed right after.
    var mustSend = false
    /// The client does not want a reply to the current command.
    var isReplyMuted = false
    /// The last output confirms a subscription, which CLIENT REPLY does not suppress.
    var wroteConfirmation = false
    /// Connections of this shard that sent CLIENT TRACKING ON.
    var trackers: Set<UInt32> = []
    /// Connections of this shard that sent MONITOR.
    var monitors: Set<UInt32> = []
    /// Connections of this shard whose next command is delayed by CLIENT PAUSE.
    var paused: [UInt32] = []
    /// The connection of the current command; nil: the connection is on another shard.
    var currentConnection: UInt32? = nil
    /// Keys that changed in this turn. Collected only while some client of the node uses tracking.
    var invalidated = InvalidatedKeys()

    init(_ shared: Immortal<SharedRedisState>, for shard: borrowing Shard) {
        sharedState = shared
        lookup = shard.transport.commandNames
        out = RESPWriter(capacity: 16 * 1024, countedIn: shard.clientMemory)
        nextID = UInt64(shard.shardIndex) + 1
        channels = Channels(
            hashing: shard.store.keyspace.hasher, namesOfNode: shared.value.subscribedNames)
        unsafe scratchMemory.initialize(
            to: CommandScratch(lookup: lookup, tunables: shared.value.tunables))
    }

    var shared: SharedRedisState { @_transparent _read { yield sharedState.value } }

    /// What a command uses while it runs.
    var scratch: CommandScratch {
        unsafeAddress { unsafe UnsafePointer(scratchMemory) }
        unsafeMutableAddress { unsafe scratchMemory }
    }

    func metadata(of command: RESPCommand) -> CommandMetadata? {
        command.rawValue.withBytes { lookup.find($0) }
    }
}

extension StateKey where State == RESPState {
    static var redis: Self { unsafe Self(.redis) }
}
