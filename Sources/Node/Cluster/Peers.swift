import Cluster
import Keyspace

/// This shard's replication state: its changes to send to other nodes, and their changes to merge.
@safe struct Peers: ~Copyable {
    /// A record of this size or more is replicated as splices (partial updates), or whole at most
    /// once every `lateMs`.
    static let longBytesMin = 4096
    static let lateMs: UInt64 = 100
    /// All spliced records must fit in one `askVersions` message.
    static let splicedMax = 4096
    /// The limit for changes that wait for the commit point, as they do behind a long transaction.
    /// Beyond it, a shard remembers only the names of the records that are written.
    static let unsafeBytesMax = 16 << 20
    /// How long a shard may merge in one turn.
    static let mergeNsMax: UInt64 = 500_000
    /// The size and time limits for one slice of a scan or a transfer.
    static let sliceBytes = 256 << 10
    static let sliceNsMax: UInt64 = 500_000

    /// A flush is done when this many changes are sent and the transfers up to this one have
    /// ended.
    struct Flush {
        var changeCount: UInt64 = 0
        var transfer: UInt64 = 0
    }

    struct Sync {
        var number: UInt64
        var stamp: Stamp
        var position: CommitPosition
        var flush: Flush
    }

    struct Walk {
        var request: ClusterWalk
        var cursor: UInt64 = 0
        var isAtEnd = false
        /// Long records that the last step of the scan found. They are sent in later slices.
        var long: [RecordName] = []
    }

    let exchange: ClusterExchange
    /// Whether this shard replicates its records to other nodes.
    var isSharing = false
    /// This node's number in stamps.
    var origin: Origin = 0
    /// The first full copy of the records has not arrived yet.
    var isNew = false
    /// The changes that are being recorded come from another node.
    var isMerging = false
    /// The record being merged is another node's eviction, which says nothing of this one's memory.
    var isMergingEviction = false

    /// This turn's changes.
    var changes: [Entry] = []
    /// Changes of earlier turns that are not committed yet. Each group has the log position of its
    /// last change.
    var unsafeChanges: [(position: CommitPosition, entries: [Entry], bytes: Int)] = []
    var unsafeBytes = 0
    /// This turn has queued changes for the cluster thread and has not woken it yet.
    var hasQueued = false
    /// Records that are due to be sent whole, by the hash of their key.
    var late: [UInt64: RecordName] = [:]
    var lateDueMs: UInt64 = 0
    /// Records that were sent as splices since the last flush.
    var spliced: [UInt64: RecordName] = [:]
    /// Transfers of long records that are in progress, oldest first.
    var transfers: [Transfer] = []
    var lastTransfer: UInt64 = 0
    /// The number of changes sent to the cluster thread, and the total including pending changes.
    var sentCount: UInt64 = 0
    var notedCount: UInt64 {
        sentCount + UInt64(unsafeChanges.reduce(changes.count) { $0 + $1.entries.count })
    }
    var gate = HomeGate()
    var isDiskFull = false
    /// The time of day for which each member was last out of reach.
    var absences: [Origin: ClosedRange<Int64>] = [:]
    /// When each table was last flushed here, until all members have passed that stamp.
    /// nil stands for all of Redis' databases, also those that this shard does not know yet.
    var flushes: [TableNumber?: Stamp] = [:]

    /// Strong requests, oldest first. The last draft covers a prefix of this list.
    var requests: [StrongRequest] = []
    var wantsRound = false
    /// Created at the first strong request.
    var draft: Draft?
    var isDrafting = false
    /// The minimum number of other members that have a strong write when it is acknowledged.
    var replicas = 0

    /// Pending messages from the cluster thread, and how many records of the first one are merged.
    var parcels: [ClusterExchange.ForShard] = []
    var merged = 0
    /// The lock that the next record to merge waits for, or holds.
    var mergeLock: UInt64?
    /// When to retry a merge that found the log full or a key locked.
    var retryMs: UInt64 = 0
    var syncs: [Sync] = []
    var walks: [UInt64: Walk] = [:]
    var accounts: [[UInt8]] = []

    init(_ exchange: ClusterExchange) {
        self.exchange = exchange
        if exchange.startsAs > 0 { gate.block = .starting }
    }

    var isBacklogged: Bool { unsafeBytes > Self.unsafeBytesMax }
    var isSendingWhole: Bool { transfers.contains { $0.step == .sendWhole } }

    func isDone(_ flush: Flush) -> Bool {
        sentCount >= flush.changeCount && transfers.first?.number ?? .max > flush.transfer
    }
}
