import Cluster
import Keyspace
import Machine
import Pools
import Replication
import ShardRuntime
import Storage
import Wire

/// Present keys on the shard of the key: counts their clients, and carries out the steps of
/// `Presence`.
enum KeyPresence {
    /// How long one turn works on presences.
    private static var presenceNsMax: UInt64 { 500_000 }
    /// How soon a write is tried again that the disk, the memory or the cluster has refused.
    private static var presenceRetryMs: Int64 { 1000 }
    /// How often a member of a cluster checks which others are alive.
    private static var viewIntervalMs: Int64 { 250 }
    /// After a longer pause of the process, markers of other nodes may still be on their way.
    private static var pauseMsMax: Int64 { 2000 }

    static var tooManyPresences: Outcome {
        .error(.serviceUnavailable, "Held keys have filled their share of --client-memory")
    }

    /// Adds a present client. `then` gets nil once the record exists, or else the refusal.
    static func addPresentClient(
        of name: RecordName, caller: Caller, terms: PresenceMarker.Terms, on shard: inout Shard,
        then: @escaping (inout Shard, Outcome?) -> Void
    ) {
        guard ForeignPresence.location(of: name, on: &shard) == .here else {
            return ForeignPresence.callReplica(
                .check, for: name, caller: caller, terms: terms, on: &shard
            ) {
                shard, status in
                guard status.isDone else {
                    return then(&shard, refusal(ofPresence: status, on: &shard))
                }
                joinPresence(name, caller: caller, terms: terms, on: &shard, then: then)
            }
        }
        let check = checkPresenceAccess(to: name, caller: caller, on: &shard)
        if check.mustWait || (shard.hasLocks && shard.mustWaitForLock(shard.store.hash(of: name))) {
            return shard.scheduleRetry {
                addPresentClient(of: name, caller: caller, terms: terms, on: &$0, then: then)
            }
        }
        guard check.status == .ok else { return then(&shard, check) }
        joinPresence(name, caller: caller, terms: terms, on: &shard, then: then)
    }

    static func checkPresenceAccess(to name: RecordName, caller: Caller, on shard: inout Shard)
        -> Outcome
    {
        let hash = shard.store.hash(of: name)
        return unsafe name.key.withUnsafeBytes { key in
            unsafe shard.runWork(
                TableWork(kind: .check, caller: caller, table: name.table, hash: hash, key: key))
        }
    }

    private static func joinPresence(
        _ name: RecordName, caller: Caller, terms: PresenceMarker.Terms, on shard: inout Shard,
        then: @escaping (inout Shard, Outcome?) -> Void
    ) {
        let hash = shard.store.hash(of: name)
        if shard.store.isInCluster, let refusal = shard.writeRefusal {
            return then(&shard, refusal)
        }
        guard
            shard.store.reservePresenceMemory(
                for: name, terms: terms, isTrusted: caller.hasNoUserLimits, isNeeded: false)
        else {
            return then(&shard, tooManyPresences)
        }
        shard.store.events.hasSubscribers = true
        shard.store.events.presences.addClient(to: name, hash: hash, terms: terms)
        refreshClusterView(on: &shard)
        let finish = { (shard: inout Shard, status: Reply.Status) in
            if status.isDone { return then(&shard, nil) }
            shard.store.events.presences.removeClient(from: hash)
            then(&shard, Self.refusal(ofPresence: status, on: &shard))
        }
        // The marker comes first. A record without one would stay for ever after a crash.
        if let marker = shard.store.events.presences.missingMarker(hash),
            case let status = shard.store.writePresenceMarker(marker, of: marker.origin, for: name),
            !status.isDone
        {
            return finish(&shard, status)
        }
        shard.nodeState.presentKeys.set(hash, isPresent: true)
        keepRecordAlive(name, terms: terms, on: &shard, then: finish)
    }

    private static func keepRecordAlive(
        _ name: RecordName, terms: PresenceMarker.Terms, on shard: inout Shard,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        if ForeignPresence.location(of: name, on: &shard) == .here {
            return writePresentRecord(
                name, on: &shard, { $0.createOrPersistPresentRecord(name, terms: terms) },
                then: then)
        }
        ForeignPresence.callReplica(
            .keep, for: name, caller: Caller(terms.principal), terms: terms, on: &shard,
            then: trackPendingWrite(to: name, on: &shard, then: then))
    }

    private static func refusal(ofPresence status: Reply.Status, on shard: inout Shard) -> Outcome {
        switch status {
        case .notOwner: .error(.unauthorized, Shard.notOwner)
        case .outOfMemory: .outOfMemory
        case .overQuota: .error(.insufficientStorage, "The record would exceed its owner's quota")
        default: .error(.serviceUnavailable, "The node can't write the held record now: try again")
        }
    }

    static func removePresentClient(of name: RecordName, on shard: inout Shard) {
        let hash = shard.store.hash(of: name)
        shard.store.events.presences.removeClient(from: hash)
    }

    /// Takes the steps that are due.
    @inline(never)
    static func advancePresences(on shard: inout Shard) {
        guard let dueMs = shard.store.events.presences.dueMs, dueMs <= shard.turn.wallMs else {
            return
        }
        refreshClusterView(on: &shard)
        let endNs = Clock.monotonicNs() + presenceNsMax
        while Clock.monotonicNs() < endNs,
            let hash = shard.store.events.presences.nextDuePresenceHash(at: shard.turn.wallMs)
        {
            if let presence = shard.store.events.presences[hash] {
                advancePresence(presence, hash: hash, on: &shard)
            }
            shard.nodeState.presentKeys.set(
                hash, isPresent: shard.store.events.presences.isPresent(hash))
        }
        shard.announceKeyChangesIfAny()
    }

    /// This node serves other groups now, so it may have to end other presences.
    static func recheckAllPresences(on shard: inout Shard) {
        if !shard.store.events.presences.isEmpty {
            refreshClusterView(restartingLingers: true, on: &shard)
        }
    }

    private static func refreshClusterView(
        restartingLingers restartsLingers: Bool = false, on shard: inout Shard
    ) {
        var view = currentClusterView(on: &shard)
        if shard.refusesNewStreams || shard.isLoading { view.mayEnd = false }
        let isLate =
            shard.store.events.presences.viewDueMs.map { shard.turn.wallMs > $0 + pauseMsMax }
            ?? false
        shard.store.events.presences.updateView(
            view, restartingLingers: restartsLingers || isLate, at: shard.turn.wallMs)
        shard.store.events.presences.viewDueMs =
            shard.store.isInCluster ? shard.turn.wallMs + viewIntervalMs : nil
    }

    private static func advancePresence(_ presence: Presence, hash: UInt64, on shard: inout Shard) {
        let name = presence.name
        let step = unsafe shard.store.events.presences.nextStep(
            of: presence, hasRecord: shard.store.record(named: name) != nil,
            replicas: ForeignPresence.livingReplicas(of: name, on: &shard),
            at: shard.turn.wallMs)
        if case .wait(let untilMs) = step {
            return shard.store.events.presences.schedule(hash, atMs: untilMs)
        }
        // A write that succeeds makes the presence due again at once.
        shard.store.events.presences.schedule(hash, atMs: shard.turn.wallMs + presenceRetryMs)
        if shard.isLoading || (shard.hasLocks && shard.mustWaitForLock(hash)) { return }
        if shard.store.isInCluster, shard.writeRefusal != nil { return }
        switch step {
        case .wait: break
        case .write(let marker):
            _ = shard.store.writePresenceMarker(marker, of: marker.origin, for: name)
        case .deleteMarker:
            _ = shard.store.writePresenceMarker(
                nil, of: shard.store.pendingChanges.origin, for: name)
        case .keep(let terms):
            keepRecordAlive(name, terms: terms, on: &shard) { shard, status in
                guard status.isDone || status == .notOwner else { return }
                shard.store.events.presences.updatePresence(hash) {
                    $0.needsRecord = false
                    $0.riskMs = nil
                }
            }
        case .end:
            writePresentRecord(name, on: &shard) { store in
                store.expirePresentRecord(name, markers: presence.markers)
            } then: { shard, status in
                guard status.isDone else { return }
                for marker in presence.markers
                where shard.store.events.presences[hash]?.has(marker) == true {
                    _ = shard.store.writePresenceMarker(nil, of: marker.origin, for: name)
                }
            }
        }
    }

    /// Changes a present record: at once, or in a strong or ordered table after consensus.
    static func writePresentRecord(
        _ name: RecordName, on shard: inout Shard, _ write: @escaping (inout Store) -> Reply.Status,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) {
        guard shard.store.writesNeedMajority(in: name.table) else {
            let status = write(&shard.store)
            shard.announceKeyChangesIfAny()
            return then(&shard, status)
        }
        let finish = trackPendingWrite(to: name, on: &shard, then: then)
        let request = StrongRequest([name], writes: true) { shard in
            let status = write(&shard.store)
            return { finish(&$0, status) }
        } fail: { shard, _ in
            finish(&shard, .unwritable)
        }
        shard.proposeStrongRequest(
            request, bytes: name.key.count, for: .backend, on: shard.shardIndex)
    }

    /// The presence takes no step until the returned closure has been called.
    private static func trackPendingWrite(
        to name: RecordName, on shard: inout Shard,
        then: @escaping (inout Shard, Reply.Status) -> Void
    ) -> (inout Shard, Reply.Status) -> Void {
        let hash = shard.store.hash(of: name)
        shard.store.events.presences.updatePresence(hash) { $0.pendingWrites += 1 }
        return { shard, status in
            shard.store.events.presences.updatePresence(hash) { $0.pendingWrites -= 1 }
            if !status.isDone {
                shard.store.events.presences.schedule(
                    hash, atMs: shard.turn.wallMs + presenceRetryMs)
            }
            then(&shard, status)
        }
    }

    /// A node without a majority ends no presence: the clients may well be on the other side. Of
    /// two nodes, each decides by itself.
    static func currentClusterView(on shard: inout Shard) -> PresenceClusterView {
        let origin = shard.store.pendingChanges.origin
        guard shard.store.isInCluster else {
            return PresenceClusterView(origin: origin, living: [origin], mayEnd: true)
        }
        guard let view = shard.peers.exchange.view.withLock({ $0 }) else {
            return PresenceClusterView(origin: origin, living: [origin], mayEnd: false)
        }
        let living = Set(view.nodes.filter(\.isAlive).map(\.origin) + [origin])
        let hasMajority = 2 * living.count > view.nodes.count || view.nodes.count == 2
        return PresenceClusterView(
            origin: origin, living: living.union(view.reachableByOthers),
            mayEnd: hasMajority && view.isCaughtUp)
    }
}
