import Buffers
public import Cluster
import HTTPAPI
public import Keyspace
import Monitoring
import Pools
import Safety
import Storage
import Wire

/// What a shard keeps about the requests that it passes to other nodes.
package final class Passing {
    struct Request {
        let bytes: [UInt8]
        let ticket: UInt64
        let caller: Caller
        let isWrite: Bool

        var payer: Tenant { Tenant(caller) }
        /// The owner whose quota the reply may show.
        var quotaOwner: UInt32 { caller.principal.rawValue }
    }

    final class Key {
        var queue = ForwardQueue<Request>()
        /// nil during the pause before another attempt.
        var flow: Flow?
    }

    var keys: [KeyName: Key] = [:]

    /// For each group, the newest write that each of its replicas has made for this shard's
    /// clients.
    var lastWrites: [Int: [Origin: Stamp]] = [:]
    /// This node is known to have each origin's writes up to this stamp.
    var confirmed: [Origin: Stamp] = [:]
    /// The `X-Needletail-Token` of the present request of each connection that sent one.
    package var tokens: [UInt32: Stamp] = [:]
    /// The token for the reply that is being written, if it is not this node's.
    package var replyToken: Stamp?
    /// For the same reply: what its client uses of the quota on the replica.
    package internal(set) var replyUsage: Quota.Amount?
    /// The nodes that have said that they stop, and until when they are avoided.
    var stopping: [Origin: UInt64] = [:]
}

/// Passes work to a replica if this node lacks the key. See `Shard+PassedKeys` for the
/// replica's side.
extension Shard {
    /// How long a stopping node goes on after its farewell, for the requests on their way to it.
    private static var farewellMs: UInt64 { 500 }
    private static var avoidedMs: UInt64 { 15_000 }

    /// Whether the work must go through `pass`.
    @inline(never)
    package mutating func isPassed(_ work: TableWork) -> Bool {
        guard store.isSpread(work.table), work.form != .log, let mapView = store.mapView else {
            return false
        }
        let group = unsafe store.group(of: work.key.bytes, in: work.table)
        guard mapView.served.has(group), lastWrites(in: group).allSatisfy({ isConfirmed($0) })
        else {
            return true
        }
        // The group has just come to this node, and earlier requests are still under way.
        return unsafe !peers.passing.keys.isEmpty && peers.passing.keys[name(of: work)] != nil
    }

    /// Whether a table may have records on other nodes alone. This node need not know it.
    public func isSpread(named table: [UInt8]) -> Bool {
        store.mapView?.map.isSpread(.shared, table: table) == true
    }

    /// Like `submitOperation`, for a spread table that this node does not know.
    @inline(never)
    public mutating func pass(
        _ work: TableWork, inUnknown table: [UInt8]? = nil, from connection: Connection?,
        ticket: (inout Shard, consuming SlotReservation) -> UInt64
    ) -> Submitted {
        if work.kind == .publish, let refusal = publishRefusal { return .done(refusal) }
        if work.kind != .get, connection != nil, let refusal = writeRefusal {
            return .done(refusal)
        }
        guard let slot = replySlots.reserve(for: .clusterRequest),
            unsafe mayPropose(bytes: work.value.count)
        else { return .busy }
        let token = connection.flatMap { clientToken(of: $0) }
        unsafe pass(work, inUnknown: table, token: token, ticket: ticket(&self, slot))
        return .pending
    }

    /// Runs the work at a replica, which may be this node. The answer comes to the ticket, and
    /// never before this call has returned. `table` names a table that this node does not know.
    package mutating func pass(
        _ work: TableWork, inUnknown table: [UInt8]? = nil, token: Stamp? = nil, ticket: UInt64
    ) {
        let name =
            unsafe table.map { unsafe KeyName(table: $0, key: Array(work.key)) } ?? name(of: work)
        let isWrite = work.kind != .get && work.kind != .check && work.kind != .listeners
        let request = unsafe Passing.Request(
            bytes: packed(work, addsTable: table == nil, token: token), ticket: ticket,
            caller: work.caller, isWrite: isWrite)
        clientMemory.forceAcquire(request.bytes.count, for: request.payer)
        let known = peers.passing.keys[name]
        let key = known ?? Passing.Key()
        key.queue.add(request, isWrite: isWrite, at: turn.nowMs)
        if known == nil {
            peers.passing.keys[name] = key
            open(key, name)
        } else if let flow = key.flow {
            for request in key.queue.takeRequestsToSend() { send(request.bytes, on: flow) }
        }
    }

    /// The `X-Needletail-Token` of the connection's present request, under a map.
    public func clientToken(of connection: Connection) -> Stamp? {
        peers.passing.tokens[connection.number]
    }

    private mutating func name(of work: TableWork) -> KeyName {
        unsafe KeyName(
            space: store.space(of: work.table), table: Array(store.tableName(work.table)),
            key: Array(work.key))
    }

    /// nil: no replica of the group is alive.
    public mutating func replica(of name: KeyName, group: Int, attempts: Int) -> Origin? {
        guard let mapView = store.mapView, mapView.map.isSpread(name.space, table: name.table)
        else {
            return store.pendingChanges.origin
        }
        return replica(of: group, attempts: attempts)
    }

    /// The same for a group of any spread table. The `failed` nodes are asked last.
    public mutating func replica(of group: Int, attempts: Int = 0, failed: Set<Origin> = [])
        -> Origin?
    {
        guard let mapView = store.mapView else { return store.pendingChanges.origin }
        let stopping = peers.passing.stopping
        let nowMs = turn.nowMs
        return mapView.chooseReplica(of: group, attempts: attempts) {
            stopping[$0] ?? 0 > nowMs || failed.contains($0)
        }
    }

    private mutating func open(_ key: Passing.Key, _ name: KeyName) {
        let group = name.group
        guard let replica = replica(of: name, group: group, attempts: key.queue.attempts) else {
            return after(ms: 0) { shard in
                shard.peers.passing.keys[name] = nil
                for request in key.queue.takeRequestsToSend() { shard.fail(request, .noReplica) }
            }
        }
        let writes = lastWrites(in: group)
        var packer = Packer()
        packer.put(name)
        packer.put(stamps: writes)
        let flow = openFlow(to: replica, shard: group, kind: .work, first: packer.bytes) {
            shard, flow, event in
            switch event {
            case .message(let bytes, _):
                if flow.peer == shard.store.pendingChanges.origin { shard.confirm(writes) }
                shard.answered(key, name, in: group, bytes)
            case .ended(let end): shard.retry(key, name, isRefused: end == .refused)
            case .room: break
            }
        }
        key.flow = flow
        for request in key.queue.takeRequestsToSend() { send(request.bytes, on: flow) }
    }

    private mutating func retry(_ key: Passing.Key, _ name: KeyName, isRefused: Bool) {
        key.flow = nil
        let failed = key.queue.flowDidEnd(isRefused: isRefused, at: turn.nowMs)
        if key.queue.isEmpty {
            peers.passing.keys[name] = nil
        } else {
            after(ms: key.queue.pauseMs) { $0.open(key, name) }
        }
        for (request, failure) in failed { fail(request, failure) }
    }

    private mutating func answered(
        _ key: Passing.Key, _ name: KeyName, in group: Int, _ bytes: [UInt8]
    ) {
        var from = Unpacker(bytes)
        guard let request = key.queue.completeRequest(number: from.read(UInt32.self)) else {
            return
        }
        if key.queue.isEmpty, let flow = key.flow {
            close(flow)
            peers.passing.keys[name] = nil
        }
        clientMemory.release(request.bytes.count, from: request.payer)
        let token = from.readStamp()
        let answer = takeAnswer(&from)
        // A client that does not read must not pile up long answers.
        guard request.isWrite && !answer.isRefusal || mayPropose(bytes: answer.body.count) else {
            return refuse(request.ticket, Outcome.tooMuchHeld)
        }
        if request.isWrite { noteWrite(token, in: group) }
        peers.passing.replyToken = token
        peers.passing.replyUsage = answer.usage
        defer {
            peers.passing.replyToken = nil
            peers.passing.replyUsage = nil
        }
        func forward(_ body: Outcome.Body) {
            var outcome = Outcome(status: answer.status, body: body, tag: answer.tag)
            outcome.extras = answer.extras
            if answer.usage != nil { outcome.extras.quotaOwner = request.quotaOwner }
            unsafe sendAnswer(outcome, to: number, ticket: request.ticket)
        }
        if answer.status.isTrouble {
            let table = name.space == .shared ? name.table : TopicText.privateSpace
            let topic = TopicText.make(table: table, key: name.key, isKey: true)
            expectRefusal(of: request.caller, topic: topic, ticket: request.ticket)
        }
        let isError = answer.status.rawValue >= 400 && answer.tag == nil
        if isError, let error = ErrorText(foreignBody: answer.body) {
            return error.withBytes { unsafe forward(.message($0.unsafeBuffer)) }
        }
        unsafe answer.body.withUnsafeBytes { unsafe forward(.json($0)) }
    }

    private mutating func fail(_ request: Passing.Request, _ failure: Retry.Verdict) {
        clientMemory.release(request.bytes.count, from: request.payer)
        refuse(request.ticket, failure == .noReplica ? Self.noReplica : Self.replicaIsSilent)
    }

    private mutating func refuse(_ ticket: UInt64, _ message: StaticString) {
        var outcome = Outcome.error(.serviceUnavailable, message)
        outcome.extras.retryAfterS = 1
        unsafe sendAnswer(outcome, to: number, ticket: ticket)
    }

    /// The error for a request that no replica has taken.
    public static var noReplica: StaticString {
        "No replica of this key can be reached: nothing was changed"
    }
    /// The error for a write that a replica may or may not have carried out.
    public static var replicaIsSilent: StaticString {
        "The node that holds this key did not confirm the change: it may still take effect"
    }

    // MARK: Farewell

    /// Tells the other nodes to pass their requests elsewhere. One that is on its way when this node
    /// ends would have an unknown outcome.
    mutating func sayFarewell() {
        guard number == 0, let mapView = store.mapView else { return }
        for peer in mapView.living {
            close(openFlow(to: peer, shard: 0, kind: .farewell, first: []) { _, _, _ in })
        }
        keepRunning(forMs: Self.farewellMs)
    }

    mutating func noteFarewell(of peer: Origin) {
        for target in 0..<store.shardCount {
            run(on: target) { $0.peers.passing.stopping[peer] = $0.turn.nowMs + Self.avoidedMs }
        }
    }
}
