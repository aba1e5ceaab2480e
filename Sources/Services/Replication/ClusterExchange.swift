public import Cluster
import Engine
import Glibc
public import Keyspace
public import Machine
public import Safety
public import Synchronization

/// Ordered, non-blocking queues between the shards and the cluster thread.
///
/// A standalone node has an empty exchange: each shard checks only one flag per turn.
public final class ClusterExchange: @unchecked Sendable {
    public enum FlowEvent: Sendable {
        case packets([FlowPacket], from: Origin)
        /// See `FlowLinks.Output.broke`.
        case broke(Origin, generation: UInt64)
    }

    public enum ForShard: Sendable {
        /// Start to replicate changes, with stamps of this origin that are greater than `after`.
        /// `isNew`: the first full copy has not arrived yet, so clients must wait.
        case share(origin: Origin, after: Stamp, isNew: Bool)
        /// The first full copy has arrived. New writes get greater stamps than this one, even if
        /// the clock is slow.
        case open(after: Stamp)
        /// Records from other nodes, to be merged.
        case merge([Entry])
        /// Guards to be merged, as of this stamp of the strong log. Once they are in effect on all
        /// shards, `didApplyGuardBatch` is called.
        case guards([Entry], stamp: Stamp)
        /// Later messages wait until `appliedGuardBatches` has reached this number.
        case fence(UInt64, stamp: Stamp)
        /// `appliedGuardBatches` has grown. It overtakes the other messages.
        case guardsApplied
        /// This process has not read the strong log up to this stamp. It has those records from its
        /// disk, or from a copy.
        case skippedLog(upTo: Stamp)
        /// The shard has got the strong log up to this stamp, and the log has confirmed this time.
        case logProgress(Stamp, timeMs: Int64)
        /// Later messages wait until `fileWriter` has ended the write of this version.
        case awaitFile(number: UInt64)
        /// Later messages wait until this snapshot has ended. See `BackupCut`.
        case cut(snapshot: UInt64)
        /// The shard replies `synced` once all earlier changes are durable, with a stamp of this time
        /// or later.
        case sync(number: UInt64, atMs: Int64)
        /// Requests the next slice of a scan of the shard's records. The first request starts the
        /// scan.
        case walk(ClusterWalk)
        case endWalk(number: UInt64)
        /// The incoming copy has these records. The shard remembers their keys until `copyEnded`.
        case copiedKeys([Entry])
        /// Drops the agreed guards that the copy lacks. It counts as a message `guards`.
        case dropGuards(missingFrom: CopyCoverage, stamp: Stamp)
        /// Drops the other agreed records that the copy lacks, before any later message.
        case dropRecords(missingFrom: CopyCoverage)
        case copyEnded
        /// Removes all records of spread tables in these groups, before any later message.
        case drop(GroupSet, ClusterWalk)
        /// Every node has the deletions up to this stamp, so their tombstones can be dropped.
        case dropTombstones(upTo: Stamp, agreedUpTo: Stamp)
        case reply(ticket: UInt64, body: [UInt8])
        case refusal(ticket: UInt64, status: UInt16, reason: String)
        /// A message that was published on another node.
        case published(channel: [UInt8], message: [UInt8], isSharded: Bool)
        /// A message for the subscribers of a key, from another shard or node.
        case message(TopicMessage)
        /// Published messages of another node were lost. It overtakes the other messages.
        case missed(MessageCounts)
        /// `notReadyReason` has changed. It overtakes the other messages.
        case readinessChanged
        /// The shard answers with `barrierPassed` or `barrierFailed`.
        case barrier(Barrier, number: UInt64)
        /// This node is the leader until the next barrier `closed`. Its stamps come after this one.
        case lease(hasMajority: Bool, after: Stamp)
        /// Why writes are held up; nil: they are not. It overtakes the other messages.
        case block(WriteBlock?)
        /// What `lease` and `block` are for the leases of groups.
        case groupLeases(GroupSet, after: Stamp)
        case groupBlocks(slow: GroupSet, refused: GroupSet)
        /// There is work for the hooks. Sent to shard 0, by any thread. It overtakes the other
        /// messages.
        case hooks
        /// It overtakes the other messages.
        case flows(FlowEvent)
        /// See `WriteLease.Output.overtaken`. nil stands for the lease of the tables that are not
        /// spread.
        case overtaken(GroupSet?)
        /// A member was last seen at this time of day, or has returned.
        case silent(Origin, sinceMs: Int64)
        case returned(Origin, atMs: Int64)
        case receipts(number: UInt64, Receipts)
        case queryEnded(number: UInt64, Int?)
        case countSubscribers(table: [UInt8], key: [UInt8], id: UInt64, caller: Origin)
        /// Another member asks for this node's connections. Sent to shard 0.
        case adminQuery(AdminQuestion, id: UInt64, caller: Origin)
        /// Ends a query for connections, with the replies that came in time.
        case connectionsListed(number: UInt64, [Origin: ConnectionRows])
        /// The shard answers with `drafted`. `replicas`: how many other members make a majority.
        case draft(number: UInt64, after: Stamp, atMs: Int64, replicas: Int)
        /// The outcome of the shard's last draft: a majority has stored it, or the outcome will
        /// never be known.
        case verdict(isCommitted: Bool)
        /// The shard gives up all of its strong requests. It overtakes the other messages.
        case noMajority
        /// A member has joined, left, died or returned.
        case topology
        /// The map has changed, or who is alive under it.
        case placement(MapView?)
        /// The shard answers `foundEmpty` if no node has a record of this table. Sent to shard 0.
        case checkEmpty(table: [UInt8])
        /// An audit found this record to differ here, with the stamp `seen`.
        case repair(Entry, seen: Stamp, drops: Bool)
        /// An audit found that another replica lacks this record.
        case repropose(Entry)
        /// The cluster thread had a slow turn. Shard 0 counts it.
        case slowTurn
        /// The node is a single node again. Nothing waits for the cluster any longer.
        case alone
    }

    public enum ForThread: Sendable {
        /// The shard's committed changes, in order.
        case changed([Entry])
        /// Everything up to this stamp is on the disk, and was sent. The shard's journal is synced
        /// up to the position.
        case synced(number: UInt64, Stamp, shard: Int, position: CommitPosition)
        case walked(number: UInt64, [Entry], isEnd: Bool)
        /// A slice of a sweep is done. `isClean`: it has left no record of the swept groups.
        case swept(number: UInt64, isClean: Bool, isEnd: Bool)
        /// The shard is at its limit of memory or of tables, so the node must gain no groups.
        case outOfMemory
        /// `CLUSTER RESHARD`, with the members' new weights.
        case reshard([Origin: Int])
        case foundEmpty(table: [UInt8])
        /// `POST /cluster/join`.
        case joinRequested(JoinCall, body: [UInt8])
        case published(channel: [UInt8], message: [UInt8], isSharded: Bool)
        case message(TopicMessage)
        case flows([FlowPacket], to: Origin, generation: UInt64)
        case barrierPassed(number: UInt64)
        case barrierFailed(number: UInt64)
        case wantCut(snapshot: UInt64, GroupSet)
        case wantLease(anew: Bool)
        case wantGroupLease(Int, anew: Bool)
        case disk(shard: Int, isFull: Bool)
        case wantReceipts(ReceiptWait)
        case queryPeers(PeerQuery)
        case sendMessage(PeerMessage, to: Origin)
        /// The member with this origin is gone for good.
        case forget(Origin, isForced: Bool)
        /// These members are gone for good, and the remaining ones are not a majority.
        case regroup(without: [Origin])
        case audit
        case wantRound(shard: Int)
        case drafted(number: UInt64, shard: Int, [Entry])
        case stop
    }

    /// The messages for the thread, and what wakes it.
    private struct ThreadInbox: ~Copyable {
        let messages = Guarded<[ForThread]>([])
        let isCalled = Atomic(false)
        let waker: Waker
    }

    private struct Launch: ~Copyable {
        /// Starts the thread; nil if CLUSTER_SECRET is unset or the thread already runs.
        let body = Guarded<Callback<@Sendable () -> Void>?>(nil)
        let isRunning = Atomic(false)
    }

    private let shards: [Guarded<[ForShard]>]
    @usableFromInline let hasMessages: ImmortalArray<Atomic<Bool>>
    private let shardWakers: [Waker]
    private let inbox: ThreadInbox
    private let launch = Launch()
    public let fileWriter = ClusterFileWriter()
    /// The node has joined a cluster and has no data yet, so clients must wait from startup.
    public let startsNew: Bool
    /// The node's origin, if it belongs to a cluster from its first request on; otherwise 0.
    public let startsAs: Origin
    public let backlog: MergeBacklog

    // Only the cluster thread writes these, in the type that each comment names first.

    /// `ShardFeed`: how many messages `guards` the shards have got.
    let sentGuardBatches = Atomic<UInt64>(0)
    /// `StrongLog`: when the log last had a record that is no guard, by the monotonic clock.
    public let lastStrongWriteMs = Atomic<UInt64>(0)
    /// `StrongLog`: the stamp of the log after this node's last proposal.
    public let committedStamp = Atomic<UInt64>(0)
    /// `Leases`: the end of the lease under which the shards may run read-modify-write commands (see
    /// `WriteLease`), by the monotonic clock.
    public let leaseUntilMs = Atomic<UInt64>(0)
    private let groupLeasesUntilMs = ImmortalArray(count: Slot.groups) { _ in Atomic<UInt64>(0) }
    /// `MemberCore`: the offset of `ClusterClock`.
    public let clockOffsetMs = Atomic(Int64(Clock.wallMs()) - Int64(Clock.monotonicMs()))
    /// `Serving`: the raw value of `notReadyReason`, or 0.
    private let notReadyReasonCode = Atomic<UInt8>(0)
    /// `CatchUp`: until this monotonic time, the node refuses requests that other members forward.
    public let refusesUntilMs = Atomic<UInt64>(0)
    /// `ClusterView`, `Moves` and `Founding`: the state that this node reports; nil if it is alone.
    public let view: Guarded<ClusterView?>
    /// `ClusterBootstrap`, when the thread starts.
    let keys = Guarded<ClusterKeys?>(nil)
    /// `Participation`: the node must not take part in its cluster, so it stops with the status 1.
    public let isRemoved = Atomic(false)

    // Only other threads write these.

    /// `didApplyGuardBatch`: how many messages `guards` are in effect.
    public let appliedGuardBatches = Atomic<UInt64>(0)
    /// A shard that merges: this node's writes that lost to those of a member which was out of reach.
    public let lostWrites = Atomic<UInt64>(0)
    /// The shards' outboxes: the highest stamp of this node's own writes.
    public let newestStamp = Immortal(Atomic<UInt64>(0))
    /// `FilePort`: what this node lacks of the bytes of files; nil: it knows of no file.
    let files = Guarded<OwnFiles?>(nil)
    /// `ProblemCheck`: a sync of this member's disk has waited so long that it is not ready to serve.
    public let isDiskStalled = Atomic(false)

    public init(shardWakers: [Waker], cluster: ClusterFile?) throws(SystemError) {
        self.shardWakers = shardWakers
        startsNew = cluster?.isNew ?? false
        startsAs = cluster?.origin ?? 0
        let first = cluster.map(ClusterView.init)
        view = Guarded(first)
        shards = shardWakers.map { _ in Guarded([]) }
        hasMessages = ImmortalArray(count: shardWakers.count) { _ in Atomic(false) }
        backlog = MergeBacklog(shardCount: shardWakers.count)
        inbox = ThreadInbox(waker: try Waker.make())
        if let mapView = first?.mapView { sendToAllShards(.placement(mapView)) }
    }

    public var shardCount: Int { shardWakers.count }
    var threadWaker: Waker { inbox.waker }
    public var isMergeBacklogFull: Bool { backlog.isFull }

    /// Why the node is not ready to serve; nil: it is. `ServingRule` decides.
    public var notReadyReason: NotReadyReason? {
        NotReadyReason(rawValue: notReadyReasonCode.load(ordering: .relaxed))
    }

    func announce(notReady reason: NotReadyReason?) {
        notReadyReasonCode.store(reason?.rawValue ?? 0, ordering: .relaxed)
        sendToAllShards(.readinessChanged)
    }

    /// What `leaseUntilMs` is for the lease of a group.
    public func leaseDeadlineMs(of group: Int) -> UInt64 {
        groupLeasesUntilMs[group].load(ordering: .acquiring)
    }

    func setLeaseDeadline(of group: Int, untilMs: UInt64) {
        groupLeasesUntilMs[group].store(untilMs, ordering: .releasing)
    }

    /// The guards of one message `guards` are in effect, so all that waits for them looks again.
    public func didApplyGuardBatch() {
        appliedGuardBatches.add(1, ordering: .releasing)
        sendToAllShards(.guardsApplied)
        wakeThread()
    }

    // MARK: The thread's life

    /// Allows the thread to start. `body` is its main function.
    func setThreadBody(_ body: @escaping @Sendable () -> Void) {
        launch.body.withLock { $0 = Callback(body) }
    }

    /// Starts the thread unless it runs. False: this node takes no part in a cluster.
    public func startThread() -> Bool {
        launch.body.withLock { pending in
            guard let body = pending else { return launch.isRunning.load(ordering: .acquiring) }
            launch.isRunning.store(true, ordering: .releasing)
            do throws(SystemError) {
                _ = try Thread.start(name: "cluster") { [self] in
                    body.invoke()
                    launch.isRunning.store(false, ordering: .releasing)
                }
                pending = nil
                return true
            } catch {
                launch.isRunning.store(false, ordering: .releasing)
                return false
            }
        }
    }

    /// Ends the thread, and waits for that.
    public func stopThread(withinMs: UInt64) {
        sendToThread(.stop)
        let end = Clock.monotonicMs() + withinMs
        while launch.isRunning.load(ordering: .acquiring), Clock.monotonicMs() < end {
            usleep(2000)
        }
    }

    // MARK: For shards

    public func send(_ message: ForShard, to shard: Int) {
        invariant(shards.indices.contains(shard), "a parcel for shard \(shard) of \(shardCount)")
        shards[shard].withLock { $0.append(message) }
        if !hasMessages[shard].exchange(true, ordering: .acquiringAndReleasing) {
            shardWakers[shard].wake()
        }
    }

    /// The bytes that a published message adds to `mergingBytes` for each shard.
    public static func publishedBytes(channel: [UInt8], message: [UInt8]) -> Int {
        channel.count + message.count + 128
    }

    /// Sends a published message to the subscribers on all shards.
    public func deliverToShards(channel: [UInt8], message: [UInt8], isSharded: Bool) {
        backlog.mergingBytes.add(
            shardCount * Self.publishedBytes(channel: channel, message: message), ordering: .relaxed
        )
        sendToAllShards(.published(channel: channel, message: message, isSharded: isSharded))
    }

    public func deliverToShards(_ message: TopicMessage, except sender: Int? = nil) {
        for shard in shardWakers.indices where shard != sender {
            backlog.mergingBytes.add(message.byteCount, ordering: .relaxed)
            send(.message(message), to: shard)
        }
    }

    /// Gives each shard the packets of its flows.
    public func deliverToShards(_ packets: [FlowPacket], from peer: Origin) {
        for (shard, own) in Dictionary(grouping: packets, by: { Int($0.shard) % shardCount }) {
            send(.flows(.packets(own, from: peer)), to: shard)
        }
    }

    public func sendToAllShards(_ message: ForShard) {
        for shard in shardWakers.indices { send(message, to: shard) }
    }

    @inlinable
    public func hasMessages(for shard: Int) -> Bool {
        hasMessages[shard].load(ordering: .acquiring)
    }

    public func drainMessages(for shard: Int) -> [ForShard] {
        _ = hasMessages[shard].exchange(false, ordering: .acquiringAndReleasing)
        return shards[shard].withLock { exchange(&$0, with: []) }
    }

    // MARK: For the thread

    public func sendToThread(_ message: ForThread) {
        enqueueForThread(message)
        wakeThread()
    }

    /// The caller has to call `wakeThread` later.
    public func enqueueForThread(_ message: ForThread) {
        inbox.messages.withLock { $0.append(message) }
    }

    public func wakeThread() {
        if !inbox.isCalled.exchange(true, ordering: .acquiringAndReleasing) { inbox.waker.wake() }
    }

    func drainThreadMessages() -> [ForThread] {
        if inbox.isCalled.load(ordering: .acquiring) {
            // The shard that set the flag writes to the waker once, so this read returns soon. The
            // flag is cleared only afterwards. Otherwise one read could consume two writes, and the
            // next read would block forever.
            var count: UInt64 = 0
            _ = unsafe read(inbox.waker.descriptor, &count, 8)
            _ = inbox.isCalled.exchange(false, ordering: .acquiringAndReleasing)
        }
        return inbox.messages.withLock { exchange(&$0, with: []) }
    }
}
