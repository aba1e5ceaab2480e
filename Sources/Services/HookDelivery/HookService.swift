import Accounts
import Buffers
import Cluster
import Hooks
public import Identity
import Keyspace
import Machine
import Pools
public import Storage
import Synchronization

/// Keeps the `DeliveryQueue` in step with the records of hooks. It lives on shard 0, and is in use
/// on the one node that sends or, under a map, on each node for its groups. See
/// docs/internals/decisions/0034.
public final class HookService {
    public enum Phase {
        /// There is no hook, or another node sends.
        case off
        /// Reading the stored hooks, and then their deliveries, after this key.
        case indexing([UInt8]), restoring([UInt8])
        /// The shards look for changes beyond the checkpoint.
        case scanning
        /// What they have found is being dispatched. It must reach a log's delivery before any newer
        /// entry is sent.
        case dispatchingFinds
        case sending
    }

    /// The steps in which deliveries and the checkpoint are stored.
    enum Saving {
        case idle
        case queryingShards
        /// The changes that the checkpoint covers are being dispatched.
        case dispatching(Checkpoint)
        case writing(Checkpoint)
    }

    struct InFlightAttempt {
        let attempt: DeliveryQueue.Attempt
        /// The version of the hook with which the attempt began.
        var hookStamp = Stamp(rawValue: 0)
        /// Who pays for the request's memory.
        var tenant = Tenant.backend
        var part = DeliveryQueue.Part.all
        var room: LongBodies.Room?
        var url: [UInt8] = []
        var isPush = false
        var followsGap = false
        /// Without its value, the message would be shorter.
        var hasValue = false
    }

    /// A change that is being dispatched.
    struct Dispatch {
        let trigger: HookTrigger
        /// For each topic that may name the key, the hooks that are left.
        var hooks: [Set<UInt64>.Iterator]
        /// A hook may have 64 topics that name the key, and reading it takes long.
        var visited: Set<UInt64> = []
    }

    /// How long a request waits when there is no memory or descriptor for it.
    private static let memoryRetryMs: Int64 = 1000

    unowned let exchange: HookExchange
    public internal(set) var phase = Phase.off
    /// Counts the starts and ends, so that a late reply to an earlier one is ignored.
    var term = 0
    public internal(set) var filter: HookFilter?
    /// For webhooks, then for pushes.
    var indexes = [HookIndex(), HookIndex()]
    /// The push hooks of each browser's subscription.
    var browsers = HookIndex()
    var queue = DeliveryQueue()
    var inFlight: [UInt64: InFlightAttempt] = [:]
    var lastAttemptNumber: UInt64 = 0
    var dispatches: [Dispatch?] = [nil, nil]
    /// A scan looks for changes that the backlog of pushes has missed. Sending goes on meanwhile.
    var isScanningForPushes = false
    /// The recovery for which a shard takes a step now.
    var recovery: Recovery?
    /// No hook gets a change from before this time.
    var sinceMs = Int64.max
    /// The checkpoint as it is stored, and those of each group when this node began to send.
    var checkpoint = Checkpoint()
    var firstCheckpoints: [Checkpoint] = []
    /// The stored checkpoint ends before this time, whatever `checkpoint` says.
    private var checkpointLimitMs: Int64?
    var handover: HookHandover?
    /// What has been dispatched by now, and by the last period.
    var seen = Checkpoint()
    var seenBefore = Checkpoint()
    var saving = Saving.idle
    var unsaved: ArraySlice<DeliveryQueue.Unsaved> = []
    public var periodEndMs: Int64 = 0
    public internal(set) var pausedUntilMs: Int64 = 0
    /// After a revocation all hooks are checked, a few in each period.
    var sweep: [UInt8]?
    var revocationsSeen = -1
    /// In a cluster: the versions of hooks that have ended here, until the cluster has decided on
    /// their deletion. They send nothing meanwhile.
    private var endedVersions: [[UInt8]: Stamp] = [:]
    /// Those whose deletion shard 0 has yet to propose.
    private var endedHooks: [EndedHook] = []
    /// What is counted in client memory: the index, the backlogs and the deliveries.
    private(set) var heldBytes = 0
    var metrics = HookMetrics()
    var pushReports = PushReports()
    private var recentBrowsers = RecentBrowsers()
    private var isNearlyFull = false
    /// Whether `syncPusherHook` has made the stored hook agree with the environment.
    var isPusherHookSet = false
    /// When the next webhook will be late, unless it delivers.
    private(set) var lateMs: Int64?
    private var isAnyLate = false
    /// A webhook has missed changes at this node.
    private var isAnyBehind = false
    private var missedInCluster = MissedInCluster()

    init(_ exchange: HookExchange) { self.exchange = exchange }

    var hookCount: Int { indexes[0].count + indexes[1].count }
    private var indexBytes: Int { indexes[0].bytes + indexes[1].bytes + browsers.bytes }
    public var isOn: Bool { filter != nil }
    /// nil: there is no map, and this node sends for all groups or none.
    var groups: GroupSet? { filter?.groups }
    var isSending: Bool { if case .sending = phase { true } else { false } }

    // MARK: Beginning and ending

    /// Stays off if its assignment can't be stored.
    func startSending(for groups: GroupSet?, in store: inout Store) {
        stopSending(in: &store)
        if let groups, !store.storeHookAssignment(of: groups) { return }
        filter = HookFilter(seed: Randomness.uint64(), groups: groups)
        firstCheckpoints = store.hookCheckpoints(of: groups ?? .all)
        checkpoint =
            groups == nil
            ? Checkpoint(encoded: store.hookRecordValue(.checkpoint) ?? []) : Checkpoint()
        seen = checkpoint
        seenBefore = checkpoint
        phase = .indexing([])
    }

    /// Forgets all that is not stored. The checkpoint does not cover it.
    func stopSending(in store: inout Store) {
        term += 1
        queue.removeAll()
        phase = .off
        saving = .idle
        filter = nil
        indexes = [HookIndex(), HookIndex()]
        inFlight = [:]
        dispatches = [nil, nil]
        unsaved = []
        sinceMs = .max
        revocationsSeen = -1
        handover = nil
        isScanningForPushes = false
        browsers = HookIndex()
        recovery = nil
        checkpointLimitMs = nil
        exchange.backlogs.withLock { $0 = HookBacklogs(scan: $0.scan + 1) }
        reportLateWebhooks(atMs: store.wallMs)
        updateMemoryUsage(in: &store)
    }

    /// Begins or continues to hand the groups over. True: that is done.
    func continueHandover(in store: inout Store) -> Bool {
        guard isSending else { return true }
        let nowMs = store.wallMs
        var state = handover ?? HookHandover(sinceMs: nowMs, seen: seen)
        if state.checkpointMax == nil, !(groups ?? .all).isSubset(of: store.mapView?.kept ?? .all) {
            // Changes arrive up to a period out of order, and those that are late won't come now.
            state.checkpointMax =
                nowMs - state.sinceMs >= Checkpoint.periodMs ? state.seen : checkpoint
        }
        handover = state
        if case .idle = saving, state.periodsLeft <= 0 { return true }
        return abs(nowMs - state.sinceMs) > 2 * HookHandover.timeoutMs
    }

    /// The checkpoint that the period which begins now may store.
    func storableCheckpoint(atMs nowMs: Int64) -> Checkpoint {
        defer { seenBefore = seen }
        guard let state = handover else { return seenBefore }
        if inFlight.isEmpty || nowMs - state.sinceMs > HookHandover.timeoutMs {
            handover?.periodsLeft -= 1
        }
        return seenBefore.minimum(with: state.checkpointMax ?? seenBefore)
    }

    /// Reads a few more records. True: all hooks and deliveries are read.
    public func loadMoreRecords(from store: inout Store) -> Bool {
        switch phase {
        case .indexing(var after):
            let keys = store.nextHookKeys(
                withPrefix: HookRecord.hook(id: []).key, after: &after, count: 32)
            phase = keys == nil ? .restoring([]) : .indexing(after)
            for key in keys ?? [] { applyRecordChange(key: key, in: &store) }
        case .restoring(var after):
            guard
                let keys = store.nextHookKeys(
                    withPrefix: HookRecord.deliveries, after: &after, count: 32)
            else {
                return true
            }
            phase = .restoring(after)
            for key in keys { applyRecordChange(key: key, in: &store) }
        case .off, .scanning, .dispatchingFinds, .sending: return true
        }
        return false
    }

    /// Follows a record that was loaded, written or deleted.
    public func applyRecordChange(key: [UInt8], in store: inout Store) {
        guard let name = HookRecord(key) else { return }
        if case .hook(let id) = name, let hook = store.hook(id)?.hook, hook.isPush {
            recentBrowsers.add(hook)
        }
        guard let filter else { return }
        switch name {
        case .hook(let id):
            let number = store.hookNumber(id)
            let hook = store.hook(id)?.hook
            let topics = (hook?.topics ?? []).map(self.topicNumber)
            for isPush in [false, true] {
                let own = hook?.isPush == isPush ? Set(topics) : []
                let (added, removed) = indexes[isPush ? 1 : 0].setTopics(own, ofHook: number)
                exchange.backlogs.withLock {
                    $0[isPush: isPush].topics.formSymmetricDifference(added + removed)
                }
                for topic in added { filter.adjustCount(of: topic, by: 1) }
                for topic in removed { filter.adjustCount(of: topic, by: -1) }
            }
            sinceMs = min(sinceMs, hook?.sinceMs ?? .max)
            queue.updateHook(number, to: hook, atMs: store.wallMs)
            deleteOtherUsersHooks(sharingBrowserWith: hook, number: number, in: &store)
            // The node that has deleted the hook may not have had this node's last result yet.
            if hook == nil { store.deleteLastPush(ofHook: id) }
        case .pending(let id, let digest):
            guard let value = store.hookRecordValue(name) else { return }
            let isStatus = HookRecord.isStatus(digest)
            if isStatus, digest != statusDigest(in: &store), store.hook(id) != nil { return }
            if !isStatus, groups?.has(PendingDelivery.subject(of: value).group) == false { return }
            if let stored = store.hook(id),
                queue.restoreRecord(
                    value, isStatus: isStatus, of: stored.number, id: id, hook: stored.hook,
                    atMs: store.wallMs)
            {
                return
            }
            store.writeHookRecord(name, nil)
        case .seen(let id, _):
            guard let (log, offset) = readSeenRecord(name, in: &store) else { return }
            queue.markLogSeen(log, upTo: offset, for: store.hookNumber(id), atMs: store.wallMs)
        case .lastPush, .checkpoint, .assignment, .formerCheckpoint, .pushKey, .indexBytes: break
        }
    }

    /// Of the users who have given the same push subscription, only the last one keeps their hooks.
    /// Every hook passes here on a node that sends, also one that another node has taken meanwhile.
    private func deleteOtherUsersHooks(
        sharingBrowserWith hook: Hook?, number: UInt64, in store: inout Store
    ) {
        guard let hook, hook.isPush else {
            _ = browsers.setTopics([], ofHook: number)
            return
        }
        let browser = hook.browser
        _ = browsers.setTopics([browser], ofHook: number)
        let all = browsers.hooks(withTopic: browser).compactMap { store.hook(number: $0) }
            .filter { $0.hook.url == hook.url && $0.hook.secret == hook.secret }
        let last = all.max { $0.stamp < $1.stamp }
        for other in all where other.hook.creator.user != last?.hook.creator.user {
            deleteHook(other, cause: .sharedBrowser, in: &store)
        }
    }

    private func statusDigest(in store: inout Store) -> [UInt8] {
        HookRecord.statusDigest(of: groups == nil ? nil : store.pendingChanges.origin)
    }

    /// How a hook is doing on all nodes that send.
    func status(of stored: StoredHook, in store: inout Store) -> HookStatus {
        var status = isSending ? queue.status(ofHook: stored.number) : HookStatus()
        let senders: [Origin?] = store.mapView.map { Array($0.living.union([$0.me])) } ?? [nil]
        for digest in senders.map(HookRecord.statusDigest)
        where !isSending || digest != statusDigest(in: &store) {
            let value = store.hookRecordValue(.pending(id: stored.id, digest: digest))
            if let other = value.flatMap({ HookStatus(encoded: $0, of: stored.hook) }) {
                status.add(other)
            }
        }
        return status
    }

    private func topicNumber(of topic: Subject) -> UInt64 {
        topic.withParts(asTopic: true) {
            filter?.registerTopic(table: $0, key: $1, isPrefix: topic.isPrefix) ?? 0
        }
    }

    /// The value of a `seen` record is an offset, and then its log.
    func readSeenRecord(_ name: HookRecord, in store: inout Store) -> (
        log: Subject, offset: LogOffset
    )? {
        guard let value = store.hookRecordValue(name),
            let offset = unsafe value.prefix(LogOffset.textBytes).withUnsafeBytes({
                unsafe LogOffset($0.bytes)
            })
        else { return nil }
        return (Subject(Array(value.dropFirst(LogOffset.textBytes))), offset)
    }

    /// Deletes a hook that has ended without a request. In a cluster another node may have put it
    /// again, so the cluster decides.
    @discardableResult
    func deleteHook(_ stored: StoredHook, cause: HookEnd, status: Int? = nil, in store: inout Store)
        -> Reply.Status
    {
        let ended = EndedHook(stored: stored, cause: cause, status: status)
        guard !store.isInCluster else {
            if endedVersions.updateValue(stored.stamp, forKey: stored.id) != stored.stamp {
                endedHooks.append(ended)
                exchange.wakeService()
            }
            return .deleted
        }
        let written = store.writeHookRecord(.hook(id: stored.id), nil)
        applyRecordChange(key: HookRecord.hook(id: stored.id).key, in: &store)
        didDecideDeletion(of: ended, isDeleted: written == .deleted, in: &store)
        return written
    }

    public func takeEndedHooks() -> [EndedHook] {
        defer { endedHooks = [] }
        return endedHooks
    }

    public func didDecideDeletion(of ended: EndedHook, isDeleted: Bool, in store: inout Store) {
        let stored = ended.stored
        if endedVersions[stored.id] == stored.stamp { endedVersions[stored.id] = nil }
        guard isDeleted else { return }
        reportEnd(
            ofHook: stored.id, stored.hook, cause: ended.cause, status: ended.status, in: &store)
    }

    /// Whether a push hook will go on sending without another PUT, as far as this node knows.
    func isRunning(_ id: [UInt8], in store: inout Store) -> Bool {
        guard let stored = store.hook(id), endedVersions[id] != stored.stamp,
            !recentBrowsers.hasOtherUser(than: stored.hook),
            // 2.0.0 has given its hooks a shorter life.
            stored.expiresAtMs >= stored.hook.putMs + Hook.pushLifeMs
        else { return false }
        return !status(of: stored, in: &store).isStopped(stored.hook)
    }

    /// Whether the hook has still ended, now that this node has all guards and a confirmed clock.
    public func hasStillEnded(_ ended: EndedHook, stored: [UInt8]?, atMs nowMs: Int64) -> Bool {
        let hook = ended.stored.hook
        guard stored.flatMap({ Hook(encoded: $0) })?.encoded == hook.encoded else { return false }
        return ended.cause != .revoked || isRevoked(hook, atMs: nowMs)
    }

    // MARK: Creators

    /// Whether a hook has ended with its creator's account, API key or password, or by a revocation.
    func isRevoked(_ hook: Hook, atMs nowMs: Int64) -> Bool {
        let creator = hook.creator
        let credentials = exchange.credentials
        let hasKey = creator.apiKey.map { credentials.keys.isInForce($0, atMs: UInt64(nowMs)) }
        var era = credentials.revocations.currentEra(
            of: creator.user, session: creator.session ?? creator.user,
            isPrivileged: Caller(.anonymous, Caller.Rights(rawValue: creator.rights)).isPrivileged,
            nowS: UInt64(nowMs / 1000))
        // A node that has lost its database may not know the hook's API key or password yet. It must
        // not delete the hook for the whole cluster. A clock that was set back is no such reason.
        let knowsCredential =
            credentials.revocations.hasReadDatabase(sinceMs: hook.putMs)
            || hook.putMs > nowMs + HybridClock.driftMaxMs
        if !knowsCredential {
            era = EndedLogins.Era(password: creator.era.password, loggedOutS: era.loggedOutS)
        }
        return (knowsCredential && hasKey == false)
            || (hook.isPush && creator.era.hasEnded(by: era))
    }

    /// The hook, unless it has ended. One that is revoked is deleted.
    func hookUnlessRevoked(_ stored: StoredHook?, in store: inout Store) -> StoredHook? {
        guard let stored, endedVersions[stored.id] != stored.stamp else { return nil }
        guard isRevoked(stored.hook, atMs: store.wallMs) else { return stored }
        deleteHook(stored, cause: .revoked, in: &store)
        return nil
    }

    /// nil: the node has no capacity for another user or topic list.
    func creatorIdentity(of hook: Hook, in store: inout Store) -> Caller? {
        let creator = hook.creator
        let nowS = UInt64(store.wallMs / 1000)
        // The list is needed until the key's shard has read the record.
        let grants = creator.grants.map {
            exchange.credentials.grants.findOrAddNumber(
                of: Grants(packed: $0), endsAtS: nowS + 60, nowS: nowS)
        }
        guard let owner = recordOwner(for: creator.user, in: &store),
            let grants = grants ?? .some(0)
        else {
            return nil
        }
        return Caller(owner, Caller.Rights(rawValue: creator.rights), grants: grants)
    }

    private func recordOwner(for user: Identifier, in store: inout Store) -> RecordOwner? {
        return store.owners.number(adding: user, name: RawSpan()).map {
            RecordOwner(rawValue: $0)
        }
    }

    /// Deletes a user's ended hooks at once. `sweepRevokedHooks` finds those beyond the first
    /// thousand.
    public func deleteRevokedHooks(of user: Identifier, in store: inout Store) {
        var after: [UInt8] = []
        let own = HookRecord.hook(id: HookRecord.id(user: user, name: [])).key
        deleteRevokedHooks(
            among: store.nextHookKeys(withPrefix: own, after: &after, count: 1000) ?? [], in: &store
        )
    }

    func sweepRevokedHooks(in store: inout Store) {
        let revocations = exchange.credentials.revocations.changes
        if sweep == nil, revocations != revocationsSeen {
            sweep = []
            revocationsSeen = revocations
        }
        guard var after = sweep else { return }
        let keys = store.nextHookKeys(
            withPrefix: HookRecord.hook(id: []).key, after: &after, count: 256)
        sweep = keys == nil ? nil : after
        deleteRevokedHooks(among: keys ?? [], in: &store)
    }

    private func deleteRevokedHooks(among keys: [[UInt8]], in store: inout Store) {
        for key in keys {
            if case .hook(let id) = HookRecord(key) {
                _ = hookUnlessRevoked(store.hook(id), in: &store)
            }
        }
    }

    // MARK: Dispatching changes

    /// Gives one change to one hook of a kind. False: that backlog is empty.
    public func dispatchNextChange(isPush: Bool, in store: inout Store) -> Bool {
        let kind = isPush ? 1 : 0
        if dispatches[kind] == nil {
            let (trigger, missed) = exchange.backlogs.withLock {
                ($0[isPush: isPush].takeNext(), $0.webhooks.takeMissed())
            }
            if !missed.isEmpty { recordMissedForAllWebhooks(missed, in: &store) }
            guard let trigger else { return false }
            var hooks: [Set<UInt64>.Iterator] = []
            // A start takes out again what had expired before it.
            if trigger.expiry == nil
                || !firstCheckpoints[trigger.subject.group].covers(
                    trigger.stamp, expiry: trigger.expiry)
            {
                _ = trigger.subject.withParts { table, key in
                    filter?.hasTopic(table: table, key: key) {
                        hooks.append(indexes[kind].hooks(withTopic: $0).makeIterator())
                        return false
                    }
                }
            }
            dispatches[kind] = Dispatch(trigger: trigger, hooks: hooks)
        }
        guard let (trigger, last) = dispatches[kind].map({ ($0.trigger, $0.hooks.count - 1) }),
            last >= 0
        else {
            if let done = dispatches[kind].take() {
                seen.extend(toCover: done.trigger.stamp, expiry: done.trigger.expiry)
                exchange.backlogs.withLock {
                    $0[isPush: isPush].didDispatch(done.trigger, toHooks: done.visited.count)
                }
            }
            return true
        }
        guard let number = dispatches[kind]?.hooks[last].next() else {
            dispatches[kind]?.hooks.removeLast()
            return true
        }
        guard dispatches[kind]?.visited.insert(number).inserted == true else { return true }
        if let stored = store.hook(number: number), stored.hook.covers(trigger.subject),
            shouldDeliver(trigger, to: stored.hook, in: &store)
        {
            let bytesMax = pendingBytesMax(isPush: isPush, in: &store)
            queue.enqueueChange(
                trigger, for: number, id: stored.id, hook: stored.hook,
                hasCapacity: store.replyMemory.client.hasCapacity(for: 1), bytesMax: bytesMax,
                atMs: store.wallMs)
        }
        return true
    }

    /// The memory for the deliveries of one kind of hooks.
    ///
    /// Each delivery is also a record on shard 0 of every node. No quota counts those of webhooks,
    /// so a user who creates and deletes keys could fill that shard with them.
    private func pendingBytesMax(isPush: Bool, in store: inout Store) -> Int {
        let clientBytes = store.replyMemory.client.bytesMax / 2
        let shardBytes = store.limits.memoryBytesMax / store.shardCount
        guard !isPush, shardBytes > 0 else { return clientBytes }
        let senderCount = max(1, store.mapView?.living.count ?? 1)
        return min(clientBytes, shardBytes / 4 / senderCount)
    }

    private func shouldDeliver(_ trigger: HookTrigger, to hook: Hook, in store: inout Store) -> Bool
    {
        if trigger.isFromScan || trigger.expiry != nil,
            (trigger.expiry ?? trigger.stamp).milliseconds < hook.sinceMs
        {
            return false
        }
        // A push hook queues only records that its creator may read. Other records would show in its
        // count of pending pushes, and could push a readable record out of the queue.
        guard hook.isPush, let caller = creatorIdentity(of: hook, in: &store) else { return true }
        return store.withTableAndKey(trigger.subject) { store, table, key in
            guard let table else { return false }
            return unsafe store.readAccess(to: table, for: caller).permits(
                key, ownedBy: RecordOwner(rawValue: trigger.owner))
        }
    }

    // MARK: Sending

    /// Takes the next attempt that is due.
    public func nextDeliveryRead(in store: inout Store) -> DeliveryRead? {
        while let attempt = queue.startNextAttempt(atMs: store.wallMs) {
            lastAttemptNumber += 1
            inFlight[lastAttemptNumber] = InFlightAttempt(attempt: attempt)
            guard let stored = hookUnlessRevoked(store.hook(number: attempt.hook), in: &store)
            else {
                finishAttempt(lastAttemptNumber, outcome: .dropped(.all), in: &store)
                continue
            }
            guard let caller = creatorIdentity(of: stored.hook, in: &store) else {
                finishAttempt(
                    lastAttemptNumber, outcome: .failed("The node has too many topic lists"),
                    in: &store)
                continue
            }
            inFlight[lastAttemptNumber]?.hookStamp = stored.stamp
            if stored.hook.isPush {
                inFlight[lastAttemptNumber]?.tenant = Tenant(caller, network: 0)
            }
            var (floor, pushedUpTo) = (LogOffset.zero, LogOffset.zero)
            if attempt.event.entries != nil {
                let since = Stamp(milliseconds: attempt.pending.sinceMs, counter: 0, origin: 0)
                let log = attempt.pending.subject.digest
                let name = HookRecord.seen(id: stored.id, digest: log)
                floor = LogOffset(stamp: Stamp(rawValue: max(1, since.rawValue) - 1), ordinal: .max)
                floor = max(floor, readSeenRecord(name, in: &store)?.offset ?? .zero)
                if stored.hook.isPush, let last = store.lastPush(of: stored)?.finished,
                    last.log == log
                {
                    pushedUpTo = last.offset
                }
            }
            return DeliveryRead(
                number: lastAttemptNumber, hook: stored.hook, caller: caller,
                subject: attempt.pending.subject,
                event: attempt.event, isRestored: attempt.pending.isRestored, floor: floor,
                pushedUpTo: pushedUpTo, wasTooLong: attempt.pending.wasTooLong,
                longBodies: exchange.longBodies)
        }
        return nil
    }

    /// Hands what a shard has read to the sender thread.
    public func sendAttempt(_ number: UInt64, result: DeliveryRead.Result, in store: inout Store) {
        switch result {
        case .outcome(let outcome): finishAttempt(number, outcome: outcome, in: &store)
        case .message(let delivery, let part, let followsGap, let hasValue, let room):
            guard var flight = inFlight[number] else { return }
            // The message may have entries that came after a change of the hook, or a revocation.
            let present = hookUnlessRevoked(store.hook(number: flight.attempt.hook), in: &store)
            guard let present, present.stamp == flight.hookStamp else {
                finishAttempt(number, outcome: .postponed(untilMs: store.wallMs), in: &store)
                return exchange.wakeService()
            }
            let key = delivery.hook.isPush ? exchange.pushKey(in: &store) : []
            guard let key, !delivery.hook.isPush || exchange.pushContact != nil else {
                let setting = exchange.pushContact == nil ? "--push-contact" : "VAPID_PRIVATE_KEY"
                return failPush(number, of: flight, to: present, lacking: setting, in: &store)
            }
            let isAdmitted = exchange.requestMemory.withLock {
                $0.tryBeginRequest(
                    number, bodyBytes: delivery.message.count, for: flight.tenant,
                    isPush: delivery.hook.isPush)
            }
            guard isAdmitted else {
                let untilMs = store.wallMs + Self.memoryRetryMs
                finishAttempt(number, outcome: .postponed(untilMs: untilMs), in: &store)
                return exchange.wakeService()
            }
            flight.part = part
            flight.room = room
            flight.url = delivery.hook.url
            flight.isPush = delivery.hook.isPush
            flight.followsGap = followsGap
            flight.hasValue = hasValue
            inFlight[number] = flight
            exchange.posts.withLock {
                $0.append(HookExchange.Post(number: number, delivery: delivery, pushKey: key))
            }
        }
    }

    func handlePostResult(_ result: HookExchange.PostResult, in store: inout Store) {
        guard let flight = inFlight[result.number] else { return }
        let outcome = flight.outcome(of: result)
        let wasFine = queue.status(ofHook: flight.attempt.hook).lastError == nil
        finishAttempt(result.number, outcome: outcome, in: &store)
        if case .refused = outcome { metrics.drops += 1 }
        if case .delivered = outcome {
            metrics.deliveries += 1
            if flight.followsGap { metrics.gaps += 1 }
            guard flight.isPush else { return }
        } else {
            metrics.failures += 1
        }
        // The hook may have got another address meanwhile.
        guard let stored = store.hook(number: flight.attempt.hook), stored.hook.url == flight.url
        else { return }
        let isGone =
            (result.status == 410 && !stored.hook.isForPusher)
            || (result.status == 404 && flight.isPush)
        if isGone { deleteHook(stored, cause: .gone, status: result.status, in: &store) }
        if flight.isPush {
            if !isGone { recordPush(result, of: flight, to: stored, in: &store) }
        } else if wasFine || isGone {
            exchange.log.warn(
                isGone ? "webhook deleted" : "webhook failed",
                ("hook", Self.hookName(fromID: stored.id)), ("error", result.error))
        }
    }

    func finishAttempt(
        _ number: UInt64, outcome: DeliveryQueue.Outcome, in store: inout Store
    ) {
        guard let flight = inFlight.removeValue(forKey: number) else { return }
        var random: UInt64 = 0
        if case .failed = outcome { random = Randomness.uint64() }
        queue.finishAttempt(flight.attempt, outcome: outcome, atMs: store.wallMs, random: random)
    }

    // MARK: Storing and reporting

    /// Stores one more delivery, and after the last one the checkpoint. False: nothing more can be
    /// stored now.
    public func saveNextRecord(in store: inout Store) -> Bool {
        if case .dispatching(let next) = saving {
            let (isDispatched, needsScan) = exchange.backlogs.withLock {
                ($0.hasDispatchedEarlier, $0.hasMissed)
            }
            // The checkpoint must not pass a change that only a scan can find.
            let keepsCheckpoint = needsScan || isScanningForPushes
            guard isDispatched || keepsCheckpoint else { return false }
            saving = .writing(keepsCheckpoint ? checkpoint : next)
            unsaved = queue.takeUnsaved()[...]
        }
        guard case .writing(let next) = saving else { return false }
        if let record = unsaved.first {
            let digest = record.subject?.digest ?? statusDigest(in: &store)
            let owner = record.tenant.flatMap { self.recordOwner(for: $0, in: &store) } ?? .system
            var status = Reply.Status.missing
            let isSaved = queue.save(record) {
                // Users cause the records of push hooks, and the deliveries of webhooks.
                status = store.writeInternalRecord(
                    HookRecord.pending(id: record.id, digest: digest).recordName, $0, of: owner,
                    sparesReserve: record.isOfPushHook || record.subject != nil)
                return status.isStored
            }
            if !isSaved {
                guard status != .unwritable else { return false }
                guard record.isOfPushHook else {
                    guard let report = queue.reportLackOfRoom(for: record, atMs: store.wallMs)
                    else { return false }
                    unsaved.insert(report, at: unsaved.startIndex)
                    return true
                }
                // A user who is over a limit must not keep the deliveries of others from the disk.
                let limit = status == .overQuota ? "your quota" : "the server's memory"
                queue.skipSaving(record, because: "\(limit) is used up", atMs: store.wallMs)
            }
            unsaved.removeFirst()
            return true
        }
        // Under a map, a node that takes a group over does not read this node's statuses.
        let limitMs = groups != nil || handover != nil ? queue.missedSinceMs : nil
        if next != checkpoint || limitMs != checkpointLimitMs {
            let name =
                groups == nil ? HookRecord.checkpoint : .assignment(store.pendingChanges.origin)
            let stored = limitMs.map(next.limited(beforeMs:)) ?? next
            let value =
                groups.map { HookAssignment(groups: $0, checkpoint: stored).encoded }
                ?? stored.encoded
            guard store.writeHookRecord(name, value).isStored else { return false }
        }
        checkpointLimitMs = limitMs
        checkpoint = next
        saving = .idle
        unsaved = []
        return false
    }

    var hasToSave: Bool { queue.hasUnsaved || seen != checkpoint || handover != nil }

    public func publishStatus(in store: inout Store) {
        for (id, reason) in queue.stops {
            exchange.log.error(
                "hook stopped", ("hook", Self.hookName(fromID: id)), ("why", reason),
                ("hint", "fix its receiver, then PUT the hook again"))
            if let hook = store.hook(id)?.hook, hook.isPush {
                pushReports.addIncident(
                    ofHook: id, hook, reason: "The hook has stopped: \(reason)", in: &store)
            }
        }
        queue.stops = []
        metrics.count = hookCount
        metrics.pendingCount = queue.pendingCount
        metrics.stopped = queue.stoppedCount
        let metrics = metrics
        exchange.metrics.withLock { $0 = metrics }
        reportLateWebhooks(atMs: store.wallMs)
        pushReports.updateProblems(atMs: store.wallMs)
        storeIndexBytes(in: &store)
        reportNearlyFull(in: &store)
        updateMemoryUsage(in: &store)
    }

    /// How full the index is on the nodes that send, by this node's `--client-memory`.
    func indexSpace(in store: inout Store) -> HookIndexSpace {
        var bytes = indexBytes
        // Without a hook no node sends, and none corrects the record.
        if !isSending, exchange.isInUse {
            bytes = max(bytes, storedIndexBytes(in: &store))
        }
        return HookIndexSpace(usedBytes: bytes, clientBytesMax: store.replyMemory.client.bytesMax)
    }

    private func storedIndexBytes(in store: inout Store) -> Int {
        store.hookRecordValue(.indexBytes).flatMap { Int(String(decoding: $0, as: UTF8.self)) } ?? 0
    }

    /// Every node takes new hooks, but only those that send have an index.
    private func storeIndexBytes(in store: inout Store) {
        guard isSending, store.isInCluster,
            indexSpace(in: &store).differsNoticeably(from: storedIndexBytes(in: &store))
        else { return }
        store.writeHookRecord(.indexBytes, Array("\(indexBytes)".utf8))
    }

    private func reportNearlyFull(in store: inout Store) {
        let wasNearlyFull = isNearlyFull
        isNearlyFull = indexSpace(in: &store).isNearlyFull
        guard isNearlyFull != wasNearlyFull else { return }
        guard isNearlyFull else { return problems.clear(.hooksNearlyFull) }
        problems.raise(
            .hooksNearlyFull,
            "The hooks take over 80 % of their part of --client-memory. Users with very many topics "
                + "can add no more. At 100 %, no user can add a device.")
    }

    /// Call once in each period, also on a node that does not send.
    public func followWebhooksOfOtherNodes(in store: inout Store) {
        if store.isInCluster {
            missedInCluster.readMoreStatuses(from: self, in: &store)
        } else {
            missedInCluster = MissedInCluster()
        }
    }

    /// A push hook is no problem, because any user can make one that fails.
    private func reportLateWebhooks(atMs nowMs: Int64) {
        let missedSinceMs = queue.missedSinceMs ?? .max
        exchange.missedSinceMs.store(
            min(missedSinceMs, missedInCluster.sinceMs), ordering: .relaxed)
        let wasAnyBehind = isAnyBehind
        isAnyBehind = missedSinceMs != .max
        if isAnyBehind, !wasAnyBehind {
            exchange.log.warn(
                "hooks fall behind",
                ("effect", "changes may be sent twice, and all but the newest deletions are lost"),
                ("hint", "make the receiver faster, or raise --client-memory"))
        }
        let wasAnyLate = isAnyLate
        (isAnyLate, lateMs) = queue.checkForLateWebhooks(
            lateMs: Int64(Problem.stallMs), atMs: nowMs)
        guard isAnyLate != wasAnyLate else { return }
        guard isAnyLate else { return problems.clear(.webhookStalled) }
        problems.raise(
            .webhookStalled,
            "A webhook has a change that has been due for over 30 s, or has stopped.")
    }

    private func updateMemoryUsage(in store: inout Store) {
        let backlogBytes = exchange.backlogs.withLock { $0.webhooks.bytes + $0.pushes.bytes }
        let bytes = indexBytes + backlogBytes + queue.pushBytes + queue.webhookBytes
        // The queues have pools of their own, and nobody is disconnected for them.
        store.replyMemory.client.forceAcquire(bytes - heldBytes, for: .backend)
        heldBytes = bytes
    }

    static func hookName(fromID id: [UInt8]) -> String {
        String(decoding: id.dropFirst(Identifier.textCount + 1), as: UTF8.self)
    }
}
