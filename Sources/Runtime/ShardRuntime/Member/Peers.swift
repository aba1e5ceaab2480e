import Buffers
import Cluster
import Keyspace
import Pools
package import Replication
import Storage

/// This shard's replication state: its changes to send to other nodes, and their changes to merge.
@usableFromInline package struct Peers: ~Copyable {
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

    package let exchange: ClusterExchange
    /// The first full copy of the records has not arrived yet.
    @usableFromInline var isNew = false
    /// Whether `exchange.notReadyReason` was set at its last change, for the paths of all requests.
    var isNotReady = false
    /// How often the other members went on without this node's writes. No receipt confirms those.
    var overtakenCount = 0

    /// This turn has queued changes for the cluster thread and has not woken it yet.
    var hasQueued = false
    /// Transfers of long records that are in progress, oldest first.
    var transfers: [Transfer] = []
    var lastTransfer: UInt64 = 0
    /// The number of changes sent to the cluster thread.
    var sentCount: UInt64 = 0
    /// What each connection with `awaitsCluster` waits for. An entry may outlast its connection.
    var waits: [UInt32: ClusterWait] = [:]
    package var leaseWaiters = LeaseWaiters()
    package var groupWaiters = GroupWaiters()
    var isDiskFull = false
    /// The time of day for which each member was last out of reach.
    var absences: [Origin: ClosedRange<Int64>] = [:]

    /// Strong requests, each tenant's oldest first. The last draft covers a prefix of this list.
    var requests: [StrongRequest] = []
    var wantsRound = false
    /// A timer will ask for the round that patient requests wait for.
    var hasRoundTimer = false
    /// All guards of the strong log up to this stamp are in effect on this shard.
    var guardStamp = Stamp(rawValue: 0)
    /// This shard has merged the records of the strong log up to this stamp.
    var logStamp = Stamp(rawValue: 0)
    var draftOrder = DraftOrder()
    /// The last draft has left some of them out, because their keys have parked changes.
    var hasRequestsAwaitingMerges = false
    var logCleanup = LogCleanupTasks()
    var missingHeads = MissingHeads()
    var heldRequests = HeldRequests()
    /// The ordered tables of which this node has got the plain writes from their eventual time.
    var settledTables: Set<TableNumber> = []
    var isSettling = false
    /// The shard is storing the mark of an ordered table.
    var isStoringMark = false
    /// Created at the first strong request.
    var draft: Draft?
    /// The minimum number of other members that have a strong write when it is acknowledged.
    var replicas = 0

    /// Pending messages from the cluster thread, and how many records of the first one are merged.
    var inbox: [ClusterExchange.ForShard] = []
    var mergedCount = 0
    /// Those messages wait until this time; `.max` until the wait list or a message ends the pause.
    var retryMs: UInt64 = 0
    var parked = ParkedChanges<ParkedChange, PostponedStep>()
    /// On a full disk, the parked changes wait until this time.
    var parkedRetryMs: UInt64 = 0
    /// How many read barriers wait for the parked changes of all shards.
    var mergeWaitCount = 0
    /// The last cut that this shard has asked the cluster thread for, and its deadline.
    var cut: (snapshot: UInt64, endMs: UInt64)?
    /// See `holdsUntilBackupEnds`.
    var heldPartDeletions: [Entry] = []
    var syncs: [Sync] = []
    var walks: [UInt64: Walk] = [:]
    /// Set while a copy arrives that may replace agreed records.
    var copyComparison: CopyComparison?
    var accounts: [[UInt8]] = []

    let flows: FlowTable
    package let forwarding = Forwarding()

    init(_ exchange: ClusterExchange, countedIn clientMemory: ClientMemory) {
        flows = FlowTable(countedIn: clientMemory)
        self.exchange = exchange
        isNew = exchange.startsNew
        if exchange.startsAs > 0 { leaseWaiters.block = .starting }
    }

    @inline(always)
    var isSendingWhole: Bool { transfers.contains { $0.step == .sendWhole } }

    func isFlushComplete(_ flush: Flush) -> Bool {
        sentCount >= flush.changeCount && transfers.first?.number ?? .max > flush.transfer
    }
}
