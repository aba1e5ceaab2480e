import Buffers
public import Cluster
import HTTPAPI
public import Keyspace
import Monitoring
import Pools
import Safety
import Storage
import Wire

/// Forwards work to a replica if this node lacks the key. See `Shard+ForwardedKeys` for the
/// replica's side.
extension Shard {
    /// How long a stopping node goes on after its farewell, for the requests on their way to it.
    private static var farewellMs: UInt64 { 500 }

    /// Whether the work must go through `forwardWork`.
    @inline(never)
    package mutating func mustForward(_ work: TableWork) -> Bool {
        guard store.isSpread(work.table), work.form != .log, let mapView = store.mapView else {
            return false
        }
        let group = unsafe store.group(of: work.key.bytes, in: work.table)
        guard mapView.served.has(group),
            lastWriteStamps(inGroup: group).allSatisfy({ hasWrites(upTo: $0) })
        else {
            return true
        }
        // The group has just come to this node, and earlier requests are still under way.
        return unsafe !peers.forwarding.keys.isEmpty
            && peers.forwarding.keys[keyName(of: work)] != nil
    }

    /// Whether a table may have records on other nodes alone. This node need not know it.
    package func isTableSpread(named table: [UInt8]) -> Bool {
        store.mapView?.map.isSpread(.shared, table: table) == true
    }

    /// Like `submitWork`, for a spread table that this node does not know.
    @inline(never)
    package mutating func forwardWork(
        _ work: TableWork, inUnknownTable table: [UInt8]? = nil, from connection: Connection?,
        ticket: (inout Shard, consuming SlotReservation) -> UInt64
    ) -> Submitted {
        if work.kind == .publish, let refusal = publishRefusal { return .done(refusal) }
        if work.kind != .get, connection != nil, let refusal = writeRefusal {
            return .done(refusal)
        }
        guard let slot = replySlots.reserve(for: .clusterRequest),
            unsafe hasMemoryToCopy(
                bytes: work.value.count, for: tenant(of: work.caller, from: connection))
        else { return .busy }
        let token = connection.flatMap { consistencyToken(of: $0) }
        unsafe forwardWork(work, inUnknownTable: table, token: token, ticket: ticket(&self, slot))
        return .pending
    }

    /// Runs the work at a replica, which may be this node. The reply comes to the ticket, and
    /// never before this call has returned. `table` names a table that this node does not know.
    package mutating func forwardWork(
        _ work: TableWork, inUnknownTable table: [UInt8]? = nil, token: Stamp? = nil, ticket: UInt64
    ) {
        let name =
            unsafe table.map { unsafe KeyName(table: $0, key: Array(work.key)) }
            ?? keyName(of: work)
        let isWrite = work.kind.isWrite
        let (bytes, authorRange) = unsafe packWork(work, addsTable: table == nil, token: token)
        let request = Forwarding.Request(
            bytes: bytes, authorRange: authorRange, ticket: ticket, caller: work.caller,
            isWrite: isWrite)
        clientMemory.forceAcquire(request.bytes.count, for: request.tenant)
        let known = peers.forwarding.keys[name]
        let key = known ?? Forwarding.Key()
        key.queue.add(request, isWrite: isWrite, at: turn.nowMs)
        if known == nil {
            peers.forwarding.begin(key, named: name)
            openForwardingFlow(for: key, name: name)
        } else if let flow = key.flow {
            for request in key.queue.takeRequestsToSend() {
                sendFlowMessage(request.bytes, on: flow)
            }
        }
    }

    /// The `X-Needletail-Token` of the connection's present request, under a map.
    public func consistencyToken(of connection: Connection) -> Stamp? {
        peers.forwarding.tokens[connection.number]
    }

    private mutating func keyName(of work: TableWork) -> KeyName {
        unsafe KeyName(
            space: store.space(of: work.table), table: Array(store.tableName(work.table)),
            key: Array(work.key))
    }

    /// nil: no replica of the group is alive.
    public mutating func chooseReplica(of name: KeyName, group: Int, attempts: Int) -> Origin? {
        guard let mapView = store.mapView, mapView.map.isSpread(name.space, table: name.table)
        else {
            return store.pendingChanges.origin
        }
        return chooseReplica(ofGroup: group, attempts: attempts)
    }

    /// The same for a group of any spread table. The `failed` nodes are asked last.
    public mutating func chooseReplica(
        ofGroup group: Int, attempts: Int = 0, failed: Set<Origin> = []
    )
        -> Origin?
    {
        guard let mapView = store.mapView else { return store.pendingChanges.origin }
        let forwarding = peers.forwarding
        let nowMs = turn.nowMs
        return mapView.chooseReplica(of: group, attempts: attempts) {
            forwarding.avoids($0, atMs: nowMs) || failed.contains($0)
        }
    }

    private mutating func openForwardingFlow(for key: Forwarding.Key, name: KeyName) {
        let group = name.group
        guard let replica = chooseReplica(of: name, group: group, attempts: key.queue.attempts)
        else {
            return after(ms: 0) { shard in
                shard.peers.forwarding.endKey(named: name)
                for request in key.queue.takeRequestsToSend() {
                    shard.failForwardedRequest(request, verdict: .noReplica)
                }
            }
        }
        let writes = lastWriteStamps(inGroup: group)
        var packer = Packer()
        packer.put(name)
        packer.put(stamps: writes)
        let flow = openFlow(to: replica, shard: group, kind: .work, first: packer.bytes) {
            shard, flow, event in
            switch event {
            case .message(let bytes, _):
                if flow.peer == shard.store.pendingChanges.origin {
                    shard.markWritesReceived(upTo: writes)
                }
                shard.handleForwardedReply(for: key, name: name, in: group, bytes: bytes)
            case .ended(let end): shard.retryForwarding(key, name: name, isRefused: end == .refused)
            case .writable: break
            }
        }
        key.flow = flow
        for request in key.queue.takeRequestsToSend() {
            let bytes = key.queue.attempts == 0 ? request.bytes : repackWork(of: request)
            sendFlowMessage(bytes, on: flow)
        }
    }

    private mutating func retryForwarding(_ key: Forwarding.Key, name: KeyName, isRefused: Bool) {
        key.flow = nil
        let failed = key.queue.flowDidEnd(isRefused: isRefused, at: turn.nowMs)
        if key.queue.isEmpty {
            peers.forwarding.endKey(named: name)
        } else {
            after(ms: key.queue.pauseMs) { $0.openForwardingFlow(for: key, name: name) }
        }
        for (request, failure) in failed { failForwardedRequest(request, verdict: failure) }
    }

    private mutating func handleForwardedReply(
        for key: Forwarding.Key, name: KeyName, in group: Int, bytes: [UInt8]
    ) {
        var unpacker = Unpacker(bytes)
        guard let request = key.queue.completeRequest(number: unpacker.read(UInt32.self)) else {
            return
        }
        if key.queue.isEmpty, let flow = key.flow {
            closeFlow(flow)
            peers.forwarding.endKey(named: name)
        }
        clientMemory.release(request.bytes.count, from: request.tenant)
        let token = unpacker.readStamp()
        let reply = unpackReply(from: &unpacker)
        // A client that does not read must not pile up long replies.
        guard
            request.isWrite && !reply.isRefusal
                || hasMemoryToCopy(bytes: reply.body.count, for: request.tenant)
        else {
            return replyUnavailable(ticket: request.ticket, message: Outcome.outOfClientMemory)
        }
        if request.isWrite { recordLastWrite(token, inGroup: group) }
        peers.forwarding.beginRelayedReply(token: token, usage: reply.usage)
        defer { peers.forwarding.endRelayedReply() }
        func relay(_ body: Outcome.Body) {
            var outcome = Outcome(status: reply.status, body: body, tag: reply.tag)
            outcome.extras = reply.extras
            if reply.usage != nil { outcome.extras.quotaOwner = request.quotaOwner }
            unsafe sendOutcomeNow(outcome, to: shardIndex, ticket: request.ticket)
        }
        if reply.status.isReportable {
            let table = name.space == .shared ? name.table : TopicText.privateSpace
            let topic = TopicText.make(table: table, key: name.key, isKey: true)
            describePendingRefusal(of: request.caller, topic: topic, ticket: request.ticket)
        }
        let isError = reply.status.rawValue >= 400 && reply.tag == nil
        if isError, let error = ErrorText(foreignBody: reply.body) {
            return error.withBytes { unsafe relay(.message($0.unsafeBuffer)) }
        }
        unsafe reply.body.withUnsafeBytes { unsafe relay(.json($0)) }
    }

    private mutating func failForwardedRequest(
        _ request: Forwarding.Request, verdict failure: Retry.Verdict
    ) {
        clientMemory.release(request.bytes.count, from: request.tenant)
        replyUnavailable(
            ticket: request.ticket,
            message: failure == .noReplica ? Self.noReplica : Self.replicaIsSilent)
    }

    private mutating func replyUnavailable(ticket: UInt64, message: StaticString) {
        var outcome = Outcome.error(.serviceUnavailable, message)
        outcome.extras.retryAfterS = 1
        unsafe sendOutcomeNow(outcome, to: shardIndex, ticket: ticket)
    }

    /// The error for a request that no replica has taken.
    public static var noReplica: StaticString {
        "No replica of this key can be reached: nothing was changed"
    }
    /// The error for a write that a replica may or may not have carried out.
    public static var replicaIsSilent: StaticString {
        "The node that holds this key did not confirm the change: it may still take effect"
    }

    // MARK: Shutdown

    /// Tells the other nodes to forward their requests elsewhere. One that is on its way when this
    /// node ends would have an unknown outcome.
    mutating func announceShutdownToPeers() {
        guard shardIndex == 0, let mapView = store.mapView else { return }
        for peer in mapView.living {
            closeFlow(openFlow(to: peer, shard: 0, kind: .farewell, first: []) { _, _, _ in })
        }
        delayShutdown(forMs: Self.farewellMs)
    }

    mutating func markPeerStopping(_ peer: Origin) {
        for target in 0..<store.shardCount {
            run(onShard: target) { $0.peers.forwarding.nodeWillStop(peer, atMs: $0.turn.nowMs) }
        }
    }
}
