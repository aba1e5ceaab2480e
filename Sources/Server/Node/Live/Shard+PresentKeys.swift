import Cluster
import Keyspace
import Machine
import Pools
import Storage
import Wire

/// Present keys on the shard of the key: counts their clients, and carries out the steps of
/// `Presence`.
extension Shard {
    /// How long one turn works on presences.
    private static var presenceNsMax: UInt64 { 500_000 }
    /// How soon a write is tried again that the disk, the memory or the cluster has refused.
    private static var presenceRetryMs: Int64 { 1000 }
    /// How often a member of a cluster looks which others are alive.
    private static var outlookEveryMs: Int64 { 250 }
    /// After a longer pause of the process, markers of other nodes may still be on their way.
    private static var pauseMsMax: Int64 { 2000 }

    static var tooManyPresences: Outcome {
        .error(.serviceUnavailable, "Held keys have filled their share of --client-memory")
    }

    /// Whether a client is present at a key now, on any living node. The linger does not count.
    mutating func isPresent(_ table: TableNumber, _ key: UnsafeRawBufferPointer) -> Bool {
        unsafe nodeState.presentKeys.contains(store.keyspace.hashing.hash(table, key.bytes))
    }

    /// Adds a present client. `then` gets nil once the record exists, or else the refusal.
    mutating func addPresentClient(
        of name: RecordName, _ caller: Caller, _ terms: PresenceMarker.Terms,
        then: @escaping (inout Shard, Outcome?) -> Void
    ) {
        guard place(of: name) == .here else {
            return callReplica(.check, name, caller, terms) { shard, status in
                guard status.isDone else { return then(&shard, shard.refusal(ofPresence: status)) }
                shard.join(name, caller, terms, then: then)
            }
        }
        let check = checkPresence(of: name, caller)
        if check.mustWait || (hasLocks && mustWait(store.hash(of: name))) {
            return runLater(on: number) { $0.addPresentClient(of: name, caller, terms, then: then) }
        }
        guard check.status == .ok else { return then(&self, check) }
        join(name, caller, terms, then: then)
    }

    mutating func checkPresence(of name: RecordName, _ caller: Caller) -> Outcome {
        let hash = store.hash(of: name)
        return unsafe name.key.withUnsafeBytes { key in
            unsafe runWork(
                TableWork(kind: .check, caller: caller, table: name.table, hash: hash, key: key))
        }
    }

    private mutating func join(
        _ name: RecordName, _ caller: Caller, _ terms: PresenceMarker.Terms,
        then: @escaping (inout Shard, Outcome?) -> Void
    ) {
        let hash = store.hash(of: name)
        if store.isInCluster, let refusal = writeRefusal { return then(&self, refusal) }
        guard store.reservePresence(name, terms, isTrusted: caller.hasNoUserLimits, isNeeded: false)
        else {
            return then(&self, Self.tooManyPresences)
        }
        store.events.hasSubscribers = true
        store.events.presences.join(name, hash, terms)
        renewOutlook()
        let finish = { (shard: inout Shard, status: Reply.Status) in
            if status.isDone { return then(&shard, nil) }
            shard.store.events.presences.leave(hash)
            then(&shard, shard.refusal(ofPresence: status))
        }
        // The marker comes first. A record without one would stay for ever after a crash.
        if let marker = store.events.presences.missingMarker(hash),
            case let status = store.write(marker, of: marker.origin, for: name), !status.isDone
        {
            return finish(&self, status)
        }
        nodeState.presentKeys.set(hash, isPresent: true)
        keep(name, terms, then: finish)
    }

    private mutating func keep(
        _ name: RecordName, _ terms: PresenceMarker.Terms,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        if place(of: name) == .here {
            return writePresent(name, { $0.keep(name, terms) }, then: then)
        }
        callReplica(.keep, name, Caller(terms.principal), terms, then: awaitWrite(name, then))
    }

    private mutating func refusal(ofPresence status: Reply.Status) -> Outcome {
        switch status {
        case .notOwner: .error(.unauthorized, Self.notOwner)
        case .outOfMemory: .outOfMemory
        case .strongLog: outcome(refused: status)
        case .overQuota: .error(.insufficientStorage, "The record would exceed its owner's quota")
        default: .error(.serviceUnavailable, "The node can't write the held record now: try again")
        }
    }

    mutating func removePresentClient(of name: RecordName) {
        let hash = store.hash(of: name)
        store.events.presences.leave(hash)
    }

    /// Takes the steps that are due.
    @inline(never)
    mutating func advancePresences() {
        guard let dueMs = store.events.presences.dueMs, dueMs <= turn.wallMs else { return }
        renewOutlook()
        let endNs = Clock.monotonicNs() + Self.presenceNsMax
        while Clock.monotonicNs() < endNs,
            let hash = store.events.presences.nextDue(at: turn.wallMs)
        {
            if let presence = store.events.presences[hash] { advancePresence(presence, hash) }
            nodeState.presentKeys.set(hash, isPresent: store.events.presences.isPresent(hash))
        }
        announceChanges()
    }

    /// This node serves other groups now, so it may have to end other presences.
    mutating func reviewPresences() {
        if !store.events.presences.isEmpty { renewOutlook(isAnew: true) }
    }

    private mutating func renewOutlook(isAnew: Bool = false) {
        var outlook = presenceOutlook
        if takesNoStreams || isLoading { outlook.mayEnd = false }
        let isLate =
            store.events.presences.lookDueMs.map { turn.wallMs > $0 + Self.pauseMsMax } ?? false
        store.events.presences.look(outlook, isAnew: isAnew || isLate, at: turn.wallMs)
        store.events.presences.lookDueMs =
            store.isInCluster ? turn.wallMs + Self.outlookEveryMs : nil
    }

    private mutating func advancePresence(_ presence: Presence, _ hash: UInt64) {
        let name = presence.name
        let step = unsafe store.events.presences.step(
            of: presence, hasRecord: store.record(named: name) != nil, replicas: replicas(of: name),
            at: turn.wallMs)
        if case .wait(let untilMs) = step {
            return store.events.presences.schedule(hash, atMs: untilMs)
        }
        // A write that succeeds makes the presence due again at once.
        store.events.presences.schedule(hash, atMs: turn.wallMs + Self.presenceRetryMs)
        if isLoading || (hasLocks && mustWait(hash)) { return }
        if store.isInCluster, writeRefusal != nil { return }
        switch step {
        case .wait: break
        case .write(let marker): _ = store.write(marker, of: marker.origin, for: name)
        case .deleteMarker: _ = store.write(nil, of: store.pendingChanges.origin, for: name)
        case .keep(let terms):
            keep(name, terms) { shard, status in
                guard status.isDone || status == .notOwner else { return }
                shard.store.events.presences.change(hash) {
                    $0.needsRecord = false
                    $0.riskMs = nil
                }
            }
        case .end:
            writePresent(name) { store in
                store.end(name, presence.markers)
            } then: { shard, status in
                guard status.isDone else { return }
                for marker in presence.markers
                where shard.store.events.presences[hash]?.has(marker) == true {
                    _ = shard.store.write(nil, of: marker.origin, for: name)
                }
            }
        }
    }

    /// Changes a present record: at once, or in a strong table when the cluster has agreed.
    mutating func writePresent(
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
        propose(request, bytes: name.key.count, for: .backend, on: number)
    }

    /// The presence takes no step until the returned closure has been called.
    private mutating func awaitWrite(
        _ name: RecordName, _ then: @escaping (inout Shard, Reply.Status) -> Void
    ) -> (inout Shard, Reply.Status) -> Void {
        let hash = store.hash(of: name)
        store.events.presences.change(hash) { $0.pendingWrites += 1 }
        return { shard, status in
            shard.store.events.presences.change(hash) { $0.pendingWrites -= 1 }
            if !status.isDone {
                shard.store.events.presences.schedule(
                    hash, atMs: shard.turn.wallMs + Self.presenceRetryMs)
            }
            then(&shard, status)
        }
    }
}
