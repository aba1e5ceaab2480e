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
/// journal, `watchers`, `events` and `pendingChanges`.
///
/// Its keyspace is pinned, so it is passed by address. See docs/internals/compiler-workarounds.md.
public struct Store: ~Copyable {
    /// The number of this store's shard.
    public let shard: Int
    public let shardCount: Int
    @usableFromInline let node: NodeParts
    public let replyMemoryPointer: Immortal<ReplyMemory>
    public internal(set) var limits: StoreLimits
    public var counts = StoreCounts()
    @usableFromInline private(set) var turn = TurnClock(
        startNs: 0, nowMs: Clock.monotonicMs(), wallMs: Int64(Clock.wallMs()))

    /// The storage of `keyspace`, because inlinable code can't use a stored property's internal
    /// setter. A call that changes another field meanwhile has to use this name.
    @usableFromInline var ownKeyspace: Keyspace
    /// Whether `keyspace` is a draft of strong requests for the moment. Its changes go nowhere.
    public internal(set) var isDrafting = false
    public var catalog: TableCatalog
    @usableFromInline var credentials: ShardCredentials
    /// nil: this node holds every record.
    public private(set) var mapView: MapView? = nil

    public internal(set) var memoryLimit = MemoryLimit()
    public internal(set) var upkeep = Upkeep()
    var clearings = Clearings()
    var logs = LogWork()

    /// This shard's journal; nil until the files of earlier runs are read.
    @usableFromInline var journal: Immortal<ShardJournal>? = nil
    public var commitPoint = CommitPoint()
    public var transactions: JournalTransactions
    /// This shard's progress through the running snapshot and the running dump.
    @usableFromInline var snapshot = SnapshotWalk()
    var dump = DumpWalk()

    public var watchers = ChangeWatchers()
    public var events: ChangeEvents
    public var pendingChanges: PendingChanges
    public var hooked = HookedChanges()

    /// `wakers` has an element for each shard. A feature can't make a store to replace its shard's.
    package init(
        _ keyspace: consuming Keyspace, seed: UInt64, shard: Int, wakers: [Waker],
        shared: Immortal<SharedStoreState>, limits: StoreLimits,
        registry: TableRegistry, owners: OwnerNumbers, contentTypes: ContentTypes,
        grants: GrantRegistry, revocations: RevocationHistory, durability: Durability,
        pendingChanges: PendingChanges,
        clientMemory: ClientMemory, log: Logger
    ) {
        invariant(wakers.indices.contains(shard), "shard \(shard) of \(wakers.count)")
        self.shard = shard
        shardCount = wakers.count
        node = NodeParts(
            shared: shared, log: log, owners: owners, contentTypes: contentTypes,
            durability: durability)
        self.limits = limits
        ownKeyspace = keyspace
        catalog = TableCatalog(registry, seed: seed)
        credentials = ShardCredentials(grants: GrantCopies(grants), history: revocations)
        transactions = JournalTransactions(shard: shard)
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
        @_transparent _read { yield node.shared.value }
    }

    @inlinable public var tables: Tables { @_transparent _read { yield catalog.ownTables } }
    @inlinable public var registry: TableRegistry { @_transparent _read { yield catalog.registry } }
    @inlinable public var owners: OwnerNumbers { @_transparent _read { yield node.owners } }
    @inlinable public var contentTypes: ContentTypes {
        @_transparent _read { yield node.contentTypes }
    }
    @inlinable public var durability: Durability { @_transparent _read { yield node.durability } }
    @inlinable public var log: Logger { node.log }
    @inlinable public var nowMs: UInt64 { @_transparent get { turn.nowMs } }
    @inlinable public var wallMs: Int64 { @_transparent get { turn.wallMs } }

    /// Sets the clock.
    public mutating func beginTurn(startNs: UInt64, nowMs: UInt64, wallMs: Int64) {
        turn = TurnClock(startNs: startNs, nowMs: nowMs, wallMs: wallMs)
        replyMemory.beginTurn(nowMs: nowMs)
    }

    /// A draft runs at the time of the strong log.
    package mutating func setWallClock(ms: Int64) {
        turn = TurnClock(startNs: turn.startNs, nowMs: nowMs, wallMs: ms)
    }

    /// Makes sure that `tables` has this table. Another shard may have just created it.
    @inlinable @inline(__always)
    public mutating func ensureTableIsKnown(_ table: TableNumber) {
        if Int(table) >= tables.count { catalog.refresh() }
    }

    /// Returns the former map.
    package mutating func adoptMap(_ map: MapView?) -> MapView? { exchange(&mapView, with: map) }
}

/// The time that everything in one turn of the shard agrees on.
@usableFromInline struct TurnClock {
    let startNs: UInt64
    @usableFromInline let nowMs: UInt64
    @usableFromInline let wallMs: Int64

}

/// The node's objects that every store uses.
@usableFromInline struct NodeParts {
    @usableFromInline let shared: Immortal<SharedStoreState>
    @usableFromInline let log: Logger
    @usableFromInline let owners: OwnerNumbers
    @usableFromInline let contentTypes: ContentTypes
    @usableFromInline let durability: Durability
}

/// What a store has counted since the start. The shard publishes it with its own metrics.
public struct StoreCounts {
    /// Keys that Redis commands looked up: found, and not found. Open, because GET counts inline.
    public var hits: UInt64 = 0
    public var misses: UInt64 = 0
    public internal(set) var expired: UInt64 = 0
    public internal(set) var evicted: UInt64 = 0
    /// See `Store.reportLostEntries`.
    public internal(set) var lostEntries: UInt64 = 0
    /// Writes refused at `--max-memory`.
    public internal(set) var refusedForMemory: UInt64 = 0
    /// Whose quota has refused a write last. It is no result, because every write returns its
    /// status as one byte.
    public internal(set) var ownerOverQuota = RecordOwner.anonymous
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
