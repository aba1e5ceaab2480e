public import Buffers
package import Keyspace
import Machine
public import Pools
public import Safety
public import Storage

/// Handles the exhaustion of client memory.
///
/// A request for a long value waits a few seconds and is then refused with 503. A stream waits for
/// its first record until its client leaves. Nobody waits behind another tenant who has no room.
/// Meanwhile connections with long replies that have stopped reading are closed.
extension Shard {
    /// The account of the memory that the node holds for clients.
    public var clientMemory: ClientMemory { nodeState.clientMemory }

    /// This shard's part of that account, and the long texts that its replies share.
    @inlinable public var replyMemory: ReplyMemory {
        @inline(__always) _read { yield store.replyMemoryPointer.value }
        @inline(__always) _modify { yield unsafe &store.replyMemoryPointer.unsafeValue }
    }

    /// An empty reservation for a caller's work.
    package func memory(for caller: Caller) -> HeldBytes {
        HeldBytes(countedIn: clientMemory, for: Tenant(caller))
    }

    /// A message about a key of this shard that can't be answered yet.
    package struct RoomWaiter {
        package let message: KeptMessage
        package let from: Int
        package let payer: Tenant
        package let sinceMs: UInt64

        package init(message: KeptMessage, from: Int, payer: Tenant, sinceMs: UInt64) {
            self.message = message
            self.from = from
            self.payer = payer
            self.sinceMs = sinceMs
        }

        /// The hash of the key, if the message is a write.
        var writtenKey: UInt64? {
            guard message.view.kind == .work else { return nil }
            let head = message.view.head(as: Message.Work.self)
            return head.work == .get ? nil : head.hash
        }
    }

    /// Keeps a message until there is memory for its answer.
    package mutating func waitForRoom(_ message: MessageView, from shard: Int) {
        if message.kind == .work, message.head(as: Message.Work.self).work == .publish {
            return streamServer.delay(message, from: shard, on: &self)
        }
        let copy = KeptMessage(copying: message)
        if transport.room.waiters.isEmpty, replyMemory.retryMs != turn.nowMs {
            replyMemory.retryMs = turn.nowMs + ReplyMemory.retryAfterMs
        }
        transport.room.waiters.append(
            RoomWaiter(
                message: copy, from: shard, payer: replyMemory.tenant,
                sinceMs: transport.room.resumedSinceMs ?? turn.nowMs))
        if let key = transport.room.waiters.last?.writtenKey {
            transport.room.waitingWrites.insert(key)
        }
    }

    package func hasWaitingWrite(_ hash: UInt64) -> Bool {
        transport.room.waitingWrites.contains(hash)
    }

    /// Whether new work must queue behind a write of its key, so that a pipeline keeps its order.
    @inline(__always)
    mutating func followsWaitingWrite(_ work: TableWork) -> Bool {
        !transport.room.waitingWrites.isEmpty && transport.room.resumedSinceMs == nil
            && !work.isDraft && transport.room.waitingWrites.contains(work.hash)
    }

    /// Drops the waiting requests of a subscription that has ended, before they are tried again.
    package mutating func endWaiting(of subscription: SubscriptionID, from shard: Int) {
        guard !transport.room.waiters.isEmpty else { return }
        transport.room.ended[.init(shard: shard, number: subscription)] =
            transport.room.waiters.count
    }

    private mutating func dropEndedWaiters() {
        let ended = transport.room.ended
        let waiters = transport.room.waiters
        guard !ended.isEmpty else { return }
        transport.room.ended = [:]
        transport.room.waiters = waiters.enumerated().compactMap { place, waiter in
            guard waiter.message.view.kind == .ask,
                case let number = streamServer.subscription(of: waiter.message.view),
                place < ended[.init(shard: waiter.from, number: number)] ?? 0
            else { return waiter }
            return nil
        }
    }

    /// Tries each tenant's waiting messages again, in order, until one finds no memory. Tenants
    /// take turns: those that were served move behind the others.
    mutating func resumeRoomWaiters() {
        guard turn.nowMs >= replyMemory.retryMs else { return }
        replyMemory.retryMs = turn.nowMs + ReplyMemory.retryAfterMs
        // The first waiting request may generate long text even if this turn's budget is used up,
        // unless it has only just arrived. Otherwise a pipeline would get two budgets in one turn.
        if transport.room.waiters.first?.sinceMs != turn.nowMs { replyMemory.renderedBytes = 0 }
        dropEndedWaiters()
        refuseLateWork()
        let waiters = transport.room.waiters
        transport.room.waiters = []
        var served = Set<Tenant>()
        var stopped = Set<Tenant>()
        var isTurnUsed = false
        for waiter in waiters {
            guard !isTurnUsed, !stopped.contains(waiter.payer), mayTakeStep(for: waiter.payer)
            else {
                stopped.insert(waiter.payer)
                transport.room.waiters.append(waiter)
                continue
            }
            let before = transport.room.waiters.count
            transport.room.resumedSinceMs = waiter.sinceMs
            beginStep()
            receive(waiter.message.view, from: waiter.from)
            endStep(of: waiter.payer)
            transport.room.resumedSinceMs = nil
            if transport.room.waiters.count == before {
                served.insert(waiter.payer)
            } else {
                stopped.insert(waiter.payer)
                isTurnUsed = replyMemory.isRenderBudgetSpent()
            }
        }
        if !served.isEmpty, transport.room.ended.isEmpty {
            let left = transport.room.waiters
            transport.room.waiters =
                left.filter { !served.contains($0.payer) }
                + left.filter { served.contains($0.payer) }
        }
        if !transport.room.waitingWrites.isEmpty {
            transport.room.waitingWrites = Set(transport.room.waiters.compactMap(\.writtenKey))
        }
    }

    /// Refuses the requests that have waited for too long, wherever they are in the queue: a stream in
    /// front of them may wait without a limit.
    private mutating func refuseLateWork() {
        let now = turn.nowMs
        func isLate(_ waiter: RoomWaiter) -> Bool {
            now >= waiter.sinceMs + ShardSettings.roomWaitMs && waiter.message.view.kind == .work
        }
        let late = transport.room.waiters.filter(isLate)
        guard !late.isEmpty else { return }
        transport.room.waiters.removeAll(where: isLate)
        for waiter in late {
            unsafe refuseWork(waiter.message.view, from: waiter.from)
        }
    }

    /// Whether received bytes may be kept.
    mutating func admitsInput(_ bytes: Int, for payer: Tenant) -> Bool {
        replyMemory.dropUnusedTexts(for: bytes)
        if !clientMemory.hasCapacity(for: bytes + clientMemory.reserveBytes) {
            replyMemory.signalMemoryPressure()
        }
        return clientMemory.admitsInput(bytes, for: payer)
    }

    /// Counts memory for a request that is still arriving. Such requests also have a pool of their
    /// own, so that they leave memory for replies.
    public mutating func reserveBody(_ bytes: Int, for payer: Tenant) -> Bool {
        guard admitsInput(bytes, for: payer) else { return false }
        // A buffer grows by doubling. The longest value must fit even if the budget is small.
        let oneBodyMax = min(2 * (store.limits.valueBytesMax + 64 * 1024), settings.bodyBudgetBytes)
        let isTaken = nodeState.bodies.withLock { bodies in
            guard bodies.count + bytes <= oneBodyMax else {
                return bodies.tryAcquire(bytes, for: payer)
            }
            bodies.forceAcquire(bytes, for: payer)
            return true
        }
        if isTaken { clientMemory.forceAcquire(bytes, for: payer) }
        return isTaken
    }

    /// Gives back what `reserveBody` has counted.
    public func releaseBody(_ bytes: Int, of payer: Tenant) {
        nodeState.releaseBody(bytes, of: payer)
    }

    /// Closes a connection that is stuck with a long reply, so that others can be answered: at most one
    /// every few milliseconds. It is that of the tenant with the most such connections.
    mutating func closeMostStalled() {
        guard turn.nowMs >= transport.stalledCheckMs else { return }
        let startNs = Clock.threadCPUTimeNs()
        defer {
            let pauseMs = max(Self.exhaustedRetryMs, Self.pauseMs(afterLookSince: startNs))
            transport.stalledCheckMs = turn.nowMs + pauseMs
        }
        let wantsMemory = replyMemory.hasMemoryPressure
        if wantsMemory { countBuffers() }
        replyMemory.handleMemoryPressure()
        makeRoomForReplies()
        let wantsBlocks = transport.pool.isExhausted
        guard wantsBlocks || wantsMemory else { return }
        let name: PoolName = wantsBlocks ? .replyBlocks : .clientMemory
        var stuck: [Tenant: [Connection]] = [:]
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            // A connection that has accepted no bytes for a second is stuck; others are merely slow.
            guard connection.state == .open, isBackedUp(connection, forMs: 1_000),
                !connection.flags.contains(.awaitsBandwidth),
                wantsBlocks ? connection.blockCount > 0 : hasLongOutput(connection)
            else { continue }
            stuck[payer(of: connection), default: []].append(connection)
        }
        // While one tenant holds too much memory, no other loses for it.
        if !wantsBlocks, let largest = clientMemory.largestAboveShare {
            stuck = stuck.filter { $0.key == largest }
        }
        if stuck.count > 1 { stuck[.backend] = nil }
        let connections = stuck.values.max { $0.count < $1.count }
        guard let connection = connections?.min(by: { $0.deadlineMs < $1.deadlineMs }) else {
            return
        }
        name.counters.countRefusal(isUnfair: false)
        // An HTTP/2 client opens streams faster than they could be closed one by one.
        if wantsBlocks, let carrier = transport.carrier(of: connection) {
            return close(greediestCarrier() ?? carrier)
        }
        close(connection)
    }

    /// The HTTP/2 connection whose waiting streams hold the most blocks. One slow client behind a
    /// proxy must not end the proxy's connection.
    private mutating func greediestCarrier() -> Connection? {
        var blocks: [UInt32: Int] = [:]
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state == .open, connection.deadlineMeaning == .send,
                connection.blockCount > 0,
                let carrier = transport.carrier(of: connection), carrier.state == .open
            else { continue }
            blocks[carrier.number, default: 0] += Int(connection.blockCount)
        }
        return blocks.max { $0.value < $1.value }.map { transport.connection($0.key) }
    }

    /// Whether a connection buffers more output than the small amount that is always allowed.
    private mutating func hasLongOutput(_ connection: Connection) -> Bool {
        if case .events(let stream) = connection.stream {
            let held = streamServer.summary(of: stream, on: &self).heldBytes
            if held > ReplyMemory.copiedBytesMax { return true }
        }
        return connection.blockCount >= ShardSettings.streamBlocksMax
            || connection.deferredBytes >= ReplyMemory.copiedBytesMax
    }

    /// When a connection, a listener or the memory for replies next needs the shard.
    @inline(__always)
    var transportDueMs: UInt64? {
        mutating get {
            var due = min(
                min(transport.timers.nextDeadlineMs ?? .max, transport.corkDueMs ?? .max),
                min(transport.acceptRetryMs ?? .max, transport.giveBackDueMs ?? .max))
            if transport.runnable.count > 0, transport.pool.isExhausted {
                due = min(due, turn.nowMs + Self.exhaustedRetryMs)
            }
            if !transport.room.waiters.isEmpty { due = min(due, replyMemory.retryMs) }
            if replyMemory.hasMemoryPressure { due = min(due, transport.stalledCheckMs) }
            if transport.claims.arePending { due = min(due, transport.claims.nextMs) }
            if !replyMemory.texts.isEmpty { due = min(due, replyMemory.texts.dueMs) }
            if transport.isPaced { due = min(due, bandwidthDueMs()) }
            return due == .max ? nil : due
        }
    }
}
