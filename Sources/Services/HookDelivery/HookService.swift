import Accounts
import Buffers
import Cluster
import Hooks
public import Identity
import Keyspace
import Machine
import Pools
import Safety
public import Storage
import Synchronization

/// Keeps the `DeliveryQueue` in step with the records of hooks. It lives on shard 0, and is in use on the
/// one node that sends or, under a map, on each node for its groups. See docs/internals/decisions/0034-hooks-owe-keys.md.
public final class HookService {
    public enum Phase {
        /// There is no hook, or another node sends.
        case off
        /// Reading the stored hooks, and then their deliveries, after this key.
        case indexing([UInt8]), restoring([UInt8])
        /// The shards look for changes beyond the checkpoint.
        case scanning
        case sending
    }

    /// The steps in which deliveries and the checkpoint are stored.
    enum Saving {
        case idle
        case askingShards
        /// The changes that the checkpoint covers are being dealt out.
        case dealing(Checkpoint)
        case writing(Checkpoint)
    }

    struct Flight {
        let attempt: DeliveryQueue.Attempt
        var part = DeliveryQueue.Part.all
        var bytes = 0
        var url: [UInt8] = []
        var isPush = false
        var followsGap = false
    }

    /// A change that is being dealt out, and the hooks that have not got it yet.
    typealias Dealing = (note: HookNote, hooks: [(topic: UInt64, rest: Set<UInt64>.Iterator)])

    unowned let exchange: HookExchange
    public internal(set) var phase = Phase.off
    /// Counts the starts and ends, so that a late answer to an earlier one is ignored.
    var term = 0
    public internal(set) var filter: HookFilter?
    /// For webhooks, then for pushes.
    var indexes = [HookIndex(), HookIndex()]
    /// The push hooks of each browser's subscription.
    var browsers = HookIndex()
    var legacyAdminHooks = LegacyAdminHooks()
    var queue = DeliveryQueue()
    var flights: [UInt64: Flight] = [:]
    var lastFlight: UInt64 = 0
    var dealing: [Dealing?] = [nil, nil]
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
    /// What has been dealt out by now, and by the last period.
    var seen = Checkpoint()
    var seenBefore = Checkpoint()
    var saving = Saving.idle
    var unsaved: ArraySlice<DeliveryQueue.Unsaved> = []
    public var periodEndMs: Int64 = 0
    public internal(set) var pausedUntilMs: Int64 = 0
    /// After a revocation all hooks are checked, a few in each period.
    var sweep: [UInt8]?
    var endsSeen = -1
    /// The bodies under way.
    var flyingBytes = 0
    /// What is counted in client memory: the index, the backlogs, the deliveries and those bodies.
    public internal(set) var heldBytes = 0
    var metrics = HookMetrics()
    /// Whether `keepPusherHook` has made the stored hook agree with the environment.
    var isPusherHookSet = false
    /// When the next webhook will be late, unless it delivers.
    private(set) var lateMs: Int64?
    private var isAnyLate = false

    init(_ exchange: HookExchange) { self.exchange = exchange }

    var hookCount: Int { indexes[0].count + indexes[1].count }
    var indexBytes: Int { indexes[0].bytes + indexes[1].bytes + browsers.bytes }
    public var isOn: Bool { filter != nil }
    /// nil: there is no map, and this node sends for all groups or none.
    var groups: GroupSet? { filter?.groups }
    var isSending: Bool { if case .sending = phase { true } else { false } }

    // MARK: Beginning and ending

    /// Stays off if its assignment can't be stored.
    func begin(for groups: GroupSet?, _ store: inout Store) {
        end(&store)
        if let groups, !store.assignHooks(of: groups) { return }
        filter = HookFilter(seed: Randomness.uint64(), groups: groups)
        firstCheckpoints = store.hookCheckpoints(of: groups ?? .all)
        checkpoint =
            groups == nil ? Checkpoint(encoded: store.value(.checkpoint) ?? []) : Checkpoint()
        seen = checkpoint
        seenBefore = checkpoint
        phase = .indexing([])
    }

    /// Forgets all that is not stored. The checkpoint does not cover it.
    func end(_ store: inout Store) {
        term += 1
        queue.removeAll()
        phase = .off
        saving = .idle
        filter = nil
        indexes = [HookIndex(), HookIndex()]
        flights = [:]
        dealing = [nil, nil]
        unsaved = []
        sinceMs = .max
        endsSeen = -1
        flyingBytes = 0
        handover = nil
        isScanningForPushes = false
        browsers = HookIndex()
        recovery = nil
        checkpointLimitMs = nil
        exchange.backlogs.withLock { $0 = HookBacklogs(scan: $0.scan + 1) }
        reportLateWebhooks(atMs: store.wallMs)
        countMemory(&store)
    }

    /// Begins or continues to hand the groups over. True: that is done.
    func handOver(_ store: inout Store) -> Bool {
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
        return abs(nowMs - state.sinceMs) > 2 * HookHandover.patienceMs
    }

    /// The checkpoint that the period which begins now may store.
    func storableCheckpoint(atMs nowMs: Int64) -> Checkpoint {
        defer { seenBefore = seen }
        guard let state = handover else { return seenBefore }
        if flights.isEmpty || nowMs - state.sinceMs > HookHandover.patienceMs {
            handover?.periodsLeft -= 1
        }
        return seenBefore.limited(to: state.checkpointMax ?? seenBefore)
    }

    /// Reads a few more records. True: all hooks and deliveries are read.
    public func load(_ store: inout Store) -> Bool {
        switch phase {
        case .indexing(var after):
            let keys = store.hookKeys(HookRecord.hook(id: []).key, after: &after, count: 32)
            phase = keys == nil ? .restoring([]) : .indexing(after)
            for key in keys ?? [] { adopt(key, &store) }
        case .restoring(var after):
            guard let keys = store.hookKeys(HookRecord.deliveries, after: &after, count: 32) else {
                return true
            }
            phase = .restoring(after)
            for key in keys { adopt(key, &store) }
        case .off, .scanning, .sending: return true
        }
        return false
    }

    /// Follows a record that was loaded, written or deleted.
    public func adopt(_ key: [UInt8], _ store: inout Store) {
        legacyAdminHooks.update(key: key, &store)
        guard let filter, let name = HookRecord(key) else { return }
        switch name {
        case .hook(let id):
            let number = store.hookNumber(id)
            let hook = store.hook(id)?.hook
            let topics = (hook?.topics ?? []).map(self.number)
            for isPush in [false, true] {
                let own = hook?.isPush == isPush ? Set(topics) : []
                let (added, removed) = indexes[isPush ? 1 : 0].set(own, of: number)
                exchange.backlogs.withLock {
                    $0[isPush: isPush].topics.formSymmetricDifference(added + removed)
                }
                for topic in added { filter.adjustCount(of: topic, by: 1) }
                for topic in removed { filter.adjustCount(of: topic, by: -1) }
            }
            sinceMs = min(sinceMs, hook?.sinceMs ?? .max)
            queue.update(number, to: hook, atMs: store.wallMs)
            keepOneUser(ofBrowser: hook, number: number, &store)
        case .pending(let id, let digest):
            guard let value = store.value(name) else { return }
            let isStatus = HookRecord.isStatus(digest)
            if isStatus, digest != statusDigest(&store), store.hook(id) != nil { return }
            if !isStatus, groups?.has(PendingDelivery.subject(of: value).group) == false { return }
            if let stored = store.hook(id),
                queue.restore(
                    value, isStatus: isStatus, of: stored.number, id: id, stored.hook,
                    atMs: store.wallMs)
            {
                return
            }
            store.write(name, nil)
        case .seen(let id, _):
            guard let (log, offset) = seen(name, &store) else { return }
            queue.see(log, upTo: offset, for: store.hookNumber(id), atMs: store.wallMs)
        case .checkpoint, .assignment, .formerCheckpoint, .pushKey: break
        }
    }

    /// Of the users who have given the same push subscription, only the last one keeps their hooks.
    /// Every hook passes here on a node that sends, also one that another node has taken meanwhile.
    private func keepOneUser(ofBrowser hook: Hook?, number: UInt64, _ store: inout Store) {
        guard let hook, hook.isPush else {
            _ = browsers.set([], of: number)
            return
        }
        let browser = UInt64(truncatingIfNeeded: Subject(hook.secret + hook.url).hashValue)
        _ = browsers.set([browser], of: number)
        let all = browsers.hooks(of: browser).compactMap { store.hook(number: $0) }
            .filter { $0.hook.url == hook.url && $0.hook.secret == hook.secret }
        let last = all.max { $0.stamp < $1.stamp }
        for other in all where other.hook.maker.user != last?.hook.maker.user {
            delete(other.id, &store)
        }
    }

    private func statusDigest(_ store: inout Store) -> [UInt8] {
        HookRecord.statusDigest(of: groups == nil ? nil : store.pendingChanges.origin)
    }

    /// How a hook is doing on all nodes that send.
    func status(of stored: StoredHook, _ store: inout Store) -> HookStatus {
        var status = isSending ? queue.status(of: stored.number) : HookStatus()
        let senders: [Origin?] = store.mapView.map { Array($0.living.union([$0.me])) } ?? [nil]
        for digest in senders.map(HookRecord.statusDigest)
        where !isSending || digest != statusDigest(&store) {
            let value = store.value(.pending(id: stored.id, digest: digest))
            if let other = value.flatMap({ HookStatus(encoded: $0, of: stored.hook) }) {
                status.add(other)
            }
        }
        return status
    }

    private func number(of topic: Subject) -> UInt64 {
        topic.withParts(asTopic: true) {
            filter?.registerTopic(table: $0, key: $1, isPrefix: topic.isPrefix) ?? 0
        }
    }

    /// The value of a `seen` record is an offset, and then its log.
    func seen(_ name: HookRecord, _ store: inout Store) -> (log: Subject, offset: LogOffset)? {
        guard let value = store.value(name),
            let offset = unsafe value.prefix(LogOffset.textBytes).withUnsafeBytes({
                unsafe LogOffset($0.bytes)
            })
        else { return nil }
        return (Subject(Array(value.dropFirst(LogOffset.textBytes))), offset)
    }

    @discardableResult
    func delete(_ id: [UInt8], _ store: inout Store) -> Reply.Status {
        let status = store.write(.hook(id: id), nil)
        adopt(HookRecord.hook(id: id).key, &store)
        return status
    }

    // MARK: Makers

    /// The hook, unless it has ended with its maker's account, API key or password, or by a
    /// revocation. Then it is deleted.
    func living(_ stored: StoredHook?, _ store: inout Store) -> StoredHook? {
        guard let stored else { return nil }
        let maker = stored.hook.maker
        let credentials = exchange.credentials
        let hasKey = maker.apiKey.map { credentials.keys.isInForce($0, atMs: UInt64(store.wallMs)) }
        let era = credentials.revocations.currentEra(
            of: maker.user, session: maker.session ?? maker.user,
            isPrivileged: Caller(.anonymous, Caller.Rights(rawValue: maker.rights)).isPrivileged,
            nowS: UInt64(store.wallMs / 1000))
        if hasKey != false, !stored.hook.isPush || !maker.era.hasEnded(by: era) { return stored }
        delete(stored.id, &store)
        return nil
    }

    /// nil: the node has no room for another user or topic list.
    func caller(of hook: Hook, _ store: inout Store) -> Caller? {
        let maker = hook.maker
        let nowS = UInt64(store.wallMs / 1000)
        // The list is needed until the key's shard has read the record.
        let grants = maker.grants.map {
            exchange.credentials.grants.findOrAddNumber(
                of: Grants(packed: $0), endsAtS: nowS + 60, nowS: nowS)
        }
        guard let owner = owner(maker.user, &store), let grants = grants ?? .some(0) else {
            return nil
        }
        return Caller(owner, Caller.Rights(rawValue: maker.rights), grants: grants)
    }

    private func owner(_ user: Identifier, _ store: inout Store) -> RecordOwner? {
        return store.owners.number(adding: user, name: RawSpan()).map {
            RecordOwner(rawValue: $0)
        }
    }

    /// Deletes a user's ended hooks at once. `sweepEnded` finds those beyond the first thousand.
    public func deleteEnded(of user: Identifier, _ store: inout Store) {
        var after: [UInt8] = []
        let own = HookRecord.hook(id: HookRecord.id(user: user, name: [])).key
        deleteEnded(among: store.hookKeys(own, after: &after, count: 1000) ?? [], &store)
    }

    func sweepEnded(_ store: inout Store) {
        let ends = exchange.credentials.revocations.changes
        if sweep == nil, ends != endsSeen {
            sweep = []
            endsSeen = ends
        }
        guard var after = sweep else { return }
        let keys = store.hookKeys(HookRecord.hook(id: []).key, after: &after, count: 256)
        sweep = keys == nil ? nil : after
        deleteEnded(among: keys ?? [], &store)
    }

    private func deleteEnded(among keys: [[UInt8]], _ store: inout Store) {
        for key in keys {
            if case .hook(let id) = HookRecord(key) { _ = living(store.hook(id), &store) }
        }
    }

    // MARK: Dealing changes out

    /// Gives one change to one hook of a kind. False: that backlog is empty.
    public func deal(isPush: Bool, _ store: inout Store) -> Bool {
        let kind = isPush ? 1 : 0
        if dealing[kind] == nil {
            let (note, missed) = exchange.backlogs.withLock {
                ($0[isPush: isPush].next(), $0.webhooks.takeMissed())
            }
            if !missed.isEmpty { tellWebhooks(of: missed, &store) }
            guard let note else { return false }
            var hooks: [(topic: UInt64, rest: Set<UInt64>.Iterator)] = []
            // A start takes out again what had expired before it.
            if note.expiry == nil
                || !firstCheckpoints[note.subject.group].covers(note.stamp, expiry: note.expiry)
            {
                _ = note.subject.withParts { table, key in
                    filter?.hasTopic(table: table, key: key) {
                        hooks.append(($0, indexes[kind].hooks(of: $0).makeIterator()))
                        return false
                    }
                }
            }
            dealing[kind] = (note, hooks)
        }
        guard let (note, last) = dealing[kind].map({ ($0.note, $0.hooks.count - 1) }), last >= 0
        else {
            if let note = dealing[kind].take()?.note { seen.cover(note.stamp, expiry: note.expiry) }
            return true
        }
        guard let topic = dealing[kind]?.hooks[last].topic,
            let number = dealing[kind]?.hooks[last].rest.next()
        else {
            dealing[kind]?.hooks.removeLast()
            return true
        }
        // Of a hook's topics that name the key, only the first counts.
        if let stored = store.hook(number: number),
            stored.hook.topics.first(where: { $0.covers(note.subject) }).map(self.number) == topic,
            isOwed(note, by: stored.hook, &store)
        {
            let memory = store.replyMemory.client
            queue.note(
                note, for: number, id: stored.id, stored.hook, hasRoom: memory.hasCapacity(for: 1),
                bytesMax: memory.bytesMax / 2, atMs: store.wallMs)
        }
        return true
    }

    private func isOwed(_ note: HookNote, by hook: Hook, _ store: inout Store) -> Bool {
        if note.isFound || note.expiry != nil,
            (note.expiry ?? note.stamp).milliseconds < hook.sinceMs
        {
            return false
        }
        // Records that the maker may not read must not show in `owed`, nor displace others.
        guard hook.isPush, let caller = caller(of: hook, &store) else { return true }
        return store.with(note.subject) { store, table, key in
            guard let table else { return false }
            return unsafe store.readAccess(to: table, for: caller).permits(
                key, ownedBy: RecordOwner(rawValue: note.owner))
        }
    }

    // MARK: Sending

    /// Takes the next attempt that is due.
    public func nextReading(_ store: inout Store) -> HookReading? {
        while let attempt = queue.next(atMs: store.wallMs) {
            lastFlight += 1
            flights[lastFlight] = Flight(attempt: attempt)
            guard let stored = living(store.hook(number: attempt.hook), &store) else {
                finish(lastFlight, .dropped(.all), &store)
                continue
            }
            guard let caller = caller(of: stored.hook, &store) else {
                finish(lastFlight, .failed("The node has too many topic lists"), &store)
                continue
            }
            var floor = LogOffset.zero
            if attempt.event.entries != nil {
                let since = Stamp(milliseconds: attempt.pending.sinceMs, counter: 0, origin: 0)
                let name = HookRecord.seen(id: stored.id, digest: attempt.pending.subject.digest)
                floor = LogOffset(stamp: Stamp(rawValue: max(1, since.rawValue) - 1), ordinal: .max)
                floor = max(floor, seen(name, &store)?.offset ?? .zero)
            }
            return HookReading(
                number: lastFlight, hook: stored.hook, caller: caller,
                subject: attempt.pending.subject,
                event: attempt.event, isRestored: attempt.pending.isRestored, floor: floor)
        }
        return nil
    }

    /// Passes what a shard has read on to the thread.
    public func send(_ number: UInt64, _ result: HookReading.Result, _ store: inout Store) {
        switch result {
        case .outcome(let outcome): finish(number, outcome, &store)
        case .message(let delivery, let part, let followsGap):
            guard var flight = flights[number] else { return }
            let key = delivery.hook.isPush ? store.value(.pushKey) : []
            guard let key, !delivery.hook.isPush || exchange.pushContact != nil else {
                return finish(
                    number, .failed("The node that sends hooks has no --push-contact"), &store)
            }
            flight.part = part
            flight.bytes = delivery.message.count
            flight.url = delivery.hook.url
            flight.isPush = delivery.hook.isPush
            flight.followsGap = followsGap
            flights[number] = flight
            flyingBytes += flight.bytes
            countMemory(&store)
            exchange.posts.withLock {
                $0.append(HookExchange.Post(number: number, delivery: delivery, pushKey: key))
            }
        }
    }

    func receive(_ answer: HookExchange.PostResult, _ store: inout Store) {
        guard let flight = flights[answer.number] else { return }
        if (200..<300).contains(answer.status) {
            metrics.deliveries += 1
            if flight.followsGap { metrics.gaps += 1 }
            return finish(answer.number, .delivered(flight.part), &store)
        }
        metrics.failures += 1
        let reason = answer.status == 0 ? answer.reason : "The receiver answered \(answer.status)"
        let afterMs = answer.retryAfterS > 0 ? min(answer.retryAfterS, 86_400) * 1000 : nil
        let wasFine = queue.status(of: flight.attempt.hook).lastError == nil
        finish(answer.number, .failed(reason, retryAfterMs: afterMs), &store)
        // The hook may have got another address meanwhile.
        guard let stored = store.hook(number: flight.attempt.hook), stored.hook.url == flight.url
        else { return }
        let isGone =
            (answer.status == 410 && !stored.hook.isForPusher)
            || (answer.status == 404 && flight.isPush)
        if isGone { delete(stored.id, &store) }
        if !flight.isPush, wasFine || isGone {
            exchange.log.warn(
                isGone ? "webhook deleted" : "webhook failed", ("hook", Self.name(stored.id)),
                ("error", reason))
        }
    }

    private func finish(_ number: UInt64, _ outcome: DeliveryQueue.Outcome, _ store: inout Store) {
        guard let flight = flights.removeValue(forKey: number) else { return }
        flyingBytes -= flight.bytes
        var random: UInt64 = 0
        if case .failed = outcome { random = Randomness.uint64() }
        queue.finish(flight.attempt, outcome, atMs: store.wallMs, random: random)
    }

    // MARK: Storing and reporting

    /// Stores one more delivery, and after the last one the checkpoint. False: nothing more can be
    /// stored now.
    public func save(_ store: inout Store) -> Bool {
        if case .dealing(let next) = saving {
            let (isDealt, needsScan) = exchange.backlogs.withLock {
                ($0.webhooks.hasDealtEarlier && $0.pushes.hasDealtEarlier, $0.hasMissed)
            }
            // The checkpoint must not pass a change that only a scan can find.
            let keepsCheckpoint = needsScan || isScanningForPushes
            guard isDealt || keepsCheckpoint else { return false }
            saving = .writing(keepsCheckpoint ? checkpoint : next)
            unsaved = queue.takeUnsaved()[...]
        }
        guard case .writing(let next) = saving else { return false }
        if let record = unsaved.first {
            let digest = record.subject?.digest ?? statusDigest(&store)
            let owner = record.payer.flatMap { self.owner($0, &store) } ?? .system
            var status = Reply.Status.missing
            let isSaved = queue.save(record) {
                status = store.write(.pending(id: record.id, digest: digest), $0, of: owner)
                return status.isStored
            }
            if !isSaved {
                // What a user has no room for must not keep the deliveries of others from the disk.
                guard record.payer != nil, status != .unwritable else { return false }
                let limit = status == .overQuota ? "your quota" : "--max-memory"
                queue.skip(record, because: "\(limit) is used up", atMs: store.wallMs)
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
            guard store.write(name, value).isStored else { return false }
        }
        checkpointLimitMs = limitMs
        checkpoint = next
        saving = .idle
        unsaved = []
        return false
    }

    var hasToSave: Bool { queue.hasUnsaved || seen != checkpoint || handover != nil }

    public func report(_ store: inout Store) {
        for (id, reason) in queue.stops {
            exchange.log.error(
                "hook stopped", ("hook", Self.name(id)), ("why", reason),
                ("hint", "fix its receiver, then PUT the hook again"))
        }
        queue.stops = []
        metrics.count = hookCount
        metrics.owed = queue.owed
        metrics.stopped = queue.stoppedCount
        let metrics = metrics
        exchange.metrics.withLock { $0 = metrics }
        reportLateWebhooks(atMs: store.wallMs)
        countMemory(&store)
    }

    /// A push hook is no problem, because any user can make one that fails.
    private func reportLateWebhooks(atMs nowMs: Int64) {
        let missedSinceMs = queue.missedSinceMs ?? .max
        let wasBehind = exchange.missedSinceMs.exchange(missedSinceMs, ordering: .relaxed) != .max
        if missedSinceMs != .max, !wasBehind {
            exchange.log.warn(
                "hooks fall behind",
                ("effect", "changes may be sent twice, and all but the newest deletions are lost"),
                ("hint", "make the receiver faster, or raise --client-memory"))
        }
        let wasAnyLate = isAnyLate
        (isAnyLate, lateMs) = queue.checkWebhooks(lateMs: Int64(Problem.stallMs), atMs: nowMs)
        guard isAnyLate != wasAnyLate else { return }
        guard isAnyLate else { return problems.clear(.webhookStalled) }
        problems.raise(
            .webhookStalled,
            "A webhook has a change that has been due for over 30 s, or has stopped.")
    }

    private func countMemory(_ store: inout Store) {
        let backlogBytes = exchange.backlogs.withLock { $0.webhooks.bytes + $0.pushes.bytes }
        let bytes = indexBytes + backlogBytes + queue.pushBytes + queue.webhookBytes + flyingBytes
        // The queues have pools of their own, and nobody is disconnected for them.
        store.replyMemory.client.forceAcquire(bytes - heldBytes, for: .backend)
        heldBytes = bytes
    }

    static func name(_ id: [UInt8]) -> String {
        String(decoding: id.dropFirst(Identifier.textCount + 1), as: UTF8.self)
    }
}
