import Accounts
import Buffers
import Identity
import Keyspace
import Machine
import Monitoring
package import Pools
import Safety
import Storage
import Synchronization

/// When a pool is full, its largest holder loses connections.
extension Shard {
    /// A shard spends at most this fraction of its time on claims.
    private static var claimsTimeDivisor: UInt64 { 10 }
    /// Closing more would make a turn slow.
    static var closedAtOnceMax: Int { 2000 }
    /// A client that has taken no bytes for this long does not keep up with its replies.
    static var backedUpMs: UInt64 { 100 }

    @inline(never)
    mutating func evictForPoolClaims() {
        guard turn.nowMs >= transport.claims.nextCheckMs else { return }
        let startNs = Clock.threadCPUTimeNs()
        let claims = PoolCounters.allClaims
        transport.claims.beginCheck(ofAllClaims: claims)
        // The largest holder's connections may be on shards that sleep.
        if nodeState.announcedClaims.max(claims, ordering: .relaxed).oldValue < claims {
            nodeState.wakeAllShards()
        }
        for name in PoolName.allCases {
            if transport.claims.takeNewClaims(on: name, count: name.counters.claims) {
                evictLargestHolder(in: name)
            }
        }
        transport.claims.endCheck(
            atMs: turn.nowMs, pausingMs: 1 + Self.cooldownMs(afterScanSince: startNs))
    }

    /// How long to wait after a scan of all connections, which began at this processor time.
    static func cooldownMs(afterScanSince startNs: UInt64) -> UInt64 {
        claimsTimeDivisor * (Clock.threadCPUTimeNs() - startNs) / 1_000_000
    }

    /// Says for each pool who holds too much, and how much of that each connection holds.
    private mutating func evictLargestHolder(in name: PoolName) {
        if let pool = extensions.pools[name] {
            return disconnectExcess(pool.withLock { $0.excess }, in: name) { shard, connection in
                shard.handler(of: connection)?.usage(of: name, heldBy: connection) ?? 0
            }
        }
        switch name {
        case .connections, .http2Streams, .sessions:
            evictConnections(
                withConnectionLimit(name) { $0.subscribers.excess }, in: name, ofSubscribers: true)
            evictConnections(
                withConnectionLimit(name) { $0.all.excess }, in: name, ofSubscribers: false)
        case .clientMemory:
            let bytes = chargeBuffersToTenants()
            // Any connection may keep memory that is no buffer.
            disconnectExcess(clientMemory.excess, in: name) { _, connection in
                1 + (bytes[connection.number] ?? 0)
            }
        case .requestBodies:
            disconnectExcess(nodeState.bodies.withLock { $0.excess }, in: name) {
                shard, connection in
                if let bytes = shard.requestServer.arrivingBodyBytes(
                    of: connection, in: shard.states)
                {
                    return 1 + bytes
                }
                if let handler = shard.handler(of: connection) {
                    return handler.usage(of: name, heldBy: connection)
                }
                return shard.commandServer?.session(of: connection, in: shard.states)?.bodyBytes
                    ?? 0
            }
        case .subscriptions:
            disconnectExcess(streamServer.subscriptionExcess(in: states), in: name) {
                $0.subscriptionCount(of: $1) - 1
            }
        case .awaitedTables:
            disconnectExcess(store.registry.excessOfAwaited, in: name) {
                $0.subscriptionCount(of: $1)
            }
        case .patterns:
            disconnectExcess(commandServer?.patternSubscriptionExcess(in: states), in: name) {
                shard, connection in
                shard.commandServer?.session(of: connection, in: shard.states)?.subscriptionCount
                    ?? 0
            }
        // A timer checks this one: see `Shard+UnreadInput`.
        case .unreadInput: break
        // Features have these.
        case .ftpPorts: break
        // The shard counts these when they run short: see `evictStalledReplyHolders`.
        case .replyBlocks, .pendingReplies: break
        // These empty by themselves.
        case .prefixRequests, .waitingMessages, .bandwidth, .processorTime: break
        // Stored data is never taken away.
        case .hookQueue, .pusherWebhooks, .files: break
        }
    }

    /// For the pools of a `ConnectionLimit`.
    mutating func evictConnections(
        _ excess: Pool.Excess?, in name: PoolName, ofSubscribers: Bool, isAlone: Bool = false
    ) {
        disconnectExcess(excess, in: name, isAlone: isAlone) { shard, connection in
            let charge = shard.transport.charges[connection]
            guard charge.isCounted, charge.isSubscriber || !ofSubscribers else { return 0 }
            guard shard.transport.hasSocket(connection) != (name == .http2Streams) else { return 0 }
            return name == .sessions ? charge.socketAndSessionBytes : 1
        }
    }

    private mutating func subscriptionCount(of connection: Connection) -> Int {
        guard case .events(let stream) = connection.stream else { return 0 }
        return streamServer.summary(of: stream, in: states).subscriptionCount
    }

    /// What a client took before its last login is still charged to the tenant of that time.
    private mutating func isCharged(_ connection: Connection, to tenant: Tenant, in name: PoolName)
        -> Bool
    {
        if self.tenant(of: connection) == tenant { return true }
        if name == .connections || name == .http2Streams || name == .sessions { return false }
        if case .events(let number) = connection.stream {
            return streamServer.isCharged(number, to: tenant, in: states)
        }
        if let tenants = commandServer?.session(of: connection, in: states)?.tenants {
            return tenants.subscriptions == tenant || tenants.watchedKeys == tenant
        }
        return false
    }

    /// Closes as large a part of the tenant's connections as it must give back. Each shard does
    /// that for its own, but one that `isAlone` frees the whole amount.
    private mutating func disconnectExcess(
        _ excess: Pool.Excess?, in name: PoolName, isAlone: Bool = false,
        weight: (inout Shard, Connection) -> Int
    ) {
        guard let excess else { return }
        var connections: [(connection: Connection, weight: Int)] = []
        var total = 0
        var freed = 0
        // Neighbours in the slots are neighbours in the heap, so whole pages become free.
        for number in transport.connectionNumbers.reversed() {
            let connection = transport.connection(number)
            guard connection.state != .free, isCharged(connection, to: excess.tenant, in: name),
                case let own = weight(&self, connection), own > 0
            else { continue }
            total += own
            if connection.state == .closing {
                freed += own
            } else {
                connections.append((connection, own))
            }
        }
        let wanted = Double(excess.amount) * (isAlone ? 1 : Double(total) / Double(excess.held))
        // The heaviest go first, and among equals those that are not subscribers.
        let ranked = connections.map {
            ($0, transport.charges[$0.connection].isSubscriber ? 0 : 1)
        }
        .sorted { ($0.0.weight, $0.1) > ($1.0.weight, $1.1) }
        for ((connection, weight), _) in ranked.prefix(Self.closedAtOnceMax)
        where Double(freed) < wanted {
            disconnect(connection, in: name, isUnfair: false)
            freed += weight
        }
    }

    mutating func disconnect(_ connection: Connection, in name: PoolName, isUnfair: Bool) {
        name.counters.countRefusal(isUnfair: isUnfair)
        reportDisconnection(of: connection, in: name)
        abortConnection(connection)
        // It stops counting against the limits before the driver has closed it.
        releaseConnectionCharge(connection)
    }

    /// The last resort when output can neither wait nor be refused.
    @inline(never)
    package mutating func disconnect(_ connection: Connection, becauseExhausted name: PoolName) {
        guard connection.state == .open else { return }
        name.counters.countRefusal(isUnfair: !isOutputBackedUp(connection))
        reportDisconnection(of: connection, in: name)
        abortConnection(connection)
    }

    /// Call before a connection is closed because a pool is full.
    @inline(never)
    mutating func reportDisconnection(of connection: Connection, in name: PoolName) {
        if name.counters.isWarningDue(atMs: turn.nowMs) {
            log.warn(
                "clients disconnected", ("pool", name.rawValue),
                ("client", self.displayName(of: tenant(of: connection))),
                ("peer", PeerAddress.read(ofSocket: transport.fd(of: connection)).text),
                ("hint", "the pool is full, and the client that holds most of it loses first"))
        }
        recordForcedClose(
            of: connection, because: "The node has no room: its pool \(name.rawValue) is full")
    }

    /// For the log.
    private mutating func displayName(of tenant: Tenant) -> String {
        if let number = tenant.principal {
            return principalName(Caller(Principal(rawValue: number)))
        }
        return tenant.isAddress ? IPAddress.text(ofNetwork: tenant.number) : "-"
    }

    // MARK: Sessions

    /// Records and client memory come first: when they need the memory of sockets and sessions, those
    /// are closed. They can grow by a megabyte in a millisecond, so this runs as often as the gauge.
    mutating func closeSessionsOverLimit() {
        let missingBytes = nodeState.checks.shedding.withLock { $0.missingBytes }
        let needsMemory = missingBytes > 0 && isMemoryNearlyGone && !awaitsShedMemory
        let isDue = transport.sessionEviction.beginCheck(
            atMs: turn.nowMs, needsMemory: needsMemory, isSheddingLoad: isSheddingLoad)
        guard isDue else { return }
        let startNs = Clock.threadCPUTimeNs()
        defer {
            transport.sessionEviction.endCheck(
                atMs: turn.nowMs, pausingMs: Self.cooldownMs(afterScanSince: startNs))
        }
        if transport.sessionEviction.takeFreedSessions() { Memory.trimHeap() }
        guard transport.counts.openSockets > 0 else { return }
        let limit = withConnectionLimit(.sessions) {
            $0.overdraftWithHash > 0 || missingBytes > 0 ? $0 : nil
        }
        guard let limit else { return }
        // Only if nobody is above the fair share do all users lose.
        let largest = limit.all.largestHolder.flatMap {
            limit.all.isWithinShare(0, for: $0) ? nil : $0
        }
        // Whatever the accounts have missed, a large holder can give it back.
        let overdraft =
            largest == nil
            ? limit.overdraft : max(limit.overdraftWithHash, awaitsShedMemory ? 0 : missingBytes)
        let sparesBackends = limit.all.count - limit.all.amountHeld(by: .backend) >= limit.overdraft
        var wanted = overdraft / store.shardCount
        guard wanted > 0 else { return }
        var closed = 0
        // A client that does not read holds its encrypted output too, so those go first.
        let numbers = transport.connectionNumbers.reversed()
        let stalled = numbers.filter {
            transport.connection($0).state == .open && isOutputBackedUp(transport.connection($0))
        }
        for number in stalled + numbers {
            guard wanted > 0, closed < Self.closedAtOnceMax else { break }
            let connection = transport.connection(number)
            guard connection.state == .open, case let charge = transport.charges[connection],
                charge.isCounted, transport.hasSocket(connection),
                charge.tenant == largest ?? charge.tenant,
                charge.tenant != .backend || !sparesBackends
            else { continue }
            disconnect(connection, in: .sessions, isUnfair: largest == nil)
            wanted -= charge.socketAndSessionBytes
            closed += 1
            transport.sessionEviction.didEvictSession()
        }
        guard closed > 0, transport.sessionEviction.takeDueWarning(atMs: turn.nowMs) else { return }
        log.warn(
            "subscribers closed", ("count", closed),
            ("hint", "the data needs its memory: lower --max-memory, or add memory"))
    }

    // MARK: Buffers

    /// Charges each tenant for the buffers that its connections refer to, and returns the bytes of
    /// each connection.
    ///
    /// Buffers come and go with every request, and many connections may share one. So they are counted
    /// only while memory is short.
    @discardableResult
    mutating func chargeBuffersToTenants() -> [UInt32: Int] {
        var count = BufferCount()
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            if connection.state != .free { countBuffers(of: connection, into: &count) }
        }
        let ofConnections = count.bytesByConnection(frameBytes: streamServer.frameBytes(in: states))
        var ofTenants: [Tenant: Int] = [:]
        for (number, bytes) in ofConnections {
            ofTenants[tenant(of: transport.connection(number)), default: 0] += bytes
        }
        clientMemory.reportBufferUsage(ofTenants, ofShard: shardIndex)
        ofTenants[.backend] = nil
        if transport.bufferCharges.didCount(bytes: ofTenants.values.reduce(0, +)) {
            after(ms: MemoryCheck.periodMs) { shard in
                shard.transport.bufferCharges.recountIsDue()
                shard.refreshBufferCharges()
            }
        }
        return ofConnections
    }

    /// Nobody may lose for buffers that are long gone.
    mutating func refreshBufferCharges() {
        guard transport.bufferCharges.mayBeStale else { return }
        if clientMemory.hasCapacity(for: clientMemory.bytesMax / 2) {
            transport.bufferCharges.didDropCharges()
            clientMemory.reportBufferUsage([:], ofShard: shardIndex)
        } else {
            chargeBuffersToTenants()
        }
    }

    private mutating func countBuffers(of connection: Connection, into count: inout BufferCount) {
        var own = transport.hasSocket(connection) ? 0 : ConnectionLimit.streamBytes
        if connection.input.block == ConnectionSlot.noBlock {
            own += Int(connection.input.capacity)
        }
        own += requestServer.replyBufferBytes(of: connection, on: &self)
        var block = connection.firstBlock
        while block != ConnectionSlot.noBlock {
            if Int(block) >= transport.pool.capacity {
                let long = transport.longLinks[transport.longLinkID(block)]
                count.add(long.bytes, to: connection.number)
                own += long.piece?.count ?? long.backlog?.heldBytes ?? 0
            }
            block = transport.pool[link: block].next
        }
        var index = connection.firstPending
        while index != PendingReplies.none {
            if mail.pending[index].isCounted { own += ReplyMemory.inlineBytesMax }
            for part in mail.pending.parts(at: index) {
                count.add(part.bytes, to: connection.number)
                own += part.backlog?.heldBytes ?? 0
            }
            index = mail.pending[index].next
        }
        count.add(ownBytes: own, to: connection.number)
        if case .events(let stream) = connection.stream {
            streamServer.countBuffers(of: stream, into: &count, in: states)
        }
    }

    /// Blocks and slots for replies are taken too often to be charged one by one. When they run short,
    /// the connections that keep them for long are counted.
    mutating func evictStalledReplyHolders() {
        if transport.pool.isExhausted {
            evictLargestHolder(
                in: .replyBlocks, used: transport.pool.used, of: transport.pool.capacity
            ) {
                $0.isOutputBackedUp($1) ? Int($1.blockCount) : 0
            }
        }
        if areLongPartsShort {
            evictLargestHolder(
                in: .replyBlocks, used: transport.longLinks.count, of: settings.capacities.longParts
            ) {
                $0.isOutputBackedUp($1) ? $0.longPartCount(of: $1) : 0
            }
        }
        if replySlots.isNearlyFull {
            evictLargestHolder(
                in: .pendingReplies, used: mail.pending.count,
                of: replySlots.limit(for: .clusterRequest)
            ) {
                $0.isOutputBackedUp($1) || $1.flags.contains(.blocked) ? Int($1.pendingCount) : 0
            }
        }
    }

    @inline(always)
    var areLongPartsShort: Bool {
        mutating get { transport.longLinks.count > settings.capacities.longParts / 8 * 7 }
    }

    private mutating func longPartCount(of connection: Connection) -> Int {
        var count = 0
        var link = connection.firstBlock
        while link != ConnectionSlot.noBlock {
            if Int(link) >= transport.pool.capacity { count += 1 }
            link = transport.pool[link: link].next
        }
        return count
    }

    private mutating func evictLargestHolder(
        in name: PoolName, used: Int, of capacity: Int, weight: (inout Shard, Connection) -> Int
    ) {
        var pool = Pool(name, capacity: capacity)
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state != .free else { continue }
            pool.forceAcquire(weight(&self, connection), for: tenant(of: connection))
        }
        let isStuck = min(pool.count, used) >= capacity - capacity / 8
        // The rest is in brief use.
        pool.capacity += pool.count - used
        disconnectExcess(pool.excess, in: name, weight: weight)
        if isStuck, pool.excess == nil { name.counters.countRefusal(isUnfair: true) }
    }

    /// Whether a send has waited so long for the client or the link. A wait for the node's own reply
    /// does not count.
    mutating func isOutputBackedUp(_ connection: Connection, forMs waitMs: UInt64 = Self.backedUpMs)
        -> Bool
    {
        connection.isSending && connection.deadlineMeaning == .send
            && connection.deadlineMs < turn.nowMs + ShardSettings.sendStallMs - waitMs
    }

    /// Whether output waits because the client does not read it, and not for the node or its link.
    package mutating func isBlockedBySlowReader(_ connection: Connection) -> Bool {
        guard connection.flags.contains(.sendInFlight) else { return false }
        return !transport.hasSocket(connection)
            || KernelBuffers.isSendBufferFull(transport.fd(of: connection))
    }

    /// The sends of a turn begin at its end, but their deadlines count from its start. A long turn
    /// must not make their clients look slow.
    @inline(never)
    mutating func extendSendDeadlines(byMs turnMs: UInt64) {
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state == .open, connection.deadlineMeaning == .send,
                connection.deadlineMs == turn.nowMs + ShardSettings.sendStallMs
            else { continue }
            setDeadline(connection, .send, after: ShardSettings.sendStallMs + turnMs)
        }
    }
}
