import Accounts
import Cluster
import Hooks
import Keyspace
import Machine
import Replication
import Storage
import Synchronization

/// One shard's scan for the changes that the marks do not cover.
private struct HookScan: ShardJob {
    /// The scan waits while this many changes are not dealt out.
    private static let backlogMax = 10_000

    let filter: HookFilter
    let marks: Marks
    let marksOfGroups: [Marks]
    let sinceMs: Int64
    var cursor: UInt64 = 0
    var isAtEnd = false

    mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        guard shard.store.hooked.filter === filter else { return .done(false) }
        shard.forwardHooked()
        let waiting = shard.store.hooked.changes
        if isAtEnd { return waiting.contains(where: \.isFound) ? .waits : .done(true) }
        guard waiting.count + shard.hooks.backlog.withLock({ $0.count }) < Self.backlogMax else {
            return .waits
        }
        let (marks, marksOfGroups, sinceMs) = (marks, marksOfGroups, sinceMs)
        isAtEnd = !shard.store.findHooked(&cursor) { stamp, expiry, group in
            (expiry ?? stamp).milliseconds >= sinceMs && !marks.covers(stamp, expiry: expiry)
                && group.map { marksOfGroups[$0].covers(stamp, expiry: expiry) } != true
        }
        return .more
    }
}

/// Counts one if a key has a record that the asker may read.
struct SightCheck: GatherJob {
    static let kind = FlowKind.sight

    let subject: Subject
    let asker: Asker
    var groups: GroupSet?

    func step(on shard: inout Shard) -> JobStep<PrefixTally> {
        .done(PrefixTally(count: shard.store.shows(subject, to: asker) ? 1 : 0))
    }

    func pack(into packer: inout Packer, on shard: inout Shard) {
        packer.put(subject.text)
        shard.pack(asker, into: &packer)
    }

    static func take(_ read: inout Unpacker, _ flow: Flow, on shard: inout Shard) -> Self? {
        let subject = Subject(read.takeBytes())
        return shard.takeAsker(&read, for: flow).map { Self(subject: subject, asker: $0) }
    }
}

extension Store {
    fileprivate mutating func shows(_ subject: Subject, to asker: Asker) -> Bool {
        unsafe with(subject) { store, table, key in
            let key = table.map { unsafe Key($0, key, store.keyspace.hashing) }
            let record = key.flatMap { store.keyspace.get($0, at: store.wallMs) }
            return record.map { store.shows($0, to: asker) } ?? false
        }
    }
}

/// The way of a change to its hooks. The key's shard notes it, shard 0 decides what is sent and
/// when, the key's shard reads the value, and the sender thread posts it.
extension Shard {
    var hooks: HookExchange { unsafe state.pointee.hooks }

    /// The time that each kind of hooks' work may take of a turn.
    private static var hookSliceNs: UInt64 { 200_000 }
    /// A node that has stood still for this long may have been replaced. It hears the others first.
    private static var hookStallMs: Int64 { 2000 }

    // MARK: On every shard

    mutating func forwardHookedLater() {
        runLater(on: number) { shard in
            shard.forwardHooked()
            shard.store.hooked.isAnnounced = !shard.store.hooked.changes.isEmpty
            if shard.store.hooked.isAnnounced { shard.forwardHookedLater() }
        }
    }

    /// Moves committed changes to the backlog of shard 0.
    fileprivate mutating func forwardHooked() {
        var notes: [HookNote] = []
        let safe = store.deliverable
        while notes.count < 1024, let change = store.hooked.changes.first {
            guard change.position <= safe else {
                _ = store.makeSafe(change.position)
                break
            }
            store.hooked.changes.removeFirst()
            if change.table == ReservedTable.hooks {
                hookRecordArrived(change.key)
            } else {
                notes.append(note(of: change))
            }
        }
        if store.hooked.changes.isEmpty { store.hooked.changes = [] }
        let hasOverflowed = store.hooked.hasOverflowed
        store.hooked.hasOverflowed = false
        guard !notes.isEmpty || hasOverflowed else { return }
        hooks.backlog.withLock { backlog in
            for note in notes { backlog.add(note) }
            if hasOverflowed { backlog.hasOverflowed = true }
        }
        hooks.call()
    }

    private mutating func note(of change: HookedChange) -> HookNote {
        let subject = unsafe change.key.withUnsafeBytes {
            unsafe Subject(table: store.tableName(change.table), key: $0)
        }
        let entries = change.entries.map {
            HookEvent.Entries(after: $0.after, end: $0.end, count: $0.count, closes: $0.closes)
        }
        return HookNote(
            subject,
            HookEvent(
                change.kind, revision: change.revision, version: change.version, entries: entries),
            owner: change.owner.rawValue, stamp: change.stamp, expiry: change.expiry,
            isFound: change.isFound)
    }

    /// Reads for a few attempts, and sends the results to shard 0 once they may be revealed.
    private mutating func read(_ readings: [HookReading]) {
        let results = readings.map { reading in
            let key = unsafe store.with(reading.subject) { store, table, key in
                table.map { unsafe ($0, store.keyspace.hashing.hash($0, key)) }
            }
            // The sweep may have removed the record of a group that has left.
            let hasLeft = store.share?.served.has(reading.subject.group) == false
            if hasLeft || key.map({ hasLocks && mustWait($0.1) }) == true {
                let untilMs = turn.wallMs + HookReading.retryMs
                return (reading.number, HookReading.Result.outcome(.postponed(untilMs: untilMs)))
            }
            let result = unsafe reading.subject.withParts { _, bytes in
                reading.read(&store, key.map { unsafe Key($0, bytes, hash: $1) })
            }
            return (reading.number, result)
        }
        whenCommitted { shard, isCommitted in
            shard.forwardHooked()
            shard.run(on: 0) { shard in
                for (number, result) in results {
                    shard.hooks.service.send(
                        number, isCommitted ? result : .outcome(.failed("The disk has failed")),
                        &shard.store)
                }
                if results.contains(where: { if case .message = $1 { true } else { false } }) {
                    shard.wakeHookSender()
                }
                if results.contains(where: { if case .outcome = $1 { true } else { false } }) {
                    shard.hooks.call()
                }
            }
        }
    }

    /// Calls `then` when this shard's writes so far may be revealed, or with false if they never may.
    mutating func whenCommitted(
        _ position: CommitPosition? = nil, _ then: @escaping (inout Shard, Bool) -> Void
    ) {
        let position = position ?? store.keyspace.position
        if store.makeSafe(position) { return then(&self, true) }
        if unsafe store.journal?.pointee.trouble == .failed { return then(&self, false) }
        runLater(on: number) { $0.whenCommitted(position, then) }
    }

    // MARK: On shard 0

    /// A record of `ReservedTable.hooks` has come from another node, or has expired.
    mutating func hookRecordArrived(_ key: [UInt8]) {
        guard number == 0 else { return }
        // The service may write, and the store is in the middle of a merge.
        runLater(on: 0) { shard in
            shard.hooks.service.adopt(key, &shard.store)
            shard.hooks.call()
        }
    }

    @inline(never)
    mutating func tendHooks() {
        let (exchange, service) = (hooks, hooks.service)
        exchange.isCalled.store(false, ordering: .sequentiallyConsistent)
        if isLoading { return setHookAlarm(turn.wallMs + Marks.periodMs) }
        for answer in exchange.answers.withLock({ answers in
            defer { answers = [] }
            return answers
        }) {
            service.receive(answer, &store)
        }
        // The time of day may have been set back.
        let isPeriodOver = !(1...Marks.periodMs).contains(service.periodEndMs - turn.wallMs)
        if isPeriodOver || !service.isOn || service.handover != nil { chooseHookSender() }
        var isBusy = false
        if service.isOn {
            isBusy = inSlice { !service.load(&$0.store) }
            if case .restoring = service.phase, !isBusy { scanForHooks() }
        }
        switch service.phase {
        case .off, .indexing, .restoring: break
        case .scanning: isBusy = inSlice { service.deal(&$0.store) }
        case .sending:
            if exchange.backlog.withLock({ $0.hasOverflowed }), case .idle = service.saving {
                log.warn("hooks fall behind", ("hint", "some changes may be sent twice"))
                scanForHooks()
            }
            isBusy = inSlice { service.deal(&$0.store) }
            if isPeriodOver { beginHookPeriod() }
            if inSlice({ service.save(&$0.store) }) { isBusy = true }
            if service.handover == nil, turn.wallMs >= service.pausedUntilMs, beginAttempts() {
                isBusy = true
            }
        }
        if isPeriodOver { service.periodEndMs = turn.wallMs + Marks.periodMs }
        service.report(&store)
        if isBusy { return exchange.call() }
        setHookAlarm(hooksDueMs)
    }

    private var hooksDueMs: Int64? {
        mutating get {
            let service = hooks.service
            guard case .sending = service.phase else {
                return hooks.isInUse ? service.periodEndMs : nil
            }
            if service.handover != nil { return service.periodEndMs }
            var isQuiet =
                !store.isInCluster && !service.hasToSave && service.sweep == nil
                && service.endsSeen == hooks.credentials.ends.changes && service.index.count > 0
            if case .idle = service.saving {} else { isQuiet = false }
            let dueMs = service.ledger.nextDueMs.map { max($0, service.pausedUntilMs) }
            return isQuiet ? dueMs : min(dueMs ?? .max, service.periodEndMs)
        }
    }

    /// Repeats a step until it returns false. True: the time was over first.
    private mutating func inSlice(_ step: (inout Shard) -> Bool) -> Bool {
        let endNs = Clock.monotonicNs() + Self.hookSliceNs
        while step(&self) {
            if Clock.monotonicNs() > endNs { return true }
        }
        return false
    }

    /// The map or the living members have changed.
    mutating func placeHooks() {
        guard number == 0, hooks.isInUse, !isLoading else { return }
        chooseHookSender()
        hooks.call()
    }

    /// The node that wrote the marks last sends while it lives. Then the living node with the lowest
    /// origin takes over. Under a map, each node sends for its groups. A node that hears less than
    /// half of its cluster does not send.
    private mutating func chooseHookSender() {
        let service = hooks.service
        var after: [UInt8] = []
        let hasHooks = store.hookKeys(HookRecord.hook(id: []).key, after: &after, count: 1) != nil
        hooks.hasHooks.store(hasHooks, ordering: .relaxed)
        // After the last hook, its debts are still to be deleted.
        var isSender =
            hasHooks || service.ledger.hasUnsaved || !service.unsaved.isEmpty
        if isSender, store.isInCluster, let view = hooks.cluster.view.withLock({ $0 }) {
            let living = view.nodes.filter { $0.isAlive || $0.isMe }.map(\.origin)
            let last = store.record(.marks)?.stamp.origin
            let sender = store.share?.me ?? living.first { $0 == last } ?? living.min()
            isSender =
                sender == store.outbox.origin && 2 * living.count >= view.nodes.count
                && (service.isOn || view.isCaughtUp)
            if isSender, last != sender, store.share == nil {
                let hasMarks = service.isOn && service.groups == nil
                store.write(.marks, hasMarks ? service.marks.encoded : store.value(.marks) ?? [])
            }
            if service.isOn, turn.wallMs > service.periodEndMs + Self.hookStallMs {
                service.pausedUntilMs = turn.wallMs + Self.hookStallMs
            }
        }
        guard isSender || service.isOn else { return }
        let wasOn = service.isOn
        let groups = store.share.map {
            store.hookGroups(under: $0, having: service.groups ?? (wasOn ? .all : []))
        }
        if isSender, wasOn {
            guard groups != service.groups || service.handover != nil, service.handOver(&store)
            else { return }
        }
        if isSender { service.begin(for: groups, &store) } else { service.end(&store) }
        if store.isInCluster, service.isOn != wasOn {
            log.info(service.isOn ? "sending hooks" : "no longer sending hooks")
        }
        let filter = service.filter
        for shard in 0..<store.shardCount { run(on: shard) { $0.store.noteHooked(by: filter) } }
    }

    private mutating func scanForHooks() {
        let service = hooks.service
        guard let filter = service.filter else { return }
        service.phase = .scanning
        service.seenBefore = service.marks
        hooks.backlog.withLock { $0.hasOverflowed = false }
        let term = service.term
        let scan = HookScan(
            filter: filter, marks: service.marks, marksOfGroups: service.firstMarks,
            sinceMs: service.sinceMs)
        runOnAllShards(scan) { shard, _ in
            if service.term == term { service.phase = .sending }
            shard.hooks.call()
        }
    }

    /// Begins to store what is owed. First each shard says how far the marks may go.
    private mutating func beginHookPeriod() {
        let service = hooks.service
        service.sweepEnded(&store)
        guard case .idle = service.saving, case .sending = service.phase, service.hasToSave else {
            return
        }
        service.saving = .askingShards
        // The changes of another node arrive nearly in order. So the marks stay a period behind.
        let (term, seen) = (service.term, service.beginPeriod(atMs: turn.wallMs))
        runOnAllShards(SingleStep { $0.store.hookedFloor() }) { shard, floors in
            guard service.term == term else { return }
            var marks = service.marks
            marks.advance(to: seen, upTo: floors.min() ?? Stamp(rawValue: 0))
            service.saving = shard.hooks.backlog.withLock {
                $0.hasOverflowed ? .idle : .dealing(marks, takenCount: $0.takenCount + $0.count)
            }
            shard.hooks.call()
        }
    }

    /// True: more attempts may be due.
    private mutating func beginAttempts() -> Bool {
        let service = hooks.service
        var readings: [Int: [HookReading]] = [:]
        let isBusy = inSlice { shard in
            guard let (number, attempt, hook, asker, floor) = service.nextAttempt(&shard.store)
            else { return false }
            let reading = HookReading(
                number: number, hook: hook, asker: asker, subject: attempt.debt.subject,
                event: attempt.event, isRestored: attempt.debt.isRestored, floor: floor)
            let target = shard.shard(of: reading.subject)
            guard let unless = hook.unless, shard.isHeld(unless) else {
                readings[target, default: []].append(reading)
                return true
            }
            // A key that the maker may not read counts as not held. Only its shard knows its owner.
            if shard.store.share?.served.has(unless.group) == false {
                shard.read(reading, on: target, unlessShown: unless)
                return true
            }
            shard.run(on: shard.shard(of: unless)) { shard in
                var reading = reading
                reading.isUnwanted = shard.store.shows(unless, to: asker)
                shard.run(on: target) { [reading] in $0.read([reading]) }
            }
            return true
        }
        for (target, batch) in readings { run(on: target) { $0.read(batch) } }
        return isBusy
    }

    /// Asks a holder of the held key first.
    private mutating func read(_ reading: HookReading, on target: Int, unlessShown held: Subject) {
        let check = SightCheck(subject: held, asker: reading.asker)
        gather(check, from: GroupSet(group: held.group)) { shard, result in
            guard case .success(let shown) = result else {
                let later = Ledger.Outcome.postponed(untilMs: shard.turn.wallMs + Marks.periodMs)
                shard.hooks.service.send(reading.number, .outcome(later), &shard.store)
                return shard.hooks.call()
            }
            var reading = reading
            reading.isUnwanted = shown.count > 0
            shard.run(on: target) { [reading] in $0.read([reading]) }
        }
    }

    private mutating func shard(of subject: Subject) -> Int {
        unsafe store.with(subject) { store, table, key in
            table.map { unsafe store.shard(of: key, in: $0) } ?? 0
        }
    }

    private mutating func isHeld(_ subject: Subject) -> Bool {
        unsafe subject.withParts { name, key in
            unsafe store.table(name, adding: false).map { unsafe isHeld($0, key) } ?? false
        }
    }

    private mutating func setHookAlarm(_ dueMs: Int64?) {
        guard let dueMs else { return }
        let alarmMs = turn.nowMs + UInt64(min(max(0, dueMs - turn.wallMs), 60_000))
        // Not `Atomic.min`: see docs/internals/compiler-workarounds.md.
        guard alarmMs < hooks.alarmMs.load(ordering: .sequentiallyConsistent) else { return }
        hooks.alarmMs.store(alarmMs, ordering: .sequentiallyConsistent)
        wakeHookSender()
    }

    private mutating func wakeHookSender() {
        do throws(SystemError) {
            try hooks.wakeSender()
        } catch {
            // The next change tries again.
            hooks.alarmMs.store(.max, ordering: .sequentiallyConsistent)
            log.error("hooks can't be sent", ("error", "\(error)"))
        }
    }
}
