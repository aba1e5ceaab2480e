import Cluster
package import Keyspace
import Pools
import Storage
import Wire

/// The requests that another node forwards on one flow, all about one key.
private final class ForwardedKey {
    /// `sequence` counts the requests of the flow, and names this one in its reply.
    typealias Request = (work: ForwardedWork, sequence: UInt32)

    let name: KeyName
    let flow: Flow
    /// It stands for the client's connection, and keeps a stopping node from ending.
    let proxiedSession: Connection
    var queue: ArraySlice<Request> = []
    /// The tokens that are being checked, each with the requests that have brought it since.
    var awaitedTokens: [UInt64: [Request]] = [:]
    var receivedCount: UInt32 = 0
    var runningCount = 0
    /// The next request waits for the running ones, which it could overtake.
    var isHeld = false
    /// The last request was an ordered write in this table. Only another one can't overtake it.
    var orderedTable: TableNumber?
    /// No more requests start. The flow is refused when the running ones are answered.
    var isRefusing = false
    /// `runForwardedQueue` is running.
    var isInLoop = false
    /// The pending read that the next request waits for.
    private(set) var holdingRead: UInt32?
    /// The reads that wait for memory and hold nothing up, each with its tenant's later reads.
    private var slowReads: [Tenant: (sequence: UInt32, later: [Request])] = [:]

    init(_ name: KeyName, flow: Flow, proxiedSession: Connection) {
        self.name = name
        self.flow = flow
        self.proxiedSession = proxiedSession
    }

    func hold(forRead sequence: UInt32) {
        isHeld = true
        holdingRead = sequence
    }

    /// Lets the other requests pass the read that holds them. It no longer counts as running.
    func setHoldingReadAside(of tenant: Tenant) {
        guard let sequence = holdingRead.take() else { return }
        slowReads[tenant] = (sequence, [])
        runningCount -= 1
    }

    /// False: the request is no read, or its tenant has no slow one.
    func queueBehindSlowRead(_ request: Request, of tenant: Tenant) -> Bool {
        guard request.work.kind == .get, slowReads[tenant] != nil else { return false }
        slowReads[tenant]?.later.append(request)
        return true
    }

    /// Call when a pending request has its result. Returns the reads that were queued behind it.
    func didFinish(_ sequence: UInt32, of tenant: Tenant) -> [Request] {
        if holdingRead == sequence { holdingRead = nil }
        guard slowReads[tenant]?.sequence == sequence else {
            runningCount -= 1
            return []
        }
        return slowReads.removeValue(forKey: tenant)?.later ?? []
    }
}

/// A replica's side of `Shard+Forwarding`. The work goes through `submitWork` as that of a client
/// here does.
extension Shard {
    /// A proxied session outlasts every wait for a lease or a majority.
    private static var proxiedSessionIdleMs: UInt64 { 60_000 }
    /// How long a read that waits for memory holds up its key. Most wait only for the next turn.
    private static var readHoldMs: UInt64 { 100 }

    /// Whether this node serves a key.
    public func servesKey(_ name: KeyName) -> Bool {
        guard let mapView = store.mapView else { return false }
        return mapView.served.has(name.group)
            || !mapView.map.isSpread(name.space, table: name.table)
    }

    /// Whether another node must carry out what concerns this key.
    public func isServedElsewhere(_ name: KeyName) -> Bool {
        store.mapView != nil && !servesKey(name)
    }

    mutating func acceptForwardedWork(on flow: Flow, first: [UInt8]) {
        var unpacker = Unpacker(first)
        let name = unpacker.readKeyName()
        let writes = unpacker.readStamps()
        guard unpacker.isValid, servesKey(name), let proxiedSession = admitProxiedSession(on: flow)
        else {
            return refuseFlow(flow)
        }
        // A drain closes an idle connection.
        proxiedSession.phase = .streaming
        let key = ForwardedKey(name, flow: flow, proxiedSession: proxiedSession)
        flow.handler = { shard, flow, event in
            if case .writable = event { return shard.runForwardedQueue(key) }
            guard case .message(let bytes, _) = event else {
                return shard.handleProxiedSessionEvent(proxiedSession, event: event)
            }
            shard.setDeadline(proxiedSession, .idle, after: Self.proxiedSessionIdleMs)
            if let work = shard.unpackWork(from: bytes, on: flow) {
                shard.enqueueForwardedWork(work, for: key)
            } else {
                key.isRefusing = true
            }
            shard.runForwardedQueue(key)
        }
        afterReceivingWrites(writes, suspendForwardedQueue(key))
    }

    private mutating func enqueueForwardedWork(_ work: ForwardedWork, for key: ForwardedKey) {
        let request = (work, sequence: key.receivedCount)
        key.receivedCount &+= 1
        guard let token = work.token else { return key.queue.append(request) }
        guard key.awaitedTokens[token.rawValue] != nil else {
            return awaitToken(token, of: [request], for: key)
        }
        key.awaitedTokens[token.rawValue]?.append(request)
    }

    /// Many clients share the key's queue, so requests wait for their token outside it. Those with
    /// the same token keep their order, and the first node holds back a client's other requests.
    ///
    /// A check covers only the requests that came before it, so the later ones share the next.
    private mutating func awaitToken(
        _ token: Stamp, of requests: [ForwardedKey.Request], for key: ForwardedKey
    ) {
        key.awaitedTokens[token.rawValue] = []
        afterReceivingWrite(token: token) { shard, hasWrite in
            let later = key.awaitedTokens.removeValue(forKey: token.rawValue) ?? []
            guard key.flow.isOpen else { return }
            if hasWrite {
                key.queue += requests
            } else {
                for (_, sequence) in requests {
                    shard.sendUnavailable(Self.unconfirmedToken, for: key, sequence: sequence)
                }
            }
            if !later.isEmpty { shard.awaitToken(token, of: later, for: key) }
            shard.runForwardedQueue(key)
        }
    }

    /// Starts nothing until the returned step is called. With false, the flow is refused.
    private func suspendForwardedQueue(_ key: ForwardedKey) -> (inout Shard, Bool) -> Void {
        key.isHeld = true
        key.runningCount += 1
        return { shard, mayResume in
            key.runningCount -= 1
            if !mayResume { key.isRefusing = true }
            shard.runForwardedQueue(key)
        }
    }

    private mutating func runForwardedQueue(_ key: ForwardedKey) {
        // A wait may end at once. The loop then goes on, so that the stack does not grow with the
        // queue.
        guard !key.isInLoop else { return }
        key.isInLoop = true
        defer { key.isInLoop = false }
        while key.flow.isOpen {
            if key.runningCount == 0 { key.isHeld = false }
            if key.isRefusing, key.runningCount == 0 {
                refuseFlow(key.flow)
                return close(key.proxiedSession)
            }
            guard !key.isRefusing, !key.isHeld, key.flow.hasCapacity,
                let (work, sequence) = key.queue.first
            else {
                return
            }
            if let table = key.orderedTable, key.runningCount > 0, work.kind != .append,
                work.kind != .put && work.kind != .delete || !store.isOrdered(table)
            {
                return
            }
            guard servesKey(key.name), !acceptsNoMoreRequests, key.proxiedSession.state == .open,
                replySlots.hasFreeSlots(.request), !isNotReady(for: key.flow.peer)
            else {
                key.isRefusing = true
                continue
            }
            key.queue.removeFirst()
            let sender = tenant(of: work.caller, from: key.proxiedSession)
            if key.queueBehindSlowRead((work, sequence), of: sender) { continue }
            startForwardedWork(work, for: key, sequence: sequence)
        }
    }

    private mutating func startForwardedWork(
        _ forwarded: ForwardedWork, for key: ForwardedKey, sequence: UInt32, mayWait: Bool = true
    ) {
        guard
            let table = tableNumber(
                named: key.name.table, in: key.name.space, adding: forwarded.addsTable)
        else {
            let isRead = forwarded.kind == .get
            guard mayWait,
                needsConsensus(table: nil, requested: forwarded.consistency, isRead: isRead)
            else {
                return unsafe sendForwardedOutcome(
                    outcomeForMissingTable(forwarded), for: key, sequence: sequence)
            }
            // A strong write on another node may have just created the table.
            let resume = suspendForwardedQueue(key)
            let isWaiting = afterReadBarrier(awaitsLockedKeys: false) { shard, isCommitted in
                if !isCommitted {
                    shard.sendUnavailable(Self.noMajority, for: key, sequence: sequence)
                } else if key.flow.isOpen, shard.servesKey(key.name) {
                    shard.startForwardedWork(
                        forwarded, for: key, sequence: sequence, mayWait: false)
                }
                resume(&shard, shard.servesKey(key.name))
            }
            if !isWaiting {
                key.runningCount -= 1
                key.isRefusing = true
            }
            return
        }
        unsafe forwarded.withWork(on: key.name.key, in: table) { work in
            var work = unsafe work
            work.hash = unsafe store.keyspace.hasher.hash(table, work.key.bytes)
            unsafe submitForwardedWork(work, for: key, sequence: sequence)
        }
    }

    private mutating func outcomeForMissingTable(_ work: ForwardedWork) -> Outcome {
        if work.addsTable { return .error(.insufficientStorage, "The node has too many tables") }
        if work.kind.failsWithoutRecord, let refusal = refusalOfBlindDeletion {
            return refusal
        }
        guard let count = work.subscribersCounted else { return .keyNotFound }
        return subscriberCountForMissingTable(count, for: work.caller)
    }

    private mutating func submitForwardedWork(
        _ work: TableWork, for key: ForwardedKey, sequence: UInt32
    ) {
        // These need no consensus, and they wait for no lease.
        let connection =
            work.kind == .publish || work.kind == .subscribers ? nil : key.proxiedSession
        let isStrong = unsafe connection != nil && needsConsensus(work)
        let isOrdered = unsafe isOrderedWrite(work)
        key.orderedTable = isOrdered ? work.table : nil
        let isRead = work.kind == .get
        let tenant = tenant(of: work.caller, from: connection)
        let submitted = unsafe submitWork(work, from: connection, mayForward: false) {
            shard, slot in
            key.runningCount += 1
            return shard.mail.pending.makeTicket(in: slot) { shard, result in
                let reply = ForwardedReply(
                    status: result.status, tag: result.tag, extras: result.extras,
                    body: unsafe Array(result.body), reason: result.reason)
                let laterReads = key.didFinish(sequence, of: tenant)
                if isRead || reply.isRefusal,
                    !shard.hasMemoryToCopy(bytes: reply.body.count, for: tenant)
                {
                    var outcome = Outcome.error(.serviceUnavailable, Outcome.outOfClientMemory)
                    outcome.extras.retryAfterS = 1
                    unsafe shard.sendForwardedOutcome(outcome, for: key, sequence: sequence)
                } else {
                    shard.sendForwardedReply(reply, for: key, sequence: sequence)
                }
                if reply.status == .serviceUnavailable {
                    // Otherwise each of them would wait as long again.
                    for (_, later) in laterReads {
                        shard.sendUnavailable(Outcome.outOfClientMemory, for: key, sequence: later)
                    }
                } else if !laterReads.isEmpty {
                    key.queue.insert(contentsOf: laterReads, at: key.queue.startIndex)
                }
                shard.runForwardedQueue(key)
            }
        }
        switch submitted {
        case .done(let outcome): unsafe sendForwardedOutcome(outcome, for: key, sequence: sequence)
        case .busy: key.isRefusing = true
        case .pending where isRead && !isStrong:
            // Reads that wait for memory would all be answered, however full the flow is.
            key.hold(forRead: sequence)
            limitHold(ofRead: sequence, by: tenant, keyHash: work.hash, for: key)
        case .pending:
            let holds = isStrong && !store.isStrong(work.table) && !isOrdered
            if holds || key.proxiedSession.flags.contains(.awaitsCluster) { key.isHeld = true }
        }
    }

    /// A tenant above its share waits seconds for memory, and all clients of the other node share the
    /// key's queue. So they pass that tenant's reads, as they would on this node. Nobody passes a read
    /// that waits for a lock.
    private mutating func limitHold(
        ofRead sequence: UInt32, by tenant: Tenant, keyHash: UInt64, for key: ForwardedKey
    ) {
        after(ms: Self.readHoldMs) { shard in
            guard key.flow.isOpen, key.holdingRead == sequence else { return }
            if shard.hasLocks, shard.mustWaitForLock(keyHash) {
                return shard.limitHold(ofRead: sequence, by: tenant, keyHash: keyHash, for: key)
            }
            key.setHoldingReadAside(of: tenant)
            shard.runForwardedQueue(key)
        }
    }

    private mutating func sendUnavailable(
        _ message: StaticString, for key: ForwardedKey, sequence: UInt32
    ) {
        let outcome = Outcome.error(.serviceUnavailable, message)
        unsafe sendForwardedOutcome(outcome, for: key, sequence: sequence)
    }

    @unsafe private mutating func sendForwardedOutcome(
        _ outcome: Outcome, for key: ForwardedKey, sequence: UInt32
    ) {
        let owners = store.owners
        let count = unsafe outcome.bodyByteCount(owners)
        let body = unsafe [UInt8](unsafeUninitializedCapacity: count) { buffer, written in
            guard let start = buffer.baseAddress, count > 0 else { return }
            var writer = unsafe ByteWriter(start, capacity: count)
            unsafe outcome.writeBody(owners, into: &writer)
            written = writer.count
        }
        let forwarded = ForwardedReply(
            status: outcome.status, tag: outcome.tag, extras: outcome.extras, body: body,
            reason: outcome.reason)
        sendForwardedReply(forwarded, for: key, sequence: sequence)
    }

    private mutating func sendForwardedReply(
        _ reply: ForwardedReply, for key: ForwardedKey, sequence: UInt32
    ) {
        // The group has left while the work waited. A refusal sends it to another replica.
        if reply.reason == .moved {
            key.isRefusing = true
            return
        }
        var packer = Packer()
        packer.put(sequence)
        packer.put(newestWriteStamp(isStrong: reply.extras.isStrong))
        packReply(reply, into: &packer)
        sendFlowMessage(packer.bytes, on: key.flow)
    }

    /// A table that nobody has written to has the inherited rules.
    package mutating func subscriberCountForMissingTable(_ count: Int, for caller: Caller)
        -> Outcome
    {
        let isOpen = store.registry.inherited.readableOwners(for: caller).mayRevealExistence(
            isNamed: false)
        return Outcome(status: .ok, body: .count(isOpen ? count : 0))
    }
}
