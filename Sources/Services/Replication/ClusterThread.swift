import Cluster
import Engine
import Glibc
import Machine

/// The extra thread of a cluster node: a loop that hands each event to the part that owns its
/// state. It has no state and no rules of its own.
///
/// It sends the shards' changes to other nodes and delivers remote changes to the shards. Only
/// requests for keys that this node does not hold go through it.
final class ClusterThread: ClusterPart {
    let core: MemberCore
    private let health = OwnHealth()
    private let syncs: Syncs
    private let logWatch: LogWatch
    private let streams: EngineStreams
    private let monitor: EngineMonitor
    private let regrouping: Regrouping
    private let leases: Leases
    private let receipts: ReceiptWaits
    private let catchUp: CatchUp
    private let moves: Moves
    private let strong: StrongLog
    private let copies: Copies
    private let changes: IncomingChanges
    private let audits: Audits
    private let flows: Flows
    private let serving: Serving
    private let queries: PeerQueries
    private let reports: HealthReports
    private let problems: ClusterProblems
    private let participation: Participation
    private let rollCalls: RollCalls
    private let document: MembershipDocument
    private let founding: Founding
    private let admissions: Admissions

    init(_ host: ClusterHost, file: ClusterFile?) {
        core = MemberCore(host, file: file ?? ClusterFile())
        syncs = Syncs(core)
        logWatch = LogWatch(core)
        streams = EngineStreams(core)
        monitor = EngineMonitor(core, health: health, logWatch: logWatch, streams: streams)
        regrouping = Regrouping(core, syncs: syncs, logWatch: logWatch)
        leases = Leases(core, health: health, syncs: syncs)
        receipts = ReceiptWaits(core, leases: leases)
        catchUp = CatchUp(core, health: health)
        moves = Moves(core, health: health, leases: leases, catchUp: catchUp)
        strong = StrongLog(core, watch: logWatch, regrouping: regrouping, moves: moves)
        copies = Copies(
            core: core, leases: leases, moves: moves, strong: strong, logWatch: logWatch,
            regrouping: regrouping)
        changes = IncomingChanges(core, health: health, leases: leases, catchUp: catchUp)
        audits = Audits(core, catchUp: catchUp)
        flows = Flows(core)
        serving = Serving(core, health: health, catchUp: catchUp, strong: strong)
        queries = PeerQueries(core, leases: leases, catchUp: catchUp)
        reports = HealthReports(
            core, health: health, leases: leases, catchUp: catchUp, serving: serving, moves: moves,
            monitor: monitor)
        problems = ClusterProblems(core, logWatch: logWatch, monitor: monitor, moves: moves)
        participation = Participation(
            core, syncs: syncs, leases: leases, catchUp: catchUp, strong: strong, serving: serving,
            flows: flows, streams: streams)
        rollCalls = RollCalls(
            core, participation: participation, regrouping: regrouping, serving: serving)
        document = MembershipDocument(
            core, participation: participation, rollCalls: rollCalls, streams: streams)
        founding = Founding(
            core, participation: participation, syncs: syncs, catchUp: catchUp, moves: moves,
            problems: problems)
        admissions = Admissions(
            core, founding: founding, participation: participation, rollCalls: rollCalls,
            regrouping: regrouping, streams: streams, monitor: monitor, moves: moves)
    }

    /// Serves until `stop`, or until the node has become a single node. Then it returns the
    /// settings for a fresh object.
    func runUntilStopped() -> ClusterSettings? {
        core.updateClocks()
        clock.markStart()
        roster.readOptions()
        if me > 0 { rollCalls.begin() }
        var turnCheck = TurnCheck(turnNsMax: settings.turnNsMax)
        while !participation.hasEnded, founding.settingsAsSingleNode == nil {
            let events = waitForEvents()
            turnCheck.beginTurn(
                atNs: Clock.kernelMonotonicNs(), processorNs: Clock.threadCPUTimeNs())
            runTurn(events)
            // A turn that starts or stops the engine may wait.
            if engine.isConnected { problems.reportIfSlow(turnCheck) }
        }
        participation.sayFarewell()
        logWatch.close()
        shards.dropWaiting()
        engine.supervisor?.stop()
        return participation.isStopping ? nil : founding.settingsAsSingleNode
    }

    private func waitForEvents() -> [EngineEvent] {
        let waker = exchange.threadWaker.descriptor
        if engine.isStarted { return engine.waitForEvents(timeoutMs: waitMs, alsoReadable: waker) }
        var descriptor = pollfd(fd: waker, events: Int16(POLLIN), revents: 0)
        _ = unsafe poll(&descriptor, 1, me > 0 ? 100 : 1000)
        return []
    }

    private var waitMs: Int {
        guard local.isMember else { return 1000 }
        let isIdle =
            local.ownReplica.unstored.isEmpty && engine.requests.isEmpty && receipts.isEmpty
            && !incomingCopy.isActive && !streams.isHurried && nowMs >= catchUp.graceUntilMs
        let pauseMs = isIdle ? 100 : TurnClock.soonMs
        let dueMs = min(
            nowMs + pauseMs, clock.dueMs(of: .healthReport), strong.electionDueMs ?? .max)
        // Without a wait the link would not read.
        return Int(max(1, dueMs - nowMs))
    }

    // MARK: A turn

    private func runTurn(_ events: [EngineEvent]) {
        core.updateClocks()
        if leases.detectStall() { catchUp.markFallenBehind() }
        strong.updateMajority()
        for message in exchange.drainThreadMessages() { handle(message) }
        for event in events where local.isMember { handle(event) }
        switch syncs.handleFinishedSaves() {
        case .began: receipts.didDropUnstoredChanges()
        case .notSaved: participation.terminateProcess()
        case nil: break
        }
        let step = regrouping.advance()
        if case .rebuild(let membership, let id) = step {
            participation.rebuild(as: membership, clusterID: id, for: regrouping, monitor: monitor)
        }
        if local.isMember { replicate() }
        serveRequests()
        if clock.isDue(.checks) { runChecks() }
        if clock.isDue(.view) { updateView() }
        catchUp.poll(with: strong)
        rollCalls.poll()
        // These come last, because the turn must not go on once the node is alone.
        if step == .continueAlone { return founding.continueAsLastSurvivor() }
        admissions.undoOverdueJoins(in: document)
    }

    private func replicate() {
        syncs.appendWaitingEvictions()
        syncs.enforceUnstoredLimit()
        strong.poll()
        shards.releaseGuardedMessages()
        chain.tick()
        shards.flush()
        syncs.repeatEarlierChangesIfDue()
        moves.advance()
        walks.advance(unstoredBytes: local.ownReplica.unstoredBytes)
        incomingCopy.poll()
        syncs.beginIfDue()
        streams.provision()
    }

    private func serveRequests() {
        flows.poll()
        reports.checkDiskStall()
        reports.sendIfDue()
        leases.advance(membershipBlock: participation.block)
        if !receipts.isEmpty { receipts.poll(hasUnchainedWrites: syncs.hasUnchainedWrites) }
        queries.poll()
    }

    private func runChecks() {
        clock.schedule(.checks, inMs: 1000)
        monitor.poll()
        monitor.removeFormerEngines()
        document.removeForgottenMembers()
        audits.beginIfDue()
        if engine.isConnected, local.isMember {
            // A node that was cut off has missed the live messages about members.
            engine.readMembership()
            strong.maintain()
            changes.requestMissed()
        }
        if monitor.isLeader { streams.trimChainsIfDue() }
    }

    private func updateView() {
        clock.schedule(
            .view, inMs: streams.awaitsReplicas && !shards.isClosed ? TurnClock.soonMs : 100)
        roster.readOptions()
        serving.updateReadiness()
        strong.checkHealth(with: monitor)
        monitor.readStatus()
        streams.checkReplicas()
        if me > 0 { publishView() }
        problems.sendToMembers()
    }

    private func publishView() {
        roster.updateAlive()
        if local.isMember {
            roster.warnOfAbsentMembers()
            roster.logChangeOfMajority()
            problems.warnOfLostWrites()
        }
        catchUp.updateReachableMembers()
        reports.checkBallot()
        reports.sendIfDue()
        catchUp.endStartIfComplete()
        moves.publishMapView()
        let view = ClusterView(
            of: core, health: health, catchUp: catchUp, leases: leases, serving: serving,
            moves: moves, logWatch: logWatch, monitor: monitor, streams: streams,
            regrouping: regrouping, audits: audits.counts, strongLog: strong.counts,
            problems: problems.rowsOfOthers)
        problems.report(view)
        view.publish(in: exchange)
    }

    // MARK: The shards

    private func handle(_ input: ClusterExchange.ForThread) {
        switch input {
        case .changed(let entries): syncs.append(newChanges: entries)
        case .synced(let number, let stamp, let shard, let position):
            syncs.shardDidSync(number: number, upTo: stamp, shard: shard, position: position)
        case .walked(let number, let entries, let isEnd):
            handle(entries, ofWalk: number, isEnd: isEnd)
        case .swept(let number, let isClean, let isEnd):
            if !isClean { walks.didLeaveRecords(inSweep: number) }
            handle([], ofWalk: number, isEnd: isEnd)
        case .outOfMemory: moves.refuseGains()
        case .reshard(let weights): moves.requestReshard(weights: weights)
        case .foundEmpty(let table): moves.didFindEmpty(table)
        case .joinRequested(let call, let body): admissions.receive(call, body: body)
        case .flows(let packets, let peer, let generation):
            flows.send(packets, to: peer, generation: generation)
        case .barrierPassed(let number): shards.shardDidPassBarrier(number)
        case .barrierFailed(let number): shards.shardDidFailBarrier(number)
        case .wantCut(let snapshot, let groups):
            leases.beginBackupCut(ofSnapshot: snapshot, groups: groups)
        case .wantLease(let anew): leases.request(anew: anew)
        case .wantGroupLease(let group, let anew): leases.request(group: group, anew: anew)
        case .disk(let shard, let isFull):
            health.recordDisk(of: shard, isFull: isFull)
            if !isFull { catchUp.markFallenBehind() }
        case .wantReceipts(let wait): receipts.begin(wait)
        case .queryPeers(let query): queries.begin(query)
        case .sendMessage(let message, let origin): chain.send(message, to: origin)
        case .published(let channel, let message, let isSharded):
            serving.publish(message, on: channel, isSharded: isSharded)
        case .message(let message): serving.publish(message)
        case .forget(let origin, let isForced): document.forget(origin, isForced: isForced)
        case .regroup(let gone):
            if participation.prepareForcedRemoval() { regrouping.planRemoval(of: gone) }
        case .audit: audits.begin()
        case .wantRound(let shard): strong.requestRound(for: shard)
        case .drafted(let number, let shard, let entries):
            strong.receiveDraft(entries, of: shard, round: number)
        case .stop: participation.beginStopping()
        }
    }

    private func handle(_ entries: [Entry], ofWalk number: UInt64, isEnd: Bool) {
        guard local.isMember,
            let (purpose, isDone) = walks.didReceiveSlice(of: number, isEnd: isEnd)
        else { return }
        switch purpose {
        case .relay:
            chain.append(entries)
            if isDone { local.didWriteRelay() }
        case .repeating:
            chain.append(entries)
            if isDone { syncs.didRepeatEarlierChanges() }
        case .audit(let scan): audits.didScan(entries, for: scan, isDone: isDone)
        case .sweep(let isClean): if isDone { local.didSweep(isClean: isClean) }
        case .copy(let copy): copies.send(entries, of: copy, walk: number, isLast: isDone)
        }
    }

    // MARK: The engine

    private func handle(_ event: EngineEvent) {
        switch event {
        case .connected:
            engine.didConnect()
            streams.didConnect()
            engine.readMembership()
        case .disconnected(let reason):
            engine.didDisconnect(because: reason)
            catchUp.markFallenBehind()
            leases.beginGracePeriod()
        case .message(let subject, let payload, let replyTo):
            handle(payload, on: subject, replyTo: replyTo)
        case .followed(StrongLog.subject, let stored): strong.receive(stored)
        case .followed(_, let stored): forget(document.receive(stored))
        case .appended(let ticket, let result): handle(result, ticket: ticket)
        case .read(let ticket, let messages, let isWhole):
            switch engine.takeRequest(ticket) {
            case .chain(let origin):
                changes.receive(messages, of: origin, isWhole: isWhole, strong: strong)
            case .members: forget(document.didRead(last: messages.last, isWhole: isWhole))
            case .proposals: strong.didRead(messages, isWhole: isWhole)
            default: break
            }
        case .readFailed(let ticket, _):
            if case .chain(let origin) = engine.takeRequest(ticket) {
                catchUp.markChainRead(of: origin)
            }
        case .done(let ticket, let failure):
            streams.didFinish(engine.takeRequest(ticket), failure: failure)
        }
    }

    private func handle(_ result: Appended, ticket: UInt64) {
        switch engine.takeRequest(ticket) {
        case .batch(let expected):
            logWatch.record(result, of: .ownChain, expected: expected)
            chain.didAppend(result)
        case .membership(let membership, let request, let expected):
            logWatch.record(result, of: .membership, expected: expected)
            forget(document.didAppend(membership, result))
            if let request { admissions.didAppend(membership, for: request, result) }
        case .probe(let known): logWatch.record(result, of: .strongLog, expected: known)
        case .strong(let id, let sentMs):
            strong.didAppend(id, result, ticket: ticket, sentMs: sentMs)
        case nil, .end, .chain, .proposals, .members, .provision, .replicaCheck, .trim: break
        }
    }

    private func forget(_ removed: [Origin]) {
        for origin in removed {
            receipts.forget(origin)
            moves.forget(origin)
            serving.forget(origin)
        }
    }

    // MARK: The other members

    private func handle(_ payload: [UInt8], on subject: String, replyTo: String?) {
        if subject == "l.0" {
            // The trial engine of a joining node asks for a heartbeat.
            engine.publish("l.\(me)", [])
        } else if subject.hasPrefix("l.") || subject.hasPrefix("m.") {
            let message = GuardedMessage(packed: payload)
            guard let batch = Batch(packed: message.bytes), batch.origin != me else { return }
            markAlive(batch.origin)
            roster.recordClaim(of: batch)
            shards.afterGuards(of: batch.origin, upTo: message.guardStamp, bytes: payload.count) {
                self.changes.merge(live: batch)
            }
        } else if subject.hasPrefix("f.") {
            let message = GuardedMessage(packed: payload)
            guard let batch = FlowBatch(packed: message.bytes),
                local.membership[batch.origin] != nil
            else { return }
            markAlive(batch.origin)
            shards.afterGuards(of: batch.origin, upTo: message.guardStamp, bytes: payload.count) {
                self.flows.receive(batch)
            }
        } else if subject.hasPrefix("h.") {
            guard let (sender, message) = PeerMessage.unpack(payload),
                local.membership[sender] != nil
            else { return }
            markAlive(sender)
            if !leases.isFarInFuture(message) { handle(message, from: sender) }
        } else if subject.hasPrefix("c.") {
            serving.receivePublished(payload)
        } else if subject.hasPrefix("a.") {
            audits.receive(payload)
        } else if subject.hasPrefix("n.") {
            if let replyTo { copies.receiveRequest(payload, replyTo: replyTo) }
        } else {
            copies.receiveReply(payload)
        }
    }

    private func markAlive(_ origin: Origin) {
        let contact = roster.recordMessage(from: origin)
        if contact.hasReturned { catchUp.recordReturn(of: origin) }
        // Until now no member could answer, and this node could not see which changes it lacks.
        if contact.isFirst { leases.markInDoubt() }
    }

    private func handle(_ message: PeerMessage, from sender: Origin) {
        leases.receive(message, from: sender)
        switch message {
        case .requestLease, .grant, .renew, .renewed, .groups, .requestRelay, .check: break
        case .serving(let report, let counts): serving.receive(report, counts, from: sender)
        case .health(let reported, let clocks, let ballot):
            catchUp.record(reported, ballot, of: sender)
            clock.record(clocks, of: sender)
            roster.record(reported, of: sender)
        case .receipt(let mark, _): receipts.record(mark, of: sender)
        case .farewell:
            roster.recordFarewell(of: sender)
            strong.expectLeaderChange()
        case .resend(let mark): chain.resend(after: mark, to: sender)
        case .awaitsTurn(let since): strong.recordWait(by: sender, since: since)
        case .synced(let sequence): strong.recordSync(upTo: sequence, of: sender)
        case .strongLog(let report): strong.receive(report, from: sender)
        case .regroup(let membership, let id): regrouping.follow(membership, clusterID: id)
        case .mapStatus(let zone, let report):
            moves.recordStatus(of: sender, zone: zone, report: report)
        case .requestEnd(let id, isPrompt: false):
            queries.sendChainEndAfterBarrier(id: id, to: sender)
        case .requestEnd(let id, isPrompt: true):
            local.scheduleHeartbeat(to: sender)
            // The caller must learn of missed messages before it is ready and gets new subscribers.
            serving.sendReport(to: sender)
            queries.sendChainEndPromptly(
                id: id, to: sender, hasUnchainedWrites: syncs.hasUnchainedWrites)
        case .requestVersions(let id, let versions, let map):
            queries.confirm(versions, underMap: map, id: id, to: sender)
        case .requestSubscribers(let id, let table, let key):
            exchange.sendToAllShards(
                .countSubscribers(table: table, key: key, id: id, caller: sender))
        case .requestClients(let id, let question):
            exchange.send(.adminQuery(question, id: id, caller: sender), to: 0)
        case .requestProblems(let id): problems.reply(id: id, to: sender)
        case .problems(let rows): problems.receive(rows: rows, from: sender)
        case .end, .applied, .subscribers, .connections, .hasVersions:
            if catchUp.receive(reply: message, from: sender) { return }
            queries.receive(reply: message, from: sender)
        }
    }
}
