public import Buffers
package import Keyspace
import Machine
public import Pools
public import Safety
public import Storage

/// Handles the exhaustion of client memory.
///
/// A request for a long value waits a few seconds and is then refused with 503. A stream waits for
/// its first record until its client leaves. Nobody waits behind another tenant that has no memory
/// left. Meanwhile connections with long replies that have stopped reading are closed.
extension Shard {
    /// The account of the memory that the node holds for clients.
    public var clientMemory: ClientMemory { nodeState.clientMemory }

    /// This shard's part of that account, and the long texts that its replies share.
    @inlinable public var replyMemory: ReplyMemory {
        @inline(__always) _read { yield store.replyMemoryPointer.value }
        @inline(__always) _modify { yield unsafe &store.replyMemoryPointer.unsafeValue }
    }

    /// An empty reservation for a caller's work.
    package func makeMemoryReservation(for caller: Caller) -> HeldBytes {
        HeldBytes(countedIn: clientMemory, for: Tenant(caller))
    }

    /// A message about a key of this shard that can't be answered yet.
    package struct MemoryWaiter {
        package let message: OwnedMessage
        package let from: Int
        package let tenant: Tenant
        package let sinceMs: UInt64

        /// The hash of the key, if the message is a write.
        var writtenKey: UInt64? {
            guard message.view.kind == .work else { return nil }
            let head = message.view.head(as: Message.Work.self)
            return head.work == .get ? nil : head.hash
        }
    }

    /// Keeps a message until there is memory for its reply.
    package mutating func queueUntilMemoryIsFree(
        _ message: MessageView, from shard: Int, for tenant: Tenant
    ) {
        if message.kind == .work, message.head(as: Message.Work.self).work == .publish {
            return streamServer.delayPublish(message, from: shard, on: &self)
        }
        let copy = OwnedMessage(copying: message)
        if transport.memoryQueue.waiters.isEmpty { replyMemory.scheduleRetry() }
        transport.memoryQueue.waiters.append(
            MemoryWaiter(
                message: copy, from: shard, tenant: tenant,
                sinceMs: transport.memoryQueue.resumedSinceMs ?? turn.nowMs))
        if let key = transport.memoryQueue.waiters.last?.writtenKey {
            transport.memoryQueue.waitingWrites.insert(key)
        }
    }

    package func hasWaitingWrite(keyHash hash: UInt64) -> Bool {
        transport.memoryQueue.waitingWrites.contains(hash)
    }

    /// Whether new work must queue behind a write of its key, so that a pipeline keeps its order.
    @inline(__always)
    mutating func followsWaitingWrite(_ work: TableWork) -> Bool {
        !transport.memoryQueue.waitingWrites.isEmpty && transport.memoryQueue.resumedSinceMs == nil
            && !work.isDraft && transport.memoryQueue.waitingWrites.contains(work.hash)
    }

    /// Drops the waiting requests of a subscription that has ended, before they are tried again.
    package mutating func cancelMemoryWaits(of subscription: SubscriptionID, from shard: Int) {
        guard !transport.memoryQueue.waiters.isEmpty else { return }
        transport.memoryQueue.ended[.init(shard: shard, number: subscription)] =
            transport.memoryQueue.waiters.count
    }

    private mutating func dropCancelledMemoryWaiters() {
        let ended = transport.memoryQueue.ended
        let waiters = transport.memoryQueue.waiters
        guard !ended.isEmpty else { return }
        transport.memoryQueue.ended = [:]
        transport.memoryQueue.waiters = waiters.enumerated().compactMap { index, waiter in
            guard waiter.message.view.kind == .subscriptionRequest,
                case let number = streamServer.subscription(of: waiter.message.view),
                index < ended[.init(shard: waiter.from, number: number)] ?? 0
            else { return waiter }
            return nil
        }
    }

    /// Tries each tenant's waiting messages again, in order, until one finds no memory. Tenants
    /// take turns: those that were served move behind the others.
    mutating func resumeMemoryWaiters() {
        // The first waiting request may generate long text even if this turn's budget is used up,
        // unless it has only just arrived. Otherwise a pipeline would get two budgets in one turn.
        let hasWaited = transport.memoryQueue.waiters.first?.sinceMs != turn.nowMs
        guard replyMemory.beginRetry(renewsBudget: hasWaited) else { return }
        dropCancelledMemoryWaiters()
        refuseTimedOutMemoryWaiters()
        let waiters = transport.memoryQueue.waiters
        transport.memoryQueue.waiters = []
        var served = Set<Tenant>()
        var stopped = Set<Tenant>()
        var isTurnUsed = false
        for waiter in waiters {
            guard !isTurnUsed, !stopped.contains(waiter.tenant), mayRunStep(for: waiter.tenant)
            else {
                stopped.insert(waiter.tenant)
                transport.memoryQueue.waiters.append(waiter)
                continue
            }
            let before = transport.memoryQueue.waiters.count
            transport.memoryQueue.resumedSinceMs = waiter.sinceMs
            beginTimedStep()
            handleMessage(waiter.message.view, from: waiter.from)
            endTimedStep(of: waiter.tenant)
            transport.memoryQueue.resumedSinceMs = nil
            if transport.memoryQueue.waiters.count == before {
                served.insert(waiter.tenant)
            } else {
                stopped.insert(waiter.tenant)
                isTurnUsed = replyMemory.isRenderBudgetSpent()
            }
        }
        if !served.isEmpty, transport.memoryQueue.ended.isEmpty {
            let left = transport.memoryQueue.waiters
            transport.memoryQueue.waiters =
                left.filter { !served.contains($0.tenant) }
                + left.filter { served.contains($0.tenant) }
        }
        if !transport.memoryQueue.waitingWrites.isEmpty {
            transport.memoryQueue.waitingWrites = Set(
                transport.memoryQueue.waiters.compactMap(\.writtenKey))
        }
    }

    /// Refuses the requests that have waited for too long, wherever they are in the queue: a stream in
    /// front of them may wait without a limit.
    private mutating func refuseTimedOutMemoryWaiters() {
        let now = turn.nowMs
        func isLate(_ waiter: MemoryWaiter) -> Bool {
            now >= waiter.sinceMs + ShardSettings.memoryWaitMs && waiter.message.view.kind == .work
        }
        let late = transport.memoryQueue.waiters.filter(isLate)
        guard !late.isEmpty else { return }
        transport.memoryQueue.waiters.removeAll(where: isLate)
        for waiter in late {
            unsafe refuseWork(waiter.message.view, from: waiter.from)
        }
    }

    /// Whether received bytes may be kept.
    mutating func hasMemoryForInput(_ bytes: Int, for tenant: Tenant) -> Bool {
        replyMemory.dropUnusedTexts(for: bytes)
        if !clientMemory.hasCapacity(for: bytes + clientMemory.reserveBytes) {
            replyMemory.signalMemoryPressure()
        }
        return clientMemory.admitsInput(bytes, for: tenant)
    }

    /// Counts memory for a request that is still arriving. Such requests also have a pool of their
    /// own, so that they leave memory for replies.
    public mutating func reserveBodyMemory(_ bytes: Int, for tenant: Tenant) -> Bool {
        guard hasMemoryForInput(bytes, for: tenant) else { return false }
        // A buffer grows by doubling. The longest value must fit even if the budget is small.
        let oneBodyMax = min(2 * (store.limits.valueBytesMax + 64 * 1024), settings.bodyBudgetBytes)
        let isAcquired = nodeState.bodies.withLock { bodies in
            guard bodies.count + bytes <= oneBodyMax else {
                return bodies.tryAcquire(bytes, for: tenant)
            }
            bodies.forceAcquire(bytes, for: tenant)
            return true
        }
        if isAcquired { clientMemory.forceAcquire(bytes, for: tenant) }
        return isAcquired
    }

    /// Gives back what `reserveBodyMemory` has counted.
    public func releaseBodyMemory(_ bytes: Int, of tenant: Tenant) {
        nodeState.releaseBodyMemory(bytes, of: tenant)
    }

    /// Closes a connection that is stuck with a long reply, so that others can be answered: at most one
    /// every few milliseconds. It is that of the tenant with the most such connections.
    mutating func closeMostStalledConnection() {
        guard turn.nowMs >= transport.stalledCheckMs else { return }
        let startNs = Clock.threadCPUTimeNs()
        defer {
            let pauseMs = max(Self.exhaustedRetryMs, Self.cooldownMs(afterScanSince: startNs))
            transport.stalledCheckMs = turn.nowMs + pauseMs
        }
        let wantsMemory = replyMemory.hasMemoryPressure
        if wantsMemory { chargeBuffersToTenants() }
        replyMemory.handleMemoryPressure()
        evictStalledReplyHolders()
        let wantsBlocks = transport.pool.isExhausted
        guard wantsBlocks || wantsMemory else { return }
        let name: PoolName = wantsBlocks ? .replyBlocks : .clientMemory
        var stuck: [Tenant: [Connection]] = [:]
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            // A connection that has accepted no bytes for a second is stuck; others are merely slow.
            guard connection.state == .open, isOutputBackedUp(connection, forMs: 1_000),
                !connection.flags.contains(.awaitsBandwidth),
                wantsBlocks ? connection.blockCount > 0 : hasLongOutput(connection)
            else { continue }
            stuck[tenant(of: connection), default: []].append(connection)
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
        if wantsBlocks, let parentConnection = transport.parentConnection(of: connection) {
            return close(http2ConnectionWithMostBlocks() ?? parentConnection)
        }
        close(connection)
    }

    /// The HTTP/2 connection whose waiting streams hold the most blocks. One slow client behind a
    /// proxy must not end the proxy's connection.
    private mutating func http2ConnectionWithMostBlocks() -> Connection? {
        var blocks: [UInt32: Int] = [:]
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state == .open, connection.deadlineMeaning == .send,
                connection.blockCount > 0,
                let parentConnection = transport.parentConnection(of: connection),
                parentConnection.state == .open
            else { continue }
            blocks[parentConnection.number, default: 0] += Int(connection.blockCount)
        }
        return blocks.max { $0.value < $1.value }.map { transport.connection($0.key) }
    }

    /// Whether a connection buffers more output than the small amount that is always allowed.
    private mutating func hasLongOutput(_ connection: Connection) -> Bool {
        if case .events(let stream) = connection.stream {
            let held = streamServer.summary(of: stream, in: states).heldBytes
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
                min(transport.acceptRetryMs ?? .max, transport.releaseDueMs ?? .max))
            if transport.runnable.count > 0, transport.pool.isExhausted {
                due = min(due, turn.nowMs + Self.exhaustedRetryMs)
            }
            if !transport.memoryQueue.waiters.isEmpty { due = min(due, replyMemory.retryMs) }
            if replyMemory.hasMemoryPressure { due = min(due, transport.stalledCheckMs) }
            if transport.claims.arePending { due = min(due, transport.claims.nextMs) }
            if !replyMemory.texts.isEmpty { due = min(due, replyMemory.texts.dueMs) }
            if transport.isPaced { due = min(due, nextPacedSendDueMs()) }
            return due == .max ? nil : due
        }
    }
}
