import Cluster
import Keyspace
import Machine
import Pools
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// A present key on its shard: counts its clients, and carries out the steps of its `Presence`.
struct PresentKey {
    typealias Written = (inout Shard, Reply.Status) -> Void
    /// Gets nil once the record exists, or else the refusal.
    typealias Joined = (inout Shard, Outcome?) -> Void

    /// How long one turn works on presences.
    private static let workNsMax: UInt64 = 500_000
    /// How soon a write is tried again that the disk, the memory or the cluster has refused.
    private static let retryMs: Int64 = 1000
    /// How often a member of a cluster checks which others are alive.
    private static let viewIntervalMs: Int64 = 250
    /// After a longer pause of the process, markers of other nodes may still be on their way.
    private static let pauseMsMax: Int64 = 2000

    static var tooManyPresences: Outcome {
        .error(.serviceUnavailable, "Held keys have filled their share of --client-memory")
    }

    fileprivate let name: RecordName
    fileprivate let hash: UInt64

    init(_ name: RecordName, in store: inout Store) {
        self.name = name
        hash = store.hash(of: name)
    }

    /// Otherwise other nodes have the record.
    fileprivate func isHere(in store: inout Store) -> Bool {
        store.location(of: name.key.bytes, in: name.table) == .here
    }

    // MARK: Clients

    /// In a strong or ordered table, a majority must answer before the marker is written. The marker
    /// of a node that is cut off would reach the others only when that node returns, and would then
    /// end whatever the key holds by then, although the client was refused.
    func addClient(
        _ caller: Caller, terms: PresenceMarker.Terms, on shard: inout Shard, then: @escaping Joined
    ) {
        guard shard.store.writesNeedMajority(in: name.table) else {
            return checkAndJoin(as: caller, terms: terms, on: &shard, then: then)
        }
        let isWaiting = shard.afterReadBarrier(awaitsLockedKeys: false) { shard, hasMajority in
            guard hasMajority else { return then(&shard, refusal(for: .unwritable)) }
            checkAndJoin(as: caller, terms: terms, on: &shard, then: then)
        }
        if !isWaiting { then(&shard, refusal(for: .unwritable)) }
    }

    private func checkAndJoin(
        as caller: Caller, terms: PresenceMarker.Terms, on shard: inout Shard,
        then: @escaping Joined
    ) {
        guard isHere(in: &shard.store) else {
            let call = PresenceCall(kind: .check, key: self, caller: caller, terms: terms)
            return call.send(on: &shard) { shard, status in
                guard status.isDone else { return then(&shard, refusal(for: status)) }
                join(as: caller, terms: terms, on: &shard, then: then)
            }
        }
        let check = checkAccess(for: caller, on: &shard)
        if check.mustWait || (shard.hasLocks && shard.mustWaitForLock(hash)) {
            return shard.scheduleRetry {
                checkAndJoin(as: caller, terms: terms, on: &$0, then: then)
            }
        }
        guard check.status == .ok else { return then(&shard, check) }
        join(as: caller, terms: terms, on: &shard, then: then)
    }

    fileprivate func checkAccess(for caller: Caller, on shard: inout Shard) -> Outcome {
        unsafe shard.withWork(.check, as: caller, in: name.table, key: name.key) {
            unsafe $0.runWork($1)
        }
    }

    private func join(
        as caller: Caller, terms: PresenceMarker.Terms, on shard: inout Shard,
        then: @escaping Joined
    ) {
        if shard.store.isInCluster, let refusal = shard.writeRefusal {
            return then(&shard, refusal)
        }
        let hasMemory = shard.store.reservePresenceMemory(
            for: name, terms: terms, isTrusted: caller.hasNoUserLimits, isNeeded: false)
        guard hasMemory else { return then(&shard, Self.tooManyPresences) }
        shard.store.events.beginRecording()
        shard.store.events.presences.addClient(to: name, hash: hash, terms: terms)
        Self.refreshClusterView(on: &shard)
        let finish: Written = { shard, status in
            if status.isDone { return then(&shard, nil) }
            shard.store.events.presences.removeClient(from: hash)
            then(&shard, refusal(for: status))
        }
        // The marker comes first. A record without one would stay for ever after a crash.
        if let marker = shard.store.events.presences.missingMarker(hash),
            case let status = shard.store.writePresenceMarker(marker, of: marker.origin, for: name),
            !status.isDone
        {
            return finish(&shard, status)
        }
        shard.nodeState.presentKeys.set(hash, isPresent: true)
        keepRecordAlive(terms: terms, on: &shard, then: finish)
    }

    private func refusal(for status: Reply.Status) -> Outcome {
        switch status {
        case .notOwner: .error(.unauthorized, Shard.notOwner)
        case .outOfMemory: .outOfMemory
        case .overQuota: .error(.insufficientStorage, "The record would exceed its owner's quota")
        default: .error(.serviceUnavailable, "The node can't write the held record now: try again")
        }
    }

    // MARK: Steps

    /// Takes the steps that are due.
    @inline(never)
    static func advancePresences(on shard: inout Shard) {
        let wallMs = shard.turn.wallMs
        guard let dueMs = shard.store.events.presences.dueMs, dueMs <= wallMs else { return }
        refreshClusterView(on: &shard)
        let endNs = Clock.monotonicNs() + workNsMax
        while Clock.monotonicNs() < endNs,
            let hash = shard.store.events.presences.nextDuePresenceHash(at: wallMs)
        {
            if let presence = shard.store.events.presences[hash] {
                PresentKey(presence.name, in: &shard.store).advance(presence, on: &shard)
            }
            shard.nodeState.presentKeys.set(
                hash, isPresent: shard.store.events.presences.isPresent(hash))
        }
        shard.announceKeyChangesIfAny()
    }

    /// Lingers restart when this node serves other groups, as it may have to end other presences.
    static func refreshClusterView(restartingLingers: Bool = false, on shard: inout Shard) {
        guard !shard.store.events.presences.isEmpty else { return }
        let (origin, wallMs) = (shard.store.pendingChanges.origin, shard.turn.wallMs)
        let isLate =
            shard.store.events.presences.viewDueMs.map { wallMs > $0 + pauseMsMax } ?? false
        var living: Set<Origin> = [origin]
        var isCurrent = !shard.store.isInCluster
        if shard.store.isInCluster, let cluster = shard.peers.exchange.view.withLock({ $0 }) {
            living.formUnion(cluster.nodes.filter(\.isAlive).map(\.origin))
            // A node without a majority ends no presence: the clients may well be on the other side.
            // Of two nodes, each decides by itself.
            let hasMajority = 2 * living.count > cluster.nodes.count || cluster.nodes.count == 2
            living.formUnion(cluster.reachableByOthers)
            isCurrent =
                hasMajority && cluster.isCaughtUp && !isLate
                && !shard.store.events.presences.isViewSettling(at: wallMs)
        }
        let mayEnd = isCurrent && !shard.refusesNewStreams && !shard.isLoading
        let view = PresenceClusterView(
            origin: origin, living: living, isCurrent: isCurrent, mayEnd: mayEnd)
        shard.store.events.presences.updateView(
            view, restartingLingers: restartingLingers || isLate, at: wallMs)
        shard.store.events.presences.viewDueMs =
            shard.store.isInCluster ? wallMs + viewIntervalMs : nil
    }

    private func advance(_ presence: Presence, on shard: inout Shard) {
        let step = unsafe shard.store.events.presences.nextStep(
            of: presence, hasRecord: shard.store.record(named: name) != nil,
            replicas: livingReplicas(in: &shard.store), at: shard.turn.wallMs)
        if case .wait(let untilMs) = step {
            return shard.store.events.presences.schedule(hash, atMs: untilMs)
        }
        // A write that succeeds makes the presence due again at once.
        shard.store.events.presences.schedule(hash, atMs: shard.turn.wallMs + Self.retryMs)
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
            keepRecordAlive(terms: terms, on: &shard) { shard, status in
                guard status.isDone || status == .notOwner else { return }
                shard.store.events.presences.updatePresence(hash) {
                    $0.needsRecord = false
                    $0.riskMs = nil
                }
            }
        case .end:
            writeRecord(on: &shard) { store in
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

    /// The living nodes that have the record, in the order in which they act; nil: all nodes.
    private func livingReplicas(in store: inout Store) -> [Origin]? {
        guard let mapView = store.mapView, store.isSpread(name.table) else { return nil }
        return mapView.map.replicas(of: store.group(of: name.key.bytes, in: name.table)).filter {
            $0 == mapView.me || mapView.living.contains($0)
        }
    }

    // MARK: The record

    /// Creates the record or removes its expiry, on a node that has it.
    fileprivate func keepRecordAlive(
        terms: PresenceMarker.Terms, on shard: inout Shard, then: @escaping Written
    ) {
        if isHere(in: &shard.store) {
            return writeRecord(
                on: &shard, { $0.createOrPersistPresentRecord(name, terms: terms) }, then: then)
        }
        let finish = beginPendingWrite(in: &shard.store, then: then)
        PresenceCall(kind: .keep, key: self, caller: Caller(terms.principal), terms: terms)
            .send(on: &shard, then: finish)
    }

    /// Changes the record: at once, or in a strong or ordered table after consensus.
    private func writeRecord(
        on shard: inout Shard, _ write: @escaping (inout Store) -> Reply.Status,
        then: @escaping Written
    ) {
        guard shard.store.writesNeedMajority(in: name.table) else {
            let status = write(&shard.store)
            shard.announceKeyChangesIfAny()
            return then(&shard, status)
        }
        let finish = beginPendingWrite(in: &shard.store, then: then)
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
    private func beginPendingWrite(in store: inout Store, then: @escaping Written) -> Written {
        store.events.presences.updatePresence(hash) { $0.pendingWrites += 1 }
        return { shard, status in
            shard.store.events.presences.updatePresence(hash) { $0.pendingWrites -= 1 }
            if !status.isDone {
                shard.store.events.presences.schedule(hash, atMs: shard.turn.wallMs + Self.retryMs)
            }
            then(&shard, status)
        }
    }
}

/// A call about presence at a key whose record other nodes have. The stream's node counts the clients
/// and writes its marker, which every node gets. A node that serves the key checks, creates and ends
/// the record.
struct PresenceCall {
    enum Kind: UInt8 { case check, keep }

    /// The replies to a call, by their number on the wire.
    private static var replies: [Reply.Status] {
        [.found, .notOwner, .outOfMemory, .overQuota, .unwritable]
    }

    let kind: Kind
    let key: PresentKey
    let caller: Caller
    let terms: PresenceMarker.Terms

    /// Neither call does harm if it runs twice, so both are repeated like reads.
    func send(retry: Retry? = nil, on shard: inout Shard, then: @escaping PresentKey.Written) {
        let retry = retry ?? Retry(at: shard.turn.nowMs)
        let name = key.name
        let group = shard.store.group(of: name.key.bytes, in: name.table)
        guard let node = shard.chooseReplica(ofGroup: group, attempts: retry.attempts) else {
            return then(&shard, .unwritable)
        }
        var packer = Packer(kind.rawValue)
        shard.store.packTable(name.table, into: &packer)
        packer.put(name.key)
        shard.packCaller(caller, into: &packer)
        packer.put(terms.reach.rawValue)
        packer.put(terms.lingerMs)
        if !terms.value.isEmpty { packer.put(terms.value) }
        shard.callPeer(node, shard: group, kind: .presence, request: packer.bytes) {
            shard, result in
            if case .success(let reply) = result, let code = reply.first {
                return then(&shard, Self.replies[min(Int(code), Self.replies.count - 1)])
            }
            var next = retry
            let verdict = next.recordFailure(isWrite: false, mayHaveRun: true, at: shard.turn.nowMs)
            guard verdict == .again else { return then(&shard, .unwritable) }
            shard.after(ms: next.pauseMs) { [next] in send(retry: next, on: &$0, then: then) }
        }
    }

    static func accept(_ flow: Flow, firstMessage first: [UInt8], on shard: inout Shard) {
        var unpacker = Unpacker(first)
        guard let kind = Kind(rawValue: unpacker.read(UInt8.self)),
            let table = shard.store.unpackTable(from: &unpacker, adding: true),
            case let name = RecordName(table: table, key: unpacker.readBytes()),
            let caller = shard.unpackCaller(from: &unpacker, for: flow)
        else { return shard.refuseFlow(flow) }
        let terms = PresenceMarker.Terms(
            principal: caller.principal, reach: OwnerSet(rawValue: unpacker.read(UInt8.self)),
            lingerMs: unpacker.read(Int64.self),
            value: unpacker.remainingBytes > 0 ? unpacker.readBytes() : [])
        guard unpacker.isValid, name.key.count <= Key.bytesMax,
            case let key = PresentKey(name, in: &shard.store), key.isHere(in: &shard.store),
            !(shard.hasLocks && shard.mustWaitForLock(key.hash)), shard.writeRefusal == nil
        else { return shard.refuseFlow(flow) }
        let sendReply: PresentKey.Written = { shard, status in
            let code = replies.firstIndex(of: status.isDone ? .found : status)
            shard.sendFlowMessage([UInt8(code ?? replies.count - 1)], on: flow)
            shard.closeFlow(flow)
        }
        guard kind == .keep else {
            let check = key.checkAccess(for: caller, on: &shard)
            guard !check.mustWait, check.status != .serviceUnavailable else {
                return shard.refuseFlow(flow)
            }
            return sendReply(&shard, check.status == .ok ? .found : .notOwner)
        }
        // The other node's own marker may never arrive, and a record without one would stay for
        // ever.
        let marker = PresenceMarker(origin: flow.peer, terms: terms)
        shard.store.events.beginRecording()
        if shard.store.events.presences[key.hash]?.has(marker) != true,
            case let status = shard.store.writePresenceMarker(marker, of: marker.origin, for: name),
            !status.isDone
        {
            return sendReply(&shard, status)
        }
        key.keepRecordAlive(terms: terms, on: &shard, then: sendReply)
    }
}
