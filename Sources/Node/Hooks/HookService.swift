import Accounts
import Buffers
import Cluster
import Hooks
import Identity
import Keyspace
import Machine
import Storage

/// Keeps the `Ledger` in step with the records of hooks. It lives on shard 0, and is in use on the
/// one node that sends or, under a map, on each node for its groups. See docs/internals/decisions/0034-hooks-owe-keys.md.
final class HookService {
    enum Phase {
        /// There is no hook, or another node sends.
        case off
        /// Reading the stored hooks, and then their debts, after this key.
        case indexing([UInt8]), restoring([UInt8])
        /// The shards look for changes beyond the marks.
        case scanning
        case sending
    }

    /// The steps in which debts and marks are stored.
    enum Saving {
        case idle
        case askingShards
        /// The changes that the marks cover are dealt out once the backlog has given this many.
        case dealing(Marks, takenCount: Int)
        case writing(Marks)
    }

    struct Flight {
        let attempt: Ledger.Attempt
        var part = Ledger.Part.all
        var bytes = 0
        var url: [UInt8] = []
        var isPush = false
        var followsGap = false
    }

    unowned let exchange: HookExchange
    var phase = Phase.off
    /// Counts the starts and ends, so that a late answer to an earlier one is ignored.
    var term = 0
    var filter: HookFilter?
    var index = HookIndex()
    var ledger = Ledger()
    var flights: [UInt64: Flight] = [:]
    var lastFlight: UInt64 = 0
    /// The change that is being dealt out, and the hooks that have not got it yet.
    var dealing: (note: HookNote, hooks: [(topic: UInt64, rest: Set<UInt64>.Iterator)])?
    /// No hook is owed a change from before this time.
    var sinceMs = Int64.max
    /// The marks as they are stored, and those of each group when this node began to send.
    var marks = Marks()
    var firstMarks: [Marks] = []
    var handover: HookHandover?
    /// What has been dealt out by now, and by the last period.
    var seen = Marks()
    var seenBefore = Marks()
    var saving = Saving.idle
    var unsaved: ArraySlice<Ledger.Unsaved> = []
    var periodEndMs: Int64 = 0
    var pausedUntilMs: Int64 = 0
    /// After a revocation all hooks are checked, a few in each period.
    var sweep: [UInt8]?
    var endsSeen = -1
    /// The bodies under way, and what is counted in client memory.
    var flyingBytes = 0
    var heldBytes = 0
    var metrics = HookMetrics()

    init(_ exchange: HookExchange) { self.exchange = exchange }

    var isOn: Bool { filter != nil }
    /// nil: there is no map, and this node sends for all groups or none.
    var groups: GroupSet? { filter?.groups }
    var isSending: Bool { if case .sending = phase { true } else { false } }

    // MARK: Beginning and ending

    /// Stays off if its claim can't be stored.
    func begin(for groups: GroupSet?, _ store: inout Store) {
        end(&store)
        if let groups, !store.claimHooks(of: groups) { return }
        filter = HookFilter(seed: Randomness.word(), groups: groups)
        firstMarks = store.hookMarks(of: groups ?? .all)
        marks = groups == nil ? Marks(encoded: store.value(.marks) ?? []) : Marks()
        (seen, seenBefore) = (marks, marks)
        phase = .indexing([])
    }

    /// Forgets all that is not stored. The marks do not cover it.
    func end(_ store: inout Store) {
        term += 1
        ledger.removeAll()
        (phase, saving, filter, index) = (.off, .idle, nil, HookIndex())
        (flights, dealing, unsaved, sinceMs, endsSeen) = ([:], nil, [], .max, -1)
        (flyingBytes, handover) = (0, nil)
        exchange.backlog.withLock { $0 = Backlog() }
        countMemory(&store)
    }

    /// Begins or continues to hand the groups over. True: that is done.
    func handOver(_ store: inout Store) -> Bool {
        guard isSending else { return true }
        let nowMs = store.wallMs
        var state = handover ?? HookHandover(sinceMs: nowMs, seen: seen)
        if state.marksMax == nil, !(groups ?? .all).isSubset(of: store.share?.kept ?? .all) {
            // Changes arrive up to a period out of order, and those that are late won't come now.
            state.marksMax = nowMs - state.sinceMs >= Marks.periodMs ? state.seen : marks
        }
        handover = state
        if case .idle = saving, state.periodsLeft <= 0 { return true }
        return abs(nowMs - state.sinceMs) > 2 * HookHandover.patienceMs
    }

    /// The marks that the period which begins now may store.
    func beginPeriod(atMs nowMs: Int64) -> Marks {
        defer { seenBefore = seen }
        guard let state = handover else { return seenBefore }
        if flights.isEmpty || nowMs - state.sinceMs > HookHandover.patienceMs {
            handover?.periodsLeft -= 1
        }
        return seenBefore.limited(to: state.marksMax ?? seenBefore)
    }

    /// Reads a few more records. True: all hooks and debts are read.
    func load(_ store: inout Store) -> Bool {
        switch phase {
        case .indexing(var after):
            let keys = store.hookKeys(HookRecord.hook(id: []).key, after: &after, count: 32)
            phase = keys == nil ? .restoring([]) : .indexing(after)
            for key in keys ?? [] { adopt(key, &store) }
        case .restoring(var after):
            guard let keys = store.hookKeys(HookRecord.debts, after: &after, count: 32) else {
                return true
            }
            phase = .restoring(after)
            for key in keys { adopt(key, &store) }
        case .off, .scanning, .sending: return true
        }
        return false
    }

    /// Follows a record that was loaded, written or deleted.
    func adopt(_ key: [UInt8], _ store: inout Store) {
        guard let filter, let name = HookRecord(key) else { return }
        switch name {
        case .hook(let id):
            let (number, hook) = (store.hookNumber(id), store.hook(id)?.hook)
            let topics = (hook?.topics ?? []).map(self.number)
            let (added, removed) = index.set(Set(topics), of: number)
            for topic in added { filter.count(topic, by: 1) }
            for topic in removed { filter.count(topic, by: -1) }
            sinceMs = min(sinceMs, hook?.sinceMs ?? .max)
            ledger.update(number, to: hook, atMs: store.wallMs)
        case .debt(let id, let digest):
            guard let value = store.value(name) else { return }
            let isStatus = HookRecord.isStatus(digest)
            if isStatus, digest != statusDigest(&store), store.hook(id) != nil { return }
            if !isStatus, groups?.has(Debt.subject(of: value).group) == false { return }
            if let stored = store.hook(id),
                ledger.restore(
                    value, isStatus: isStatus, of: stored.number, id: id, stored.hook,
                    atMs: store.wallMs)
            {
                return
            }
            store.write(name, nil)
        case .seen(let id, _):
            guard let (log, offset) = seen(name, &store) else { return }
            ledger.see(log, upTo: offset, for: store.hookNumber(id), atMs: store.wallMs)
        case .marks, .claim, .formerMarks, .pushKey: break
        }
    }

    private func statusDigest(_ store: inout Store) -> [UInt8] {
        HookRecord.statusDigest(of: groups == nil ? nil : store.outbox.origin)
    }

    /// How a hook is doing on all nodes that send.
    func status(of stored: StoredHook, _ store: inout Store) -> HookStatus {
        var status = isSending ? ledger.status(of: stored.number) : HookStatus()
        let senders: [Origin?] = store.share.map { Array($0.living.union([$0.me])) } ?? [nil]
        for digest in senders.map(HookRecord.statusDigest)
        where !isSending || digest != statusDigest(&store) {
            let value = store.value(.debt(id: stored.id, digest: digest))
            if let other = value.flatMap({ HookStatus(encoded: $0, of: stored.hook) }) {
                status.add(other)
            }
        }
        return status
    }

    private func number(of topic: Subject) -> UInt64 {
        unsafe topic.withParts(asTopic: true) {
            unsafe filter?.topic($0, $1, isPrefix: topic.isPrefix) ?? 0
        }
    }

    /// The value of a `seen` record is an offset, and then its log.
    func seen(_ name: HookRecord, _ store: inout Store) -> (log: Subject, offset: LogOffset)? {
        guard let value = store.value(name),
            let offset = unsafe value.prefix(LogOffset.textBytes).withUnsafeBytes({
                unsafe LogOffset($0)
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

    /// The hook, unless it has ended with its maker's account, API key or password. Then it is deleted.
    func living(_ stored: StoredHook?, _ store: inout Store) -> StoredHook? {
        guard let stored else { return nil }
        let (maker, credentials) = (stored.hook.maker, exchange.credentials)
        let hasKey = maker.apiKey.map { credentials.keys.isInForce($0, atMs: UInt64(store.wallMs)) }
        if hasKey != false,
            !stored.hook.isPush || !maker.era.hasEnded(by: credentials.ends.era(of: maker.user))
        {
            return stored
        }
        delete(stored.id, &store)
        return nil
    }

    /// nil: the node has no room for another user or topic list.
    func asker(of hook: Hook, _ store: inout Store) -> Asker? {
        let (maker, nowS) = (hook.maker, UInt64(store.wallMs / 1000))
        let nameless = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        // The list is needed until the key's shard has read the record.
        let grants = maker.grants.map {
            exchange.credentials.grants.number(
                of: Grants(packed: $0), endsAtS: nowS + 60, nowS: nowS)
        }
        guard let owner = unsafe store.owners.number(adding: maker.user, name: nameless),
            let grants = grants ?? .some(0)
        else { return nil }
        return Asker(
            RecordOwner(rawValue: owner), Asker.Rights(rawValue: maker.rights), grants: grants)
    }

    func sweepEnded(_ store: inout Store) {
        let ends = exchange.credentials.ends.changes
        if sweep == nil, ends != endsSeen { (sweep, endsSeen) = ([], ends) }
        guard var after = sweep else { return }
        let keys = store.hookKeys(HookRecord.hook(id: []).key, after: &after, count: 256)
        sweep = keys == nil ? nil : after
        for key in keys ?? [] {
            if case .hook(let id) = HookRecord(key) { _ = living(store.hook(id), &store) }
        }
    }

    // MARK: Dealing changes out

    /// Gives one change to one hook. False: the backlog is empty.
    func deal(_ store: inout Store) -> Bool {
        if dealing == nil {
            guard let note = exchange.backlog.withLock({ $0.next() }) else { return false }
            var hooks: [(topic: UInt64, rest: Set<UInt64>.Iterator)] = []
            // A start takes out again what had expired before it.
            if note.expiry == nil
                || !firstMarks[note.subject.group].covers(note.stamp, expiry: note.expiry)
            {
                _ = unsafe note.subject.withParts { table, key in
                    unsafe filter?.hasTopic(table, key) {
                        hooks.append(($0, index.hooks(of: $0).makeIterator()))
                        return false
                    }
                }
            }
            dealing = (note, hooks)
        }
        guard let (note, last) = dealing.map({ ($0.note, $0.hooks.count - 1) }), last >= 0 else {
            if let note = dealing.take()?.note { seen.cover(note.stamp, expiry: note.expiry) }
            return true
        }
        guard let topic = dealing?.hooks[last].topic, let number = dealing?.hooks[last].rest.next()
        else {
            dealing?.hooks.removeLast()
            return true
        }
        // Of a hook's topics that name the key, only the first counts.
        if let stored = store.hook(number: number),
            stored.hook.topics.first(where: { $0.covers(note.subject) }).map(self.number) == topic,
            isOwed(note, by: stored.hook, &store)
        {
            // Pushes leave half of the memory to the clients that are connected.
            let memory = store.replyMemory.client
            let hasRoom = ledger.pushBytes < memory.bytesMax / 2 && memory.hasRoom(1)
            ledger.note(
                note, for: number, id: stored.id, stored.hook, hasRoom: hasRoom, atMs: store.wallMs)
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
        guard hook.isPush, let asker = asker(of: hook, &store) else { return true }
        return unsafe store.with(note.subject) { store, table, key in
            guard let table else { return false }
            return unsafe store.reading(table, asker).covers(
                key, of: RecordOwner(rawValue: note.owner))
        }
    }

    // MARK: Sending

    /// Takes the next attempt that is due.
    func nextAttempt(_ store: inout Store) -> (
        number: UInt64, Ledger.Attempt, Hook, Asker, floor: LogOffset
    )? {
        while let attempt = ledger.next(atMs: store.wallMs) {
            lastFlight += 1
            flights[lastFlight] = Flight(attempt: attempt)
            guard let stored = living(store.hook(number: attempt.hook), &store) else {
                finish(lastFlight, .dropped(.all), &store)
                continue
            }
            guard let asker = asker(of: stored.hook, &store) else {
                finish(lastFlight, .failed("The node has too many topic lists"), &store)
                continue
            }
            var floor = LogOffset.zero
            if attempt.event.entries != nil {
                let since = Stamp(milliseconds: attempt.debt.sinceMs, counter: 0, origin: 0)
                let name = HookRecord.seen(id: stored.id, digest: attempt.debt.subject.digest)
                floor = LogOffset(stamp: Stamp(rawValue: max(1, since.rawValue) - 1), ordinal: .max)
                floor = max(floor, seen(name, &store)?.offset ?? .zero)
            }
            return (lastFlight, attempt, stored.hook, asker, floor)
        }
        return nil
    }

    /// Passes what a shard has read on to the thread.
    func send(_ number: UInt64, _ result: HookReading.Result, _ store: inout Store) {
        switch result {
        case .outcome(let outcome): finish(number, outcome, &store)
        case .message(let delivery, let part, let followsGap):
            guard var flight = flights[number] else { return }
            let key = delivery.hook.isPush ? store.value(.pushKey) : []
            guard let key, !delivery.hook.isPush || exchange.pushContact != nil else {
                return finish(number, .failed("The node that sends has no --push-contact"), &store)
            }
            (flight.part, flight.bytes) = (part, delivery.message.count)
            (flight.url, flight.isPush) = (delivery.hook.url, delivery.hook.isPush)
            flight.followsGap = followsGap
            flights[number] = flight
            flyingBytes += flight.bytes
            countMemory(&store)
            exchange.posts.withLock {
                $0.append(HookExchange.Post(number: number, delivery: delivery, pushKey: key))
            }
        }
    }

    func receive(_ answer: HookExchange.Answer, _ store: inout Store) {
        guard let flight = flights[answer.number] else { return }
        if (200..<300).contains(answer.status) {
            metrics.deliveries += 1
            if flight.followsGap { metrics.gaps += 1 }
            return finish(answer.number, .delivered(flight.part), &store)
        }
        metrics.failures += 1
        let reason = answer.status == 0 ? answer.reason : "The receiver answered \(answer.status)"
        let afterMs = answer.retryAfterS > 0 ? min(answer.retryAfterS, 86_400) * 1000 : nil
        let wasFine = ledger.status(of: flight.attempt.hook).lastError == nil
        finish(answer.number, .failed(reason, retryAfterMs: afterMs), &store)
        // The hook may have got another address meanwhile.
        guard let stored = store.hook(number: flight.attempt.hook), stored.hook.url == flight.url
        else { return }
        let isGone = answer.status == 410 || (answer.status == 404 && flight.isPush)
        if isGone { delete(stored.id, &store) }
        if !flight.isPush, wasFine || isGone {
            exchange.log.warn(
                isGone ? "webhook deleted" : "webhook failed", ("hook", Self.name(stored.id)),
                ("error", reason))
        }
    }

    private func finish(_ number: UInt64, _ outcome: Ledger.Outcome, _ store: inout Store) {
        guard let flight = flights.removeValue(forKey: number) else { return }
        flyingBytes -= flight.bytes
        var random: UInt64 = 0
        if case .failed = outcome { random = Randomness.word() }
        ledger.finish(flight.attempt, outcome, atMs: store.wallMs, random: random)
    }

    // MARK: Storing and reporting

    /// Stores one more debt, and after the last one the marks. False: nothing more can be stored now.
    func save(_ store: inout Store) -> Bool {
        if case .dealing(let next, let count) = saving {
            let (taken, hasOverflowed) = exchange.backlog.withLock {
                ($0.takenCount, $0.hasOverflowed)
            }
            if hasOverflowed { saving = .idle }
            guard !hasOverflowed, taken - (dealing == nil ? 0 : 1) >= count else { return false }
            (saving, unsaved) = (.writing(next), ledger.takeUnsaved()[...])
        }
        guard case .writing(let next) = saving else { return false }
        if let record = unsaved.first {
            let digest = record.subject?.digest ?? statusDigest(&store)
            let isSaved = ledger.save(record) {
                store.write(.debt(id: record.id, digest: digest), $0).isStored
            }
            if isSaved { unsaved.removeFirst() }
            return isSaved
        }
        if next != marks {
            let name = groups == nil ? HookRecord.marks : .claim(store.outbox.origin)
            let value = groups.map { HookClaim(groups: $0, marks: next).encoded } ?? next.encoded
            guard store.write(name, value).isStored else { return false }
        }
        (marks, saving, unsaved) = (next, .idle, [])
        return false
    }

    var hasToSave: Bool { ledger.hasUnsaved || seen != marks || handover != nil }

    func report(_ store: inout Store) {
        for (id, reason) in ledger.stops {
            exchange.log.error(
                "hook stopped", ("hook", Self.name(id)), ("why", reason),
                ("hint", "mend its receiver, then PUT the hook again"))
        }
        ledger.stops = []
        (metrics.count, metrics.owed) = (index.count, ledger.owed)
        metrics.stopped = ledger.stoppedCount
        let metrics = metrics
        exchange.metrics.withLock { $0 = metrics }
        countMemory(&store)
    }

    private func countMemory(_ store: inout Store) {
        let bytes = ledger.pushBytes + flyingBytes
        store.replyMemory.client.hold(bytes - heldBytes)
        heldBytes = bytes
    }

    static func name(_ id: [UInt8]) -> String {
        String(decoding: id.dropFirst(Identifier.textCount + 1), as: UTF8.self)
    }
}
