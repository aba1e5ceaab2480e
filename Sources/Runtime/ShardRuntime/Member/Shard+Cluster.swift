import Accounts
import Cluster
import HTTPAPI
import HookDelivery
import Identity
import Journal
import Keyspace
import Machine
import Monitoring
import Options
import Replication
import Safety
import Storage
import Synchronization
import Wire

/// Handles the messages from the cluster thread. A record of another node is merged by its stamp,
/// then journaled and published like any other change.
extension Shard {
    /// When the shard next has cluster work to do; nil: it has none.
    var clusterDueMs: UInt64? {
        mutating get {
            if hasUnblockedChanges { return max(peers.merging.parkedDueMs, turn.nowMs) }
            if let dueMs = peers.merging.inboxDueMs { return max(dueMs, turn.nowMs) }
            if peers.transfers.isSendingWhole {
                guard store.pendingChanges.isBacklogged else { return turn.nowMs }
                requestRetryTurn()
            }
            if !peers.barriers.isEmpty { requestRetryTurn() }
            if !store.pendingChanges.deferred.isEmpty { return store.pendingChanges.deferredDueMs }
            return peers.drafts.dueMs
        }
    }

    @inline(never)
    mutating func adjustTurnToClusterClock() {
        let offsetMs = peers.exchange.clockOffsetMs.load(ordering: .relaxed)
        turn.wallMs = ClusterClock.trustedTimeMs(
            systemMs: turn.wallMs, expectedMs: Int64(turn.nowMs) + offsetMs)
    }

    @inline(__always)
    mutating func pollCluster() {
        if !peers.drafts.queued.isEmpty { expireStrongRequests() }
        if peers.exchange.hasMessages(for: shardIndex) || !peers.merging.isIdle {
            receiveClusterMessages()
        }
    }

    @inline(never)
    private mutating func receiveClusterMessages() {
        if peers.exchange.hasMessages(for: shardIndex) {
            for clusterMessage in peers.exchange.drainMessages(for: shardIndex) {
                // On a full disk the other messages wait behind a merge.
                if case .block(let block) = clusterMessage {
                    setWriteBlock(block)
                } else if case .groupBlocks(let slow, let refused) = clusterMessage {
                    setGroupWriteBlocks(slow: slow, refused: refused)
                } else if case .noMajority = clusterMessage {
                    failAllStrongRequests()
                } else if case .readinessChanged = clusterMessage {
                    let isReady = notReadyReason == nil
                    peers.status.readinessDidChange(isReady: isReady)
                    if !isReady { streamServer.handle(.notReady, on: &self) }
                } else if case .missed(let counts) = clusterMessage {
                    streamServer.handle(.remoteMessagesLost(counts), on: &self)
                } else if case .guardsApplied = clusterMessage {
                    peers.merging.resume()
                } else if case .hooks = clusterMessage {
                    runHookService()
                } else if case .flows(let news) = clusterMessage {
                    peers.flows.incoming.append(news)
                } else if case .placement(let mapView) = clusterMessage, !store.hasJournal {
                    // The first request after loading must find the map.
                    applyClusterMap(mapView)
                } else {
                    peers.merging.receive(clusterMessage)
                }
            }
            if !peers.flows.incoming.isEmpty { receiveFlowPackets() }
        }
        // Messages from the cluster thread wait until the shard has loaded its own files.
        guard store.hasJournal else { return }
        defer { reportLockStall() }
        let mergesParked = hasUnblockedChanges && turn.nowMs >= peers.merging.parkedDueMs
        let readsInbox = turn.nowMs >= peers.merging.inboxDueMs ?? .max
        guard mergesParked || readsInbox else { return }
        let endNs = Clock.monotonicNs() + Peers.mergeNsMax
        if mergesParked { mergeUnblockedChanges(until: endNs) }
        if readsInbox { readInbox(until: endNs) }
        announceKeyChangesIfAny()
        notifyObservers(of: .recordsArrived)
        commandServer?.serveBlockedClients(on: &self)
        sendArrivedAccountsToService()
    }

    private mutating func readInbox(until endNs: UInt64) {
        while let message = peers.merging.nextMessage, handleOrPostpone(message, until: endNs) {
            peers.merging.didHandleMessage()
            if Clock.monotonicNs() > endNs { break }
        }
        peers.merging.endReading()
    }

    /// False: the message stays first in the inbox.
    private mutating func handleOrPostpone(
        _ clusterMessage: ClusterExchange.ForShard, until endNs: UInt64
    ) -> Bool {
        // Guards are never parked, so this part of the message does not wait.
        if case .logProgress(let stamp, _) = clusterMessage {
            peers.guards.didReceiveLog(upTo: stamp)
        }
        switch peers.merging.parked.isEmpty ? .free : order(of: clusterMessage) {
        case .free: return handleClusterMessage(clusterMessage, until: endNs)
        case .afterParked:
            peers.merging.postpone(.message(clusterMessage))
            return true
        case .strict:
            retryClusterMessagesLater()
            return false
        }
    }

    /// Sends the accounts that have arrived to the account service.
    mutating func sendArrivedAccountsToService() {
        let arrived = peers.merging.takeArrivedAccounts()
        guard !arrived.isEmpty else { return }
        runLater(onShard: 0) { $0.applyRemoteAccounts(arrived) }
    }

    /// Handles one message from the cluster thread. False: it is not finished yet.
    mutating func handleClusterMessage(
        _ clusterMessage: ClusterExchange.ForShard, until endNs: UInt64
    ) -> Bool {
        switch clusterMessage {
        case .share(let origin, let stamp, let isNew):
            beginReplicating(as: origin, after: stamp, isNew: isNew)
        case .open(let stamp): finishInitialSync(after: stamp)
        case .merge(let entries): return mergeRemoteEntries(entries, until: endNs)
        case .guards(let entries, let stamp): return mergeGuards(entries, at: stamp, until: endNs)
        case .skippedLog(let stamp): store.revocationHistory.recordUnknownAgreements(upTo: stamp)
        case .fence(let number, let stamp): return passFence(number, at: stamp)
        case .logProgress(let stamp, let timeMs):
            peers.merging.didMergeLog(upTo: stamp)
            store.setAgreedTime(ms: timeMs)
        case .awaitFile(let number): return pollClusterFileIsWritten(number: number)
        case .cut(let snapshot): return mayMergePastBackupCut(ofSnapshot: snapshot)
        case .sync(let number, let timeMs): beginJournalSyncForCluster(number: number, atMs: timeMs)
        case .walk(let request):
            guard case .sweep(let groups, let stamp) = request.scope else {
                return sendNextScanSlice(request)
            }
            return continueMovedGroupCleanup(request, of: groups, upTo: stamp)
        case .copiedKeys(let entries): rememberCopiedKeys(of: entries)
        case .dropGuards(let copy, let stamp):
            return dropGuards(missingFrom: copy, at: stamp, until: endNs)
        case .dropRecords(let copy): return dropRecords(missingFrom: copy, until: endNs)
        case .copyEnded: peers.walks.copyDidEnd()
        case .drop(let groups, let request):
            // The regrouping waits for a sync, and these would wait for the regrouping.
            peers.missingHeads.cancelAll()
            return continueMovedGroupCleanup(request, of: groups, upTo: Stamp(rawValue: .max))
                && !peers.walks.isUnderWay(request.number)
        case .checkEmpty(let table): reportIfTableIsEmpty(table)
        case .endWalk(let number): peers.walks.cancel(number)
        case .dropTombstones(let stamp, let agreed):
            let cutoffMs = hooks.tombstoneCutoffMs(at: turn.wallMs)
            return !store.dropTombstones(upTo: stamp, agreedUpTo: agreed, madeByMs: cutoffMs)
        case .reply(let ticket, let body):
            sendReply(status: .ok, extras: .none, body: .json(body), ticket: ticket)
        case .refusal(let ticket, let status, let reason):
            let status = HTTPStatus(rawValue: status) ?? .serviceUnavailable
            sendReply(
                status: status, extras: .none, body: .error(ErrorText(reason)), ticket: ticket)
        case .barrier(let barrier, let number): return beginBarrier(barrier, number: number)
        case .lease(let hasMajority, let stamp):
            store.advanceClock(to: stamp)
            didBecomeWriteLeader(hasMajority: hasMajority)
        case .groupLeases(let groups, let stamp):
            store.advanceClock(to: stamp)
            didAcquireLeases(of: groups)
        case .block, .groupBlocks, .flows, .hooks, .noMajority, .readinessChanged, .missed,
            .guardsApplied:
            break
        case .overtaken(let groups):
            peers.status.didGetOvertaken()
            commandServer?.handle(.leasesOvertaken(groups), on: &self)
        case .silent(let origin, let sinceMs):
            peers.merging.memberDidFallSilent(origin, atMs: sinceMs)
        case .returned(let origin, let atMs): peers.merging.memberDidReturn(origin, atMs: atMs)
        case .receipts(let number, let receipts):
            let step = peers.questions.endReceiptWait(number)
            step?.invoke(&self, receipts)
        case .queryEnded(let number, let result):
            let step = peers.questions.endQuery(number)
            step?.invoke(&self, result, [:])
        case .connectionsListed(let number, let rows):
            let step = peers.questions.endQuery(number)
            step?.invoke(&self, rows.count, rows)
        case .adminQuery(let question, let id, let caller):
            answerAdminQuery(question, id: id, of: caller)
        case .draft(let round, let stamp, let timeMs, let replicas):
            draftStrongRequests(round: round, after: stamp, atMs: timeMs, replicas: replicas)
        case .verdict(let isCommitted): completeDraftedRequests(isCommitted: isCommitted)
        case .repair(let entry, let seen, let drops):
            repairRecordUnlessCommitted(entry, seen: seen, drops: drops)
        case .repropose(let entry):
            if let name = store.recordName(of: entry) { reproposeRecord(name) }
        case .slowTurn: metrics.counters.slowTurns &+= 1
        case .alone: stopReplicating()
        case .topology: notifyObservers(of: .membersChanged)
        case .placement(let mapView): applyClusterMap(mapView)
        case .countSubscribers(let table, let key, let id, let caller):
            sendSubscriberCount(table: table, key: key, id: id, to: caller)
        case .message(let message):
            peers.exchange.backlog.mergingBytes.subtract(message.byteCount, ordering: .relaxed)
            streamServer.handle(.remoteMessage(message), on: &self)
        case .published(let channel, let message, let isSharded):
            peers.exchange.backlog.mergingBytes.subtract(
                ClusterExchange.publishedBytes(channel: channel, message: message),
                ordering: .relaxed)
            commandServer?.handle(
                .remoteMessage(message, channel: channel, isSharded: isSharded), on: &self)
        }
        return true
    }

    private mutating func answerAdminQuery(_ question: AdminQuestion, id: UInt64, of caller: Origin)
    {
        handleAdminQuery(question) { shard, rows in
            shard.peers.exchange.sendToThread(.sendMessage(.connections(id: id, rows), to: caller))
        }
    }

    private mutating func beginReplicating(as origin: Origin, after stamp: Stamp, isNew: Bool) {
        store.beginReplicating(as: origin, after: stamp)
        updateTableConsistency()
        commandServer?.handle(.membershipChanged, on: &self)
        peers.status.didJoin(awaitsFirstCopy: isNew)
        // Markers from the time as a single node name no member, so the others would end the
        // presences.
        streamServer.handle(.joinedCluster, on: &self)
    }

    /// The first full copy has arrived.
    private mutating func finishInitialSync(after stamp: Stamp) {
        store.advanceClock(to: stamp)
        peers.status.didReceiveFirstCopy()
        store.catalog.refresh()
        updateTableConsistency()
        updateKeyspaceMetrics()
        didFinishLoading()
    }

    private mutating func pollClusterFileIsWritten(number: UInt64) -> Bool {
        if peers.exchange.fileWriter.hasFinishedWriting(version: number) { return true }
        peers.merging.pause(untilMs: turn.nowMs + 5)
        return false
    }

    /// Suspends the messages from the cluster thread until the first one may be able to continue.
    mutating func retryClusterMessagesLater() {
        peers.merging.pauseUntilResumed()
        scheduleRetry { $0.peers.merging.resume() }
    }

    // MARK: Merging

    mutating func mergeRemoteEntries(_ entries: [Entry], until endNs: UInt64) -> Bool {
        var bytes = 0
        defer { peers.exchange.backlog.mergingBytes.subtract(bytes, ordering: .relaxed) }
        while let entry = peers.merging.nextRecord(of: entries) {
            let value = entry.value
            guard store.hasJournalCapacity(changes: 2, valueBytes: value.count) else {
                peers.merging.pauseForJournalSpace(atMs: turn.nowMs)
                return false
            }
            if hasLocks, let name = store.recordName(of: entry), let key = blockingKey(of: name) {
                park(.record(entry), behind: key)
            } else if !mergeRemoteEntry(entry) {
                pauseForTableNumber()
                return false
            }
            bytes += value.count
            let count = peers.merging.didTakeRecord()
            // A few long records take as long as thousands of short ones.
            if bytes >= Peers.sliceBytes { break }
            if count % 16 == 0, Clock.monotonicNs() > endNs { break }
        }
        guard peers.merging.finishRecords(of: entries) else { return false }
        if store.mapView != nil { checkMemoryForIncomingGroups() }
        return true
    }

    /// False: the node has no number for the record's table. An entry that has a `RecordName` has one.
    @discardableResult
    mutating func mergeRemoteEntry(_ entry: Entry) -> Bool {
        invariant(!store.isDrafting, "the change of another node is merged into a draft")
        return unsafe entry.value.withUnsafeBytes { bytes in
            // Skip an unknown record. A member with a newer release may send one.
            guard let record = unsafe JournalRecord(encoded: bytes) else { return true }
            guard
                let table = unsafe store.findOrAddTable(in: record.space, named: record.table.bytes)
            else { return false }
            unsafe mergeRemoteRecord(record, of: entry, into: table)
            return true
        }
    }

    @unsafe private mutating func mergeRemoteRecord(
        _ record: borrowing JournalRecord, of entry: Entry, into table: TableNumber
    ) {
        if entry.isTombstone, unsafe holdsUntilBackupEnds(record) {
            return peers.backupEnd.hold(entry)
        }
        let position = store.keyspace.position
        unsafe mergeRemoteRecord(record, into: table)
        let isIgnoredSplice = entry.isSplice && store.keyspace.position == position
        if isIgnoredSplice || !peers.missingHeads.isEmpty {
            unsafe updateMissingLogHeads(after: record, entry: entry)
        }
    }

    /// Merges a change made on another node. See `Store.merge` for `replaced`.
    @unsafe mutating func mergeRemoteRecord(
        _ record: borrowing JournalRecord, into table: TableNumber, replacing replaced: Stamp? = nil
    ) {
        let absence = peers.merging.absence(of: record.stamp.origin)
        guard
            let merged = unsafe store.merge(
                record, into: table, absence: absence, replacing: replaced)
        else { return }
        if merged.losesWrite { peers.exchange.lostWrites.add(1, ordering: .relaxed) }
        // The stamps of two revocations don't say which of them ends more.
        let counts = merged.isApplied || table == ReservedTable.logins
        guard counts, table < ReservedTable.count else { return }
        let isUpdate = record.kind == .updated
        if table == ReservedTable.logs {
            if isUpdate { store.scheduleLogSweep() }
            return
        }
        let (keyBytes, value) = unsafe (Array(record.key), Array(record.value))
        let name = RecordName(table: table, key: keyBytes)
        if merged.isApplied {
            applyInternalRecord(name, value: isUpdate ? value : nil, at: record.stamp)
        }
        if table == ReservedTable.logins, isUpdate { joinRevocation(value, into: name) }
    }

    /// The node has too many tables to store a record of another node. If it skipped the record, its
    /// own next write of that key would replace it everywhere. So the merge waits, as on a full disk,
    /// for the next start, which frees the numbers of empty tables.
    @inline(never)
    private mutating func pauseForTableNumber() {
        peers.merging.pauseForJournalSpace(atMs: turn.nowMs)
        guard !peers.exchange.backlog.hasTooManyTables.exchange(true, ordering: .relaxed) else {
            return
        }
        // The cluster thread raises and clears the same problem as source 0.
        problems.raise(
            .copiesMissing, "The node has too many tables, so it lacks the records of new ones.",
            source: 1,
            advice: "Restart the node. If that does not help in a spread cluster, add nodes.")
        if store.mapView != nil { peers.exchange.sendToThread(.outOfMemory) }
    }

    /// Puts a record of an internal table into effect. `value` is nil if it was deleted.
    mutating func applyInternalRecord(_ name: RecordName, value: [UInt8]?, at stamp: Stamp) {
        let key = name.key
        switch (name.table, value) {
        case (ReservedTable.hooks, _): didReceiveHookRecord(key: key)
        case (ReservedTable.apiKeys, _):
            if let id = Identifier(key.bytes) { applyAPIKey(id, encoded: value) }
        case (ReservedTable.accounts, let value?): peers.merging.didMergeAccount(value)
        case (ReservedTable.owners, let value?):
            store.limits.quota?.markBackend(fromRecordKey: key.bytes, owners: store.owners)
            guard let id = Identifier(key.bytes) else { return }
            store.owners.addStoredName(json: value.bytes, of: id, isArrival: true)
        case (ReservedTable.owners, nil):
            if let id = Identifier(key.bytes) { restoreOwnerNameIfNeeded(of: id) }
        case (ReservedTable.logins, let value?):
            if let id = Identifier(key.bytes), let end = EndedLogins.End(id, encoded: value.bytes) {
                applyRevocation(end)
            }
        case (ReservedTable.settings, let value?): applySetting(key, value: value, at: stamp)
        default: break
        }
    }

    private mutating func applyAPIKey(_ id: Identifier, encoded: [UInt8]?) {
        let key = encoded.flatMap { StoredKey(encoded: $0) }
        if var old = accounts.keyRing.key(id) {
            old.lastUsedAtMs = key?.lastUsedAtMs ?? 0
            // Only an audit changes a key.
            if old == key { return }
            accounts.keyRing.remove(id)
            accounts.authenticator.revoke(key: old)
            nodeState.wakeAllShards()
        }
        if let key { accounts.keyRing.add(key) }
    }

    private mutating func applySetting(_ key: [UInt8], value: [UInt8], at stamp: Stamp) {
        if key == StoredSetting.functionsName {
            guard let texts = try? RDBPayload.decodeLibraries(value.bytes) else { return }
            commandServer?.handle(.librariesChanged(texts: texts), on: &self)
        } else if key == StoredSetting.restoreName {
            reportUnfinishedRestore()
        } else if let (option, text) = SharedOption.parseStored(key: key.bytes, value: value.bytes)
        {
            applyOption(option, value: text, at: stamp)
        } else if let settings = TableSettingsBody.readStored(value),
            let table = store.findOrAddTable(in: .shared, named: key.bytes)
        {
            store.registry.changeSettings(of: table, to: settings)
            nodeState.wakeAllShards()
        }
    }

    private mutating func applyRemoteAccounts(_ accounts: [[UInt8]]) {
        guard let service = self.accounts.service else { return }
        // The accounts that were loaded at the start are older.
        if isLoading { installLoadedRecords() }
        nodeState.accountChanges.add(1, ordering: .releasing)
        for encoded in accounts {
            guard let account = Account(encoded: encoded.bytes) else { continue }
            unsafe service.unsafeValue.addStoredAccount(account)
            announceAccount(account)
        }
    }

    // MARK: Walks

    /// Sends the next slice of a scan. True: the slice has been sent.
    private mutating func sendNextScanSlice(_ request: ClusterWalk) -> Bool {
        var walk = peers.walks.position(of: request.number)
        let startNs = Clock.monotonicNs()
        var entries: [Entry] = []
        var bytes = 0
        let listsOlderKeys = if case .copy = request.scope { true } else { false }
        while bytes < Peers.sliceBytes, Clock.monotonicNs() - startNs < Peers.sliceNsMax {
            if let long = walk.leftOver.popLast() {
                let isNew = store.stamp(of: long).map { $0 > request.after } == true
                guard let entry = store.replicationEntry(of: long, withValue: isNew),
                    request.scope.includes(entry)
                else { continue }
                bytes += entry.value.count
                entries.append(entry)
                continue
            }
            if walk.isAtEnd { break }
            var found: [Entry] = []
            var long: [RecordName] = []
            var cursor = walk.cursor
            let hasMap = store.mapView != nil
            let owners = store.owners
            let types = store.contentTypes
            // The table is registered, because the record's writer looked it up.
            store.catalog.refresh()
            let isMore = unsafe store.keyspace.scanRecords(&cursor) { record in
                let (isNew, isLive) = unsafe (record.stamp > request.after, !record.isTombstone)
                guard
                    unsafe (isNew || isLive && listsOlderKeys) && !Store.isLocalTable(record.table),
                    unsafe !request.isOnlyForGuards || Store.isGuard(record),
                    request.origin.map({ unsafe $0 == record.stamp.origin }) ?? true
                else { return }
                let isPart = unsafe record.table == ReservedTable.logs
                guard unsafe isPart || request.scope.includes(record, tables: store.tables) else {
                    return
                }
                // The table of a log's part takes a lookup, which has to wait for the step's end.
                if unsafe record.valueCount >= PendingChanges.longBytesMin || isPart && hasMap {
                    long.append(unsafe RecordName(table: record.table, key: Array(record.key)))
                } else {
                    unsafe found.append(
                        Store.replicationEntry(
                            of: record, tables: store.tables, owners: owners, contentTypes: types,
                            withValue: isNew))
                }
            }
            walk.cursor = cursor
            walk.leftOver += long
            walk.isAtEnd = !isMore
            bytes += found.reduce(0) { $0 + $1.value.count }
            entries += found
        }
        for index in entries.indices
        where request.marksAgreedRecords && entries[index].stamp > request.after {
            store.markIfAgreed(&entries[index])
        }
        let isEnd = peers.walks.didFinishSlice(of: request.number, at: walk)
        peers.exchange.sendToThread(
            .walked(number: request.number, entries, isEnd: isEnd))
        return true
    }
}
