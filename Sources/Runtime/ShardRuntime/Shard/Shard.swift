import Accounts
public import Files
import Identity
import Keyspace
public import Machine
public import Monitoring
public import Options
import Replication
public import Safety
public import Storage
public import Wire

/// One thread of the node, with its own driver, connections and records.
///
/// A shard is created inside its thread and never leaves it. Shards share `NodeState` and a few
/// registries. `Shard+Loop` has the phases of a turn.
///
/// It is safe because the memory behind its pointers is never freed.
@safe public struct Shard: ~Copyable {
    /// Its index among the node's shards.
    public let shardIndex: Int
    /// How many shards the node has.
    @usableFromInline package let shardCount: Int
    /// The limits and timeouts that were fixed at the start.
    public let settings: ShardSettings
    /// The state that all shards share.
    @usableFromInline let sharedState: Immortal<NodeState>
    /// The clock of this turn.
    public package(set) var turn: Turn
    /// Work that waits for its tenant's turn, or for the CPU quota.
    package internal(set) var scheduling = Scheduling()
    /// Sockets, their input and their output.
    public var transport: Transport
    /// The records, the journal, and the commit point. `&shard.storage.store` lends them beside other
    /// parts of the shard, which `&shard.store` cannot.
    public var storage: ShardStorage
    /// Locked keys, and the transactions that hold them.
    @usableFromInline package var transactions = OpenTransactions()
    /// This shard's side of the cluster.
    @usableFromInline package var peers: Peers
    /// The last turn found a snapshot or a dump to work on.
    var hasSnapshotWork = false
    /// Messages between this shard and the others, and the replies that are pending.
    @usableFromInline package var mail: Mail
    /// Identifies who sends a request, and limits how many requests they may send.
    public package(set) var accounts: ShardAccounts
    /// The state of the modules above this one. `shard.states[key]` lends one beside other parts of
    /// the shard, which `shard[key]` cannot.
    @usableFromInline package var states = ModuleStates()
    /// The memory of `requestScratch`.
    let requestScratchMemory = UnsafeMutablePointer<UInt8>.allocate(
        capacity: requestScratchBytes)
    /// The hashes of the keys whose records are being prefetched.
    @usableFromInline package let prefetchHashes = ImmortalArray<UInt64>(count: prefetchedKeysMax) {
        _ in
        0
    }
    /// The responses that features are producing. Each belongs to a connection.
    var producers = Slab<any ResponseProducer>(countMax: Int(Int32.max))
    /// The handler of each connection that a feature serves.
    package var handlers = Slab<HandlerSlot>(countMax: Int(Int32.max))
    package var metrics: Metrics
    /// The handlers of the features.
    public var extensions = ExtensionPoints()
    /// The three servers. Each sets itself when it is attached.
    package var requestServer: (any RequestServer.Type)!
    package var streamServer: (any StreamServer.Type)!
    package var commandServer: (any CommandServer.Type)?
    /// Other threads hand steps to this shard through it.
    public let inbox: ShardInbox

    @inlinable package var nodeState: NodeState {
        @inline(__always) _read { yield sharedState.value }
    }
    /// Short for `storage.store`.
    @inlinable public var store: Store {
        unsafeAddress { unsafe UnsafePointer(storage.box.address) }
        unsafeMutableAddress { unsafe storage.box.address }
    }

    /// A buffer to decode a request's target. Each writer begins at the start, and overwrites what
    /// the last one wrote.
    public var requestScratch: ByteWriter {
        @_lifetime(immortal) get {
            unsafe ByteWriter(requestScratchMemory, capacity: Self.requestScratchBytes)
        }
    }

    /// Overwrites that buffer after a secret was decoded into it.
    public func wipeRequestScratch() {
        unsafe wipe(requestScratchMemory, count: Self.requestScratchBytes)
    }

    /// The size of that memory. A target is never longer than a head.
    static var requestScratchBytes: Int { HTTPLimits.headBytesCeiling }

    /// The node's log.
    public var log: Logger { store.log }

    /// What this shard counts for `/metrics`.
    public var counters: ShardCounters {
        _read { yield metrics.counters }
        _modify { yield &metrics.counters }
    }

    /// A copy of the node's options, as they are now.
    public var configuration: Configuration { nodeState.options.current }

    /// The bytes of the node's files.
    public var fileStore: FileStore { nodeState.files }

    /// Lets another thread wake this shard: see `observeWakeUps`.
    public var waker: Waker { nodeState.wakers[shardIndex] }

    /// The pause before accepting again when the kernel had no descriptors or memory left.
    static let acceptRetryAfterMs: UInt64 = 100
    /// How soon a shard tries again when its block pool is exhausted.
    static let exhaustedRetryMs: UInt64 = 10

    static func make(_ start: ShardStart, driver: Driver) throws(SystemError) -> Shard {
        let turn = Turn(nowMs: Clock.monotonicMs())
        var transport = try Transport.make(
            driver: driver, slotCount: start.slotCount,
            capacities: start.settings.capacities,
            certificates: start.certificates, nowMs: turn.nowMs)
        if let bandwidth = start.state.value.bandwidth {
            transport.limitBandwidth(
                with: Pacer(bandwidth, shardCount: start.state.value.shardCount))
        }
        let mail = try Mail.make(start)
        let keyspace: Keyspace
        do throws(ReservationRefused) {
            keyspace = try Keyspace.make(start.keyspace)
        } catch {
            throw SystemError("reserve memory", error.errno, hint: error.description)
        }
        let state = start.state
        let store = Immortal(
            Store(
                keyspace, seed: start.keyspace.seed, shard: start.shardIndex,
                wakers: (0..<state.value.shardCount).map { state.value.wakers[$0] },
                shared: state.value.stores, limits: start.limits, registry: start.registry,
                owners: start.owners, contentTypes: start.contentTypes,
                grants: start.accounts.shared.grants,
                revocations: start.accounts.shared.revocations.history,
                durability: start.durability,
                pendingChanges: PendingChanges(
                    origin: start.exchange.startsAs, newestStamp: start.exchange.newestStamp),
                clientMemory: state.value.clientMemory, log: start.log))
        return Shard(start, turn: turn, transport: transport, mail: mail, store: store)
    }

    private init(
        _ start: ShardStart, turn: Turn, transport: consuming Transport, mail: consuming Mail,
        store: Immortal<Store>
    ) {
        shardIndex = start.shardIndex
        shardCount = start.state.value.shardCount
        settings = start.settings
        sharedState = start.state
        self.turn = turn
        self.transport = transport
        self.mail = mail
        storage = ShardStorage(box: store)
        peers = Peers(start.exchange, countedIn: start.state.value.clientMemory)
        accounts = ShardAccounts(start)
        metrics = Metrics(published: start.state.value.metrics[start.shardIndex])
        inbox = start.state.value.inboxes[start.shardIndex]
        if let ns = start.settings.testTurnNs { metrics.checks.time.turnNsMax = ns }
        for feature in start.state.value.features { feature.attach(to: &self) }
        invariant(
            requestServer != nil && streamServer != nil, "the list of features lacks HTTP or Live")
    }
}
