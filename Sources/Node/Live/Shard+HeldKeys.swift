import Cluster
import Keyspace
import Machine
import Storage
import Wire

/// Held keys on the shard of the key: counts their holders, and carries out the steps of `Hold`.
extension Shard {
    /// How long one turn works on holds.
    private static var holdsNsMax: UInt64 { 500_000 }
    /// How soon a write is tried again that the disk, the memory or the cluster has refused.
    private static var holdRetryMs: Int64 { 1000 }
    /// How often a member of a cluster looks which others are alive.
    private static var outlookEveryMs: Int64 { 250 }
    /// After a longer pause of the process, marks of other nodes may still be on their way.
    private static var pauseMsMax: Int64 { 2000 }

    /// Whether a stream holds a key now, on any living node. The linger does not count.
    mutating func isHeld(_ table: TableNumber, _ key: UnsafeRawBufferPointer) -> Bool {
        unsafe state.pointee.heldKeys.contains(store.keyspace.hashing.hash(table, key))
    }

    /// Adds a holder. `then` gets nil once the record exists, or else the refusal.
    mutating func addHolder(
        of name: RecordName, _ asker: Asker, _ terms: HoldMark.Terms,
        then: @escaping (inout Shard, Outcome?) -> Void
    ) {
        guard place(of: name) == .here else {
            return callHolder(.check, name, asker, terms) { shard, status in
                guard status.isDone else { return then(&shard, shard.refusal(ofHold: status)) }
                shard.join(name, terms, then: then)
            }
        }
        let check = checkHold(of: name, asker)
        if check.mustWait || (hasLocks && mustWait(store.hash(of: name))) {
            return runLater(on: number) { $0.addHolder(of: name, asker, terms, then: then) }
        }
        guard check.status == .ok else { return then(&self, check) }
        join(name, terms, then: then)
    }

    mutating func checkHold(of name: RecordName, _ asker: Asker) -> Outcome {
        let hash = store.hash(of: name)
        return unsafe name.key.withUnsafeBytes { key in
            unsafe runWork(
                TableWork(kind: .check, asker: asker, table: name.table, hash: hash, key: key))
        }
    }

    private mutating func join(
        _ name: RecordName, _ terms: HoldMark.Terms,
        then: @escaping (inout Shard, Outcome?) -> Void
    ) {
        let hash = store.hash(of: name)
        if store.isInCluster, let refusal = writeRefusal { return then(&self, refusal) }
        store.feed.hasSubscribers = true
        store.feed.holds.join(name, hash, terms)
        renewOutlook()
        let finish = { (shard: inout Shard, status: Reply.Status) in
            if status.isDone { return then(&shard, nil) }
            shard.store.feed.holds.leave(hash)
            then(&shard, shard.refusal(ofHold: status))
        }
        // The mark comes first. A record without one would stay for ever after a crash.
        if let mark = store.feed.holds.missingMark(hash),
            case let status = store.write(mark, of: mark.origin, for: name), !status.isDone
        {
            return finish(&self, status)
        }
        unsafe state.pointee.heldKeys.set(hash, isHeld: true)
        keep(name, terms, then: finish)
    }

    private mutating func keep(
        _ name: RecordName, _ terms: HoldMark.Terms,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        if place(of: name) == .here { return writeHeld(name, { $0.keep(name, terms) }, then: then) }
        callHolder(.keep, name, Asker(terms.principal), terms, then: awaitWrite(name, then))
    }

    private mutating func refusal(ofHold status: Reply.Status) -> Outcome {
        switch status {
        case .notOwner: .error(.unauthorized, Self.notOwner)
        case .outOfMemory: .outOfMemory
        case .overQuota: .error(.insufficientStorage, "The record would exceed its owner's quota")
        default: .error(.serviceUnavailable, "The node can't write the held record now: try again")
        }
    }

    mutating func removeHolder(of name: RecordName) {
        let hash = store.hash(of: name)
        store.feed.holds.leave(hash)
    }

    /// Takes the steps that are due.
    @inline(never)
    mutating func tendHolds() {
        guard let dueMs = store.feed.holds.dueMs, dueMs <= turn.wallMs else { return }
        renewOutlook()
        let endNs = Clock.monotonicNs() + Self.holdsNsMax
        while Clock.monotonicNs() < endNs, let hash = store.feed.holds.nextDue(at: turn.wallMs) {
            if let hold = store.feed.holds[hash] { tend(hold, hash) }
            unsafe state.pointee.heldKeys.set(hash, isHeld: store.feed.holds.isHeld(hash))
        }
        announceChanges()
    }

    /// This node serves other groups now, so it may have to end other holds.
    mutating func reviewHolds() {
        if !store.feed.holds.isEmpty { renewOutlook(isAnew: true) }
    }

    private mutating func renewOutlook(isAnew: Bool = false) {
        var outlook = holdOutlook
        if takesNoStreams || isLoading { outlook.mayEnd = false }
        let isLate = store.feed.holds.lookDueMs.map { turn.wallMs > $0 + Self.pauseMsMax } ?? false
        store.feed.holds.look(outlook, isAnew: isAnew || isLate, at: turn.wallMs)
        store.feed.holds.lookDueMs = store.isInCluster ? turn.wallMs + Self.outlookEveryMs : nil
    }

    private mutating func tend(_ hold: Hold, _ hash: UInt64) {
        let name = hold.name
        let step = store.feed.holds.step(
            of: hold, hasRecord: store.record(named: name) != nil, keepers: keepers(of: name),
            at: turn.wallMs)
        if case .wait(let untilMs) = step { return store.feed.holds.schedule(hash, atMs: untilMs) }
        // A write that succeeds makes the hold due again at once.
        store.feed.holds.schedule(hash, atMs: turn.wallMs + Self.holdRetryMs)
        if isLoading || (hasLocks && mustWait(hash)) { return }
        if store.isInCluster, writeRefusal != nil { return }
        switch step {
        case .wait: break
        case .write(let mark): _ = store.write(mark, of: mark.origin, for: name)
        case .unmark: _ = store.write(nil, of: store.outbox.origin, for: name)
        case .keep(let terms):
            keep(name, terms) { shard, status in
                guard status.isDone || status == .notOwner else { return }
                shard.store.feed.holds.change(hash) { ($0.needsRecord, $0.riskMs) = (false, nil) }
            }
        case .end:
            writeHeld(name) {
                $0.end(name, hold.marks)
            } then: { shard, status in
                guard status.isDone else { return }
                for mark in hold.marks where shard.store.feed.holds[hash]?.has(mark) == true {
                    _ = shard.store.write(nil, of: mark.origin, for: name)
                }
            }
        }
    }

    /// Changes a held record: at once, or in a strong table when the cluster has agreed.
    mutating func writeHeld(
        _ name: RecordName, _ write: @escaping (inout Store) -> Reply.Status,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        guard store.isStrong(name.table) else {
            let status = write(&store)
            announceChanges()
            return then(&self, status)
        }
        let finish = awaitWrite(name, then)
        let request = StrongRequest([name], writes: true) { shard in
            let status = write(&shard.store)
            return { finish(&$0, status) }
        } fail: { shard, _ in
            finish(&shard, .unwritable)
        }
        propose(request, bytes: name.key.count, on: number)
    }

    /// The hold takes no step until the returned closure has been called.
    private mutating func awaitWrite(
        _ name: RecordName, _ then: @escaping (inout Shard, Reply.Status) -> Void
    ) -> (inout Shard, Reply.Status) -> Void {
        let hash = store.hash(of: name)
        store.feed.holds.change(hash) { $0.pendingWrites += 1 }
        return { shard, status in
            shard.store.feed.holds.change(hash) { $0.pendingWrites -= 1 }
            if !status.isDone {
                shard.store.feed.holds.schedule(hash, atMs: shard.turn.wallMs + Self.holdRetryMs)
            }
            then(&shard, status)
        }
    }
}
