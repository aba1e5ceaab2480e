package import Buffers
import Cluster
package import Files
package import HookDelivery
import Identity
public import Machine
package import Monitoring
package import Pools
public import Safety
package import Storage
package import Synchronization

/// State that all shards of a node share: a few counters, and the metrics that each shard publishes
/// at the end of a turn. The counters change when a connection opens or closes and when a body does
/// not fit one buffer, never for an ordinary request.
///
/// It is safe because only code marked `unsafe` can follow the pointers in `loaded`.
@usableFromInline @safe package struct NodeState: ~Copyable {
    package enum Stage: UInt8, AtomicRepresentable {
        case serving
        /// The first part of a long drain: requests are served, and streams end one after another.
        case shedding
        /// Under systemd: no new connections are accepted, and all requests are still served.
        case closing
        /// No new connections are accepted; requests in progress are finished.
        case draining
    }

    package let stage = Atomic<Stage>(.serving)
    /// When the last stream of a long drain ends.
    package let shedUntilMs = Atomic<UInt64>(0)
    /// Shards that have no stream left in a long drain.
    package let shardsShed = Atomic<Int>(0)
    /// Shards that are done with the stage `closing`.
    package let shardsClosed = Atomic<Int>(0)
    /// After a restart under systemd, accepted sockets wait until the node can serve them.
    package let holdsClients = Atomic<Bool>(false)
    /// Whether a shard still accepts connections, which it may assign to the others.
    let isAccepting = Atomic<Bool>(true)
    /// Sockets within `--max-connections`, and HTTP/2 streams within `--client-memory`. Refused
    /// ones are counted by their shards.
    let sockets: Guarded<ConnectionLimit>
    let http2Streams: Guarded<ConnectionLimit>
    package let http2StreamsMax: Int
    let sessions: Guarded<ConnectionLimit>
    let sessionMemory: SessionMemory
    /// The part of the sessions' memory that is input in the kernel.
    let unreadInput: Guarded<Pool>
    package let clientMemory: ClientMemory
    /// The client memory that is used by request bodies which are still arriving.
    let bodies: Guarded<Pool>
    /// The shards were woken for so many of `PoolCounters.allClaims`.
    let announcedClaims = Atomic<UInt64>(0)
    /// Whether the operator was warned that the kernel does not name the user of a client.
    let hasWarnedOfPeerUser = Atomic<Bool>(false)
    /// The memory of free slots for sessions, on all shards.
    let spareSlotBytes = Atomic<Int>(0)
    let refusalLines = Guarded(LogRateLimiter())
    /// The last minute in which the log named a page of a foreign origin.
    package let originWarningMinute = Atomic<UInt64>(0)
    let activity = Guarded(Activity())
    let history = Guarded(MetricsHistory(startMs: Clock.wallMs()))
    let checks: NodeChecks
    package let presentKeys = PresentKeys()
    package let quota = SharedQuota()
    let lastBusyShards = ProcessorSharing.LastShards()
    package let options = LiveOptions()
    /// In a cluster: how often shard 0 has got agreed accounts.
    let accountChanges = Atomic<UInt64>(0)
    /// Set before the shards start.
    package var hooks: HookExchange! = nil
    package var bandwidth: Bandwidth? = nil
    package var problemCheck: ProblemCheck! = nil
    package var features: [any ShardModule] = []
    package var declaredMetrics: [DeclaredMetric] = []
    /// Connections of each shard. The next one goes to the shard that has the fewest.
    package let shardConnections: ImmortalArray<Atomic<Int>>
    package let shardCount: Int
    /// A mailbox for each pair of shards: `[from * shardCount + to]`.
    @usableFromInline let mailboxes: ImmortalArray<Mailbox>
    let doorbells: ImmortalArray<Doorbell>
    /// Whether a shard has steps to retry. They may wait for space in a mailbox, so its readers
    /// wake it.
    let isWaiting: ImmortalArray<Atomic<Bool>>
    package let wakers: ImmortalArray<Waker>
    package let inboxes: [ShardInbox]
    /// The metrics of each shard. Any shard may read them.
    package let metrics: [ShardMetrics]
    package let info: NodeInfo
    package let backendAddresses: BackendAddresses
    /// The bytes of files. A backup has them, whether or not a feature serves them.
    let files: FileStore
    package let stores = Immortal(SharedStoreState())
    /// Each shard's data from earlier runs. Written before `Durability.isLoaded`, and read once.
    package let loaded = Guarded([MoveBox<LoadedShard>]())

    package static func make(
        shardCount: Int, socketsMax: Int, clientBytesMax: Int, mailboxBytes: Int,
        bodyBytesMax: Int, valueBytesMax: Int, info: NodeInfo, files: FileStore, limitBytes: Int,
        hashBytes: Int
    ) throws(SystemError) -> Immortal<NodeState> {
        let counts = ImmortalArray(count: shardCount) { _ in Atomic(0) }
        let doorbells = ImmortalArray(count: shardCount) { _ in Doorbell() }
        let wakers = try ImmortalArray(count: shardCount) { _ throws(SystemError) in
            try Waker.make()
        }
        let boxes = try ImmortalArray(count: shardCount * shardCount) { _ throws(SystemError) in
            try Mailbox(unreadBytesMax: mailboxBytes)
        }
        return Immortal(
            NodeState(
                shardConnections: counts, shardCount: shardCount, mailboxes: boxes,
                doorbells: doorbells, wakers: wakers, info: info,
                files: files,
                socketsMax: socketsMax, clientBytesMax: clientBytesMax, bodyBytesMax: bodyBytesMax,
                valueBytesMax: valueBytesMax,
                limitBytes: limitBytes, hashBytes: hashBytes))
    }

    private init(
        shardConnections: ImmortalArray<Atomic<Int>>, shardCount: Int,
        mailboxes: ImmortalArray<Mailbox>, doorbells: ImmortalArray<Doorbell>,
        wakers: ImmortalArray<Waker>,
        info: NodeInfo, files: FileStore, socketsMax: Int, clientBytesMax: Int,
        bodyBytesMax: Int, valueBytesMax: Int, limitBytes: Int, hashBytes: Int
    ) {
        self.shardConnections = shardConnections
        self.shardCount = shardCount
        self.mailboxes = mailboxes
        self.doorbells = doorbells
        isWaiting = ImmortalArray(count: shardCount) { _ in Atomic(false) }
        self.wakers = wakers
        inboxes = (0..<shardCount).map { ShardInbox(wakers[$0]) }
        metrics = (0..<shardCount).map { _ in .make() }
        self.info = info
        backendAddresses = BackendAddresses(directory: info.directory)
        self.files = files
        checks = NodeChecks(limitBytes: limitBytes, shardCount: shardCount)

        clientMemory = ClientMemory(
            bytesMax: clientBytesMax, valueBytesMax: valueBytesMax, shardCount: shardCount)
        bodies = Guarded(
            Pool(
                .requestBodies, capacity: min(bodyBytesMax, clientBytesMax), itemMax: valueBytesMax)
        )
        let sessionMemory = SessionMemory(
            machineBytes: Memory.availableBytes(),
            shardBytes: ShardMemory.overheadBytes(shards: shardCount), hashBytes: hashBytes)
        self.sessionMemory = sessionMemory
        sessions = Guarded(
            ConnectionLimit(.sessions, reserve: sessionMemory.reserveBytes, hashBytes: hashBytes))
        unreadInput = Guarded(Pool(.unreadInput, capacity: sessionMemory.unreadInputBytesMax))
        sockets = Guarded(ConnectionLimit(.connections, capacity: socketsMax))
        let streamsMax = min(
            (clientBytesMax - clientMemory.reserveBytes) / ConnectionLimit.streamBytes,
            ConnectionLimit.streamsMax)
        http2StreamsMax = streamsMax
        http2Streams = Guarded(ConnectionLimit(.http2Streams, capacity: streamsMax))
    }

    /// Moves every shard to the next stage of the shutdown.
    package func enterStage(_ stage: Stage) {
        self.stage.store(stage, ordering: .sequentiallyConsistent)
        wakeAllShards()
    }

    /// Whether no shard has a connection, and none is being assigned to one.
    var hasNoConnections: Bool {
        for shard in 0..<shardCount {
            if shardConnections[shard].load(ordering: .sequentiallyConsistent) != 0 {
                return false
            }
        }
        return true
    }

    package func wakeAllShards() {
        for shard in 0..<shardCount { wakers[shard].wake() }
    }

    /// The shard with the fewest connections. If several have equally few, the lowest number.
    var leastLoadedShard: Int {
        var best = 0
        var fewest = Int.max
        for shard in 0..<shardCount {
            let count = shardConnections[shard].load(ordering: .relaxed)
            if count < fewest {
                best = shard
                fewest = count
            }
        }
        return best
    }
}

extension NodeState {
    package var socketCount: Int { sockets.withLock { $0.all.count } }

    package func releaseBodyMemory(_ bytes: Int, of tenant: Tenant) {
        guard bytes > 0 else { return }
        bodies.withLock { $0.release(bytes, from: tenant) }
        clientMemory.release(bytes, from: tenant)
    }
}
