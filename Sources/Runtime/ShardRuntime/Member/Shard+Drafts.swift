import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Machine
package import Pools
import Replication
import Safety
import Storage
import Synchronization
import Wire

/// A shard's strong requests. They run in a draft, a scratch keyspace, so no reader, subscriber or
/// journal sees a write before the cluster has committed it. The committed records are then merged
/// like those of another node.
extension Shard {
    /// The processor time after which a draft accepts no more requests. A round costs
    /// the cluster about the same whatever its size. If the time of day counted, a node that is short
    /// of processor time would make smaller drafts, need more rounds, and fall further behind.
    private static var draftNsMax: UInt64 { 3_000_000 }
    /// Strong requests outlive disconnected clients, so the connection limit does not bound them.
    private static var strongRequestsMax: Int { 65_536 }

    var mayProposeMore: Bool {
        mutating get {
            peers.drafts.count + peers.merging.readBarrierCount < Self.strongRequestsMax
        }
    }

    package var currentDraft: Draft? { mutating get { peers.drafts.draft } }

    // MARK: Waiting

    /// Hands a request to the shard of its keys. A busy shard lets eventual requests wait for their
    /// tenant's turn, and this one overtakes them unless `sender` names that tenant.
    package mutating func proposeStrongRequest(
        _ request: StrongRequest, bytes: Int, for tenant: Tenant, on target: Int,
        behindMailOf sender: Tenant? = nil
    ) {
        request.tenant = tenant
        request.held = HeldBytes(countedIn: clientMemory, for: tenant)
        _ = request.held?.tryGrow(by: bytes, isNeeded: true)
        guard target != shardIndex else { return enqueueOnceUnlocked(request) }
        run(onShard: target, for: sender) { $0.enqueueOnceUnlocked(request) }
    }

    /// A committed change overtakes the requests that wait for its key's lock. So a client's request
    /// takes its turn among them first, or an earlier read of that client could see its result.
    private mutating func enqueueOnceUnlocked(_ request: StrongRequest) {
        guard hasLocks, request.author != nil else { return enqueueStrongRequest(request) }
        let names = request.names.filter { $0.table >= ReservedTable.count }
        let lockSet = KeyLocks.LockSet(keys: names.map { store.hash(of: $0) })
        whenUnlocked(lockSet) { $0.enqueueStrongRequest(request) }
    }

    /// Calls `step` once all shards have every strong write that was acknowledged before this call,
    /// or with false if no majority confirms that. Returns false, and never calls it, if too many
    /// requests wait.
    ///
    /// A write may be parked behind a lock, and a scan would miss it. A caller that scans nothing sets
    /// `awaitsLockedKeys` to false: guards are never parked, and work on a key waits for that key.
    public mutating func afterReadBarrier(
        awaitsLockedKeys: Bool = true, _ step: @escaping (inout Shard, Bool) -> Void
    ) -> Bool {
        guard mayProposeMore else { return false }
        let request = StrongRequest(then: { shard, isConfirmed in
            guard isConfirmed, awaitsLockedKeys else { return step(&shard, isConfirmed) }
            shard.afterMergingOnAllShards { step(&$0, true) }
        })
        enqueueStrongRequest(request)
        return true
    }

    mutating func enqueueStrongRequest(_ request: StrongRequest) {
        // The node has become a single one while the request was on its way to this shard.
        guard store.isInCluster || !request.writes else { return request.fail(&self, .noMajority) }
        let lastWriteMs = peers.exchange.lastStrongWriteMs.load(ordering: .relaxed)
        switch peers.drafts.enqueue(request, atMs: turn.nowMs, lastWriteMs: lastWriteMs) {
        case .notYet: break
        case .now: requestConsensusRound()
        case .after(let ms):
            after(ms: ms) { shard in
                shard.peers.drafts.roundTimerDidEnd()
                shard.requestConsensusRound()
            }
        }
    }

    private mutating func requestConsensusRound() {
        guard peers.drafts.requestRoundIfNeeded() else { return }
        peers.exchange.sendToThread(.wantRound(shard: shardIndex))
    }

    private mutating func failStrongRequest(_ queued: QueuedRequest) {
        if queued.request.writes { Self.reportWriteRefusal(.noMajority) }
        queued.request.fail(&self, queued.mayTakeEffect ? .unconfirmed : .noMajority)
    }

    @inline(never)
    mutating func expireStrongRequests() {
        for queued in peers.drafts.takeExpired(atMs: turn.nowMs) { failOverdueRequest(queued) }
    }

    /// The majority is blamed only if this node knows of no cause of its own.
    private mutating func failOverdueRequest(_ queued: QueuedRequest) {
        if queued.awaitsMerge {
            let message: ErrorText = "The key is locked, so nothing was changed: try again"
            let refusal = RequestRefusal(status: .serviceUnavailable, message: message)
            return queued.request.fail(&self, .refused(refusal))
        }
        guard
            peers.exchange.backlog.lockStallSinceMs != nil || peers.leaseWaiters.block == .diskFull
        else {
            return failStrongRequest(queued)
        }
        queued.request.fail(&self, .stalled(mayTakeEffect: queued.mayTakeEffect))
    }

    mutating func failAllStrongRequests() {
        for queued in peers.drafts.takeAll() { failStrongRequest(queued) }
    }

    /// Answers the requests of the last draft. If it was committed, its records are merged by now,
    /// or parked.
    mutating func completeDraftedRequests(isCommitted: Bool) {
        store.dropTrimmedPages()
        for queued in peers.drafts.takeDrafted() {
            if isCommitted, let reply = queued.reply {
                afterMerging(queued.request.names[...], reply)
            } else {
                failStrongRequest(queued)
            }
        }
    }

    /// Call when the last parked change of a key is merged.
    mutating func resumeRequestsAwaitingMerges() {
        guard let overdue = peers.drafts.resumeAfterMerge(atMs: turn.nowMs) else { return }
        for queued in overdue { failOverdueRequest(queued) }
        requestConsensusRound()
    }

    // MARK: Drafting

    /// Runs the oldest requests and sends their records to the cluster thread. This replaces the
    /// previous draft.
    mutating func draftStrongRequests(
        round: UInt64, after stamp: Stamp, atMs timeMs: Int64, replicas: Int
    ) {
        applyNewGuards()
        peers.guards.didReceiveLog(upTo: stamp)
        peers.drafts.beginRound(replicas: replicas)
        holdRequestsOfWaitingTables()
        var entries: [Entry] = []
        if !peers.drafts.queued.isEmpty {
            // Expiry and retention go by the round's time, which a majority has confirmed.
            let ownTimeMs = turn.wallMs
            turn.wallMs = timeMs
            store.setWallClock(ms: timeMs)
            runStrongRequestsInDraft(after: stamp)
            turn.wallMs = ownTimeMs
            store.setWallClock(ms: ownTimeMs)
            switch takeProposal() {
            case .records(let written): entries = written
            case .failed(let failure):
                let request = peers.drafts.takeRequestThatFailedDraft()
                request.fail(&self, failure)
            }
        }
        peers.exchange.sendToThread(.drafted(number: round, shard: shardIndex, entries))
        peers.drafts.didSendDraft()
        requestConsensusRound()
    }

    private mutating func runStrongRequestsInDraft(after stamp: Stamp) {
        let parkedNames = queuedNamesWithParkedChanges()
        peers.drafts.beginDraft(parkedNames: parkedNames)
        if currentDraft == nil, let draft = try? Draft(DraftRecords(store.keyspace.makeDraft())) {
            peers.drafts.adopt(draft)
        }
        let draft = currentDraft
        draft?.records.advanceClock(to: max(stamp, store.keyspace.clock.last))
        let endNs = Clock.monotonicNs() + Self.draftNsMax
        let processorEndNs = Clock.threadCPUTimeNs() + Self.draftNsMax
        while let request = peers.drafts.nextToDraft {
            let reply = runStrongRequest(request, in: draft)
            peers.drafts.didDraft(request, reply: reply)
            if let draft, !draft.acceptsMoreRequests { break }
            // The second clock takes a system call.
            if Clock.monotonicNs() > endNs, Clock.threadCPUTimeNs() > processorEndNs { break }
        }
        peers.drafts.endDraft()
    }

    private mutating func queuedNamesWithParkedChanges() -> Set<RecordName> {
        guard !peers.merging.parked.isEmpty else { return [] }
        let names = peers.drafts.queued.flatMap(\.request.names)
        return Set(names.filter { hasParkedChanges($0) })
    }

    private mutating func runStrongRequest(_ request: StrongRequest, in draft: Draft?)
        -> StrongRequest.Reply
    {
        let fail = request.fail
        guard let draft else { return { fail(&$0, .outOfMemory) } }
        if let author = request.author, store.isRevoked(author) { return { fail(&$0, .revoked) } }
        // The map is in the strong log, so the shard has the one that is in force at this sequence.
        if let group = request.names.first.flatMap({ leaseGroup(of: $0) }),
            !hasAllRecords(ofGroup: group)
        {
            return { fail(&$0, .notHere) }
        }
        if request.names.contains(where: peers.missingHeads.contains) {
            return { fail(&$0, .missingHead) }
        }
        // A read can skip the draft, unless keys are locked: a read removes expired fields, and a
        // long command may rely on the record.
        if !request.writes, !hasLocks, draft.records.names.isDisjoint(with: request.names) {
            return request.run(&self)
        }
        if request.growthBytes > 0, !store.mayGrow(by: request.growthBytes + draft.bytes) {
            return { fail(&$0, .outOfMemory) }
        }
        for name in request.names where !draft.records.names.contains(name) {
            guard store.copy(name, into: draft.records) else { return { fail(&$0, .tooLarge) } }
        }
        request.prepare?(&self, draft)
        let stamp = draft.records.keyspace.clock.last
        let isOrdered = request.names.contains { store.isOrdered($0.table) }
        draft.records.setOrigin(isOrdered ? Stamp.agreedOrigin : store.pendingChanges.origin)
        draft.willRunRequest()
        store.enter(draft.records)
        let reply = request.run(&self)
        store.leave(draft.records)
        let parts = store.takeDraftedParts()
        draft.records.names.formUnion(parts)
        collectWrittenRecords(request.names + parts, after: stamp, in: draft)
        if draft.hasScriptAdded, !store.mayGrow(by: draft.bytes) {
            draft.failRunningRequest(.outOfMemory)
        }
        return reply
    }

    /// Empties the draft, and returns the records that were written in it.
    private mutating func takeProposal() -> Draft.Proposal {
        guard let draft = currentDraft else { return .records([]) }
        store.empty(draft.records)
        return draft.takeProposal()
    }

    /// Adds the records that a request has written, so subscribers get an event for each request.
    private mutating func collectWrittenRecords(
        _ names: [RecordName], after stamp: Stamp, in draft: Draft
    ) {
        let edits = store.takeDraftedEdits()
        var entries: [Entry] = []
        var bytes = draft.bytes
        for name in Set(names) where bytes <= StrongLog.proposalBytesMax {
            let record = unsafe name.key.withUnsafeBytes {
                unsafe draft.records.keyspace.recordOrTombstone(
                    for: Key(name.table, $0, hasher: store.keyspace.hasher))
            }
            guard let record = unsafe record, unsafe record.stamp > stamp else { continue }
            var entry: Entry
            // An edit will do if it is all that the request has done to the head.
            if let edit = edits[name], edit.base <= stamp, unsafe edit.entry.stamp == record.stamp,
                !isGroupBeingCopied(of: name)
            {
                entry = edit.entry
                entry.key = MissingHeads.editMark
            } else {
                entry = unsafe Store.replicationEntry(
                    of: record, tables: store.tables, owners: store.owners,
                    contentTypes: store.contentTypes)
                if !entry.isGuard { entry.key = logHeadTableName(of: name, writtenWith: names[0]) }
            }
            bytes += StrongLog.bytes(of: [entry])
            entries.append(entry)
        }
        draft.add(entries.sorted { $0.stamp < $1.stamp })
    }

    /// A member that gains the group may get an edit before the copy brings its head.
    private mutating func isGroupBeingCopied(of name: RecordName) -> Bool {
        guard let group = leaseGroup(of: name) else { return false }
        return store.mapView?.map.groups[group].roles.values.contains(.gains) == true
    }

    /// See `Store.spaceAndTableOfLog`. The anchor may still be in the draft, so the request's key
    /// says it.
    private mutating func logHeadTableName(of name: RecordName, writtenWith first: RecordName)
        -> [UInt8]
    {
        guard name.table == ReservedTable.logs, store.mapView != nil else { return [] }
        guard first.table == ReservedTable.logs else { return store.spaceAndName(of: first.table) }
        let key = name.key
        return store.spaceAndTableOfLog(owning: key.bytes, in: name.table)
    }
}
