import Cluster
import Engine
import Glibc
import Keyspace
import Machine
import Options
import Safety
import Synchronization

/// What the cluster's thread is given before it starts.
struct ClusterSettings: Sendable {
    var directory: String
    var nodeID: String
    /// The advertised address, `host:port`.
    var address: String
    /// The engine's listen address and its advertised address.
    var engineListen: String
    var engineAddress: String
    var engine: EngineSource
    var signingKey: [UInt8]
    /// The options that a joining node adopts.
    var rules: @Sendable () -> [String]
    /// The node's options, with the changes of CONFIG SET.
    var options: @Sendable () -> Configuration
    /// The tables whose rule `spread` is not the default.
    var spreadExceptions: @Sendable () -> Set<[UInt8]>
    /// A member that is silent for this long is considered dead.
    var silenceMaxMs: Int64 = 1500
    var heartbeatMs: Int64
    /// See `TurnCheck`.
    var turnNsMax: UInt64
    /// The addresses in `JOIN`.
    var join: [String] = []
    /// The node listens on all addresses, and the machine no longer has the one that it advertised.
    var seeksHost = false
    /// The file of a cluster's last survivor, while it runs as a single node.
    var alone: ClusterFile?
    /// The epoch of the shards' journals; nil while a node that has started on a full disk waits
    /// for space.
    var journalEpoch: @Sendable () -> UInt64? = { nil }
    /// See `ClusterBootstrap.lineage`.
    var lineage: String?
}

/// The extra thread of a cluster node. It owns the replica, the engine and the engine link.
///
/// It sends the shards' changes to other nodes and delivers remote changes to the shards. Only
/// requests for keys that this node does not hold go through it.
final class ClusterThread {
    var settings: ClusterSettings
    let exchange: ClusterExchange
    let log: Logger
    let keys: ClusterKeys

    var journal: ReplicaJournal
    /// nil while the node is still alone and another node is asking to join it.
    var replica: Replica?
    /// `replica`, for code that runs only while the node is a member.
    var ownReplica: Replica {
        _read {
            invariant(replica != nil, "a node that is no member read its replica")
            yield replica!
        }
        _modify {
            invariant(replica != nil, "a node that is no member changed its replica")
            yield &replica!
        }
    }
    var members: Cluster.Members
    /// nil with shared engines.
    var supervisor: EngineThread?
    var elections: Elections?
    var link: EngineLink?
    var isConnected = false

    /// A pending request to the engine, keyed by the ticket of its reply.
    enum EngineRequest {
        case batch(expected: UInt64)
        case end
        case chain(Origin)
        case members
        case membership(Membership, JoinRequest?, expected: UInt64)
        case provision(members: Int)
        case replicaCheck
        case trim
        case strong(Proposal.ID, sentMs: Int64)
        /// Where the strong log ends. `known` is the highest sequence that this node knew of.
        case probe(known: UInt64)
        case proposals
    }
    var engineRequests: [UInt64: EngineRequest] = [:]
    var lastTicket: UInt64 = 0
    /// The monotonic time of this turn, for all timers.
    var nowMs: Int64 = 0
    /// The time of day, for stamps and for what other nodes read.
    var wallMs: Int64 = 0
    var clock = ClusterClock(systemMs: 0, at: 0)
    /// Why this node may not act as a member: it is starting, is an unconfirmed copy, or was removed.
    var membershipBlock: WriteBlock?
    var health = MemberHealth()
    var readiness = ClusterReadiness()
    var serving = Serving(0, at: 0)

    /// A sync that is in progress: first of all shards, then of the cluster file.
    struct ActiveSync {
        var number: UInt64
        var point: Replica.SyncPoint
        var file: ClusterFile
        var left: Int
        var clock = Stamp(rawValue: .max)
        /// The first copy was complete when this sync began.
        var opens: Bool
    }
    var syncing: ActiveSync?
    var pendingSaves: [PendingSave] = []
    /// The next epoch is on its way to the disk. A sync would overwrite it with the present one.
    /// New changes already stay out of the queue of unstored changes, because that epoch will read them again.
    var isSavingEpoch = false
    var lastSync: UInt64 = 0
    var nextSyncMs: Int64 = 0
    /// All local changes up to `stamp` are in the chain at or before `position`.
    var covered: (position: UInt64, stamp: Stamp)?
    /// Clients of this node must wait for the first full copy.
    var isClosed = false
    /// This node's progress in catching up with the changes that other members had when it started.
    enum CatchUp { case receiving, done }
    var catchUp = CatchUp.receiving
    /// Until this time, a new member is not ready unless its engine has copied the streams.
    var awaitsReplicasUntilMs: Int64 = 0

    /// Local changes from before this epoch must be read from the shards and sent again.
    private var isRepeatDue = false
    /// New changes do not enter the queue of unstored changes. They will be read from the shards later.
    private var isHoldingBack = false
    /// The queue of unstored changes was dropped, and the scan that reads those changes again has not ended.
    var hasDroppedUnstored = false
    /// The size limit for changes that wait for the engine.
    private static let unstoredBytesMax = 64 << 20

    // Scans of this node's records, and the copy that it takes from another member.
    var walks: [UInt64: ActiveWalk] = [:]
    var copying: IncomingCopy?
    var oldGaps: [Origin: (mark: Mark, sinceMs: Int64)] = [:]
    var inbox = ""

    // The state of the write lease and of acknowledgements.
    var lease = WriteLease(0, silenceMs: 0, firstTicket: 0, at: 0)
    var groupLeases = GroupLeases(0, silenceMs: 0, firstTicket: 0)
    /// The barriers that wait for writes of tables that have begun to be spread, and for requests of
    /// groups that this node leaves.
    var drainingCount = 0
    var leavingCount = 0
    var acceptsMinorityWrites = false
    var relayingSinceMs: Int64?
    /// The members whose last changes this node has not seen since its start.
    var unread: Set<Origin> = []
    var arrivalCount: UInt64 = 0
    /// When this turn began, by the monotonic clock.
    var turnMs = Clock.monotonicMs()
    /// Until this time, silent members count as alive.
    var doubtUntilMs: Int64 = 0
    var doubtSinceMs: Int64 = 0
    /// No member's message has arrived since `beginLivenessGracePeriod`.
    var awaitsContact = false
    var barriers: [UInt64: (left: Int, next: (ClusterThread) -> Void)] = [:]
    /// How far each member has applied this node's chain.
    var receipts: [Origin: Mark] = [:]
    /// A mark is nil until the chain has all writes that its client waits for.
    var receiptWaits: [(wait: ReceiptWait, mark: Mark?, endMs: Int64)] = []
    var checkDueMs: Int64 = 0
    var cut: BackupCut?
    var queries: [UInt64: PeerQuery] = [:]

    var strong = StrongLog()
    var guardOrder = GuardOrder<HeldMessage>()
    var logWatch = LogWatch(monitor: LogMonitor(0, silenceMaxMs: 0), progressMs: 0)
    var flows = FlowLinks(0, silenceMs: 0, firstNumber: 0)
    var moves = Moves()

    // Changes of membership.
    var regroupPlan: RegroupPlan?
    var calls = RollCalls()
    var admissions = Admissions()
    /// Members named by `CLUSTER FORGET` that are still in the membership document.
    var forgotten: [(origin: Origin, isForced: Bool)] = []
    var hellos: [(nonce: [UInt8], sinceMs: Int64)] = []
    var provisionedFor = 0
    var provisionDueMs: Int64 = 0
    /// A new member's engine is about to start, so a failed change of the streams is soon repeated.
    var provisionSoonUntilMs: Int64 = 0
    var checksDueMs: Int64 = 0
    var viewDueMs: Int64 = 0
    var leader = ""
    var watch = EngineWatch()
    let survey = EngineSurvey()
    private var trimDueMs: Int64 = 0
    var alive: Set<Origin> = []
    var lastSeen: [Origin: (atMs: Int64, claim: Stamp)] = [:]
    var startedMs: Int64 = 0
    var sentCount: UInt64 = 0
    var sentBytes: UInt64 = 0
    var appends = AppendMetrics()
    var audits = AuditState()
    var sharedProblems = SharedProblems()
    /// During shutdown, the deadline for the last changes to reach the engine.
    private var endMs: Int64?

    static let syncEveryMs: Int64 = 1000
    /// The pause between two attempts while a start or a join waits for them.
    static let soonMs: Int64 = 20
    private static let lingerMs: Int64 = 2000
    private static let trimEveryMs: Int64 = 60_000
    /// Remote messages are skipped while more bytes than this wait to be merged. The node later
    /// detects the gap and reads them from the engine.
    static let mergingBytesMax = 64 << 20

    init(
        settings: ClusterSettings, keys: ClusterKeys, exchange: ClusterExchange,
        file: ClusterFile?, log: Logger
    ) {
        self.settings = settings
        self.exchange = exchange
        self.log = log
        self.keys = keys
        journal = ReplicaJournal(file ?? ClusterFile(), shards: exchange.shardCount)
        members = Cluster.Members(file?.origin ?? 0, silenceMaxMs: settings.silenceMaxMs)
        moves.mapView = exchange.view.withLock { $0?.mapView }
    }

    /// Serves until `stop`. True: the node has become a single node, and needs a fresh object.
    func runUntilStopped() -> Bool {
        updateClocks()
        startedMs = nowMs
        acceptsMinorityWrites = settings.options().minorityWrites
        health.block = .starting
        if journal.next.origin > 0 { beginRollCall() }
        var turnCheck = TurnCheck(turnNsMax: settings.turnNsMax)
        while !hasEnded, !admissions.isOver {
            var events: [EngineEvent] = []
            if let link {
                events = link.waitForEvents(
                    timeoutMs: waitMs, alsoReadable: exchange.waker.descriptor)
            } else {
                var descriptor = pollfd(
                    fd: exchange.waker.descriptor, events: Int16(POLLIN), revents: 0)
                _ = unsafe poll(&descriptor, 1, journal.next.origin > 0 ? 100 : 1000)
            }
            turnCheck.beginTurn(
                atNs: Clock.kernelMonotonicNs(), processorNs: Clock.threadCPUTimeNs())
            updateClocks()
            detectStall()
            updateStrongLogMajority()
            for message in exchange.drainThreadMessages() { handle(message) }
            for event in events { handle(event) }
            handleFinishedSaves()
            runTurn()
            runRollCall()
            pollAdmissions()
            // A turn that starts or stops the engine may wait.
            if isConnected { reportIfSlow(turnCheck) }
        }
        shutDown()
        return endMs == nil
    }

    private var hasEnded: Bool {
        guard let endMs else { return false }
        return nowMs >= endMs || !isConnected || replica?.unstored.isEmpty != false
    }

    private var waitMs: Int {
        guard let replica else { return 1000 }
        let isIdle = replica.unstored.isEmpty && engineRequests.isEmpty && receiptWaits.isEmpty
        let isHurried =
            awaitsReplicasUntilMs > 0 || nowMs < max(provisionSoonUntilMs, readiness.graceUntilMs)
        let pauseMs = isIdle && copying == nil && !isHurried ? 100 : Self.soonMs
        let dueMs = min(nowMs + pauseMs, health.sendDueMs, electionDueMs ?? .max)
        // Without a wait the link would not read.
        return Int(max(1, dueMs - nowMs))
    }

    func makeTicket(for request: EngineRequest) -> UInt64 {
        lastTicket += 1
        engineRequests[lastTicket] = request
        return lastTicket
    }

    // MARK: Beginning and ending

    /// Starts taking part in the cluster recorded in the journal.
    func startMembership() {
        let file = journal.next
        lease = WriteLease(
            file.origin, silenceMs: settings.silenceMaxMs,
            firstTicket: UInt64(max(0, wallMs)) << 10, at: nowMs)
        groupLeases = GroupLeases(
            file.origin, silenceMs: settings.silenceMaxMs, firstTicket: UInt64(max(0, wallMs)) << 10
        )
        serving = Serving(file.origin, at: startedMs)
        isClosed = file.isNew
        if file.isNew { awaitsReplicasUntilMs = nowMs + Self.replicasTimeoutMs }
        startEpochAndEngine()
    }

    /// Begins an epoch and starts the engine.
    func startEpochAndEngine() {
        let file = journal.next
        guard saveAndWait(journal.withNextEpoch) else { return terminateProcess() }
        beginEpoch()
        beginStrongLog()
        reportLoss(of: guardOrder.dropHeldMessages())
        beginLogWatch()
        beginFlows()
        members = Cluster.Members(file.origin, silenceMaxMs: settings.silenceMaxMs)
        for origin in file.membership.origins { members.add(origin, at: nil) }
        unread = Set(others)
        readiness.round = nil
        if catchUp != .done { markFallenBehind() }
        beginLivenessGracePeriod()
        exchange.sendToAllShards(.share(origin: file.origin, after: file.reserved, isNew: isClosed))
        startEngine()
        log.info(
            "cluster", ("id", file.clusterID), ("origin", Int(file.origin)),
            ("members", file.membership.members.map(\.address).joined(separator: ",")))
    }

    /// The epoch must be on the disk, or else the node must stop. The next start would take its
    /// directory for an outdated copy, if the members had seen an epoch that the directory lacks.
    private func beginEpoch() {
        journal.next.epoch += 1
        invariant(journal.written.epoch == journal.next.epoch, "an epoch began before it was saved")
        let file = journal.next
        let found = file.recovered
        replica = Replica(
            file.origin, epoch: file.epoch, members: file.membership.origins, from: found)
        replica?.heartbeatMs = settings.heartbeatMs
        covered = nil
        syncing = nil
        copying = nil
        isRepeatDue = found.repeats
    }

    private func enforceUnstoredLimit() {
        guard replica?.unstoredBytes ?? 0 > Self.unstoredBytesMax, !isSavingEpoch else { return }
        isSavingEpoch = true
        syncing = nil
        beginSaving(journal.withNextEpoch) { thread, isSaved in
            thread.isSavingEpoch = false
            if isSaved { thread.dropUnstoredChanges() } else { thread.terminateProcess() }
        }
    }

    /// Drops the queue of unstored changes when the engine accepts no appends, for example without a majority. The
    /// changes are on the shards' disks, and a new epoch rereads them once the engine is back.
    private func dropUnstoredChanges() {
        for (number, walk) in walks {
            if case .copy = walk.purpose { continue }
            exchange.send(.endWalk(number: number), to: min(walk.shard, exchange.shardCount - 1))
            walks[number] = nil
        }
        journal.next.last = ownReplica.end
        beginEpoch()
        isHoldingBack = true
        hasDroppedUnstored = true
        for index in receiptWaits.indices { receiptWaits[index].mark = nil }
        log.warn(
            "changes wait for the engine",
            ("hint", "other nodes get them once a majority is up"))
    }

    func startEngine() {
        do throws(EngineFailure) {
            let file = journal.next
            let link = try makeLink(file)
            link.subscribe("l.*")
            link.subscribe("m.\(file.origin)")
            link.subscribe("c.*")
            link.subscribe("n.\(file.origin)")
            link.subscribe("h.\(file.origin)")
            link.subscribe("f.\(file.origin)")
            link.subscribe("r.*")
            link.subscribe("a.\(file.origin)")
            inbox = link.newInbox()
            self.link = link
        } catch {
            log.error("engine", ("error", error.what), ("hint", error.hint))
        }
    }

    private func makeLink(_ file: ClusterFile) throws(EngineFailure) -> EngineLink {
        guard let me = file.membership[file.origin] else {
            throw EngineFailure("this node was removed from its cluster")
        }
        switch settings.engine {
        case .shared(let addresses):
            logSlowFailover(reason: "--engine names NATS servers that the node does not run")
            return EngineLink(addresses, clusterID: file.clusterID, isShared: true)
        case .own(let path):
            let binary = try EngineBinary.find(path, directory: settings.directory)
            let supervisor = try EngineThread.start(
                EngineSupervisor.Settings(
                    binary: binary, directory: settings.directory, nodeName: me.engineName,
                    clusterID: file.clusterID, keys: keys, listen: settings.engineListen,
                    advertise: settings.engineAddress, routes: routes),
                log: log, areOthersHealthy: { [survey] in survey.areAllHealthy })
            self.supervisor = supervisor
            elections = Elections(ElectionLink(clusterID: file.clusterID, keys: keys))
            return EngineLink([supervisor.status.address], clusterID: file.clusterID)
        }
    }

    /// The other members' engines.
    var routes: [String] {
        journal.next.membership.members.filter { $0.origin != journal.next.origin }
            .map(\.engineAddress)
    }

    /// Shuts the thread down. The shards have already stopped, so all their changes are on the
    /// disk.
    private func shutDown() {
        if replica != nil {
            serving.gaps.markOwnCountsFinal()
            for origin in others {
                sendServingReport(to: origin)
                send(.farewell, to: origin)
            }
            // Let the engine forward the farewell messages before it is stopped.
            _ = link?.waitForEvents(timeoutMs: 0, alsoReadable: -1)
            usleep(50_000)
            // Remote changes since the last sync are no longer merged. The engine still stores
            // them.
            var file = journal.latest
            file.last = ownReplica.end
            saveAndWait(file)
        }
        logWatch.file?.close()
        supervisor?.stop()
    }

    // MARK: A turn

    private func runTurn() {
        if replica != nil { advanceRegrouping() }
        enforceUnstoredLimit()
        if replica != nil {
            pollElection()
            pollStrongLog()
            releaseGuardedMessages()
            execute(ownReplica.tick(at: nowMs, &journal))
            flushToShards()
            if isRepeatDue, ownReplica.isFenced {
                isRepeatDue = false
                isHoldingBack = false
                let file = journal.next
                startWalk(for: .repeating, after: file.storedStamp, origin: file.origin)
            }
            advanceMoves()
            continueWalks()
            pollIncomingCopy()
            if syncing == nil, !isSavingEpoch, nowMs >= nextSyncMs { requestShardSync() }
            provisionStreams()
        }
        pollFlows()
        checkDiskStall()
        sendHealth()
        advanceBackupCut()
        advanceLease()
        pollReceipts()
        pollPeerQueries()
        if nowMs >= checksDueMs {
            checksDueMs = nowMs + 1000
            pollEngine()
            removeFormerEngines()
            removeForgottenMembers()
            runAuditIfDue()
            if isConnected, let replica {
                // A node that was cut off has missed the live messages about members.
                requestMembership()
                maintainStrongLog()
                probeStrongLog()
                requestMissedChanges(replica.gaps)
                for origin in others where !members.isAlive(origin, at: nowMs) {
                    execute(replica.pollChain(of: origin))
                }
            }
            if isConnected, isLeader, nowMs >= trimDueMs {
                trimDueMs = nowMs + Self.trimEveryMs
                link?.trimChains(ticket: makeTicket(for: .trim))
            }
        }
        if nowMs >= viewDueMs {
            viewDueMs = nowMs + (awaitsReplicasUntilMs > 0 && !isClosed ? Self.soonMs : 100)
            acceptsMinorityWrites = settings.options().minorityWrites
            updateServingState()
            checkStrongLogHealth()
            readEngineStatus()
            checkStreamReplicas()
            publishView()
            sendProblemsToMembers()
        }
        pollCatchUp()
    }

    /// Sends the shards the records that they must merge.
    func flushToShards() {
        if journal.isEpochNew {
            // Only the records wait. The member may already learn that this node follows its epoch:
            // after a crash the node meets that epoch again, and relays once more.
            journal.isEpochNew = false
            let number = beginSaving(journal.addingNewEpochs(to: journal.latest))
            exchange.sendToAllShards(.awaitFile(number: number))
        }
        sendGuardsToShards()
        if journal.hasMerges {
            for (shard, entries) in journal.takeMerges().enumerated() where !entries.isEmpty {
                exchange.mergingBytes.add(
                    entries.reduce(0) { $0 + $1.value.count }, ordering: .relaxed)
                exchange.send(.merge(entries), to: shard)
            }
        }
        sendLogProgressIfDue()
        if let horizon = journal.horizon {
            journal.horizon = nil
            let agreed = replica?.agreedHorizon ?? Stamp(rawValue: 0)
            exchange.sendToAllShards(.dropTombstones(upTo: horizon, agreedUpTo: agreed))
        }
    }

    var isMergeBacklogFull: Bool {
        exchange.mergingBytes.load(ordering: .relaxed) > Self.mergingBytesMax
    }

    // MARK: The shards

    private func handle(_ input: ClusterExchange.ForThread) {
        switch input {
        case .changed(let entries):
            if replica == nil || isHoldingBack || isSavingEpoch { return }
            sentCount += UInt64(entries.count)
            sentBytes += UInt64(entries.reduce(0) { $0 + $1.value.count })
            appendToChain(entries)
        case .synced(let number, let stamp, let shard, let position):
            if replica != nil {
                shardDidSync(number: number, upTo: stamp, shard: shard, position: position)
            }
        case .walked(let number, let entries, let isEnd):
            if replica != nil { receiveSlice(ofWalk: number, entries: entries, isEnd: isEnd) }
        case .swept(let number, let isClean, let isEnd):
            if !isClean { walks[number]?.purpose = .sweep(isClean: false) }
            if replica != nil { receiveSlice(ofWalk: number, entries: [], isEnd: isEnd) }
        case .outOfMemory: refuseGains()
        case .reshard(let weights): requestReshard(weights: weights)
        case .foundEmpty(let table): moves.emptyMs[table] = nowMs
        case .joinRequested(let call, let body): receiveJoinCall(call, body: body)
        case .flows(let packets, let peer, let generation):
            flows.send(packets, to: peer, generation: generation, at: nowMs)
        case .barrierPassed(let number): shardDidPassBarrier(number)
        case .barrierFailed(let number): barriers[number] = nil
        case .wantCut(let snapshot, let groups):
            beginBackupCut(ofSnapshot: snapshot, groups: groups)
        case .wantLease(let anew): lease.request(anew: anew, at: nowMs)
        case .wantGroupLease(let group, let anew):
            groupLeases.requestLease(ofGroup: group, anew: anew, at: nowMs)
        case .disk(let shard, isFull: true): health.fullShards.insert(shard)
        case .disk(let shard, isFull: false):
            health.fullShards.remove(shard)
            markFallenBehind()
        case .wantReceipts(let wait): begin(wait)
        case .queryPeers(let query): begin(query)
        case .sendMessage(let message, let origin): send(message, to: origin)
        case .published(let channel, let message, let isSharded):
            publishToMembers(message, on: channel, isSharded: isSharded)
        case .message(let message): publishToMembers(message)
        case .forget(let origin, let isForced):
            forgotten.removeAll { $0.origin == origin }
            forgotten.append((origin, isForced))
        case .regroup(let gone): regroup(without: gone)
        case .audit: beginAudit()
        case .wantRound(let shard): strong.wanting.insert(shard)
        case .drafted(let number, let shard, let entries):
            receiveDraft(round: number, entries: entries, from: shard)
        case .stop: endMs = nowMs + Self.lingerMs
        }
    }

    /// Appends records that the shards already have to this node's chain of changes.
    func appendToChain(_ entries: [Entry]) {
        journal.isOwn = true
        for entry in entries where fitsInMessage(entry) {
            ownReplica.writeLocalChange(entry, &journal)
        }
        journal.isOwn = false
    }

    /// Whether a record fits in an engine message. One that does not would block all later records.
    /// Only a record from before the first join can be too long.
    func fitsInMessage(_ entry: Entry) -> Bool {
        if entry.value.count <= Keyspace.clusterValueBytesMax + (1 << 20) { return true }
        log.error(
            "record too long for the cluster", ("bytes", entry.value.count),
            ("hint", "it stays on this node alone: split it into records of at most 14 MiB"))
        return false
    }
}
