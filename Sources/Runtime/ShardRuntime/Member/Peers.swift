import Buffers
package import Replication

/// This shard's side of the cluster. It only lists the owners of that state, each of which has a
/// file of its own.
@usableFromInline package struct Peers: ~Copyable {
    /// How long a shard may merge in one turn.
    static let mergeNsMax: UInt64 = 500_000
    /// The size and time limits for one slice of a scan or a transfer.
    static let sliceBytes = 256 << 10
    static let sliceNsMax: UInt64 = 500_000

    package let exchange: ClusterExchange
    @usableFromInline var status: MemberStatus

    // This shard's own changes.
    var transfers = Transfers()
    var drafts = DraftQueue()
    var orderedTables = OrderedTables()
    var logCleanup = LogCleanupTasks()

    // The changes of other nodes.
    var merging = MergeQueue()
    var guards = GuardProgress()
    var missingHeads = MissingHeads()
    var backupEnd = BackupEnd()
    var walks = RecordWalks()

    // Work that waits for the cluster.
    package var leaseWaiters: LeaseWaiters
    package var groupWaiters = GroupWaiters()
    var barriers = PendingBarriers()
    var questions = ClusterQuestions()
    var connectionWaits = ConnectionWaits()

    // Work on the keys of other nodes.
    let flows: FlowTable
    package let forwarding = Forwarding()

    init(_ exchange: ClusterExchange, countedIn clientMemory: ClientMemory) {
        flows = FlowTable(countedIn: clientMemory)
        self.exchange = exchange
        status = MemberStatus(isNew: exchange.startsNew)
        leaseWaiters = LeaseWaiters(startsAsMember: exchange.startsAs > 0)
    }
}
