import Accounts
import Glibc
public import Keyspace
import Machine
import Monitoring
import Pools
import Synchronization

/// Carries out what `LoadShedding` decides, when the process nears its memory limit.
extension Shard {
    /// The shortest pause between two scans of the connections, or two trims of the heap.
    private static var sheddingPauseMs: UInt64 { 10 }
    /// So many clients may leave at once by themselves.
    private static var usualClosingMax: Int { 32 }
    private static var sheddingReason: String {
        "The node is low on memory, and this address holds more than its share"
    }

    private mutating func readGaugeIfDue(nowMs: UInt64) {
        // The gauge is shared, so one shard reads it.
        let dueMs = nodeState.checks.nextGaugeMs.load(ordering: .relaxed)
        if nowMs >= dueMs,
            nodeState.checks.nextGaugeMs.compareExchange(
                expected: dueMs, desired: nowMs + 1, ordering: .relaxed
            ).exchanged
        {
            nodeState.checks.nextGaugeMs.store(readGauge(nowMs: nowMs), ordering: .relaxed)
        }
        metrics.checks.gaugeDueMs = nodeState.checks.nextGaugeMs.load(ordering: .relaxed)
    }

    @inline(never)
    mutating func shedLoadIfMemoryIsLow(nowMs: UInt64) {
        readGaugeIfDue(nowMs: nowMs)
        guard isSheddingLoad else { return metrics.checks.scannedLevel = .none }
        let level = nodeState.checks.shedding.withLock { $0.level }
        guard level > metrics.checks.scannedLevel || nowMs >= metrics.checks.scanDueMs else {
            return
        }
        let startNs = Clock.threadCPUTimeNs()
        let isDone = countAndCloseConnections(at: level)
        metrics.checks.scannedLevel = isDone ? level : .none
        metrics.checks.scanDueMs =
            nowMs + Self.sheddingPauseMs + Self.cooldownMs(afterScanSince: startNs)
    }

    var isSheddingLoad: Bool { nodeState.checks.isShedding.load(ordering: .relaxed) }

    /// A connection's memory is free only when the driver has closed it, and a turn completes only so
    /// many closes. Until then, work that waits for its turn must not take more memory.
    var awaitsShedMemory: Bool {
        transport.counts.closingSockets > Self.usualClosingMax && isSheddingLoad
    }

    var isMemoryNearlyGone: Bool { nodeState.checks.isNearlyGone.load(ordering: .relaxed) }

    /// Memory is nearly gone, and closing sessions can still bring some back.
    var awaitsSessionMemory: Bool {
        isMemoryNearlyGone && !transport.sessionEviction.hasNothingToClose
    }

    /// Whether the next step of a busy turn must wait until sessions have given memory back. One
    /// turn can serve a request of each client, and so take more than the whole reserve.
    mutating func mustWaitForSessions() -> Bool {
        let nowMs = turn.stepStartNs / 1_000_000
        if nowMs >= metrics.checks.gaugeDueMs { readGaugeIfDue(nowMs: nowMs) }
        return awaitsSessionMemory
    }

    /// Returns when the next reading is due.
    private mutating func readGauge(nowMs: UInt64) -> UInt64 {
        let socketCount = nodeState.socketCount
        guard var freeBytes = nodeState.checks.gauge.freeBytes(socketCount: socketCount) else {
            return nowMs + MemoryCheck.periodMs
        }
        // Memory that the heap keeps for later is no shortage.
        if nodeState.checks.shedding.withLock({ [freeBytes] in $0.isLow(freeBytes: freeBytes) }),
            nowMs >= nodeState.checks.nextTrimMs.load(ordering: .relaxed)
        {
            let startNs = Clock.threadCPUTimeNs()
            // Another shard may read the gauge meanwhile, and must not wait for the heap too.
            nodeState.checks.nextTrimMs.store(.max, ordering: .relaxed)
            Memory.trimHeap()
            let pauseMs = Self.sheddingPauseMs + Self.cooldownMs(afterScanSince: startNs)
            nodeState.checks.nextTrimMs.store(nowMs + pauseMs, ordering: .relaxed)
            freeBytes = nodeState.checks.gauge.freeBytes(socketCount: socketCount) ?? freeBytes
        }
        let suspectsLeak = nodeState.checks.memory.withLock { $0.suspectsLeak }
        let (dueMs, level) = nodeState.checks.shedding.withLock { [freeBytes] in
            ($0.sample(freeBytes: freeBytes, suspectsLeak: suspectsLeak, nowMs: nowMs), $0.level)
        }
        // If the accounts explain the memory, then requests don't leak it.
        let refuses = level == .critical && suspectsLeak
        nodeState.checks.refusesForMemory.store(refuses, ordering: .relaxed)
        if refuses { nodeState.checks.restrictRequests(untilMs: nowMs + MemoryCheck.gracePeriodMs) }
        nodeState.checks.isNearlyGone.store(level >= .closing, ordering: .relaxed)
        let wasShedding = nodeState.checks.isShedding.exchange(level != .none, ordering: .relaxed)
        if level >= .closing || level != .none && !wasShedding { nodeState.wakeAllShards() }
        if wasShedding != (level != .none) {
            problems.raise(
                .memoryLow,
                "The node's machine or cgroup has almost no memory left, so the node sheds load.",
                forMs: wasShedding ? Problem.recentMs : nil)
        }
        return dueMs
    }

    // MARK: Connections

    /// True: the socket is closed, before it has taken any memory.
    mutating func refuseSocketIfShedding(_ fd: Int32, listener: UInt32) -> Bool {
        // One turn may accept thousands.
        let nowMs = Clock.monotonicMs()
        if nowMs >= metrics.checks.gaugeDueMs { shedLoadIfMemoryIsLow(nowMs: nowMs) }
        guard isSheddingLoad, listener != ListenerKind.operations.rawValue else { return false }
        let peer = PeerAddress.read(ofSocket: fd)
        let address = Tenant.address(peer.network)
        guard !isTrustedProxy(peer), !nodeState.backendAddresses.contains(address),
            !nodeState.checks.shedding.withLock({ $0.admitConnection(from: address) })
        else { return false }
        metrics.counters.connectionsRefused &+= 1
        recordActivity(.refused, event: ActivityEvent(from: peer), because: Self.sheddingReason)
        SocketOption.enableResetOnClose(of: fd)
        Glibc.close(fd)
        return true
    }

    /// False: there was more to close than fits a turn.
    private mutating func countAndCloseConnections(at level: LoadShedding.Level) -> Bool {
        var connections: [Tenant: [Connection]] = [:]
        var usages: [Tenant: LoadShedding.Usage] = [:]
        var addresses: [Int32: Tenant] = [:]
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state == .open || connection.state == .lingering,
                let address = address(of: connection, known: &addresses)
            else { continue }
            connections[address, default: []].append(connection)
            let bytes = chargedBytes(of: connection)
            usages[address, default: .init()].connections += 1
            usages[address, default: .init()].bytes += bytes
        }
        let losers = nodeState.checks.shedding.withLock { [shardIndex, usages] shedding in
            shedding.reportConnections(usages, ofShard: shardIndex)
            return usages.keys.filter(shedding.isAboveShare)
        }
        var budget = Self.closedAtOnceMax
        for address in losers.sorted(by: { usages[$0]!.connections > usages[$1]!.connections }) {
            let own = connections[address]!
            // Those that still wait for their first request count as new. Thousands may have been
            // accepted, and have yet to take their memory.
            let new =
                nodeState.backendAddresses.contains(address) ? [] : own.filter(\.awaitsFirstRequest)
            let closedCount = LoadShedding.countToClose(of: own.count, at: level)
            for connection in new + own.suffix(closedCount) where connection.state != .closing {
                guard budget > 0 else { return false }
                recordClose(of: connection, because: Self.sheddingReason)
                abortConnection(connection)
                budget -= 1
            }
        }
        return true
    }

    private mutating func chargedBytes(of connection: Connection) -> Int {
        guard transport.hasSocket(connection) else { return ConnectionLimit.streamBytes }
        return transport.charges[connection].socketAndSessionBytes
    }

    /// Whose load a connection is; nil: that of a backend, an operator or a proxy. Behind a proxy or
    /// another node, the tenant is all that is known. `known` has the addresses of sockets, which
    /// many streams may share.
    private mutating func address(of connection: Connection, known: inout [Int32: Tenant])
        -> Tenant?
    {
        let tenant = tenant(of: connection)
        let isProxied = isFromTrustedProxy(connection)
        let fd = transport.fd(of: connection)
        if tenant == .backend || connection.isOnOperationsListener { return nil }
        if fd < 0 || tenant.isAddress && !isProxied { return tenant }
        let peer = known[fd] ?? .address(PeerAddress.read(ofSocket: fd).network)
        known[fd] = peer
        guard isProxied else { return peer }
        return tenant == peer ? nil : tenant
    }

    // MARK: Requests

    /// Whether this caller's new work must be refused, with `Admission.outOfMemory`.
    public func isRefusedForMemory(_ caller: Caller) -> Bool {
        nodeState.checks.refusesForMemory.load(ordering: .relaxed) && !caller.hasNoUserLimits
    }
}

extension Connection {
    fileprivate var awaitsFirstRequest: Bool {
        if case .unknown = session { return true }
        return false
    }
}
