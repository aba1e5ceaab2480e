import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// The owners of the state that a shard needs to serve RESP, and buffers that every command reuses.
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
    /// Clients that wait for elements of this shard's keys.
    var waiting = WaitingClients()
    var parked = ParkedCommands()
    var scripts: ShardScripts
    var coordinator = Coordinator()
    var longCommands = LongCommandQueue<LongCommand>()
    var deferredCommands = DeferredCommands<(message: OwnedMessage, caller: Int)>()
    var spread = SpreadState()
    var commandRate = CommandRate()
    var roster: ClientRoster
    var channels: Channels
    var patternMatching = PatternMatching()
    /// A buffer to write a subscriber's message in.
    var pushBuffer = RESPWriter(capacity: 1024)
    var saves = SaveWaiters()
    var trackers = Trackers()
    var monitors = Monitors()
    var paused = PausedClients()

    init(_ shared: Immortal<SharedRedisState>, for shard: borrowing Shard) {
        sharedState = shared
        scripts = ShardScripts(shared)
        lookup = shard.transport.commandNames
        out = RESPWriter(capacity: 16 * 1024, countedIn: shard.clientMemory)
        roster = ClientRoster(shardIndex: shard.shardIndex, shardCount: shard.shardCount)
        channels = Channels(
            hashing: shard.store.keyspace.hasher, namesOfNode: shared.value.subscribedNames)
        unsafe scratchMemory.initialize(to: shared.value.makeScratch(lookup: lookup))
    }

    var shared: SharedRedisState { @_transparent _read { yield sharedState.value } }

    /// What a command uses while it runs.
    var scratch: CommandScratch {
        unsafeAddress { unsafe UnsafePointer(scratchMemory) }
        unsafeMutableAddress { unsafe scratchMemory }
    }
}

extension StateKey where State == RESPState {
    static var redis: Self { unsafe Self(.redis) }
}
