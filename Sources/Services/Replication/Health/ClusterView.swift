public import Cluster
import Machine
import Synchronization

/// The result of the last health check of this node's engine.
public struct EngineWatch: Sendable {
    public fileprivate(set) var isHealthy = false
    public fileprivate(set) var memoryBytes = 0
    public fileprivate(set) var leaderChanges: UInt64 = 0
    public fileprivate(set) var earlyElections: UInt64 = 0
}

/// The cluster as `/membership`, `/ready` and the metrics show it.
public struct ClusterView: Sendable {
    public struct Node: Sendable {
        public let origin: Origin
        public let isMe: Bool
        public let address: String
        public let nodeID: String
        public let isAlive: Bool
        public let lastSeenMs: Int64
        public let isLeader: Bool
        /// The member's replication lag, in milliseconds.
        public let lagMs: Int64
        public let zone: String
        /// What another living member has last reported in `PeerMessage.problems`.
        public let problems: String?
    }

    public private(set) var nodes: [Node] = []
    /// These members live, even if this node's link to them is broken.
    public private(set) var reachableByOthers: Set<Origin> = []
    /// nil: every node holds every record.
    public private(set) var mapView: MapView?
    public private(set) var copies = CopyCount()
    /// This node has caught up with the other members.
    public private(set) var isCaughtUp = false
    /// This node was away, and is getting the changes that it has missed.
    private(set) var isReturning = false
    /// The reason why the node has not caught up yet.
    public private(set) var waitsFor: StaticString = "it has not heard from the other nodes yet"
    /// Why the node should get no clients, whether it has caught up or not.
    public private(set) var notReadyMessage: StaticString?
    /// From this time of the kernel's monotonic clock on, the view is too old to be trusted.
    public private(set) var expiresNs = UInt64.max
    public private(set) var isClockFar = false
    /// The engines have agreed on nothing for some seconds.
    public private(set) var isLogStalled = false
    /// The data of NATS is damaged or being rebuilt, and any member may have the only copy of a write.
    public private(set) var needsAllMembers = false
    /// The bytes of the copies by which this node has gained groups.
    public private(set) var movedBytes: UInt64 = 0
    /// How many members report that they are not well.
    public private(set) var behindCount = 0
    public private(set) var lostWrites: UInt64 = 0
    public private(set) var hasEngine = false
    public private(set) var engine = EngineWatch()
    /// How many local changes the engine has not stored yet.
    public private(set) var unstored = 0
    public private(set) var appends = AppendMetrics()
    public private(set) var audits = AuditCounts()
    public private(set) var strongLog = StrongLogCounts()
    public private(set) var merged: UInt64 = 0
    public private(set) var sent: UInt64 = 0
    public private(set) var sentBytes: UInt64 = 0
    /// How many times this node has become the write leader.
    public private(set) var arrivals: UInt64 = 0

    /// The view of a member whose thread has published none yet.
    init(startingFrom file: ClusterFile) {
        mapView = file.inventory.map { MapView($0.map, me: file.origin, living: []) }
    }

    /// The view of a member that has caught up, for a test that plays the cluster thread's part.
    init(caughtUpWith nodes: [Node]) {
        self.nodes = nodes
        isCaughtUp = true
    }

    init(
        of core: MemberCore, health: OwnHealth, catchUp: CatchUp, leases: Leases, serving: Serving,
        moves: Moves, logWatch: LogWatch, monitor: EngineMonitor, streams: EngineStreams,
        regrouping: Regrouping, audits: AuditCounts, strongLog: StrongLogCounts,
        problems: [Origin: String]
    ) {
        let (local, roster) = (core.local, core.roster)
        nodes = local.membership.members.map { member in
            let origin = member.origin
            let isMe = origin == local.me
            return Node(
                origin: origin, isMe: isMe, address: isMe ? core.settings.address : member.address,
                nodeID: member.nodeID, isAlive: roster.isAlive(origin),
                lastSeenMs: isMe ? core.wallMs : roster.lastSeen[origin]?.atMs ?? 0,
                isLeader: !monitor.leader.isEmpty && member.engineName == monitor.leader,
                lagMs: isMe ? 0 : roster.lagMs(of: origin),
                zone: moves.announced[origin]?.zone ?? "",
                problems: roster.isAlive(origin) ? problems[origin] : nil)
        }
        reachableByOthers = serving.rule.reachableByOthers
        mapView = moves.mapView
        copies = moves.countCopies(currentEngines: monitor.currentCount)
        isCaughtUp = catchUp.isDone && core.nowMs >= streams.awaitsReplicasUntilMs
        isReturning = catchUp.isReturning
        if core.shards.isClosed {
            waitsFor = "the first copy of all records"
        } else {
            waitsFor =
                catchUp.isDone ? "the replication log in NATS" : "changes from the other nodes"
        }
        if catchUp.isDone, catchUp.wasAway, !health.isDiskFull {
            notReadyMessage =
                "The node is catching up with its cluster: changes from the other nodes"
        }
        if local.isMember, let message = logWatch.notReadyMessage { notReadyMessage = message }
        if roster.hasSeenAll, roster.isMinority(with: roster.alive) {
            notReadyMessage = NotReadyReason.cutOff.message
        }
        if let block = leases.block, block.refusesAll { notReadyMessage = block.message }
        expiresNs = Clock.kernelMonotonicNs() + UInt64(core.settings.silenceMaxMs) * 1_000_000
        isClockFar = core.clock.isFar
        isLogStalled = !local.isMember || logWatch.isStalled
        needsAllMembers = regrouping.needsAllMembers
        movedBytes = core.incomingCopy.gainedBytes
        behindCount = (roster.health.values + [health.reported]).count { $0 != .well }
        lostWrites = core.exchange.lostWrites.load(ordering: .relaxed)
        hasEngine = core.engine.isConnected
        engine = EngineWatch(
            isHealthy: monitor.isHealthy, memoryBytes: monitor.memoryBytes,
            leaderChanges: monitor.leaderChanges, earlyElections: core.engine.elections.count)
        unstored = local.replica?.unstored.count ?? 0
        appends = core.chain.appends
        self.audits = audits
        self.strongLog = strongLog
        self.strongLog.fences = core.shards.fenceCount
        merged = local.journal.mergedCount
        sent = core.chain.sentCount
        sentBytes = core.chain.sentBytes
        arrivals = leases.arrivalCount
    }

    /// A new map does not wait for the next view.
    mutating func show(_ newer: MapView) { mapView = newer }

    /// Replaces the node's view. The shards learn if a member has joined, left, died or returned.
    func publish(in exchange: ClusterExchange) {
        let before = exchange.view.withLock { Swift.exchange(&$0, with: self)?.nodes ?? [] }
        if !before.elementsEqual(nodes, by: { ($0.origin, $0.isAlive) == ($1.origin, $1.isAlive) })
        {
            exchange.sendToAllShards(.topology)
        }
    }
}
