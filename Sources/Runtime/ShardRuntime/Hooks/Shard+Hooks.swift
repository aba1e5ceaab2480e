import Cluster
public import HookDelivery
import Hooks
import Keyspace
import Machine
import Monitoring
import Pools
import Replication
import Safety
import Storage
import Synchronization

extension HookScan: ShardJob {
    /// Scans on, as far as the backlog of the hooks allows.
    public mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        guard let bytes = backlogBytes(in: shard.hooks, store: &shard.store) else {
            return .done(false)
        }
        shard.forwardHookChanges()
        if isAtEnd {
            return shard.store.hooked.changes.contains(where: \.isFound) ? .waits : .done(true)
        }
        return scanMore(backlogBytes: bytes, in: &shard.store) ? .more : .waits
    }
}

/// Counts one if a key has a record that the caller may read.
struct VisibilityCheck: GatherJob {
    static let kind = FlowKind.sight

    let subject: Subject
    let caller: Caller
    var groups: GroupSet?

    func step(on shard: inout Shard) -> JobStep<PrefixResult> {
        .done(PrefixResult(count: shard.store.isReadable(subject, by: caller) ? 1 : 0))
    }

    func pack(into packer: inout Packer, on shard: inout Shard) {
        packer.put(subject.text)
        shard.packCaller(caller, into: &packer)
    }

    static func unpack(from unpacker: inout Unpacker, flow: Flow, on shard: inout Shard) -> Self? {
        let subject = Subject(unpacker.readBytes())
        return shard.unpackCaller(from: &unpacker, for: flow).map {
            Self(subject: subject, caller: $0)
        }
    }
}

/// How a change reaches its hooks. The key's shard records it, shard 0 decides what is sent and
/// when, the key's shard reads the value, and the sender thread posts it.
extension Shard {
    /// The interface to the hooks, which shard 0 manages.
    public var hooks: HookExchange { nodeState.hooks }

    /// The time that each kind of hooks' work may take of a turn.
    private static var hookSliceNs: UInt64 { 200_000 }
    private static var deletionRetryMs: UInt64 { 1000 }

    // MARK: On every shard

    mutating func scheduleHookForwarding() {
        runLater(onShard: shardIndex) { $0.forwardHookChangesUntilDone() }
    }

    private mutating func forwardHookChangesUntilDone() {
        forwardHookChanges()
        guard let next = store.hooked.endForwarding() else { return }
        if next <= store.deliverable { return scheduleHookForwarding() }
        scheduleRetry { $0.forwardHookChangesUntilDone() }
    }

    fileprivate mutating func forwardHookChanges() {
        for key in hooks.moveChangesToBacklog(of: &store) {
            runLater(onShard: 0) { $0.hooks.service.recordDidExpire(key: key, in: &$0.store) }
            didReceiveHookRecord(key: key)
        }
    }

    /// Reads for a few attempts, and sends the results to shard 0 once they may be revealed.
    private mutating func readHookPayloads(_ readings: [DeliveryRead]) {
        let results = readings.map { reading in
            let key = store.withTableAndKey(reading.subject) { store, table, key in
                table.map { ($0, store.keyspace.hasher.hash($0, key)) }
            }
            // The sweep may have removed the record of a group that has left.
            let hasLeft = store.mapView?.served.has(reading.subject.group) == false
            if hasLeft || key.map({ hasLocks && mustWaitForLock($0.1) }) == true {
                let untilMs = turn.wallMs + DeliveryRead.retryMs
                return (reading.number, DeliveryRead.Result.outcome(.postponed(untilMs: untilMs)))
            }
            let result = reading.subject.withParts { _, bytes in
                unsafe reading.readMessage(
                    in: &store, key: key.map { unsafe Key($0, bytes.unsafeBuffer, hash: $1) })
            }
            return (reading.number, result)
        }
        whenCommitted { shard, isCommitted in
            shard.forwardHookChanges()
            shard.run(onShard: 0) { shard in
                for (number, result) in results {
                    shard.hooks.service.sendAttempt(
                        number,
                        result: isCommitted ? result : .outcome(.failed("The disk has failed")),
                        in: &shard.store)
                }
                if results.contains(where: { if case .message = $1 { true } else { false } }) {
                    shard.hooks.wakeSender()
                }
                if results.contains(where: { if case .outcome = $1 { true } else { false } }) {
                    shard.hooks.wakeService()
                }
            }
        }
    }

    // MARK: On shard 0

    /// A record of `ReservedTable.hooks` has come from another node, or has expired.
    mutating func didReceiveHookRecord(key: [UInt8]) {
        guard shardIndex == 0 else { return }
        // The service may write, and the store is in the middle of a merge.
        runLater(onShard: 0) { shard in
            shard.hooks.service.applyRecordChange(key: key, in: &shard.store)
            shard.hooks.wakeService()
        }
    }

    @inline(never)
    mutating func runHookService() {
        let exchange = hooks
        let service = hooks.service
        exchange.isServiceWoken.store(false, ordering: .sequentiallyConsistent)
        if isLoading {
            return exchange.scheduleServiceWake(atMs: turn.wallMs + Checkpoint.periodMs, in: &store)
        }
        service.handlePostResults(in: &store)
        service.syncPusherHook(in: &store)
        for ended in service.takeEndedHooks() { proposeDeletion(of: ended) }
        // The time of day may have been set back.
        let isPeriodOver = !(1...Checkpoint.periodMs).contains(service.periodEndMs - turn.wallMs)
        if isPeriodOver || !service.isOn || service.isHandingOver { chooseHookSender() }
        var isBusy = false
        if service.isOn {
            isBusy = repeatWithinTimeSlice { !service.loadMoreRecords(from: &$0.store) }
            if case .restoring = service.phase, !isBusy {
                runHookScan(service.beginScan(isWhole: true))
            }
        }
        switch service.phase {
        case .off, .indexing, .restoring: break
        case .scanning: isBusy = distributeChangesToHooks()
        case .dispatchingFinds:
            isBusy = distributeChangesToHooks()
            service.beginSendingIfFindsAreDispatched()
        case .sending:
            runHookScan(service.beginScanForMissedPushes())
            recoverMissedHookChanges()
            isBusy = distributeChangesToHooks()
            if isPeriodOver { beginHookCheckpointPeriod() }
            if repeatWithinTimeSlice({ service.saveNextRecord(in: &$0.store) }) { isBusy = true }
            if !service.isHandingOver, turn.wallMs >= service.pausedUntilMs, startHookDeliveries() {
                isBusy = true
            }
        }
        if isPeriodOver {
            service.followWebhooksOfOtherNodes(in: &store)
            service.periodEndMs = turn.wallMs + Checkpoint.periodMs
        }
        service.publishStatus(in: &store)
        for incident in service.takePushIncidents() { recordActivity(of: incident) }
        if isBusy { return exchange.wakeService() }
        exchange.scheduleServiceWake(atMs: service.nextWakeMs(in: &store), in: &store)
    }

    private mutating func recordActivity(of incident: PushIncident) {
        var event = ActivityEvent(address: incident.service, network: .backend)
        event.user = incident.user.isEmpty ? nil : incident.user
        event.request = "hook \(incident.hookName)"
        event.topics = Array(incident.topics.prefix(ActivityEvent.topicsMax))
        event.status = incident.status
        recordActivity(.push, event: event, because: incident.reason)
    }

    /// It tries until the cluster has decided.
    private mutating func proposeDeletion(of ended: EndedHook) {
        let service = hooks.service
        changeGuard(ended.recordName, by: nil, usesReserve: true) { shard, stored in
            let hasEnded = service.hasStillEnded(
                ended, stored: stored.value, atMs: shard.turn.wallMs)
            return (hasEnded ? .delete : .keep, hasEnded)
        } then: { shard, result in
            if case .success(let isDeleted) = result {
                return service.didDecideDeletion(of: ended, isDeleted: isDeleted, in: &shard.store)
            }
            shard.after(ms: Self.deletionRetryMs) { $0.proposeDeletion(of: ended) }
        }
    }

    /// True: more changes wait.
    private mutating func distributeChangesToHooks() -> Bool {
        let service = hooks.service
        let hasMore = repeatWithinTimeSlice {
            service.dispatchNextChange(isPush: false, in: &$0.store)
        }
        return repeatWithinTimeSlice { service.dispatchNextChange(isPush: true, in: &$0.store) }
            || hasMore
    }

    /// Repeats a step until it returns false. True: the time was over first.
    private mutating func repeatWithinTimeSlice(_ step: (inout Shard) -> Bool) -> Bool {
        let endNs = Clock.monotonicNs() + Self.hookSliceNs
        while step(&self) {
            if Clock.monotonicNs() > endNs { return true }
        }
        return false
    }

    /// The map or the living members have changed.
    mutating func reassignHookSender() {
        guard shardIndex == 0, hooks.isInUse, !isLoading else { return }
        chooseHookSender()
        hooks.wakeService()
    }

    private mutating func chooseHookSender() {
        guard hooks.service.electSendingNode(in: &store) else { return }
        let filter = hooks.service.filter
        for shard in 0..<store.shardCount { run(onShard: shard) { $0.store.setHookFilter(filter) } }
    }

    private mutating func runHookScan(_ scan: HookScan?) {
        guard let scan else { return }
        runOnAllShards(scan) { shard, _ in shard.hooks.service.endScan(scan) }
    }

    private mutating func recoverMissedHookChanges() {
        guard let step = hooks.service.beginRecoveryStep(in: &store) else { return }
        runLater(onShard: step.shard) { shard in
            var step = step
            _ = shard.repeatWithinTimeSlice { step.scanMore(in: &$0.store) }
            shard.run(onShard: 0) { [step] in
                $0.hooks.service.finishRecoveryStep(step, in: &$0.store)
            }
        }
    }

    private mutating func beginHookCheckpointPeriod() {
        guard let period = hooks.service.beginSavePeriod(in: &store) else { return }
        guard store.isInCluster else { return collectHookWatermarks(for: period) }
        // The period covers what the fastest shard has merged. Another shard may still have earlier
        // changes before it, and its watermark knows nothing of those.
        queryPeers(.merged(agreedUpTo: period.agreedStamp)) { shard, result in
            guard result == nil else { return shard.collectHookWatermarks(for: period) }
            // What is pending is stored nevertheless, and the next period asks again.
            shard.hooks.service.advanceCheckpoint(in: period, upTo: Stamp(rawValue: 0))
        }
    }

    private mutating func collectHookWatermarks(for period: HookService.Period) {
        runOnAllShards(SingleStep { $0.hookLowWatermark() }) { shard, floors in
            shard.hooks.service.advanceCheckpoint(
                in: period, upTo: floors.min() ?? Stamp(rawValue: 0))
        }
    }

    private mutating func hookLowWatermark() -> Stamp {
        // A head that this shard is fetching will bring entries of unknown age.
        guard peers.missingHeads.isEmpty else { return Stamp(rawValue: 0) }
        let watermark = store.hookLowWatermark()
        // A write to a strong table has the stamp of the member that has drafted it, and that
        // member's later plain writes may arrive first.
        guard store.isInCluster, store.catalog.hasStrongTables else { return watermark }
        return min(watermark, peers.merging.logStamp)
    }

    /// True: more attempts may be due.
    private mutating func startHookDeliveries() -> Bool {
        let service = hooks.service
        var readings: [Int: [DeliveryRead]] = [:]
        let isBusy = repeatWithinTimeSlice { shard in
            guard let reading = service.nextDeliveryRead(in: &shard.store) else { return false }
            let target = shard.owningShard(of: reading.subject)
            guard let unless = reading.hook.unless, shard.hasPresence(at: unless) else {
                readings[target, default: []].append(reading)
                return true
            }
            // A key that the hook's creator may not read counts as not held. Only its shard knows
            // its owner.
            if shard.store.mapView?.served.has(unless.group) == false {
                shard.readHookPayload(reading, on: target, unlessVisible: unless)
                return true
            }
            shard.run(onShard: shard.owningShard(of: unless)) { shard in
                var reading = reading
                reading.isUnwanted = shard.store.isReadable(unless, by: reading.caller)
                shard.run(onShard: target) { [reading] in $0.readHookPayloads([reading]) }
            }
            return true
        }
        for (target, batch) in readings { run(onShard: target) { $0.readHookPayloads(batch) } }
        return isBusy
    }

    /// Asks a replica of that key first.
    private mutating func readHookPayload(
        _ reading: DeliveryRead, on target: Int, unlessVisible held: Subject
    ) {
        let check = VisibilityCheck(subject: held, caller: reading.caller)
        gather(check, from: GroupSet(group: held.group)) { shard, result in
            guard case .success(let shown) = result else {
                let later = DeliveryQueue.Outcome.postponed(
                    untilMs: shard.turn.wallMs + Checkpoint.periodMs)
                shard.hooks.service.sendAttempt(
                    reading.number, result: .outcome(later), in: &shard.store)
                return shard.hooks.wakeService()
            }
            var reading = reading
            reading.isUnwanted = shown.count > 0
            shard.run(onShard: target) { [reading] in $0.readHookPayloads([reading]) }
        }
    }

    private mutating func owningShard(of subject: Subject) -> Int {
        store.withTableAndKey(subject) { store, table, key in
            table.map { store.shard(of: key, in: $0) } ?? 0
        }
    }

    private mutating func hasPresence(at subject: Subject) -> Bool {
        subject.withParts { name, key in
            store.table(name, adding: false).map {
                unsafe hasPresence(in: $0, key: key.unsafeBuffer)
            } ?? false
        }
    }

    /// Whether a client is present at a key now, on any living node. The linger does not count.
    mutating func hasPresence(in table: TableNumber, key: UnsafeRawBufferPointer) -> Bool {
        unsafe nodeState.presentKeys.contains(store.keyspace.hasher.hash(table, key.bytes))
    }
}
