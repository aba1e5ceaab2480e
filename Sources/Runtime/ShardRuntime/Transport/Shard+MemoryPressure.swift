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

    /// Keeps a message until there is memory for its reply.
    package mutating func queueUntilMemoryIsFree(
        _ message: MessageView, from shard: Int, for tenant: Tenant
    ) {
        if message.kind == .work, message.head(as: Message.Work.self).work == .publish {
            return streamServer.delayPublish(message, from: shard, on: &self)
        }
        let copy = OwnedMessage(copying: message)
        if transport.memoryQueue.isEmpty { replyMemory.scheduleRetry() }
        transport.memoryQueue.append(copy, from: shard, for: tenant, atMs: turn.nowMs)
    }

    package func hasWaitingWrite(keyHash hash: UInt64) -> Bool {
        transport.memoryQueue.hasWrite(toKey: hash)
    }

    /// Whether new work must queue behind a write of its key, so that a pipeline keeps its order.
    @inline(__always)
    mutating func followsWaitingWrite(_ work: TableWork) -> Bool {
        transport.memoryQueue.mayHoldUpNewWork && !work.isDraft
            && transport.memoryQueue.hasWrite(toKey: work.hash)
    }

    /// Drops the waiting requests of a subscription that has ended, before they are tried again.
    package mutating func cancelMemoryWaits(of subscription: SubscriptionID, from shard: Int) {
        transport.memoryQueue.subscriptionDidEnd(subscription, on: shard)
    }

    /// Tries each tenant's waiting messages again, in order, until one finds no memory.
    mutating func resumeMemoryWaiters() {
        // The first waiting request may generate long text even if this turn's budget is used up,
        // unless it has only just arrived. Otherwise a pipeline would get two budgets in one turn.
        let hasWaited = transport.memoryQueue.firstSinceMs != turn.nowMs
        guard replyMemory.beginRetry(renewsBudget: hasWaited) else { return }
        let server: any StreamServer.Type = streamServer
        transport.memoryQueue.dropEndedSubscriptions { server.subscription(of: $0) }
        for waiter in transport.memoryQueue.takeTimedOut(atMs: turn.nowMs) {
            unsafe refuseWork(waiter.message.view, from: waiter.from)
        }
        var served = Set<Tenant>()
        var stopped = Set<Tenant>()
        var isTurnUsed = false
        for waiter in transport.memoryQueue.beginRound() {
            guard !isTurnUsed, !stopped.contains(waiter.tenant), mayRunStep(for: waiter.tenant)
            else {
                stopped.insert(waiter.tenant)
                transport.memoryQueue.skip(waiter)
                continue
            }
            transport.memoryQueue.beginRetry(of: waiter)
            beginTimedStep()
            handleMessage(waiter.message.view, from: waiter.from)
            endTimedStep(of: waiter.tenant)
            if transport.memoryQueue.endRetry() {
                served.insert(waiter.tenant)
            } else {
                stopped.insert(waiter.tenant)
                isTurnUsed = replyMemory.isRenderBudgetSpent()
            }
        }
        transport.memoryQueue.endRound(served: served)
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
        guard transport.stalledScanPause.isOver(atMs: turn.nowMs) else { return }
        let startNs = Clock.threadCPUTimeNs()
        defer {
            let pauseMs = max(Self.exhaustedRetryMs, Self.cooldownMs(afterScanSince: startNs))
            transport.stalledScanPause.begin(atMs: turn.nowMs, lastingMs: pauseMs)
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
                !connection.awaitsBandwidth,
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
                min(transport.timers.nextDeadlineMs ?? .max, transport.corked.dueMs ?? .max),
                min(transport.listeners.retryMs ?? .max, transport.memoryRelease.dueMs ?? .max))
            if transport.runnable.count > 0, transport.pool.isExhausted {
                due = min(due, turn.nowMs + Self.exhaustedRetryMs)
            }
            if !transport.memoryQueue.isEmpty { due = min(due, replyMemory.retryMs) }
            if replyMemory.hasMemoryPressure { due = min(due, transport.stalledScanPause.endMs) }
            if transport.claims.arePending { due = min(due, transport.claims.nextCheckMs) }
            if !replyMemory.texts.isEmpty { due = min(due, replyMemory.texts.dueMs) }
            if transport.isPaced { due = min(due, nextPacedSendDueMs()) }
            return due == .max ? nil : due
        }
    }
}
