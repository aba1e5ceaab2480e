public import Buffers
public import Cluster
public import Keyspace
public import Machine
public import Safety
public import Synchronization

/// The records of one shard, the journal that makes changes durable, and the commit point: the moment
/// from which a change may be revealed.
///
/// The store calls nobody. It writes each change into its outlets, and the node reads them: the
/// journal, the changed keys, `events` and `pendingChanges`.
public struct Store: ~Copyable {
    /// An atomic cannot move, so `Store` is passed by address. See docs/internals/compiler-workarounds.md.
    private let pinned = Atomic(false)
    /// The number of this store's shard.
    public let shard: Int
    public let shardCount: Int
    @usableFromInline let sharedState: Immortal<SharedStoreState>
    public let replyMemoryPointer: Immortal<ReplyMemory>
    public let log: Logger
    public var limits: StoreLimits
    public var counts = StoreCounts()

    /// The clock of the turn; see `beginTurn`.
    public var wallMs = Int64(Clock.wallMs())
    public var nowMs = Clock.monotonicMs()
    @usableFromInline var turnStartNs: UInt64 = 0

    /// The storage of `keyspace`, because inlinable code can't use a stored property's internal
    /// setter. A call that changes another field meanwhile has to use this name.
    @usableFromInline var ownKeyspace: Keyspace
    /// Whether `keyspace` is a draft of strong requests for the moment. Its changes go nowhere.
    public internal(set) var isDrafting = false
    /// Whether the keyspace's metrics are up to date, and the journal position of their measurement.
    public var isMeasured = false
    var measuredPosition: CommitPosition = 0
    /// The keyspace has more upkeep to do in the next turn.
    public var hasUpkeep = false
    /// The free memory that the largest refused write needed. `/ready` reports the limit until this
    /// much is free.
    var memoryWantedBytes = 0
    /// The limit is reached, and eviction is off or finds nothing. The log says so only once.
    var isRefusingWrites = false
    var hasLoggedRefusal = false
    /// The keyspace's memory at the last sample for `LargestTables`, and when that sample ends.
    var sampled: (bytes: Int, untilMs: UInt64) = (0, 0)

    public var tables: Tables
    /// The names and settings of all tables, shared by all shards. `registryGeneration` is the
    /// generation of the copy in `tables`.
    public let registry: TableRegistry
    public var registryGeneration = 0
    public var hasStrongTables = false
    public let owners: OwnerNumbers
    public let contentTypes: ContentTypes
    var grants: GrantCopies
    /// Tables without records that clients subscribed to in this turn. Their numbers stay reserved
    /// until `releaseHeldTables`.
    public var heldTables: [TableNumber] = []
    /// Records in users' private spaces. Public metrics do not count them.
    public var ownSpaceKeys = 0
    /// Set while the changes being recorded come from expired hash fields.
    var expiresFields = false
    /// Cleared tables whose records are still to be freed, and when that continues.
    var clearings: [TableClearing] = []
    var clearingDueMs: UInt64? = nil

    var logs = LogWork()

    public let durability: Durability
    public var commitPoint = CommitPoint()
    /// This shard's journal; nil until the files of earlier runs are read.
    @usableFromInline var journal: Immortal<ShardJournal>? = nil
    /// This shard's progress through the running snapshot and the running dump.
    var snapshot = SnapshotWalk()
    var dump = DumpWalk()
    /// The transaction of the records that are being journaled.
    public package(set) var journalRange = JournalRange()
    /// `--fsync always`: a sync is in flight and its result has not been collected.
    public var isSyncing = false
    /// The journal has grown far beyond its bound while a snapshot runs. See `isThrottled`.
    public var isJournalBehind = false

    /// The journal position of the last write that the pending Redis replies reveal; 0: none.
    public var revealedWrite: CommitPosition = 0
    /// How many transactions this shard has begun.
    var begunCount: UInt64 = 0
    /// Transactions that have written on this shard and still hold their locks, each with the journal
    /// position of its first record. In journal order.
    public var uncommitted: [(id: UInt64, position: CommitPosition)] = []
    /// Space reserved in this shard's journal for later steps of a transaction, by transaction id.
    var keptJournalBytes: [UInt64: Int] = [:]

    public var events: ChangeEvents
    public var pendingChanges: PendingChanges
    @usableFromInline var changedKeys = ChangedKeys()
    /// The id of the connection whose Redis command is running, or `noCommand`. A command names its
    /// own events.
    public var commandClient = Store.noCommand
    var watchers: Watchers = []
    /// Gets the changes of the table `files`, once the node has any.
    var fileWatcher: (table: TableNumber, handler: (RecordCopy) -> Void)? = nil
    /// Some of the blocked clients may be in XREADGROUP, which fails when its stream is gone.
    public var hasBlockedConsumers = false
    /// The owner of the record that changed last, while keyspace notifications are on.
    var changedOwner = RecordOwner.anonymous
    /// Whose quota has refused a write last.
    public internal(set) var ownerOverQuota = RecordOwner.anonymous
    public var hooked = HookedChanges()
    /// nil: this node holds every record.
    public var mapView: MapView? = nil

    /// `wakers` has an element for each shard. A feature can't make a store to replace its shard's.
    package init(
        _ keyspace: consuming Keyspace, seed: UInt64, shard: Int, wakers: [Waker],
        shared: Immortal<SharedStoreState>, limits: StoreLimits,
        registry: TableRegistry, owners: OwnerNumbers, contentTypes: ContentTypes,
        grants: GrantRegistry, durability: Durability, pendingChanges: PendingChanges,
        clientMemory: ClientMemory, log: Logger
    ) {
        invariant(wakers.indices.contains(shard), "shard \(shard) of \(wakers.count)")
        self.shard = shard
        shardCount = wakers.count
        sharedState = shared
        self.log = log
        self.limits = limits
        ownKeyspace = keyspace
        tables = Tables(seed: seed, inherited: registry.inherited)
        ReservedTable.register(in: &tables)
        self.registry = registry
        self.owners = owners
        self.contentTypes = contentTypes
        self.grants = GrantCopies(grants)
        self.durability = durability
        self.pendingChanges = pendingChanges
        // Topics without subscribers are in nobody's share, so they get only a small part.
        events = ChangeEvents(
            hashing: KeyHash(seed: seed),
            lingeringBytesMax: clientMemory.bytesMax / 16 / wakers.count)
        var others = wakers
        others.remove(at: shard)
        replyMemoryPointer = Immortal(ReplyMemory(clientMemory, otherShards: others))
    }

    /// Other modules can only read it. They change it through `execute` and the other operations of
    /// the store, which journal the change.
    @inlinable
    public internal(set) var keyspace: Keyspace {
        @_transparent _read { yield ownKeyspace }
        @_transparent _modify { yield &ownKeyspace }
    }

    @inlinable
    public var replyMemory: ReplyMemory {
        @_transparent _read { yield replyMemoryPointer.value }
        @_transparent _modify { yield unsafe &replyMemoryPointer.unsafeValue }
    }

    @inlinable
    public var shared: SharedStoreState {
        @_transparent _read { yield sharedState.value }
    }

    /// Sets the clock. Everything in one turn of the shard agrees on the time.
    @inlinable
    public mutating func beginTurn(startNs: UInt64, nowMs: UInt64, wallMs: Int64) {
        turnStartNs = startNs
        self.nowMs = nowMs
        self.wallMs = wallMs
        replyMemory.beginTurn(nowMs: nowMs)
    }

    /// Makes sure that `tables` has this table. Another shard may have just created it.
    @inlinable @inline(__always)
    public mutating func ensureTableIsKnown(_ table: TableNumber) {
        if Int(table) >= tables.count { registry.refreshCopy(&tables) }
    }
}

/// What a store has counted since the start. The shard publishes it with its own metrics.
public struct StoreCounts {
    /// Keys that Redis commands looked up: found, and not found.
    public var hits: UInt64 = 0
    public var misses: UInt64 = 0
    public var expired: UInt64 = 0
    public var evicted: UInt64 = 0
    /// Writes refused at `--max-memory`, and 1 while the limit is reached.
    public var refusedForMemory: UInt64 = 0
    public var memoryLimitReached: UInt64 = 0
}

/// What the stores of all shards share.
public struct SharedStoreState: ~Copyable {
    /// The bits of the `KeyEventClasses` that are published on channels.
    public let keyEvents = Atomic<UInt32>(0)
    /// `stream-node-max-entries`: XADD and XTRIM with `~` drop this many entries at a time.
    public let streamTrimStep = Atomic<Int>(100)
    /// Clients that use CLIENT TRACKING.
    public let trackers = Atomic<Int>(0)
    /// Shards whose records have reached their part of `--max-memory`.
    public let shardsAtMemoryLimit = Atomic<Int>(0)
    /// Those of them that refuse writes, because eviction is off or finds nothing.
    public let shardsRefusingWrites = Atomic<Int>(0)
    public let largestTables = Guarded(LargestTables())

    public init() {}
}
