import Buffers
import Keyspace
import Machine
import Synchronization

/// The records of one shard, the log that makes changes durable, and the commit point: the moment
/// from which a change may be revealed.
@safe struct Store: ~Copyable {
    /// An atomic cannot move, so `Store` is passed by address. See docs/compiler-workarounds.md.
    private let pinned = Atomic(false)
    var keyspace: Keyspace
    /// The keyspace has more upkeep to do in the next turn.
    var hasUpkeep = false
    /// The free memory that the largest refused write needed. `/ready` reports the limit until this
    /// much is free.
    var memoryWantedBytes = 0

    var tables: Tables
    /// The names and settings of all tables, shared by all shards. `registryGeneration` is the
    /// generation of the copy in `tables`.
    let registry: TableRegistry
    var registryGeneration = 0
    var hasStrongTables = false
    let owners: OwnerNumbers
    let contentTypes: ContentTypes
    /// Tables without records that clients subscribed to in this turn. Their numbers stay reserved
    /// until `releaseHeldTables`.
    var heldTables: [TableNumber] = []
    /// Records in users' private spaces. Public metrics do not count them.
    var ownSpaceKeys = 0
    /// Set while the changes being recorded come from expired hash fields.
    var expiresFields = false
    /// Cleared tables whose records are still to be freed, and when that continues.
    var clearings: [TableClearing] = []
    var clearingDueMs: UInt64? = nil

    /// This shard's side of the cluster.
    var peers: Peers

    let durability: Durability
    var commitPoint = CommitPoint()
    /// This shard's log; nil until the files of earlier runs are read.
    var keeper: UnsafeMutablePointer<LogKeeper>? = nil
    /// The transaction of the records that are being logged.
    var logMark = LogMark()
    /// `--fsync always`: a sync is in flight and its result has not been collected.
    var isSyncing = false
    /// The log has grown far beyond its bound while a snapshot runs. See `Shard.isHeldBack`.
    var isJournalBehind = false

    let replyMemoryPlace: UnsafeMutablePointer<ReplyMemory>
    var locks = KeyLocks()
    var transactions = OpenTransactions()

    init(_ start: ShardStart, keyspace: consuming Keyspace) {
        self.keyspace = keyspace
        unsafe replyMemoryPlace = .allocate(capacity: 1)
        let others = unsafe (0..<start.state.pointee.shardCount).filter { $0 != start.number }
        unsafe replyMemoryPlace.initialize(
            to: ReplyMemory(
                start.state.pointee.clientMemory,
                otherShards: others.map { unsafe start.state.pointee.wakers[$0] }))
        peers = Peers(start.exchange)
        peers.isNew = start.exchange.startsNew
        peers.origin = start.exchange.startsAs
        peers.isSharing = peers.origin > 0
        durability = start.durability
        tables = Tables(seed: start.keyspace.seed, inherited: start.registry.inherited)
        ReservedTable.open(in: &tables)
        registry = start.registry
        owners = start.owners
        contentTypes = start.contentTypes
    }

    /// Makes sure that `tables` has this table. Another shard may have just created it.
    @inline(__always)
    mutating func learn(_ table: TableNumber) {
        if Int(table) >= tables.count { registry.update(&tables) }
    }
}
